//! Decides how the start and the end of a job change the records and Kubernetes' objects. Every
//! function is pure.
//!
//! The restores of one app share a request. They are completed in one transaction, when every board
//! has done its part and the premises of their plan still hold.

use crate::model::failure::{Result, VolumeFailure, VolumeFailureKind};
use crate::model::history;
use crate::model::protocol::{
    BackupTask, JobResult, PruningStep, PruningTask, VolumeJob, VolumeTask,
};
use crate::model::records::{
    DirectoryState, Repository, RestoreStage, RestoredChoice, SpaceRequest, SpaceStage,
    VolumeAction, VolumeRecord, VolumeRequest,
};
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::changes::VolumeChanges;
use crate::rules::schedule::{self, PendingRestore};
use crate::rules::{apps, last_copy, new_volumes};
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::size;
use k3s_server_base::proto::etcdserverpb::TxnRequest;

/// The number of times that a step of a request is started before the request counts as failed.
pub const STARTS_MAX: u32 = 3;

/// The taints that confirm a node as down: the two that the servers set, and the operator's.
const DOWN_TAINTS: [&str; 3] = [
    "board.k3s-server.io/off",
    "board.k3s-server.io/shut-down",
    "node.kubernetes.io/out-of-service",
];

/// Returns the transaction that records the start of a job, and the job unless it was started too
/// often. A start is recorded first, so that a job that crashes its board is not repeated at once.
pub fn start(state: &VolumeClusterState, job: VolumeJob) -> (TxnRequest, Option<VolumeJob>) {
    let mut changes = VolumeChanges::to(state);
    if let VolumeTask::Backup(backup) = &job.task {
        let record = changes.record(&job.volume);
        record.created_at =
            record.created_at.or(state.volumes.get(&job.volume).map(|it| it.created_at));
        last_copy::start(record, backup, job.time);

        let repository = record.repository_mut(&backup.target);
        if repository.is_running {
            repository.failures += 1;
            repository.failure = Some(VolumeFailure::other("the last attempt was interrupted"));
        }
        repository.attempted_at = job.time;
        repository.is_running = true;
    }

    let request =
        state.record(&job.volume).request.as_ref().filter(|it| Some(it.id) == job.request);
    let is_given_up = request.is_some_and(|request| request.starts >= STARTS_MAX);
    for name in job.request.iter().flat_map(|id| requested(state, *id)) {
        let Some(request) = &mut changes.record(name).request else { continue };
        request.starts += 1;
        if is_given_up {
            let message = format!("the board was interrupted {STARTS_MAX} times");
            request.outcome = Some(Err(VolumeFailure::other(message)));
        }
    }

    (changes.into_transaction(), if is_given_up { None } else { Some(job) })
}

/// Returns the names of the volumes that have a pending request with this id.
pub fn requested(state: &VolumeClusterState, id: u64) -> impl Iterator<Item = &String> {
    let has_it =
        move |name: &&String| state.record(name).pending(state.now).is_some_and(|it| it.id == id);
    state.records.keys().filter(has_it)
}

/// Returns the first claim that a running board has to restore or move, which rollouts wait for.
pub fn restored_claim(state: &VolumeClusterState) -> Option<&str> {
    let mut volumes = state.volumes.values();
    volumes.find(|volume| schedule::is_being_restored(state, &volume.name)).map(Volume::label)
}

/// Returns the transaction that records the result of a node's job.
pub fn finish(state: &VolumeClusterState, node: &str, result: &JobResult) -> Result<TxnRequest> {
    if let VolumeTask::FreeSpace(task) = &result.job.task {
        return Ok(finish_pruning(state, task, result));
    }

    let mut changes = VolumeChanges::to(state);
    let Some(volume) = state.volumes.get(&result.job.volume) else {
        return Ok(TxnRequest::default());
    };
    let record = changes.record(&volume.name);
    record.set_directories(node, result.directories.as_deref().unwrap_or_default());
    note_directory_change(state, volume, record);
    match &result.job.task {
        VolumeTask::Backup(task) if volume.node == node => {
            finish_backup(volume, record, task, result);
            last_copy::finish(volume, record, task, result);
        }
        VolumeTask::Restore(_) | VolumeTask::Verify => {
            advance_restore(state, &mut changes, node, result)?
        }
        VolumeTask::Quarantine => drop(record.former_nodes.remove(node)),
        VolumeTask::Backup(_) | VolumeTask::FreeSpace(_) | VolumeTask::List => {}
    }
    Ok(changes.into_transaction())
}

