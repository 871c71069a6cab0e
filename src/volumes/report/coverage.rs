//! Reports what leaves volumes unprotected although no backup fails: volumes that are not copied,
//! invalid annotations, copies in memory, settings that do not apply, and the state of the
//! password.

use std::collections::BTreeSet;

use super::problem::Problem;
use crate::annotations::{BACKUP, InvalidAnnotation};
use crate::old_copies::OldCopy;
use crate::policy::{self, PolicyChange};
use crate::records::{BackupPolicy, BackupTarget};
use crate::state::{Omission, Volume, VolumeClusterState, VolumeHost};
use k3s_server_appliance::conditions::formatting::{one_line, size};
use k3s_server_appliance::conditions::{Kind, Severity};
use k3s_server_base::fix_steps;

/// The number of volumes with old copies above which their records are a warning.
const OLD_VOLUMES_MAX: usize = 2_000;

/// Returns all problems of these kinds.
pub(super) fn problems(state: &VolumeClusterState) -> Vec<Problem> {
    let mut all: Vec<_> = state
        .boards
        .iter()
        .filter(|_| !state.has_rollout)
        .filter_map(|board| ignored_setting(state, board))
        .collect();
    all.extend(state.policy.as_ref().and_then(|policy| password(state, policy)));
    if state.is_enabled() {
        all.extend(state.volumes.values().flat_map(|volume| of_volume(state, volume)));
        all.extend(volatile_copies(state).chain(unreadable_copies(state)));
    }
    all
}

fn ignored_setting(state: &VolumeClusterState, board: &VolumeHost) -> Option<Problem> {
    let name = &board.name;
    let problem =
        |sentence, fix: &str| Problem::new(Kind::VolumeSettingIgnored, Some(name), sentence, fix);
    let align = |keys| format!("give {keys} on all servers with `k3s-server config apply FILE`");
    if let Some(change) = PolicyChange::configured_on(board).filter(|it| !it.is_in_effect(state)) {
        let sentence = format!("The key volume-backups of {name} is not in effect");
        return match change.contradicted_by(state) {
            Some(other) => Some(problem(
                format!("{sentence}, because that of {} differs", other.name),
                &align("`volume-backups` the same value"),
            )),
            None => policy::due(state).is_none().then(|| {
                let sentence =
                    format!("{sentence} until all servers run this release and have reported");
                problem(
                    sentence,
                    "start or upgrade the other servers, or run `k3s-server volume enable`",
                )
                .with(Severity::Notice)
            }),
        };
    }
    let target =
        state.second_target().filter(|it| *it == BackupTarget::S3 && state.is_enabled())?;
    let used = state.surveyor_of(&target)?;
    (used.bucket.as_ref()? != board.bucket.as_ref()?).then(|| {
        let sentence = format!(
            "The bucket of {name} gets no copies of volumes, because they go to that of {}",
            used.name
        );
        problem(sentence, &align("`etcd-s3-bucket` and `etcd-s3-folder` the same values"))
    })
}

/// Returns the warnings on old copies that are about to fill a target or to burden the datastore.
pub(super) fn of_old_copies(state: &VolumeClusterState, old: &[OldCopy]) -> Vec<Problem> {
    let fix = |option: &str| {
        format!(
            "delete old copies with `k3s-server volume forget {option}`, which lists them first"
        )
    };
    let crowded = state.crowded.targets.iter().filter_map(|(target, since)| {
let there = || old.iter().filter(|it| it.is_on(state, target));
let (bytes, largest) = (there().map(|it| it.bytes).sum(), there().max_by_key(|it| it.bytes)?);
let fix = fix(if largest.is_adopted { &largest.volume } else { "--all" });
let sentence = format!("{target} is running out of space for backups of volumes, and old copies take about {} there", size(bytes));
(0 < bytes).then(|| Problem::new(Kind::VolumeOldCopies, target.server(), sentence, fix).since(*since))
});
    let count = BTreeSet::from_iter(old.iter().map(|it| &it.volume)).len();
    let many = (OLD_VOLUMES_MAX < count).then(|| {
        let sentence =
            format!("{count} volumes have old copies, and their records slow down every backup");
        Problem::new(Kind::VolumeOldCopies, None, sentence, fix("--all"))
    });
    crowded.chain(many).collect()
}

fn unreadable_copies(state: &VolumeClusterState) -> Option<Problem> {
    let target = &state.unreadable_copies().next()?.1.target;
    let count = state.unreadable_copies().count();
    let sentence = format!(
        "{target} has copies of volumes that this cluster cannot read, such as those of a lost cluster ({count} in all); they are kept"
    );
    let fix = fix_steps::numbered([
        "restore that cluster's datastore from a backup that `k3s-server etcd-snapshot ls` lists, and run `k3s-server volume restore --restart`",
        "or adopt the copies with their password: `k3s-server volume enable --password-file -`",
        "or end this notice: `k3s-server volume dismiss`",
    ]);
    Some(Problem::new(Kind::VolumeCopiesUnreadable, None, sentence, fix).with(Severity::Notice))
}

fn of_volume(state: &VolumeClusterState, volume: &Volume) -> Vec<Problem> {
    let invalid = |InvalidAnnotation { object, key, reason }: &InvalidAnnotation| {
        let (object, key) = (one_line(object), one_line(key));
        let cause = format!("has an invalid annotation {key}: {reason}");
        let fix = format!("correct it, or remove it with `kubectl annotate {object} {key}-`");
        Problem::of(state, volume, Kind::VolumeAnnotationInvalid, &cause, fix)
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
        let cause = format!("is not backed up, because {cause}");
        let fix = format!("{fix} exclude it with {}", set(false));
        Problem::of(state, volume, Kind::VolumeNotCopied, &cause, fix)
    });
    volume.invalid_annotations.iter().map(invalid).chain(omitted).collect()
}

fn volatile_copies(state: &VolumeClusterState) -> impl Iterator<Item = Problem> {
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
        Some(Problem::new(Kind::VolumeCopiesVolatile, Some(name), sentence, fix))
    })
}

fn password(state: &VolumeClusterState, policy: &BackupPolicy) -> Option<Problem> {
    let gap = |severity, sentence: String, fix: &str| {
        Some(Problem::new(Kind::VolumePassword, None, sentence, fix).with(severity))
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
