//! Decides where a volume is copied to, which job a board does next, and which repositories a
//! board may use. Every function is pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use sha2::{Digest as _, Sha256};

use crate::model::failure::VolumeFailureKind;
use crate::model::history;
use crate::model::protocol::{
    BackupOccasion, BackupTask, SessionRequest, SpaceCheck, VolumeJob, VolumeTask,
};
use crate::model::records::{
    BackupExceptions, BackupPolicy, BackupTarget, DirectoryState, Repository, RestoreOrder,
    RestoreStage, SpaceStage, VolumeAction, VolumeRequest,
};
use crate::model::state::{Volume, VolumeClusterState, VolumeHost};
use crate::rules::{apps, last_copy, new_volumes, retention};

/// The delay after a first failure, in seconds. It doubles with each further one, up to the
/// interval, because a failed attempt also writes to the receiver's card.
const RETRY_DELAY: u32 = 15 * 60;

/// The longest delay after attempts that found no space, in seconds. Each of them reads gigabytes,
/// or writes all the free space of a disk and deletes it again.
const RETRY_DELAY_WHEN_FULL: u32 = 7 * 86_400;

/// The time for which a receiver may be unreachable before another one gets a full copy.
const RECEIVER_TIMEOUT: Duration = Duration::from_hours(1);

/// The same for the last copy of a deleted claim. It covers a reboot.
const LAST_RECEIVER_TIMEOUT: Duration = Duration::from_mins(5);

/// The time for which a restore waits for the server that it reads from. It outlasts a reboot.
const SOURCE_TIMEOUT: Duration = Duration::from_mins(15);

/// Returns the targets of a volume's scheduled backups: another server, and the second target.
pub fn targets(state: &VolumeClusterState, volume: &Volume) -> Vec<BackupTarget> {
    with_second_target(state, receiver(state, volume))
}

fn with_second_target(
    state: &VolumeClusterState,
    receiver: Option<BackupTarget>,
) -> Vec<BackupTarget> {
    if state.trial_server().is_some() {
        return Vec::new();
    }
    receiver.into_iter().chain(state.second_target()).collect()
}

/// Returns the targets of a requested backup, which does not wait for a receiver that is away.
pub fn targets_now(state: &VolumeClusterState, volume: &Volume) -> Vec<BackupTarget> {
    with_second_target(state, best_receiver(state, volume, |board| !board.is_up))
}

/// Returns the targets of which one gets the last copy of a deleted claim.
pub fn last_copy_targets(state: &VolumeClusterState, volume: &Volume) -> Vec<BackupTarget> {
    let receiver = best_receiver(state, volume, |board| board.silent_for > LAST_RECEIVER_TIMEOUT);
    with_second_target(state, receiver)
}

/// Returns the server that gets a volume's scheduled backups.
pub fn receiver(state: &VolumeClusterState, volume: &Volume) -> Option<BackupTarget> {
    best_receiver(state, volume, |board| board.silent_for > RECEIVER_TIMEOUT)
}

/// Returns whether every card that could receive a volume has refused it, or failed otherwise.
pub fn has_no_usable_card(state: &VolumeClusterState, volume: &Volume) -> bool {
    let record = state.record(&volume.name);
    receiver(state, volume).is_some_and(|card| record.repository(&card).is_some_and(is_unusable))
}

/// The criteria for a receiver, from the most important one on. The lowest rank wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ReceiverRank {
    is_gone: bool,
    is_volatile: bool,
    /// The time of the last attempt, if that found the card too full or the repository damaged.
    unusable_at: Option<i64>,
    newest_generation: Reverse<Option<u64>>,
    is_down: bool,
    /// A hash that spreads the volumes, and finds a repository again if its record is lost.
    hash: Vec<u8>,
}