/// Stores the time in a volume's new record if its directory is another one, or in another state.
pub fn note_directory_change(
    state: &VolumeClusterState,
    volume: &Volume,
    record: &mut VolumeRecord,
) {
    let before = state.live_directory(volume).map(|it| (&it.state, &it.identity));
    let now = record.directory(&volume.node, &volume.path).map(|it| (&it.state, &it.identity));
    if before != now {
        record.directory_changed_at = state.now;
    }
}

/// Returns the transaction that records what a step for space has found in a repository, unless a
/// backup has begun since, which knows better.
fn finish_pruning(
    state: &VolumeClusterState,
    task: &PruningTask,
    result: &JobResult,
) -> TxnRequest {
    let name = &result.job.volume;
    let Some(recorded) = state.record(name).repository(&task.target) else {
        return TxnRequest::default();
    };
    if recorded.listing != task.listing || recorded.attempted_at != task.attempted_at {
        return TxnRequest::default();
    }

    let mut repository = recorded.clone();
    if let Some(generations) = &result.generations {
        repository.generations.clone_from(generations);
        repository.listing.clone_from(&result.listing);
    }
    if let Err(failure) = &result.outcome
        && failure.kind == VolumeFailureKind::Damaged
    {
        repository.failure = Some(failure.clone());
        repository.space_request = None;
    }
    if task.step == PruningStep::RemoveUnusedData {
        repository.measured = None;
    }

    let mut changes = VolumeChanges::to(state);
    if repository != *recorded {
        *changes.record(name).repository_mut(&task.target) = repository;
    }
    changes.into_transaction()
}

/// Adds the fix of a failure that depends on the volume's claim, which only a store can word.
fn with_fix_for(volume: &Volume, failure: VolumeFailure) -> VolumeFailure {
    let exclude = volume.exclusion_command();
    let steps = if failure.kind == VolumeFailureKind::UnsupportedFileSystem {
        vec![
            format!("back it up otherwise, and exclude it with `{exclude}`"),
            "or stop the copies of all volumes with `k3s-server volume disable`".to_owned(),
        ]
    } else if failure.kind == VolumeFailureKind::Encrypted {
        vec![
            format!("allow its files on the cards with `{}`", volume.plain_cards_command()),
            format!("or do without a copy of it: `{exclude}`"),
        ]
    } else {
        return failure;
    };
    failure.with_fix(fix_steps::numbered(steps))
}

fn finish_backup(
    volume: &Volume,
    record: &mut VolumeRecord,
    task: &BackupTask,
    result: &JobResult,
) {
    let JobResult { job, generations, .. } = result;
    let outcome = &result.outcome.clone().map_err(|failure| with_fix_for(volume, failure));
    let repository = record.repository_mut(&task.target);
    if let Some(generations) = generations {
        repository.generations.clone_from(generations);
        repository.listing.clone_from(&result.listing);
        repository.unreadable = None;
    }

    repository.is_running = false;
    repository.attempted_at = job.time;
    if result.is_omitted {
        return;
    }

    repository.space_request =
        result.measured_bytes.map(|bytes| SpaceRequest { bytes, stage: SpaceStage::Waiting });
    // The attempt has written nothing, and is neither a success nor a failure yet.
    if let Some(bytes) = result.measured_bytes {
        if let Some(request) = record.request.as_mut().filter(|it| Some(it.id) == job.request) {
            request.starts = 1;
            request.progress = format!("waiting until {} has freed {}", task.target, size(bytes));
        }
        return;
    }

    repository.failure = outcome.clone().err();
    // An unverified generation is a failure, but must not suspend the retention for ever.
    if outcome.is_ok() || repository.generations.iter().any(|it| it.time == job.time) {
        repository.is_outdated = false;
    }

    if let Ok(summary) = outcome {
        repository.failures = 0;
        repository.successes += 1;
        record.choice = None;
        complete_backup_after_restore(record, summary);
    } else {
        repository.failures += 1;
    }

    if let Some(request) = record.request.as_mut().filter(|it| Some(it.id) == job.request) {
        request.outcome = Some(outcome.clone());
    }
}

