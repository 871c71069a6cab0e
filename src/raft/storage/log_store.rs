//! Adapts the write-ahead log to openraft's storage traits.
//!
//! # Invariants
//!
//! - `save_vote` returns after its fsync, and `append` invokes its callback after its fsync. No
//!   other operation waits for the card.
//! - Truncations and purges are records in the same log, so they cannot be reordered with other
//!   writes on the card.
//! - A purge never goes beyond the store's last durable checkpoint, even if openraft requests it.
//! - openraft receives commands only for replication, in reads that are limited by bytes. For
//!   applying and at its start, it holds any number of entries in memory. Those entries come
//!   without their commands, and the state machine reads each batch with [`read`] when it can apply
//!   it.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use bytes::Bytes;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};

use super::checkpoint::CheckpointMark;
use crate::log_command::LogCommand;
use crate::types::{self, Entry, RaftLogId, RaftVote, TypeConfig};
use k3s_server_base::limits::WAL_FRAME_BYTES_MAX;
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::types::{LogId, LogIndex};
use k3s_server_store::command::Class;
use k3s_server_store::wal::{self, LogRecord, Urgency, Wal};

/// The maximum size of the entries that are read at once and sent in one message. It takes 40 ms on
/// a Pi's Ethernet, so later messages are not delayed for long. A single larger entry is read and
/// sent whole.
const READ_BYTES_MAX: u64 = 512 << 10;

/// The implementation of openraft's log storage on the write-ahead log.
#[derive(Clone, Debug)]
pub(crate) struct LogStore {
    wal: Wal,
    checkpoint: Arc<CheckpointMark>,
}

impl LogStore {
    pub(crate) const fn new(wal: Wal, checkpoint: Arc<CheckpointMark>) -> Self {
        Self { wal, checkpoint }
    }

    /// Appends a record without starting an fsync. The record becomes durable with the next write.
    fn remember(&self, record: LogRecord) -> io::Result<()> {
        // No caller waits for this record. A failed log reports its error to the callers that do
        // wait.
        self.wal.append(vec![record], Urgency::RideAlong, |_| ()).map_err(io::Error::other)
    }
}

