//! Makes log and state consistent after a crash, before Raft starts.

use std::io;

use k3s_server_base::types::LogId;
use k3s_server_store::wal::{LogRecord, Urgency, Wal, WalOpenError};

/// Drops the log if it contradicts the state, because it has uncommitted entries at indexes that
/// the state has received in a snapshot.
///
/// A snapshot is durable once it is installed, but the truncation of conflicting entries is written
/// only with the next frame. After a crash in between, the log may still have entry 50 of term 1,
/// while the state has applied entry 50 of term 2.
pub fn reconcile(wal: &Wal, applied: Option<LogId>) -> Result<(), WalOpenError> {
    let state = wal.hard_state();
    let Some(applied) = applied else { return Ok(()) };
    let is_here = state.purged < state.last
        && state.purged.is_none_or(|purged| purged.index < applied.index)
        && state.last.is_some_and(|last| applied.index <= last.index);
    if !is_here {
        return Ok(());
    }
    let failed = |source| WalOpenError::Io { action: "read", path: wal.dir().to_owned(), source };
    let bytes_max = u64::MAX;
    let found = wal.entries(applied.index..applied.index.next(), bytes_max).map_err(failed)?;
    if found.first().is_none_or(|entry| entry.id == applied) {
        return Ok(());
    }
    tracing::info!(
        %applied,
        "dropping uncommitted log entries that an installed snapshot has replaced"
    );
    let records = vec![LogRecord::TruncateAfter(state.purged), LogRecord::Purge(applied)];
    let done = wal.append(records, Urgency::RideAlong, |_| ());
    done.map_err(|refused| failed(io::Error::other(refused)))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use k3s_server_base::testkit::{self, FaultDisk, ManualClock};
    use k3s_server_base::types::{LogIndex, NodeId, Term};
    use k3s_server_store::wal::{self, HardState};

    fn id(index: u64) -> LogId {
        LogId { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) }
    }

    async fn reconciled(log: Vec<LogRecord>, applied: LogId) -> HardState {
        let disk = FaultDisk::with_dir(Path::new("/db"));
        let env = testkit::env(&disk, &ManualClock::new(), 1);
        let options = wal::WalOptions { segment_bytes: 64 << 10, ..wal::WalOptions::default() };
        let owner = wal::LogIdentity::default();
        let (wal, _, writer) = Wal::open(&env, Path::new("/db/wal"), owner, options).await.unwrap();
        wal.append(log, Urgency::Urgent, |_| ()).unwrap();
        reconcile(&wal, Some(applied)).unwrap();
        let state = wal.hard_state();
        assert!(
            wal.append(vec![entry(9, applied.index.get() + 1)], Urgency::Urgent, |_| ()).is_ok()
        );
        drop(writer);
        state
    }

    fn entry(term: u64, index: u64) -> LogRecord {
        let id = LogId { term: Term::new(term), ..id(index) };
        LogRecord::Entry { id, payload: bytes::Bytes::from_static(b"x") }
    }

    /// openraft would refuse to start after a crash between installing a snapshot and dropping the
    /// entries that it replaces.
    #[tokio::test]
    async fn uncommitted_entries_under_an_applied_index_are_dropped() {
        let log = || (1..=5).map(|index| entry(1, index)).collect::<Vec<_>>();
        let of_term_2 = |index| LogId { term: Term::new(2), ..id(index) };

        let state = reconciled(log(), of_term_2(4)).await;
        assert_eq!((state.purged, state.last), (Some(of_term_2(4)), Some(of_term_2(4))));

        let purged = [log(), vec![LogRecord::Purge(id(2))]].concat();
        let state = reconciled(purged, of_term_2(5)).await;
        assert_eq!((state.purged, state.last), (Some(of_term_2(5)), Some(of_term_2(5))));
    }

    #[tokio::test]
    async fn entries_that_the_state_has_applied_stay() {
        let log = (1..=5).map(|index| entry(1, index)).collect();
        let state = reconciled(log, id(5)).await;
        assert_eq!((state.purged, state.last), (None, Some(id(5))));
    }
}
