//! Decides on the attempts to copy a volume whose claim was deleted, and records their results.
//! Every function is pure. `postponement` keeps the volume's directory meanwhile.

use crate::model::failure::VolumeFailureKind;
use crate::model::history;
use crate::model::protocol::{BackupOccasion, BackupTask, JobResult};
use crate::model::records::{
    BackupTarget, Generation, LastCopy, LastCopyResult, Repository, SpaceStage, VolumeRecord,
};
use crate::model::state::{Volume, VolumeClusterState};

/// The description of a volume that awaits its last copy.
pub const PENDING: &str = "its last copy is being made";

/// The seconds between the starts of the first two attempts. The delay doubles with each further
/// one, so that a job which crashes its board is soon not repeated before the deadline.
const RETRY_DELAY: u64 = 15;

/// Returns whether a volume's board has reported too little free space, or its kubelet has.
pub fn is_short_of_space(state: &VolumeClusterState, volume: &Volume) -> bool {
    let node = state.nodes.iter().find(|node| node.metadata.name == volume.node);
    let mut conditions = node.into_iter().flat_map(|node| &node.status.conditions);
    conditions.any(|condition| condition.kind == "DiskPressure" && condition.status == "True")
        || state.live_directory(volume).is_some_and(|directory| directory.is_short_of_space)
}

/// Returns whether a backup to a target may succeed without the operator's help.
pub fn may_succeed(record: &VolumeRecord, target: &BackupTarget) -> bool {
    use VolumeFailureKind::{Full, Inconsistent, Interrupted, LowMemory, Other};
    let Some(repository) = record.repository(target) else { return true };
    let Some(failure) = &repository.failure else { return true };

    matches!(failure.kind, Full | Inconsistent | Interrupted | LowMemory | Other)
        || repository.is_running
        || repository.space_request.is_some_and(|request| request.stage != SpaceStage::Refused)
        || added_generation(repository).is_some()
}

/// Returns the one of these reachable targets that a volume's board has to try now.
pub fn due_target(
    state: &VolumeClusterState,
    volume: &Volume,
    mut targets: Vec<BackupTarget>,
) -> Option<BackupTarget> {
    let record = state.record(&volume.name);
    let progress = record.last_copy_of(&volume.claim_uid).cloned().unwrap_or_default();
    if progress.result.is_some()
        || volume.exclusion.is_some()
        || !state.is_enabled()
        || is_short_of_space(state, volume)
    {
        return None;
    }

    if let Some(retries) = progress.attempts.checked_sub(1)
        && state.now.abs_diff(progress.started_at) < RETRY_DELAY << retries.min(16)
    {
        return None;
    }

    targets.retain(|target| may_succeed(record, target));
    targets.into_iter().min_by_key(|target| record.repository(target).map_or(0, |it| it.failures))
}

/// Counts the start of a backup, if that is a last copy.
pub fn start(record: &mut VolumeRecord, task: &BackupTask, started_at: i64) {
    let BackupOccasion::DeletedClaim(claim_uid) = task.occasion.clone() else { return };
    let attempts = record.last_copy_of(&claim_uid).map_or(0, |copy| copy.attempts) + 1;
    record.last_copy = Some(LastCopy { claim_uid, attempts, started_at, result: None });
}

/// Records the result of a backup, if that is a last copy. The record already has its generations.
pub fn finish(volume: &Volume, record: &mut VolumeRecord, task: &BackupTask, ended: &JobResult) {
    let Some(repository) = record.repository(&task.target) else { return };
    let result = result_of(volume, record, repository);

    if let Some(copy) = &mut record.last_copy
        && copy.started_at == ended.job.time
        && !ended.is_omitted
    {
        copy.result = result;
    }
}

/// Returns the consistent generation that the last attempt has added to a whole repository. A
/// bucket that refuses to delete old generations has the new one nevertheless.
fn added_generation(repository: &Repository) -> Option<&Generation> {
    let is_whole =
        repository.failure.is_none() || repository.has_failed_with(VolumeFailureKind::Refused);
    repository.newest().filter(|newest| is_whole && newest.time == repository.attempted_at)
}

fn result_of(
    volume: &Volume,
    record: &VolumeRecord,
    repository: &Repository,
) -> Option<LastCopyResult> {
    if let Some(generation) = added_generation(repository) {
        return Some(LastCopyResult::Generation(generation.id.clone()));
    }

    // A backup refuses a directory that descends from all generations only if that is empty.
    let directory = record.directory(&volume.node, &volume.path)?;
    let is_emptied = repository.has_failed_with(VolumeFailureKind::Diverged)
        && history::lacks(&directory.past, &record.generations()).is_none();
    is_emptied.then_some(LastCopyResult::Empty)
}
