//! Reports what leaves volumes unprotected although no backup fails: volumes that are not copied,
//! invalid annotations, copies in memory, settings that do not apply, and the state of the
//! password.

use std::collections::BTreeSet;

use super::problem::Problem;
use crate::model::annotations::InvalidAnnotation;
use crate::model::records::BackupTarget;
use crate::model::state::{Omission, Volume, VolumeClusterState, VolumeHost};
use crate::rules::old_copies::OldCopy;
use crate::rules::policy::{self, PolicyChange};
use crate::rules::restore::advice;
use k3s_server_appliance::conditions::{Kind, Severity};
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::{one_line, size};

/// The number of volumes with old copies above which their records are a warning.
const OLD_VOLUMES_MAX: usize = 2_000;

/// Returns all problems of these kinds.
pub(super) fn problems(state: &VolumeClusterState) -> Vec<Problem> {
    let mut all = Vec::new();
    if !state.has_rollout {
        all.extend(state.boards.iter().filter_map(|board| ignored_setting(state, board)));
    }
    all.extend(unreadable_password(state).or_else(|| unfinished_password_change(state)));
    if policy::are_copies_wanted(state) {
        all.extend(state.volumes.values().flat_map(|volume| of_volume(state, volume)));
    }
    if state.is_enabled() {
        all.extend(volatile_copies(state).chain(unreadable_copies(state)));
    }
    all
}

/// Returns the problem of a server whose `volume-backups` or whose bucket is not the one in use.
fn ignored_setting(state: &VolumeClusterState, board: &VolumeHost) -> Option<Problem> {
    let configured = PolicyChange::configured_on(board);
    let Some(change) = configured.filter(|change| !change.is_in_effect(state)) else {
        return unused_bucket(state, board);
    };

    // A key that no other one contradicts is about to be applied.
    let other = &change.contradicted_by(state)?.name;
    let name = &board.name;
    let sentence = format!(
        "The key volume-backups of {name} is not in effect, because that of {other} differs"
    );
    let fix = make_equal_fix("volume-backups");
    Some(Problem::new(Kind::VolumeSettingIgnored, Some(name), sentence, fix))
}

fn unused_bucket(state: &VolumeClusterState, board: &VolumeHost) -> Option<Problem> {
    if !state.is_enabled() || state.second_target() != Some(BackupTarget::S3) {
        return None;
    }
    let uploader = state.surveyor_of(&BackupTarget::S3)?;
    if uploader.bucket.as_ref()? == board.bucket.as_ref()? {
        return None;
    }

    let sentence = format!(
        "The bucket of {} gets no copies of volumes, because they go to that of {}",
        board.name, uploader.name
    );
    let fix = make_equal_fix("etcd-s3-bucket,etcd-s3-folder");
    Some(Problem::new(Kind::VolumeSettingIgnored, Some(&board.name), sentence, fix))
}

fn make_equal_fix(keys: &str) -> String {
    format!("run `k3s-server config apply --make-equal={keys}` on the server that is right")
}

/// Returns the warnings on old copies that are about to fill a target or to burden the datastore.
pub(super) fn of_old_copies(state: &VolumeClusterState, old: &[OldCopy]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (target, since) in &state.crowded.targets {
        let on_target: Vec<_> = old.iter().filter(|copy| copy.is_on(state, target)).collect();
        let Some(largest) = on_target.iter().max_by_key(|copy| copy.bytes) else { continue };
        let bytes = on_target.iter().map(|copy| copy.bytes).sum();
        if bytes == 0 {
            continue;
        }

        let sentence = format!(
            "{target} is running out of space for backups of volumes, and old copies take about \
             {} there",
            size(bytes)
        );
        let fix = forget_fix(if largest.is_adopted { &largest.volume } else { "--all" });
        problems.push(
            Problem::new(Kind::VolumeOldCopies, target.server(), sentence, fix).since(*since),
        );
    }

    let count = BTreeSet::from_iter(old.iter().map(|copy| &copy.volume)).len();
    if count > OLD_VOLUMES_MAX {
        let sentence =
            format!("{count} volumes have old copies, and their records slow down every backup");
        problems.push(Problem::new(Kind::VolumeOldCopies, None, sentence, forget_fix("--all")));
    }
    problems
}

