//! Checks that the log, the state and the identity in a data directory belong to the same node and
//! the same point in time.
//!
//! A part that was lost, copied or restored on its own looks healthy in isolation. Starting with it
//! would silently lose acknowledged writes or a vote.
//!
//! # Invariants
//!
//! - The log is made durable before the state ([`k3s_server_raft`] flushes it before a checkpoint),
//!   so the log never ends before the state.
//! - The log is purged only up to the durable state, so the state never ends before the log begins.
//! - A failed check has written nothing, so the node starts once the lost part is put back. To
//!   achieve that, the log is read one extra time, from the page cache.

use std::io;
use std::path::Path;

use thiserror::Error;

use k3s_server_base::env::Env;
use k3s_server_base::layout::log_dir;
use k3s_server_base::types::{ClusterId, LogId};
use k3s_server_cluster::identity::{Identity, MembershipPhase};
use k3s_server_cluster::join::has_others;
use k3s_server_raft as raft;
use k3s_server_store::mvcc::{ReadTxn, Store, StoreError};
use k3s_server_store::wal::{self, HardState, inspect};

/// A contradiction between the parts of a data directory.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum Inconsistency {
    /// Only the identity of a single server is left.
    #[error("node.json names a member of a cluster, but its log and its state are missing")]
    OnlyIdentity,
    /// There is no log at all.
    #[error("there is no log, but the state has applied entry {applied}")]
    LogMissing {
        /// The last entry applied to the state.
        applied: LogId,
    },
    /// The log lacks entries that the state has applied, so later entries may be missing too.
    #[error("the log ends {}, but the state has applied entry {applied}", at(*last))]
    LogTooShort {
        /// The last entry in the log.
        last: Option<LogId>,
        /// The last entry applied to the state.
        applied: LogId,
    },
    /// The entries between the end of the state and the start of the log are missing.
    #[error("the log begins after entry {purged}, but the state ends {}", at(*applied))]
    StateTooOld {
        /// The last entry purged from the log.
        purged: LogId,
        /// The last entry applied to the state.
        applied: Option<LogId>,
    },
    /// The state belongs to another cluster.
    #[error("the state belongs to cluster {found}, but node.json names cluster {expected}")]
    Cluster {
        /// The cluster id in the state.
        found: ClusterId,
        /// The cluster id in `node.json`.
        expected: ClusterId,
    },
}

impl Inconsistency {
    /// Returns whether data of this node is missing, as opposed to having been replaced by another
    /// cluster's.
    pub(crate) const fn is_loss(&self) -> bool {
        match self {
            Self::OnlyIdentity
            | Self::LogMissing { .. }
            | Self::LogTooShort { .. }
            | Self::StateTooOld { .. } => true,
            Self::Cluster { .. } => false,
        }
    }
}

fn at(id: Option<LogId>) -> String {
    id.map_or_else(|| "before its first entry".to_owned(), |id| format!("at entry {id}"))
}

/// The reason why the consistency check failed.
#[derive(Debug)]
pub(super) enum CheckError {
    Store(StoreError),
    /// The log's directory cannot be read.
    Log(io::Error),
    Mismatch(Inconsistency),
}

impl From<StoreError> for CheckError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl From<Inconsistency> for CheckError {
    fn from(mismatch: Inconsistency) -> Self {
        Self::Mismatch(mismatch)
    }
}