fn best_receiver(
    state: &VolumeClusterState,
    volume: &Volume,
    is_gone: fn(&VolumeHost) -> bool,
) -> Option<BackupTarget> {
    if state.is_kept_off_cards(volume) {
        return None;
    }

    let mut receivers = BTreeMap::new();
    for board in state.boards.iter().filter(|board| board.node != volume.node) {
        let target = BackupTarget::Server(board.name.clone());
        let repository = state.record(&volume.name).repository(&target);
        // A server that has just restarted does not report its store yet.
        let has_store = board.store.is_some() || (board.is_server && repository.is_some());
        if !has_store {
            continue;
        }

        let unusable = repository.filter(|it| is_unusable(it));
        let newest = repository.and_then(|it| it.generations.last());
        let rank = ReceiverRank {
            is_gone: is_gone(board),
            is_volatile: board.is_store_volatile(),
            unusable_at: unusable.map(|repository| repository.attempted_at),
            newest_generation: Reverse(newest.map(|generation| generation.number)),
            is_down: !board.is_up,
            hash: Sha256::digest(format!("{}/{}", volume.name, board.name)).to_vec(),
        };
        receivers.insert(rank, target);
    }

    receivers.into_values().next()
}

/// Returns whether the last attempt has failed for a reason that another receiver may not have.
fn is_unusable(repository: &Repository) -> bool {
    // After one attempt that has run out of space, the card first tries to free more.
    let is_full_again = repository.has_failed_with(VolumeFailureKind::Full)
        && repository.failures > 1
        && repository.space_request.is_none();
    repository.is_refused() || repository.is_damaged() || is_full_again
}

fn is_due(policy: &BackupPolicy, repository: Option<&Repository>, now: i64) -> bool {
    let Some(repository) = repository else { return true };
    // The distance counts in both directions, so a clock that was ahead does not stop backups.
    let has_passed = |since: i64, delay: u32| u64::from(delay) <= now.abs_diff(since);

    if repository.is_running {
        return has_passed(repository.attempted_at, retry_delay(policy, repository));
    }
    match repository.space_stage() {
        Some(SpaceStage::Waiting | SpaceStage::Granted) => return true,
        Some(SpaceStage::Refused) | None => {}
    }

    if repository.failure.is_some() {
        return has_passed(repository.attempted_at, retry_delay(policy, repository));
    }
    match repository.generations.last() {
        Some(newest) if !repository.is_outdated => has_passed(newest.time, policy.interval_seconds),
        Some(_) | None => true,
    }
}

/// Returns the seconds between a failed attempt and the next one.
fn retry_delay(policy: &BackupPolicy, repository: &Repository) -> u32 {
    use VolumeFailureKind::{Full, TooLarge};
    let doublings = repository.failures.saturating_sub(1).min(16);
    let longest = match repository.failure.as_ref().map(|failure| failure.kind) {
        Some(Full | TooLarge) => RETRY_DELAY_WHEN_FULL.max(policy.interval_seconds),
        _ => policy.interval_seconds,
    };
    (RETRY_DELAY << doublings).min(longest)
}

/// Returns the next job of a node. The operator's requests come first, and then the last copies,
/// which have a deadline. The second target comes last, because it may be slow or hang.
pub fn next_job(state: &VolumeClusterState, node: &str) -> Option<VolumeJob> {
    let requested = state.volumes.values().find_map(|volume| requested_job(state, volume, node));
    requested
        .or_else(|| last_copy_job(state, node))
        .or_else(|| quarantine_job(state, node))
        .or_else(|| scheduled_backup(state, node))
}

/// Returns the nodes for which [`next_job`] has a job. Unless a request or a move involves other
/// boards, it reads each volume once.
pub fn nodes_with_jobs(state: &VolumeClusterState) -> Vec<&str> {
    let mut nodes = Vec::new();
    for volume in state.volumes.values() {
        let record = state.record(&volume.name);
        if record.pending(state.now).is_some() || !record.former_nodes.is_empty() {
            let all = state.boards.iter().map(|board| board.node.as_str());
            return all.filter(|node| next_job(state, node).is_some()).collect();
        }
        if due_backup(state, volume).is_some() || due_last_copy(state, volume).is_some() {
            nodes.push(volume.node.as_str());
        }
    }
    nodes
}