/// Returns the stage that a node's result brings a restore to; `None` if it is not that node's
/// turn.
fn next_stage(
    restore: &PendingRestore<'_>,
    node: &str,
    result: &JobResult,
) -> Option<Result<RestoreStage>> {
    let PendingRestore { volume, request, order } = restore;
    let is_verification = result.job.task == VolumeTask::Verify;
    let responsible_node = if is_verification { &volume.node } else { &order.node };
    if responsible_node != node {
        return None;
    }
    if !is_verification {
        return Some(result.outcome.clone().map(RestoreStage::Installed));
    }

    let RestoreStage::Installed(summary) = &request.stage else { return None };
    let directory = result.directories.iter().flatten().find(|it| it.path == volume.path).cloned();
    let checked = history::check_superseded(order, directory.as_slice());
    Some(checked.map(|()| RestoreStage::Verified(summary.clone())))
}

/// Records a board's part of a restore, and ends the restore if that was the last part or failed.
fn advance_restore(
    state: &VolumeClusterState,
    changes: &mut VolumeChanges<'_>,
    node: &str,
    result: &JobResult,
) -> Result<()> {
    // Only the operator's own pending order may move a volume.
    let Some(request_id) = result.job.request else { return Ok(()) };
    let parts = schedule::pending_restores(state, request_id);
    let Some(reported) = parts.iter().position(|part| part.volume.name == result.job.volume) else {
        return Ok(());
    };

    let mut stages: Vec<_> = parts.iter().map(|part| part.request.stage.clone()).collect();
    let outcome = match next_stage(&parts[reported], node, result) {
        None => return Ok(()),
        Some(Err(failure)) if starts_again(state, parts[reported].request, &failure) => {
            if let Some(request) = &mut changes.record(&result.job.volume).request {
                request.progress = format!("starting again after an interruption: {failure}");
            }
            return Ok(());
        }
        Some(Err(failure)) => Some(Err(failure)),
        Some(Ok(stage)) => {
            stages[reported] = stage;
            restore_outcome(state, &parts, &stages)
        }
    };

    for (part, stage) in parts.iter().zip(stages) {
        let PendingRestore { volume, order, .. } = part;
        let has_installed_data = stage != RestoreStage::Ordered;
        if has_installed_data && let Some(outcome) = &outcome {
            if outcome.is_ok() || order.node == volume.node {
                use_restored_data(changes, part, state.now)?;
            } else {
                // The move has failed, so its destination has to rename the directory.
                changes.record(&volume.name).former_nodes.insert(order.node.clone());
            }
        }

        if let Some(request) = &mut changes.record(&volume.name).request {
            let summary = stage.summary().unwrap_or_default().to_owned();
            request.outcome = outcome.clone().map(|outcome| outcome.and(Ok(summary)));
            request.stage = stage;
            request.starts = 1;
        }
    }
    Ok(())
}

/// Returns whether a restore stays pending after a failure, because a store has gone away.
fn starts_again(
    state: &VolumeClusterState,
    request: &VolumeRequest,
    failure: &VolumeFailure,
) -> bool {
    let has_lost_store = failure.kind == VolumeFailureKind::Interrupted
        || (failure.kind == VolumeFailureKind::Other && schedule::awaits_source(state, request));
    has_lost_store && request.starts < STARTS_MAX
}

