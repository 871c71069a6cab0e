//! Decides where a volume is copied to, which job a board does next, which repositories a board
//! may use, and how jobs change a volume's record. Every function is pure.

use std::cmp::Reverse;
use std::mem::discriminant;
use std::time::Duration;

use sha2::{Digest as _, Sha256};

use crate::failure::{VolumeFailure, VolumeFailureKind};
use crate::history;
use crate::protocol::{BackupTask, JobResult, SessionRequest, VolumeJob, VolumeTask};
use crate::records::{
    BackupPolicy, BackupTarget, Generation, Repository, RestoreOrder, RestoredChoice, VolumeAction,
    VolumeRecord,
};
use crate::state::{Volume, VolumeClusterState, VolumeHost};

/// The delay after a first failure, in seconds. It doubles with each further one, up to the
/// interval, because a failed attempt also writes to the receiver's card.
const RETRY_DELAY: u32 = 15 * 60;

/// The longest delay after attempts that found the target full, in seconds. Each of them writes all
/// the free space of the receiver's card, and then deletes it again.
const RETRY_DELAY_WHEN_FULL: u32 = 7 * 86_400;

/// The time for which a receiver may be unreachable before another one gets a full copy.
const RECEIVER_TIMEOUT: Duration = Duration::from_hours(1);

/// The number of times that a request is started before it counts as failed.
pub const STARTS_MAX: u32 = 3;

/// The time for which the copies of a deleted or excluded volume are kept, in seconds.
const RETENTION_AFTER_DELETION: i64 = 30 * 86_400;

/// Returns the targets of a volume's backups: another server, and the second target.
pub fn targets(state: &VolumeClusterState, volume: &Volume) -> Vec<BackupTarget> {
    let record = state.record(&volume.name);
    let rank = |board: &&VolumeHost| {
        let repository = record.repository(&BackupTarget::Server(board.name.clone()));
        let failure = repository.and_then(|repository| repository.failure.as_ref());
        let full =
            repository.filter(|_| failure.is_some_and(|it| it.kind == VolumeFailureKind::Full));
        let newest = repository.and_then(|it| it.generations.last()).map(|it| it.number);
        (
            RECEIVER_TIMEOUT < board.silent_for,
            board.is_store_volatile(),
            full.map(|repository| repository.attempted_at),
            Reverse(newest),
            !board.is_up,
            // The hash spreads the volumes, and finds a repository again if its record is lost.
            Sha256::digest(format!("{}/{}", volume.name, board.name)).to_vec(),
        )
    };
    // A server that has just restarted does not report its store yet.
    let receives = |board: &&VolumeHost| {
        let has_repository = record.repository(&BackupTarget::Server(board.name.clone())).is_some();
        board.node != volume.node && (board.store.is_some() || (board.is_server && has_repository))
    };
    let others = state.boards.iter().filter(receives);
    let receiver = others.min_by_key(rank).map(|board| BackupTarget::Server(board.name.clone()));
    let second = state.policy.as_ref().and_then(|policy| policy.second_target.clone());
    receiver.into_iter().chain(second).collect()
}

fn is_due(policy: &BackupPolicy, repository: Option<&Repository>, now: i64) -> bool {
    let Some(repository) = repository else { return true };
    let (since, delay) = match repository.generations.last() {
        _ if repository.is_running || repository.failure.is_some() => {
            let doublings = repository.failures.saturating_sub(1).min(16);
            let longest = match repository.failure.as_ref().map(|failure| failure.kind) {
                Some(VolumeFailureKind::Full) => RETRY_DELAY_WHEN_FULL.max(policy.interval_seconds),
                _ => policy.interval_seconds,
            };
            (repository.attempted_at, (RETRY_DELAY << doublings).min(longest))
        }
        Some(newest) if !repository.is_outdated => (newest.time, policy.interval_seconds),
        Some(_) | None => return true,
    };
    // The distance counts in both directions, so a clock that was ahead does not stop backups.
    u64::from(delay) <= now.abs_diff(since)
}