/// Returns the job that renames the directory of a volume that has moved away from a node.
fn quarantine_job(state: &VolumeClusterState, node: &str) -> Option<VolumeJob> {
    let moved = state.volumes.values().find(|volume| {
        let record = state.record(&volume.name);
        volume.node != node
            && record.former_nodes.contains(node)
            && record.pending(state.now).is_none()
    })?;
    Some(job_of(state, moved, node, VolumeTask::Quarantine))
}

/// Returns the last copy of the smallest volume that awaits one, so that most meet their deadline.
fn last_copy_job(state: &VolumeClusterState, node: &str) -> Option<VolumeJob> {
    let size = |volume: &Volume| state.record(&volume.name).last_generation().map(|it| it.bytes);
    let local = state.volumes.values().filter(|volume| volume.node == node);
    let due = local.filter_map(|volume| Some((volume, due_last_copy(state, volume)?)));
    let (volume, target) = due.min_by_key(|(volume, _)| size(volume))?;

    let occasion = BackupOccasion::DeletedClaim(volume.claim_uid.clone());
    let task = BackupTask { occasion, ..backup_task(state, volume, &target, false) };
    Some(job_of(state, volume, node, VolumeTask::Backup(task)))
}

fn due_last_copy(state: &VolumeClusterState, volume: &Volume) -> Option<BackupTarget> {
    if !volume.awaits_last_copy() || is_reserved_for_others(state, volume) {
        return None;
    }
    let mut targets = last_copy_targets(state, volume);
    targets.retain(|it| state.store_of(it).is_ok() && !awaits_space(state, volume, it));
    last_copy::due_target(state, volume, targets)
}

fn scheduled_backup(state: &VolumeClusterState, node: &str) -> Option<VolumeJob> {
    let local = state.volumes.values().filter(|volume| volume.node == node);
    let due = local.filter_map(|volume| Some((volume, due_backup(state, volume)?)));
    let (volume, (target, occasion)) = due.min_by_key(|(_, (target, occasion))| {
        (!target.is_card(), *occasion == BackupOccasion::NewVolume)
    })?;

    // The retries of a volume that no card has space for must not repeat its companions' backups.
    let repository = state.record(&volume.name).repository(&target);
    let mut task = BackupTask { occasion, ..backup_task_with_companions(state, volume, &target) };
    if repository.is_some_and(Repository::is_refused) {
        task.companions.clear();
    }
    Some(job_of(state, volume, node, VolumeTask::Backup(task)))
}

/// Returns a node's part in the pending request of a volume.
fn requested_job(state: &VolumeClusterState, volume: &Volume, node: &str) -> Option<VolumeJob> {
    let request = state.record(&volume.name).pending(state.now)?;
    let job = match &request.action {
        VolumeAction::Backup { .. } if volume.node != node => return None,
        VolumeAction::Backup { .. } if is_reserved_for_others(state, volume) => return None,
        VolumeAction::Backup { target, .. } if awaits_space(state, volume, target) => return None,
        VolumeAction::Backup { target, force, exceptions, .. } => {
            let task = backup_task_with_companions(state, volume, target);
            let task = BackupTask { force: *force, exceptions: *exceptions, ..task };
            job_of(state, volume, node, VolumeTask::Backup(task))
        }
        VolumeAction::Restore(_) => restore_job(state, request.id, node)?,
    };
    Some(VolumeJob { request: Some(request.id), ..job })
}

/// Returns whether a volume's backup waits until a running server has freed space for it, or for
/// the other volumes of its board that may be copied with it.
pub fn awaits_space(state: &VolumeClusterState, volume: &Volume, card: &BackupTarget) -> bool {
    let repository_of = |volume: &Volume| state.record(&volume.name).repository(card);
    let stage = repository_of(volume).and_then(Repository::space_stage);
    if !matches!(stage, Some(SpaceStage::Waiting | SpaceStage::Granted)) {
        return false;
    }

    // The store normally answers within minutes, but it may have been downgraded.
    let interval = state.policy.as_ref().map_or(0, |policy| policy.interval_seconds);
    let is_waiting = |repository: &Repository| {
        repository.is_waiting_for_space()
            && state.now.abs_diff(repository.attempted_at) < u64::from(interval)
    };
    let on_same_board = state.volumes.values().filter(|other| other.node == volume.node);
    state.store_of(card).is_ok() && on_same_board.filter_map(repository_of).any(is_waiting)
}

