//! The proofs that the functions which delete require. Only this module creates them.

use std::path::Path;

use super::{is_superseded, is_wholly_forgotten, kept};
use crate::model::generations::{self, ResticSnapshot, complete};
use crate::model::protocol::{PruningStep, PruningTask, Retention, SurveyedTarget, VolumeJob};
use crate::model::records::{BackupTarget, Repository, VolumeDirectory};
use crate::model::state::VolumeClusterState;

/// Snapshots of one repository that may be deleted. Those that the operator added never are.
pub struct DeletableSnapshots(Vec<String>);

impl DeletableSnapshots {
    /// Returns what a backup deletes: all except the [`kept`] generations.
    pub fn after_backup(snapshots: &[ResticSnapshot], retention: &Retention) -> Self {
        let own = Vec::from_iter(complete(snapshots).into_iter().map(|it| it.generation));
        let mut ids = kept(&own, retention);
        // After a failed backup, the newer generations may all be on a server that is lost.
        let newest = own.iter().rfind(|it| !it.is_unverified).into_iter().chain(own.last());
        ids.extend(newest.map(|it| it.id.clone()));
        Self::except(snapshots, |id| ids.contains(id))
    }

    /// Returns the [`surplus`] of a repository, unless that has changed since it was decided.
    pub fn in_survey(
        snapshots: &[ResticSnapshot],
        surveyed: &SurveyedTarget,
        volume: &str,
    ) -> Option<Self> {
        let listing = generations::listing(snapshots.iter().map(|it| &*it.id));
        if surveyed.listings.get(volume) != Some(&listing) {
            return None;
        }

        let surplus = surveyed.surplus.get(volume)?;
        Some(Self::except(snapshots, |id| !surplus.contains(id)))
    }

    /// Returns what a step for space deletes, unless the repository has changed since `card_limit`
    /// decided on it.
    pub fn for_space(snapshots: &[ResticSnapshot], task: &PruningTask) -> Option<Self> {
        if generations::listing(snapshots.iter().map(|it| &*it.id)) != task.listing {
            return None;
        }
        Some(match &task.step {
            PruningStep::Delete(deleted) => Self::except(snapshots, |id| id != deleted),
            PruningStep::Measure(_) | PruningStep::RemoveUnusedData => {
                Self::except(snapshots, |_| true)
            }
        })
    }

    fn except(snapshots: &[ResticSnapshot], is_kept: impl Fn(&str) -> bool) -> Self {
        let stored = complete(snapshots);
        let kept = stored.iter().filter(|one| is_kept(&one.generation.id));
        let kept: Vec<&str> = kept.flat_map(|one| [&*one.generation.id, &one.changes]).collect();
        let ours = snapshots.iter().filter(|one| one.is_ours());
        let unused = ours.filter(|snapshot| !kept.iter().any(|id| snapshot.id.starts_with(id)));
        Self(unused.map(|snapshot| snapshot.id.clone()).collect())
    }

    pub fn ids(&self) -> &[String] {
        &self.0
    }
}

/// A renamed directory that the operator has ordered deleted.
pub struct ForgottenDirectory<'a>(&'a Path);

impl<'a> ForgottenDirectory<'a> {
    /// Returns those among the directories that a board has just found.
    pub fn among(job: &VolumeJob, found: &'a [VolumeDirectory]) -> Vec<Self> {
        let named = found.iter().filter(|it| job.forgotten_directories.contains(&it.key()));
        named.filter(|it| it.path != job.path).map(|it| Self(&it.path)).collect()
    }

    pub const fn path(&self) -> &'a Path {
        self.0
    }
}

/// A whole repository that may be deleted, for as long as it has the snapshots of its record.
pub struct DeletableRepository {
    listing: String,
}

impl DeletableRepository {
    /// Decides on a repository of a volume whose scheduled backups go to `receiver`.
    pub fn of(
        state: &VolumeClusterState,
        name: &str,
        repository: &Repository,
        receiver: Option<&BackupTarget>,
    ) -> Option<Self> {
        let Repository { generations, listing, .. } = repository;
        let is_deletable = if is_wholly_forgotten(state, name, repository) {
            true
        } else if state.gets_new_copies(name) {
            is_superseded(state, &state.volumes[name], repository, receiver?)
        } else {
            // The first backup has failed, and may have left data without a snapshot.
            generations.is_empty()
                && listing.is_empty()
                && repository.attempted_at != 0
                && repository.successes == 0
                && !repository.is_damaged()
        };

        if !is_deletable || state.is_foreign(name, repository) {
            return None;
        }
        Some(Self { listing: listing.clone() })
    }

    /// Returns whether the decision holds for a repository with this digest of its snapshots.
    pub fn covers(&self, listing: &str) -> bool {
        listing.is_empty() || listing == self.listing
    }
}