/// Checks that the parts belong together, before anything is written. Then stores the cluster id in
/// a new state.
pub(super) fn check(
    env: &Env,
    path: &Path,
    store: &Store,
    identity: Identity,
) -> Result<(), CheckError> {
    let view = store.read()?;
    let found = view.cluster_id();
    let expected = identity.cluster;
    if let Some(found) = found.filter(|found| *found != expected) {
        return Err(Inconsistency::Cluster { found, expected }.into());
    }
    let applied = view.applied();
    if has_log(env, path)? {
        // Skip a log that is unreadable or belongs to another node: opening it reports that in
        // detail.
        let owner = wal::LogIdentity { cluster: identity.cluster, node: identity.node };
        if let Ok(log) = inspect::verify(&*env.disk, &log_dir(path))
            && log.damage.is_none()
            && log.identity.is_none_or(|found| found == owner)
            && let Some(found) = contradiction(applied, &log.state, is_alone(&view, identity))
        {
            return Err(found.into());
        }
    } else if let Some(applied) = applied {
        return Err(Inconsistency::LogMissing { applied }.into());
    } else if identity.phase == MembershipPhase::Member && !has_others(env, path, identity.node) {
        return Err(Inconsistency::OnlyIdentity.into());
    }
    if found.is_none() {
        store.write(|txn| {
            txn.set_cluster_id(expected);
            Ok(())
        })?;
    }
    Ok(())
}

/// Returns whether a log exists, even a damaged one.
fn has_log(env: &Env, path: &Path) -> Result<bool, CheckError> {
    let dir = log_dir(path);
    if !env.disk.exists(&dir).map_err(CheckError::Log)? {
        return Ok(false);
    }
    let files = env.disk.list(&dir).map_err(CheckError::Log)?;
    Ok(files.iter().any(|file| file.extension().is_some_and(|extension| extension == "wal")))
}

/// Returns whether this node is the only voter according to the state.
pub(super) fn is_alone(view: &ReadTxn, identity: Identity) -> bool {
    // Raft reports an unreadable membership when it needs it.
    let voters = raft::storage::stored::voters(view).unwrap_or_default();
    voters.len() == 1 && voters.contains(&identity.node)
}

/// Compares the state's last applied entry with the log's range. A log that ends too early is an
/// error only for a single voter: with peers, the state may come from a snapshot, and the matching
/// log record may have been lost in a crash.
fn contradiction(applied: Option<LogId>, log: &HardState, alone: bool) -> Option<Inconsistency> {
    let index = |id: Option<LogId>| id.map(|id| id.index);
    if let Some(purged) = log.purged
        && index(applied) < Some(purged.index)
    {
        return Some(Inconsistency::StateTooOld { purged, applied });
    }
    if let Some(applied) = applied
        && alone
        && index(log.last) < Some(applied.index)
    {
        return Some(Inconsistency::LogTooShort { last: log.last, applied });
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::types::{LogIndex, NodeId, Term};

    fn id(index: u64) -> LogId {
        LogId { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) }
    }

    fn log(purged: Option<u64>, last: Option<u64>) -> HardState {
        HardState { purged: purged.map(id), last: last.map(id), ..HardState::default() }
    }

    #[test]
    fn matching_log_and_state_are_accepted() {
        for (applied, log) in [
            (None, log(None, None)),
            (None, log(None, Some(5))),
            (Some(5), log(None, Some(5))),
            (Some(5), log(Some(5), Some(5))),
            (Some(7), log(Some(5), Some(9))),
        ] {
            assert_eq!(contradiction(applied.map(id), &log, true), None, "{applied:?} {log:?}");
        }
    }

    #[test]
    fn log_that_ends_before_the_state_is_rejected_for_a_single_voter() {
        let applied = id(6);
        let last = Some(id(5));
        let found = contradiction(Some(applied), &log(None, Some(5)), true);
        assert_eq!(found, Some(Inconsistency::LogTooShort { last, applied }));
        let after_snapshot = contradiction(Some(applied), &log(None, Some(5)), false);
        assert_eq!(after_snapshot, None);
    }

    #[test]
    fn state_that_ends_before_the_log_begins_is_rejected() {
        for applied in [None, Some(id(4))] {
            for alone in [false, true] {
                let found = contradiction(applied, &log(Some(5), Some(9)), alone);
                assert_eq!(found, Some(Inconsistency::StateTooOld { purged: id(5), applied }));
            }
        }
    }
}