/// Returns whether a command that is about other volumes has reserved a volume's node.
fn is_reserved_for_others(state: &VolumeClusterState, volume: &Volume) -> bool {
    let reservation = state.survey_request.reservation_of(&volume.node, state.now);
    reservation.is_some_and(|reservation| !reservation.volumes.contains(&volume.name))
}

/// Returns a node's next job in a restore. First the destinations install the data, and then the
/// boards that the volumes leave verify their directories.
fn restore_job(state: &VolumeClusterState, request_id: u64, node: &str) -> Option<VolumeJob> {
    let parts = pending_restores(state, request_id);
    let mut to_install: Vec<_> =
        parts.iter().filter(|part| part.request.stage == RestoreStage::Ordered).collect();

    if to_install.is_empty() {
        match parts.iter().find(|part| part.awaits_verification(state, &part.request.stage)) {
            Some(moved) if moved.volume.node == node => {
                return Some(job_of(state, moved.volume, node, VolumeTask::Verify));
            }
            Some(_) => return None,
            // The old board failed before it could verify. The destinations get their jobs again,
            // because it takes a job's result to complete the move.
            None => to_install.extend(&parts),
        }
    }

    to_install.retain(|part| part.order.node == node);
    if to_install.iter().any(|part| awaits_source(state, part.request)) {
        return None;
    }

    let mut jobs = to_install.iter().map(|part| {
        let task = VolumeTask::Restore(part.order.clone());
        VolumeJob { request: Some(request_id), ..job_of(state, part.volume, node, task) }
    });
    let first = jobs.next()?;
    Some(VolumeJob { restored_with: jobs.collect(), ..first })
}

/// Returns whether a restore that has begun waits for the server that has its repository, because
/// that server may only be restarting.
pub fn awaits_source(state: &VolumeClusterState, request: &VolumeRequest) -> bool {
    let VolumeAction::Restore(order) = &request.action else { return false };
    let reads_repository =
        order.basis.directory.is_none() && request.stage == RestoreStage::Ordered;
    if request.starts == 0 || !reads_repository || state.store_of(&order.target).is_ok() {
        return false;
    }

    let may_return = |board: &VolumeHost| {
        let is_source = board.is_server && order.target.server().is_none_or(|it| it == board.name);
        let is_away = !board.is_up || board.store.is_none();
        is_source && is_away && board.silent_for < SOURCE_TIMEOUT
    };
    state.boards.iter().any(may_return)
}

/// One volume's part of a restore that has not ended.
pub struct PendingRestore<'a> {
    /// The volume that gets the data.
    pub volume: &'a Volume,
    /// Its request.
    pub request: &'a VolumeRequest,
    /// The order in that request.
    pub order: &'a RestoreOrder,
}

impl PendingRestore<'_> {
    /// Returns whether this is a move whose premise is that its data is the newest.
    pub fn moves_newest(&self) -> bool {
        self.volume.node != self.order.node && !self.order.basis.is_explicit
    }

    /// Returns whether, at a stage, the board that the volume leaves has to examine its directory.
    pub fn awaits_verification(&self, state: &VolumeClusterState, stage: &RestoreStage) -> bool {
        matches!(stage, RestoreStage::Installed(_))
            && self.moves_newest()
            && state.is_up(&self.volume.node)
    }
}

/// Returns the parts of the restore with this id, which succeed or fail together.
pub fn pending_restores(state: &VolumeClusterState, id: u64) -> Vec<PendingRestore<'_>> {
    let all = state.volumes.values().filter_map(|volume| {
        let record = state.record(&volume.name);
        let request = record.pending(state.now).filter(|request| request.id == id)?;
        Some(PendingRestore { volume, request, order: record.pending_restore(state.now)? })
    });
    all.collect()
}

