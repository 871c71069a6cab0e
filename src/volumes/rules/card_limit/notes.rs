//! What a store has learned from the steps that free space on its card. The notes are only in
//! memory, because a store that has restarted can repeat those steps.

use std::collections::{BTreeMap, BTreeSet};

use super::deletable::{self, CardRepository};
use crate::model::card_space::{CardSpace, REPACK_MIN};
use crate::model::protocol::{JobResult, PruningStep, VolumeJob, VolumeTask};
use crate::model::state::VolumeClusterState;

/// The seconds after which a step is repeated that has failed once. Until then the card waits, so
/// that a passing fault does not cost smaller volumes their generations.
const FIRST_RETRY_DELAY: u64 = 300;

/// The seconds for which a repository is left alone after its second failure. Each further one
/// doubles them, because a pruning may rewrite much before it fails.
const RETRY_DELAY: u64 = 3_600;
const RETRY_DELAY_MAX: u64 = 7 * 86_400;

/// The least by which a deletion has to shrink a repository to count as having freed space.
const FREED_MIN: u64 = 1 << 20;

/// The number of times that a step is started without a result before it counts as failed.
const STARTS_MAX: u32 = 3;

/// The notes on the repositories of one card.
#[derive(Debug, Default)]
pub struct PruningNotes(BTreeMap<String, RepositoryNote>);

#[derive(Debug, Default)]
struct RepositoryNote {
    /// The ids of the protected generations when they were measured, and the size of their data.
    protected: Option<(BTreeSet<String>, u64)>,
    last_pruning: Option<Pruning>,
    /// The starts since the last result.
    starts: u32,
    /// The failures since the last success.
    failures: u32,
    /// The time and the cause of the last one.
    failure: Option<(i64, String)>,
    /// The repository's size before its last deletion, if that could not rewrite packs.
    bytes_before_deletion: Option<u64>,
}

impl RepositoryNote {
    fn fail(&mut self, time: i64, cause: String) {
        self.failures += 1;
        self.failure = Some((time, cause));
    }
}

/// The state of a repository before a step that only removed unused data.
#[derive(Debug)]
struct Pruning {
    listing: String,
    attempted_at: i64,
    bytes: u64,
    could_repack: bool,
}

impl PruningNotes {
    /// Returns the size of the data that a repository's protected generations need, if it is known.
    pub(super) fn protected_bytes(&self, repository: &CardRepository<'_>) -> Option<u64> {
        if repository.protected.is_empty() {
            return Some(0);
        }
        let (ids, bytes) = self.0.get(repository.name)?.protected.as_ref()?;
        if *ids == repository.protected { Some(*bytes) } else { None }
    }

    /// Returns whether removing unused data has freed nothing since the repository last changed.
    pub(super) fn is_pruned(&self, repository: &CardRepository<'_>, space: CardSpace) -> bool {
        let last = self.0.get(repository.name).and_then(|note| note.last_pruning.as_ref());
        last.is_some_and(|last| {
            last.listing == repository.record.listing
                && last.attempted_at == repository.record.attempted_at
                && repository.bytes >= last.bytes
                && (last.could_repack || space.is_too_full_to_repack())
        })
    }

    /// Returns whether deleting a generation would free nothing now. The last deletion has shown
    /// that the generations share their packs, and the card has no space to rewrite those.
    pub(super) fn is_deletion_futile(
        &self,
        repository: &CardRepository<'_>,
        space: CardSpace,
    ) -> bool {
        let before = self.0.get(repository.name).and_then(|note| note.bytes_before_deletion);
        space.is_too_full_to_repack() && before.is_some_and(|it| repository.bytes + FREED_MIN > it)
    }

    /// Returns whether a step on a repository has just failed for the first time.
    pub(super) fn awaits_first_retry(&self, name: &str, now: i64) -> bool {
        let note = self.0.get(name).filter(|note| note.failures == 1);
        let failure = note.and_then(|note| note.failure.as_ref());
        failure.is_some_and(|(time, _)| now.abs_diff(*time) < FIRST_RETRY_DELAY)
    }

    /// Returns the cause of the repeated failures for which a repository is left alone.
    pub(super) fn failure(&self, name: &str, now: i64) -> Option<&str> {
        let note = self.0.get(name)?;
        let (time, cause) = note.failure.as_ref()?;
        let factor = 2_u64.saturating_pow(note.failures.checked_sub(2)?);
        let delay = RETRY_DELAY.saturating_mul(factor).min(RETRY_DELAY_MAX);
        if now.abs_diff(*time) < delay { Some(cause) } else { None }
    }

    /// Notes that a step is handed out. A step that crashes the agent is not repeated for ever.
    pub fn start(&mut self, job: &VolumeJob) {
        let note = self.0.entry(job.volume.clone()).or_default();
        note.starts += 1;
        if note.starts >= STARTS_MAX {
            note.fail(job.time, "the agent was interrupted".to_owned());
        }
    }

    /// Notes that the store has failed to delete a repository, so that no backup keeps waiting for
    /// its space.
    pub fn fail_deletion(&mut self, name: &str, now: i64, cause: &str) {
        self.0.entry(name.to_owned()).or_default().fail(now, cause.to_owned());
    }

    /// Notes the result of a step. `state` is from before that result is recorded.
    pub fn finish(&mut self, state: &VolumeClusterState, result: &JobResult) {
        let job = &result.job;
        let VolumeTask::FreeSpace(task) = &job.task else { return };
        let Some(record) = state.record(&job.volume).repository(&task.target) else { return };
        let note = self.0.entry(job.volume.clone()).or_default();
        note.starts = 0;

        if let Err(failure) = &result.outcome {
            // A backup or a restore that begins ends the session of the step, which is no fault.
            let was_displaced = record.attempted_at != task.attempted_at
                || deletable::is_in_use(state, &job.volume, &task.target);
            if !was_displaced {
                note.fail(state.now, failure.message.clone());
            }
            return;
        }

        note.failures = 0;
        note.failure = None;
        let could_repack = task.repack_bytes >= REPACK_MIN;
        match &task.step {
            PruningStep::Measure(ids) => {
                note.protected = result.measured_bytes.map(|bytes| (ids.clone(), bytes));
            }
            PruningStep::RemoveUnusedData => {
                note.last_pruning = Some(Pruning {
                    listing: task.listing.clone(),
                    attempted_at: task.attempted_at,
                    bytes: task.repository_bytes,
                    could_repack,
                });
            }
            PruningStep::Delete(_) => {
                note.bytes_before_deletion =
                    if could_repack { None } else { Some(task.repository_bytes) };
            }
        }
    }

    /// Drops the notes on the repositories that no longer exist.
    pub fn retain(&mut self, repositories: &BTreeMap<String, u64>) {
        self.0.retain(|name, _| repositories.contains_key(name));
    }
}