/// Returns the next job of a node. The operator's requests come before the schedule.
pub fn next_job(state: &VolumeClusterState, node: &str) -> Option<VolumeJob> {
    let jobs = state.volumes.values().filter_map(|volume| job(state, volume, node));
    jobs.min_by_key(|job| job.request.is_none())
}

fn job(state: &VolumeClusterState, volume: &Volume, node: &str) -> Option<VolumeJob> {
    let (policy, record) = (state.policy.as_ref()?, state.record(&volume.name));
    let backup = |target: &BackupTarget, force| backup_task(state, policy, volume, target, force);
    let (request, is_owner) = (record.pending(state.now), volume.node == node);
    let task = match request.map(|request| &request.action) {
        Some(VolumeAction::Restore(order)) if order.node == node => {
            VolumeTask::Restore(order.clone())
        }
        Some(VolumeAction::Backup { target, force, .. }) if is_owner => backup(target, *force),
        None if is_owner && policy.is_enabled && is_scheduled(state, volume) => {
            let due = |target: &BackupTarget| {
                // A receiver that reboots is waited for, and is no reason for a failure.
                let is_away =
                    matches!(target, BackupTarget::Server(_)) && state.store_of(target).is_err();
                !is_away && is_due(policy, record.repository(target), state.now)
            };
            backup(&targets(state, volume).into_iter().find(due)?, false)
        }
        None if !is_owner && record.former_nodes.contains(node) => VolumeTask::Quarantine,
        Some(_) | None => return None,
    };
    let mut job =
        VolumeJob { request: request.map(|it| it.id), ..job_of(state, volume, node, task) };
    if let VolumeTask::Backup(task) = &mut job.task {
        task.companions = companions(state, policy, volume, &task.target);
    }
    Some(job)
}

/// Returns whether the schedule copies a volume. A released volume may have left its directory to
/// a bound one, whose data it must not take for its own.
pub fn is_scheduled(state: &VolumeClusterState, volume: &Volume) -> bool {
    let has_taken_over = |other: &Volume| {
        !other.is_released && (&other.node, &other.path) == (&volume.node, &volume.path)
    };
    volume.exclusion.is_none()
        && !(volume.is_released && state.volumes.values().any(has_taken_over))
}

fn backup_task(
    state: &VolumeClusterState,
    policy: &BackupPolicy,
    volume: &Volume,
    target: &BackupTarget,
    force: bool,
) -> VolumeTask {
    let record = state.record(&volume.name);
    let repository = record.repository(target);
    // An operator who tries one generation after the other must not lose the next one by that.
    let outdated = repository.filter(|it| it.is_outdated);
    let all = outdated.map_or(0, |it| u16::try_from(it.generations.len() + 1).unwrap_or(u16::MAX));
    VolumeTask::Backup(BackupTask {
        target: target.clone(),
        keep: policy.keep.max(all),
        force,
        successes: repository.map_or(0, |repository| repository.successes),
        is_keep_explicit: policy.is_keep_explicit,
        options: volume.options.clone(),
        companions: Vec::new(),
    })
}

/// Returns the backups of the other volumes of a volume's pods, each to its own target of the same
/// kind.
fn companions(
    state: &VolumeClusterState,
    policy: &BackupPolicy,
    volume: &Volume,
    like: &BackupTarget,
) -> Vec<VolumeJob> {
    let others = volume.companions.iter().filter_map(|name| state.volumes.get(name));
    let others = others.filter(|other| other.node == volume.node && is_scheduled(state, other));
    let job = |other: &Volume| {
        let mut targets = targets(state, other).into_iter();
        let target = targets.find(|it| discriminant(it) == discriminant(like))?;
        let task = backup_task(state, policy, other, &target, false);
        let is_idle = state.record(&other.name).pending_restore(state.now).is_none();
        Some(job_of(state, other, &other.node, task)).filter(|it| is_idle && it.store.is_some())
    };
    others.filter_map(job).collect()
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
        VolumeTask::Quarantine | VolumeTask::List => None,
    };
    let record = state.record(&volume.name);
    VolumeJob {
        volume: volume.name.clone(),
        claim: volume.claim.clone(),
        path: volume.path.clone(),
        request: None,
        time: state.now,
        known: record.generations(),
        store: target.and_then(|target| state.store_of(target).ok()),
        task,
        node: node.to_owned(),
        directories: record.directories,
    }
}

