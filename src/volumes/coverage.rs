//! Reports what leaves volumes unprotected although no backup fails: volumes that are not copied,
//! invalid annotations, copies in memory, and the state of the password.

use std::collections::BTreeMap;

use crate::annotations::{BACKUP, InvalidAnnotation};
use crate::records::{BackupPolicy, BackupTarget};
use crate::state::{NO_NODE, Omission, Volume, VolumeClusterState};
use k3s_server_appliance::conditions::formatting::one_line;
use k3s_server_appliance::conditions::{Condition, Kind, Severity};

/// One problem, with its sentence and its fix.
struct Gap {
    kind: Kind,
    board: Option<String>,
    severity: Severity,
    sentence: String,
    fix: String,
}

impl Gap {
    fn new(kind: Kind, board: Option<&str>, sentence: String, fix: impl Into<String>) -> Self {
        let (board, severity) = (board.map(one_line), Severity::Warning);
        Self { kind, board, severity, sentence, fix: fix.into() }
    }
}

/// Returns one condition for each kind and board, because these two identify a condition.
pub fn conditions(state: &VolumeClusterState) -> Vec<Condition> {
    let Some(policy) = &state.policy else { return Vec::new() };
    let mut gaps: Vec<_> = password(state, policy).into_iter().collect();
    if policy.is_enabled {
        gaps.extend(state.volumes.values().flat_map(|volume| of_volume(state, volume)));
        gaps.extend(volatile_copies(state));
    }
    let mut grouped = BTreeMap::<_, (Gap, usize)>::new();
    for gap in gaps {
        grouped.entry((gap.kind, gap.board.clone())).or_insert((gap, 0)).1 += 1;
    }
    let condition = |(Gap { kind, board, severity, sentence, fix }, count): (Gap, usize)| {
        let more = if count == 1 { String::new() } else { format!(" (and {} more)", count - 1) };
        let (sentence, remedy) = (one_line(&(sentence + &more)), fix);
        let (id, since) = (kind.id().to_owned(), policy.enabled_at);
        Condition { id, board, severity, since, sentence, remedy }
    };
    grouped.into_values().map(condition).collect()
}

fn of_volume(state: &VolumeClusterState, volume: &Volume) -> Vec<Gap> {
    let (claim, node) = (&volume.claim, &*volume.node);
    let board = (node != NO_NODE).then(|| state.board_of(node).map_or(node, |board| &board.name));
    let invalid = |InvalidAnnotation { object, key, reason }: &InvalidAnnotation| {
        let (object, key) = (one_line(object), one_line(key));
        let sentence = format!("The volume {claim} has an invalid annotation {key}: {reason}");
        let fix = format!("correct it, or remove it with `kubectl annotate {object} {key}-`");
        Gap::new(Kind::VolumeAnnotationInvalid, board, sentence, fix)
    };
    let object = one_line(&volume.annotated_object);
    let set = |value| format!("`kubectl annotate --overwrite {object} {BACKUP}={value}`");
    let omitted = volume.omission.map(|omission| {
        let (cause, fix) = match omission {
            Omission::NotProvisioned => (
                "the local-path provisioner did not make it",
                format!("include it with {}, or", set(true)),
            ),
            Omission::NoNode => (
                "it is not tied to one node",
                "give its PersistentVolume a node affinity for one Node, or".to_owned(),
            ),
            Omission::BlockDevice => ("it is a block device", "back it up otherwise, and".into()),
        };
        let sentence = format!("The volume {claim} is not backed up, because {cause}");
        let fix = format!("{fix} exclude it with {}", set(false));
        Gap::new(Kind::VolumeNotCopied, board, sentence, fix)
    });
    volume.invalid_annotations.iter().map(invalid).chain(omitted).collect()
}

fn volatile_copies(state: &VolumeClusterState) -> impl Iterator<Item = Gap> {
    state.boards.iter().filter(|board| board.is_store_volatile()).filter_map(|board| {
        let (name, target) = (&one_line(&board.name), BackupTarget::Server(board.name.clone()));
        state.records.values().find_map(|(record, _)| record.repository(&target))?;
        let sentence = format!(
            "The copies of volumes on {name} are stored in memory, and a reboot erases them"
        );
        let fix = format!(
            "mount a disk at /var/lib/k3s-server-volumes on {name}, or turn off the overlay file \
             system in raspi-config; then reboot it, and run `k3s-server volume backup`"
        );
        Some(Gap::new(Kind::VolumeCopiesVolatile, Some(name), sentence, fix))
    })
}

fn password(state: &VolumeClusterState, policy: &BackupPolicy) -> Option<Gap> {
    let gap = |severity, sentence: String, fix: &str| {
        Some(Gap { severity, ..Gap::new(Kind::VolumePassword, None, sentence, fix) })
    };
    let facts = || state.boards.iter().filter(|it| it.is_up).filter_map(|it| it.facts.as_ref());
    if facts().any(|facts| facts.is_password_unreadable) {
        let sentence = "This cluster cannot decrypt the password of the volume backups, because \
                        the datastore was restored from another cluster";
        let fix = "run `k3s-server volume password --change`; copies that the other cluster made \
                   open only with its password";
        return gap(Severity::Warning, sentence.to_owned(), fix);
    }
    let pending = state.pending_password_changes();
    if let Some(first) = pending.iter().min_by_key(|it| it.failure.is_none()) {
        let sentence = format!("The copies on {} still need the previous password", first.target);
        let keep = "keep the previous password until this condition ends";
        return match &first.failure {
            Some(failure) => {
                let fix = format!("remove the cause, and the server tries again; {keep}");
                gap(Severity::Warning, format!("{sentence}: {failure}"), &fix)
            }
            None => gap(Severity::Notice, sentence, keep),
        };
    }
    let old = state.boards.iter().find(|board| board.is_up && board.has_plain_secrets_only());
    let name = one_line(&old.filter(|_| !policy.password.is_empty())?.name);
    let sentence = format!(
        "The password of the volume backups is unencrypted in the datastore and its backups, \
         because {name} runs an older release"
    );
    gap(Severity::Notice, sentence, &format!("upgrade k3s-server on {name}"))
}