fn forget_fix(argument: &str) -> String {
    format!("delete old copies with `k3s-server volume forget {argument}`, which lists them first")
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
    let mut problems = Vec::new();
    for InvalidAnnotation { object, key, reason } in &volume.invalid_annotations {
        let object = one_line(object);
        let key = one_line(key);
        let cause = format!("has an invalid annotation {key}: {reason}");
        let fix = format!("correct it, or remove it with `kubectl annotate {object} {key}-`");
        problems.push(Problem::of(state, volume, Kind::VolumeAnnotationInvalid, &cause, fix));
    }

    problems.extend(not_copied(state, volume).or_else(|| encrypted(state, volume)));
    problems
}

/// Returns the problem of a volume on an encrypted device that has no copy, or still has one on a
/// card.
fn encrypted(state: &VolumeClusterState, volume: &Volume) -> Option<Problem> {
    if !volume.needs_copy() || !state.is_kept_off_cards(volume) {
        return None;
    }

    let mut repositories = state.record(&volume.name).repositories.iter();
    let on_card = repositories.find(|repository| {
        let target = &repository.target;
        target.is_card() && state.has_target(target) && !repository.generations.is_empty()
    });
    if let Some(repository) = on_card {
        let cause = format!(
            "is on an encrypted device, and gets no new copies on cards; {} still holds earlier \
             ones beside their password",
            repository.target
        );
        let fix = fix_steps::numbered([
            format!("allow copies on cards with `{}`", volume.plain_cards_command()),
            format!("or delete those with `k3s-server volume forget {}`", volume.label()),
        ]);
        return Some(Problem::of(state, volume, Kind::VolumeNotCopied, &cause, fix));
    }
    if state.second_target().is_some() {
        return None;
    }

    let failure = advice::kept_off_cards(volume);
    let cause = format!("is not backed up, because {failure}");
    Some(Problem::of(state, volume, Kind::VolumeNotCopied, &cause, failure.fix?))
}

fn not_copied(state: &VolumeClusterState, volume: &Volume) -> Option<Problem> {
    let omission = volume.omission?;
    let (cause, alternative) = match omission {
        Omission::NotProvisioned => (
            "the local-path provisioner did not make it",
            format!("include it with `{}`, or", volume.inclusion_command()),
        ),
        Omission::NoNode => (
            "it is not tied to one node",
            "give its PersistentVolume a node affinity for one Node, or".to_owned(),
        ),
        Omission::BlockDevice => ("it is a block device", "back it up otherwise, and".into()),
    };

    let cause = format!("is not backed up, because {cause}");
    let fix = format!("{alternative} exclude it with `{}`", volume.exclusion_command());
    Some(Problem::of(state, volume, Kind::VolumeNotCopied, &cause, fix))
}

fn volatile_copies(state: &VolumeClusterState) -> impl Iterator<Item = Problem> {
    state.boards.iter().filter(|board| board.is_store_volatile()).filter_map(|board| {
        let name = &one_line(&board.name);
        let target = BackupTarget::Server(board.name.clone());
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

fn unreadable_password(state: &VolumeClusterState) -> Option<Problem> {
    let mut stores = state.boards.iter().filter(|it| it.is_up).filter_map(|it| it.facts.as_ref());
    if !stores.any(|store| store.is_password_unreadable) {
        return None;
    }

    let sentence = "This cluster cannot decrypt the password of the volume backups, because the \
                    datastore was restored from another cluster";
    let fix = "run `k3s-server volume password --change`; copies that the other cluster made open \
               only with its password";
    Some(Problem::new(Kind::VolumePassword, None, sentence.to_owned(), fix))
}

fn unfinished_password_change(state: &VolumeClusterState) -> Option<Problem> {
    let pending = state.pending_password_changes();
    let change = pending.iter().find(|change| change.failure.is_some()).or(pending.first())?;

    let sentence = format!("The copies on {} still need the previous password", change.target);
    let keep = "keep the previous password until this condition ends";
    Some(match &change.failure {
        Some(failure) => {
            let fix = format!("remove the cause, and the server tries again; {keep}");
            Problem::new(Kind::VolumePassword, None, format!("{sentence}: {failure}"), fix)
        }
        None => Problem::new(Kind::VolumePassword, None, sentence, keep).with(Severity::Notice),
    })
}