/// Reads the first entries of a range that fit into `bytes_max`, but at least one if it has any.
pub(super) fn read(wal: &Wal, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Entry>> {
    let range = LogIndex::new(range.start)..LogIndex::new(range.end);
    wal.entries(range, bytes_max)?.into_iter().map(entry_from_wal).collect()
}

fn entry_from_wal(entry: wal::LogEntry) -> io::Result<Entry> {
    let payload = types::decode_payload(&entry.payload)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok(Entry { log_id: types::raft_log_id(entry.id), payload })
}

fn urgency(payload: &types::Payload) -> Urgency {
    match payload {
        types::Payload::Normal(command) => match command.class() {
            Class::Lease => Urgency::Lease,
            Class::Urgent => Urgency::Urgent,
        },
        types::Payload::Blank | types::Payload::Membership(_) => Urgency::Urgent,
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end + 1,
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

/// Empties an entry's command. No peer and no store accepts an empty command, so the entry cannot
/// be mistaken for a whole one.
fn without_command(mut entry: Entry) -> Entry {
    if let types::Payload::Normal(command) = &mut entry.payload {
        *command = LogCommand::of_entry(Bytes::new());
    }
    entry
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (mut next, end) = bounds(&range);
        let mut entries = Vec::new();
        // The range cannot change between two reads: either openraft is still starting, or the
        // entries are committed and not yet applied.
        loop {
            let batch = read(&self.wal, next..end, WAL_FRAME_BYTES_MAX)?;
            next = batch.last().map_or(end, |last| last.log_id.index() + 1);
            entries.extend(batch.into_iter().map(without_command));
            if end <= next {
                return Ok(entries);
            }
            tokio::task::yield_now().await;
        }
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        read(&self.wal, start..end, READ_BYTES_MAX)
    }

    async fn read_vote(&mut self) -> Result<Option<RaftVote>, io::Error> {
        Ok(self.wal.hard_state().vote.map(types::raft_vote))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.wal.hard_state();
        Ok(LogState {
            last_purged_log_id: state.purged.map(types::raft_log_id),
            last_log_id: state.last.or(state.purged).map(types::raft_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> Result<(), io::Error> {
        self.remember(LogRecord::Vote(types::vote(vote)))?;
        if is_planted(Mutant::VoteNotSynced) {
            return Ok(());
        }
        self.wal.flush().await.map(|_durable| ()).map_err(io::Error::other)
    }

    async fn save_committed(&mut self, committed: Option<RaftLogId>) -> Result<(), io::Error> {
        match committed {
            Some(committed) => self.remember(LogRecord::Committed(types::log_id(&committed))),
            None => Ok(()),
        }
    }

    async fn read_committed(&mut self) -> Result<Option<RaftLogId>, io::Error> {
        let state = self.wal.hard_state();
        // The commit mark is only a hint. It must not point beyond the log, because openraft would
        // try to read those entries.
        let is_here = |id: &LogId| state.last.is_some_and(|last| id.index <= last.index);
        Ok(state.committed.filter(is_here).map(types::raft_log_id))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        // A single urgent entry makes the whole append urgent.
        let mut most_urgent = Urgency::Lease;
        let records = entries
            .into_iter()
            .map(|entry| {
                most_urgent = most_urgent.max(urgency(&entry.payload));
                LogRecord::Entry {
                    id: types::log_id(&entry.log_id),
                    payload: types::encode_payload(&entry.payload),
                }
            })
            .collect();
        if is_planted(Mutant::AckEarly) {
            callback.io_completed(Ok(()));
            return self.wal.append(records, most_urgent, |_| ()).map_err(io::Error::other);
        }
        self.wal
            .append(records, most_urgent, move |result| {
                callback.io_completed(result.map(|_durable| ()).map_err(io::Error::other));
            })
            .map_err(io::Error::other)
    }

    async fn truncate_after(&mut self, last: Option<RaftLogId>) -> Result<(), io::Error> {
        if is_planted(Mutant::TruncationLost) {
            return Ok(());
        }
        self.remember(LogRecord::TruncateAfter(last.as_ref().map(types::log_id)))
    }

    async fn purge(&mut self, upto: RaftLogId) -> Result<(), io::Error> {
        let upto = types::log_id(&upto);
        // Replay starts at the durable checkpoint, so later entries must be kept even if openraft
        // requests their purge.
        if !self.checkpoint.covers(upto) {
            return Ok(());
        }
        self.remember(LogRecord::Purge(upto))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use openraft::storage::RaftLogStorageExt as _;

    use super::*;
    use k3s_server_base::testkit::{self, FaultDisk, ManualClock};
    use k3s_server_base::types::{NodeId, Term};

    fn id(index: u64) -> LogId {
        LogId { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) }
    }

    async fn open(disk: &FaultDisk) -> (LogStore, tokio::task::JoinHandle<()>) {
        let env = testkit::env(disk, &ManualClock::new(), 1);
        let options = wal::WalOptions { segment_bytes: 64 << 10, ..wal::WalOptions::default() };
        let owner = wal::LogIdentity::default();
        let (wal, _, writer) = Wal::open(&env, Path::new("/db/wal"), owner, options).await.unwrap();
        let store = LogStore::new(wal, Arc::new(CheckpointMark::new(Some(id(100)))));
        (store, tokio::spawn(writer.run()))
    }

    /// After a snapshot is installed, the purge point lies beyond the end of the log.
    #[tokio::test]
    async fn purge_beyond_the_end_empties_the_log_which_continues_from_there() {
        let disk = FaultDisk::with_dir(Path::new("/db"));
        let (mut store, writer) = open(&disk).await;
        let blank =
            |index| Entry { log_id: types::raft_log_id(id(index)), payload: types::Payload::Blank };
        store.blocking_append([blank(1), blank(2), blank(3)]).await.unwrap();
        store.truncate_after(Some(types::raft_log_id(id(2)))).await.unwrap();
        store.purge(types::raft_log_id(id(50))).await.unwrap();
        store.save_committed(Some(types::raft_log_id(id(60)))).await.unwrap();
        store.blocking_append([blank(51)]).await.unwrap();
        assert_eq!(store.read_committed().await.unwrap(), None, "entry 60 is not in the log");

        store.wal.close().await.unwrap();
        writer.await.unwrap();
        disk.power_cut(|_| testkit::disk::Fate::LOST);
        let (mut store, _writer) = open(&disk).await;

        let state = store.get_log_state().await.unwrap();
        assert_eq!(state.last_purged_log_id, Some(types::raft_log_id(id(50))));
        assert_eq!(state.last_log_id, Some(types::raft_log_id(id(51))));
        let entries = read(&store.wal, 0..u64::MAX, u64::MAX).unwrap();
        assert_eq!(entries.iter().map(|entry| entry.log_id.index).collect::<Vec<_>>(), [51]);
        store.save_committed(Some(types::raft_log_id(id(51)))).await.unwrap();
        assert_eq!(store.read_committed().await.unwrap(), Some(types::raft_log_id(id(51))));
    }
}