/// Returns whether a node may open this session. Only a volume's node writes to its repositories,
/// and another node reads them only for a restore that the operator has requested.
pub fn may_open(state: &VolumeClusterState, node: &str, session: &SessionRequest) -> bool {
    let mut restores = state.records.values().filter_map(|(it, _)| it.pending_restore(state.now));
    if session.writes {
        let is_owner = state.volumes.get(&session.volume).is_some_and(|it| it.node == node);
        let is_restored = restores.any(|it| it.source == session.volume && !it.only_if_missing);
        return is_owner && !is_restored;
    }
    restores.any(|order| order.source == session.volume && order.node == node)
}

/// Records that a board starts a job. A start is recorded first, so that a job that crashes its
/// board is not repeated at once.
pub fn record_start(record: &mut VolumeRecord, job: &VolumeJob) {
    record.claim.clone_from(&job.claim);
    if let VolumeTask::Backup(backup) = &job.task {
        let repository = record.repository_mut(&backup.target);
        if repository.is_running {
            repository.failures += 1;
            repository.failure = Some(VolumeFailure::other("the last attempt was interrupted"));
        }
        (repository.attempted_at, repository.is_running) = (job.time, true);
    }
    if let Some(request) = record.request.as_mut().filter(|it| Some(it.id) == job.request) {
        request.starts += 1;
        if STARTS_MAX < request.starts {
            let message = format!("the board was interrupted {STARTS_MAX} times");
            request.outcome = Some(Err(VolumeFailure::other(message)));
        }
    }
}

/// Records the result of a job that `node` ran on a volume.
pub fn record_result(record: &mut VolumeRecord, volume: &Volume, node: &str, result: &JobResult) {
    let JobResult { job, generations, outcome, .. } = result;
    record.claim.clone_from(&volume.claim);
    record.set_directories(node, result.directories.as_deref().unwrap_or_default());
    match &job.task {
        VolumeTask::Backup(backup) if volume.node == node => {
            record.choice.take_if(|_| outcome.is_ok());
            let repository = record.repository_mut(&backup.target);
            if let Some(generations) = generations {
                repository.generations.clone_from(generations);
                (repository.listing, repository.unreadable) = (result.listing.clone(), None);
            }
            (repository.is_running, repository.failure) = (false, outcome.clone().err());
            repository.attempted_at = job.time;
            repository.failures = if outcome.is_ok() { 0 } else { repository.failures + 1 };
            repository.successes += u32::from(outcome.is_ok());
            repository.is_outdated &= outcome.is_err();
            if let Ok(summary) = outcome {
                complete_backup_after_restore(record, summary);
            }
        }
        VolumeTask::Restore(order) if order.node == node => {
            if outcome.is_ok() {
                clear_directory_failures(record);
                record.former_nodes.insert(volume.node.clone());
                record.former_nodes.remove(node);
            }
            if outcome.is_ok() && !result.is_skipped {
                record_choice(record, order, job);
            }
        }
        VolumeTask::Quarantine => drop(record.former_nodes.remove(node)),
        VolumeTask::Backup(_) | VolumeTask::Restore(_) | VolumeTask::List => return,
    }
    if let Some(request) = record.request.as_mut().filter(|it| Some(it.id) == job.request) {
        request.outcome = Some(outcome.clone());
    }
}