/// Returns whether a restore keeps a volume from being backed up. A move to a board that is
/// unreachable does not, because the app may run again meanwhile.
pub fn is_being_restored(state: &VolumeClusterState, name: &str) -> bool {
    state.record(name).pending_restore(state.now).is_some_and(|order| state.is_up(&order.node))
}

fn due_backup(
    state: &VolumeClusterState,
    volume: &Volume,
) -> Option<(BackupTarget, BackupOccasion)> {
    let policy = state.policy.as_ref().filter(|policy| policy.is_enabled)?;
    if state.survey_request.reservation_of(&volume.node, state.now).is_some() {
        return None;
    }

    let record = state.record(&volume.name);
    // After a restore of the datastore, only the second target may show that the volume had data.
    let surveyor = policy.second_target.as_ref().and_then(|it| state.surveyor_of(it));
    let may_have_copies = record.last_generation().is_none()
        && surveyor.is_some_and(|board| state.survey_of(&board.node).is_none());
    if may_have_copies || is_being_restored(state, &volume.name) || !is_scheduled(state, volume) {
        return None;
    }
    targets(state, volume).into_iter().enumerate().find_map(|(position, target)| {
        // A receiver that reboots is waited for, and is no reason for a failure.
        let is_away = target.is_card() && state.store_of(&target).is_err();
        if is_away || awaits_space(state, volume, &target) {
            return None;
        }

        let repository = record.repository(&target);
        if is_due(policy, repository, state.now)
            || repository.is_some_and(|it| is_allowed_since_failure(volume, it))
        {
            return Some((target, BackupOccasion::Regular));
        }
        if new_volumes::lacks_first_files(state, volume, repository?) {
            let is_new = new_volumes::is_new(state, volume);
            let occasion = if is_new { BackupOccasion::NewVolume } else { BackupOccasion::Regular };
            return Some((target, occasion));
        }
        // One target is enough against a dead card.
        let is_early_copy_due =
            position == 0 && new_volumes::is_early_copy_due(state, volume, repository?);
        is_early_copy_due.then_some((target, BackupOccasion::NewVolume))
    })
}

/// Returns whether an annotation has allowed the copy of an encrypted volume since that has failed.
fn is_allowed_since_failure(volume: &Volume, repository: &Repository) -> bool {
    volume.options.are_plain_cards_allowed
        && !repository.is_running
        && repository.has_failed_with(VolumeFailureKind::Encrypted)
}

/// Returns whether the schedule copies a volume. A released volume may have been excluded by its
/// claim, and may have left its directory to a bound one.
pub fn is_scheduled(state: &VolumeClusterState, volume: &Volume) -> bool {
    if volume.exclusion.is_some() || volume.awaits_last_copy() {
        return false;
    }
    if !volume.is_released {
        return true;
    }

    let is_wanted = volume.is_included || state.record(&volume.name).last_generation().is_some();
    is_wanted
        && !state.bound_volumes().any(|other| other.is_at(&volume.node, &volume.path))
        && state.live_directory(volume).is_none_or(|it| it.state != DirectoryState::Missing)
}

/// Returns the backup of a volume and its companions. They share the target, so that one server has
/// all of an instant.
fn backup_task_with_companions(
    state: &VolumeClusterState,
    volume: &Volume,
    target: &BackupTarget,
) -> BackupTask {
    let group = apps::copied_together(state, volume);
    let follows_restore = group
        .iter()
        .filter_map(|member| state.record(&member.name).repository(target))
        .any(awaits_restored_data);

    let mut companions = Vec::new();
    for other in group.into_iter().skip(1).filter(|it| may_accompany(state, it, target)) {
        let task = backup_task(state, other, target, follows_restore);
        companions.push(job_of(state, other, &other.node, VolumeTask::Backup(task)));
    }

    BackupTask { companions, ..backup_task(state, volume, target, follows_restore) }
}

/// Returns whether a volume is copied together with another one. One that a card has refused has
/// its own retries, and would otherwise be measured again for each backup of its app.
fn may_accompany(state: &VolumeClusterState, volume: &Volume, target: &BackupTarget) -> bool {
    let is_refused =
        state.record(&volume.name).repository(target).is_some_and(Repository::is_refused);
    let is_kept_off = target.is_card() && state.is_kept_off_cards(volume);
    !is_refused && !is_kept_off && !is_being_restored(state, &volume.name)
}