/// Returns the result of a restore whose parts are at these stages; `None` while a board has work.
fn restore_outcome(
    state: &VolumeClusterState,
    parts: &[PendingRestore<'_>],
    stages: &[RestoreStage],
) -> Option<Result<()>> {
    for (part, stage) in parts.iter().zip(stages) {
        if *stage == RestoreStage::Ordered || part.awaits_verification(state, stage) {
            return None;
        }
    }
    Some(parts.iter().try_for_each(|part| check_premises(state, part)))
}

/// Ties a volume to the node that has its restored data, and records where that data came from.
fn use_restored_data(
    changes: &mut VolumeChanges<'_>,
    restore: &PendingRestore<'_>,
    now: i64,
) -> Result<()> {
    let PendingRestore { volume, order, .. } = restore;
    changes.place(volume, &order.node)?;
    clear_directory_failures(changes.record(&volume.name));
    record_choice(changes.record(&volume.name), restore, now);
    new_volumes::note_restore(changes.record(&volume.name), volume, &order.source);

    if order.source != volume.name && order.generation.is_none() {
        // The directory has left its former volume, whose next survey describes what remains.
        let path = order.basis.directory.as_ref();
        for directory in &mut changes.record(&order.source).directories {
            if directory.node == order.node && Some(&directory.path) == path {
                directory.state = DirectoryState::Missing;
            }
        }
    }
    Ok(())
}

/// Checks the premises of a move that the records show. The boards check their directories.
pub fn check_premises(state: &VolumeClusterState, restore: &PendingRestore<'_>) -> Result<()> {
    let PendingRestore { volume, order, .. } = restore;
    if order.node == volume.node {
        return Ok(());
    }

    if restore.moves_newest()
        && let Some(last) = state.record(&volume.name).last_generation()
        && !order.basis.supersedes.contains(&last.id)
    {
        return Err(
            VolumeFailureKind::Outdated.because("a newer copy was made since the move began")
        );
    }
    let old = &volume.node;
    if restore.moves_newest() && order.basis.was_node_up && !state.is_up(old) {
        let message = format!("{old} has become unreachable, and may have newer data by now");
        return Err(VolumeFailure::other(message).with_fix(fix_steps::numbered([
            &format!("start {old}, and repeat the command"),
            "or repeat it now, which moves the app with its last copy",
        ])));
    }
    state.moved(volume, &order.node)?;
    check_stopped(state, volume)
}

/// Returns whether the pods of a volume cannot start, because its running board lacks its
/// directory.
pub fn is_unmountable(state: &VolumeClusterState, volume: &Volume) -> bool {
    state.is_up(&volume.node)
        && state.live_directory(volume).is_some_and(|it| it.state == DirectoryState::Missing)
}

/// Checks that no pod can be writing to a volume's directory.
pub fn check_stopped(state: &VolumeClusterState, volume: &Volume) -> Result<()> {
    let namespace = format!("/pods/{}/", volume.namespace());
    if let Some(key) = state.unreadable_pods.iter().find(|key| key.contains(&namespace)) {
        return Err(VolumeFailure::other(format!("cannot read {key}: it is not protobuf")));
    }
    let node = &volume.node;
    let pods = apps::pods_on(state, volume, node);
    if pods.is_empty() || is_unmountable(state, volume) {
        return Ok(());
    }
    let message = format!("these pods use the volume on {node}: {}", apps::names(&pods));
    if state.is_up(node) {
        return Err(VolumeFailureKind::InUse.because(message));
    }
    // No kubelet confirms that a pod on an unreachable board has stopped.
    let taints = apps::node(state, node).map(|node| &node.spec.taints);
    if taints.is_none_or(|all| all.iter().any(|taint| DOWN_TAINTS.contains(&&*taint.key))) {
        return Ok(());
    }
    let failure = VolumeFailure::other(format!("{node} is not confirmed down, and {message}"));
    Err(failure.with_fix(fix_steps::numbered([
        &format!("make sure that {node} is powered off"),
        &format!("run `kubectl taint node {node} node.kubernetes.io/out-of-service=nodeshutdown:NoExecute`"),
        "repeat the command",
    ])))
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
fn record_choice(record: &mut VolumeRecord, restore: &PendingRestore<'_>, time: i64) {
    let PendingRestore { volume, order, .. } = restore;
    let basis = &order.basis;
    if !basis.needs_backup {
        return;
    }

    record.repositories.iter_mut().for_each(|repository| repository.is_outdated = true);
    let restored =
        if basis.directory.is_none() { record.directory(&order.node, &volume.path) } else { None };
    record.choice = restored.map(|restored| RestoredChoice {
        source: order.source.clone(),
        id: basis.id.clone(),
        past: restored.past.clone(),
        time,
    });
}

/// Forgets the failed backups whose cause was the directory, after that was replaced or is back.
pub fn clear_directory_failures(record: &mut VolumeRecord) {
    use VolumeFailureKind::{Diverged, Missing, Unmounted};
    for repository in &mut record.repositories {
        if [Missing, Diverged, Unmounted].into_iter().any(|kind| repository.has_failed_with(kind)) {
            repository.failure = None;
            repository.failures = 0;
        }
    }
}