/// Completes a request for the backup after a restore if its target already has that backup. A
/// second one would push out a generation that the operator may want to try next.
pub fn complete_backup_after_restore(record: &mut VolumeRecord, summary: &str) {
    let Some(request) = record.request.as_mut().filter(|it| it.outcome.is_none()) else { return };
    let VolumeAction::Backup { target, follows_restore: true, .. } = &request.action else {
        return;
    };
    let is_current = |it: &Repository| {
        let is_settled = !it.is_outdated && !it.is_running && it.failure.is_none();
        it.target == *target && is_settled && it.newest().is_some()
    };
    if record.repositories.iter().any(is_current) {
        request.outcome = Some(Ok(summary.to_owned()));
    }
}

/// Makes a backup due on all targets after a restore that they do not show, and remembers the
/// restore until then. Otherwise the rejected data would return if the card died first.
fn record_choice(record: &mut VolumeRecord, order: &RestoreOrder, job: &VolumeJob) {
    let Some(basis) = order.basis.as_ref().filter(|basis| basis.needs_backup) else { return };
    record.repositories.iter_mut().for_each(|repository| repository.is_outdated = true);
    let restored = record.directory(&order.node, &job.path).filter(|_| basis.directory.is_none());
    record.choice = restored.map(|restored| RestoredChoice {
        source: order.source.clone(),
        id: basis.id.clone(),
        past: restored.past.clone(),
        time: job.time,
    });
}

/// Forgets the failed backups whose cause was the directory, after that was replaced or is back.
pub fn clear_directory_failures(record: &mut VolumeRecord) {
    use VolumeFailureKind::{Diverged, Missing, Unmounted};
    for repository in &mut record.repositories {
        if repository
            .failure
            .take_if(|it| matches!(it.kind, Missing | Diverged | Unmounted))
            .is_some()
        {
            repository.failures = 0;
        }
    }
}

/// Returns whether a restore keeps the operator from requesting a backup. A move to a board that is
/// unreachable does not, so a backup cancels it.
pub fn is_being_restored(state: &VolumeClusterState, record: &VolumeRecord) -> bool {
    let order = record.pending_restore(state.now);
    order.is_some_and(|order| state.board_of(&order.node).is_some_and(|board| board.is_up))
}

/// Starts or cancels the retention of a volume's copies, and returns whether it has ended. A clock
/// that may be wrong neither starts nor ends it.
pub fn update_retention(
    state: &VolumeClusterState,
    name: &str,
    record: &mut VolumeRecord,
    is_clock_right: bool,
) -> bool {
    if state.volumes.get(name).is_some_and(|volume| volume.exclusion.is_none()) {
        record.expires_at = None;
    } else if is_clock_right {
        record.expires_at.get_or_insert(state.now + RETENTION_AFTER_DELETION);
    }
    // `volume forget` sets 0, which needs no clock.
    record.expires_at.is_some_and(|end| end == 0 || (is_clock_right && end <= state.now))
}

/// Returns whether a server's repository is superseded: the volume's current receiver has a full
/// set of generations that descend from all of its own.
pub fn is_superseded(state: &VolumeClusterState, volume: &Volume, repository: &Repository) -> bool {
    let (record, targets) = (state.record(&volume.name), targets(state, volume));
    let last = repository.generations.last().map_or(0, |generation| generation.number);
    let supersedes = |other: &Repository| {
        let newer = other.generations.iter().filter(|it| last < it.number && !it.is_unverified);
        let past = other.newest().map(|it| history::ancestors(it, &record.generations()));
        let is_ancestor = |it: &Generation| past.as_ref().is_some_and(|past| past.contains(&it.id));
        state.policy.as_ref().is_some_and(|policy| usize::from(policy.keep) <= newer.count())
            && repository.generations.iter().all(is_ancestor)
            && repository.unreadable.is_none()
    };
    let receiver = targets.iter().find(|target| matches!(target, BackupTarget::Server(_)));
    matches!(repository.target, BackupTarget::Server(_))
        && !targets.contains(&repository.target)
        && receiver.and_then(|target| record.repository(target)).is_some_and(supersedes)
}