fn space_check(repository: &Repository) -> SpaceCheck {
    let is_granted = repository.space_stage() == Some(SpaceStage::Granted);
    if repository.has_failed_with(VolumeFailureKind::Full) && !is_granted {
        SpaceCheck::AlwaysAsk
    } else {
        SpaceCheck::IfNeeded
    }
}

/// Returns whether a repository lacks the data of a restore, and no lasting failure is the cause.
fn awaits_restored_data(repository: &Repository) -> bool {
    repository.is_outdated
        && (repository.failure.is_none()
            || repository.has_failed_with(VolumeFailureKind::Inconsistent))
}

fn backup_task(
    state: &VolumeClusterState,
    volume: &Volume,
    target: &BackupTarget,
    follows_restore: bool,
) -> BackupTask {
    let repository = state.record(&volume.name).repository(target);
    let mut retention = retention::for_repository(state, volume, target);
    // An operator who tries one generation after the other must not lose the next one by that.
    if follows_restore || repository.is_some_and(|repository| repository.is_outdated) {
        retention.keep = u16::MAX;
    }

    BackupTask {
        target: target.clone(),
        retention,
        force: false,
        exceptions: BackupExceptions::default(),
        successes: repository.map_or(0, |repository| repository.successes),
        space_check: repository.map(space_check).unwrap_or_default(),
        options: apps::copy_options(state, volume),
        companions: Vec::new(),
        occasion: BackupOccasion::Regular,
    }
}

/// Returns the ids of the other volumes of a volume's claim, and of all their states.
pub fn related_ids(state: &VolumeClusterState, volume: &Volume) -> Vec<String> {
    let ids = state.other_volumes(volume).into_iter().flat_map(|name| {
        let record = state.record(name);
        let ids = history::all_ids(&record.generations(), &record.directories);
        let choice = record.choice.as_ref().and_then(|it| it.past.last().cloned());
        ids.into_iter().chain(choice).chain([history::id_of_volume(name)])
    });
    ids.collect()
}

/// Returns a job that no request has asked for.
pub fn job_of(
    state: &VolumeClusterState,
    volume: &Volume,
    node: &str,
    task: VolumeTask,
) -> VolumeJob {
    let target = match &task {
        VolumeTask::Backup(backup) => Some(&backup.target),
        VolumeTask::Restore(order) => Some(&order.target),
        VolumeTask::FreeSpace(task) => Some(&task.target),
        VolumeTask::Verify | VolumeTask::Quarantine | VolumeTask::List => None,
    };
    let record = state.record(&volume.name);
    VolumeJob {
        volume: volume.name.clone(),
        claim: volume.claim.clone(),
        path: volume.path.clone(),
        time: state.now,
        known: record.generations(),
        store: target.and_then(|target| state.store_of(target).ok()),
        task,
        node: node.to_owned(),
        directories: record.directories.clone(),
        related: related_ids(state, volume),
        // A directory that was examined would still count as present after its volume's deletion.
        is_unused: (volume.is_released && !volume.awaits_last_copy()) || volume.node != node,
        ..VolumeJob::default()
    }
}

/// Returns whether a node may open this session. Only a volume's node writes to its repositories,
/// and another node reads them only for a restore that the operator has requested.
pub fn may_open(state: &VolumeClusterState, node: &str, session: &SessionRequest) -> bool {
    let orders = state.records.values().filter_map(|(it, _)| it.pending_restore(state.now));
    let mut readers = orders.filter(|order| order.source == session.volume).map(|it| &it.node);
    if !session.writes {
        return readers.any(|reader| reader == node);
    }
    // A backup that the provisioner overtakes would make a half deleted directory the newest copy.
    let volume = state.volumes.get(&session.volume);
    let is_owner = volume.is_some_and(|it| it.node == node && !it.is_being_deleted());
    is_owner && !readers.any(|reader| state.is_up(reader))
}
