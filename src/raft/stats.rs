//! The node's metrics for proposals, reads, applied entries, checkpoints and snapshots.
//!
//! The counters are atomics, so neither the working tasks nor `/metrics` wait for a lock. They
//! count from the start of the process. Entries that are replayed at the start count as applied.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::ProposeError;
use crate::own_proposals::Finding;
use k3s_server_base::env::Clock;
use k3s_server_base::metrics::{COUNTS, Histogram, MICROS, Observations};
use k3s_server_base::types::LogIndex;
use k3s_server_base::versions;
use k3s_server_store::apply::Operations;

/// The duration above which applying a batch counts as slow, as in etcd.
const SLOW_APPLY: Duration = Duration::from_millis(100);

/// The counters of a Raft node since its start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStats {
    /// The number of proposals in progress.
    pub proposals_pending: u64,
    /// The number of proposals that failed or whose outcome is unknown.
    pub proposals_failed: u64,
    /// The proposals that lost their leader or its response.
    pub proposals_interrupted: InterruptedProposals,
    /// The number of times that this node learned of a new leader, including itself.
    pub leader_changes: u64,
    /// The number of linearizable reads whose confirmation took longer than the minimum election
    /// timeout.
    pub reads_slow: u64,
    /// The number of linearizable reads that could not be confirmed.
    pub reads_failed: u64,
    /// The number of log entries that were replayed at the start.
    pub replayed_entries: u64,
    /// The number of batches that took longer than 100 ms to apply.
    pub slow_applies: u64,
    /// The histogram of the number of entries in each applied batch.
    pub apply_entries: Observations,
    /// The histogram of the microseconds taken to apply a batch and notify the store's observers.
    pub apply_micros: Observations,
    /// The histogram of the microseconds from a checkpoint's commit until it was durable.
    pub checkpoint_micros: Observations,
    /// The number of checkpoints that failed.
    pub checkpoints_failed: u64,
    /// The index of the last entry that a durable checkpoint covers.
    pub checkpoint_index: LogIndex,
    /// The numbers of key operations that were applied or read.
    pub operations: Operations,
    /// The number of snapshots that this node has sent and a follower has installed.
    pub snapshots_sent: u64,
    /// The number of snapshots that this node has received and installed.
    pub snapshots_received: u64,
    /// The progress of the snapshot that is being sent, or of the newest one if there are several.
    pub sending: Option<SnapshotProgress>,
    /// The progress of the snapshot that is being received.
    pub receiving: Option<SnapshotProgress>,
}

/// The numbers of proposals that lost their leader or its response, by what became of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InterruptedProposals {
    /// The proposals that were answered from this node's own application of their entries.
    pub applied: u64,
    /// The proposals that were proven to be lost, and so could be proposed again.
    pub proposed_again: u64,
    /// The proposals that failed with an unknown outcome, including those that timed out.
    pub unknown: u64,
}

/// The progress of a snapshot transfer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotProgress {
    /// The number of records transferred so far.
    pub records: u64,
    /// The estimated total number of records.
    pub records_estimate: u64,
    /// The number of compressed bytes transferred so far.
    pub bytes: u64,
    /// The time since the transfer began.
    pub elapsed: Duration,
}

impl SnapshotProgress {
    /// Returns the progress in percent. It stays below 100 until the end, because the total is an
    /// estimate.
    pub fn percent(&self) -> u64 {
        let percent = self.records.saturating_mul(100).checked_div(self.records_estimate);
        percent.unwrap_or(0).min(99)
    }

    /// Returns the average transfer rate so far.
    pub fn bytes_per_second(&self) -> u64 {
        let millis = u64::try_from(self.elapsed.as_millis()).unwrap_or(u64::MAX).max(1);
        self.bytes.saturating_mul(1000) / millis
    }

    /// Estimates the remaining time, or returns `None` if no record has been transferred yet.
    pub fn remaining(&self) -> Option<Duration> {
        let left = self.records_estimate.saturating_sub(self.records);
        let millis = u64::try_from(self.elapsed.as_millis()).ok()?;
        Some(Duration::from_millis(millis.saturating_mul(left).checked_div(self.records)?))
    }
}

/// A handle for reporting the progress of a snapshot transfer. The transfer ends when the last
/// clone is dropped.
#[derive(Clone)]
pub(crate) struct SnapshotTransfer(Arc<TransferState>);

struct TransferState {
    counters: Arc<Counters>,
    direction: Direction,
    number: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Out,
    In,
}

/// The state of the newest snapshot transfer in one direction.
#[derive(Debug, Default)]
struct Current {
    /// The sequence number of the transfer, so that the end of an older transfer does not clear a
    /// newer one.
    number: u64,
    under_way: Option<(Instant, SnapshotProgress)>,
}

impl SnapshotTransfer {
    fn begin(counters: &Arc<Counters>, direction: Direction, records_estimate: u64) -> Self {
        let start = counters.now();
        let mut current = counters.current(direction);
        current.number += 1;
        current.under_way =
            Some((start, SnapshotProgress { records_estimate, ..SnapshotProgress::default() }));
        let number = current.number;
        drop(current);
        Self(Arc::new(TransferState { counters: Arc::clone(counters), direction, number }))
    }

    /// Adds `bytes` to the bytes transferred, and sets the total number of records transferred.
    pub(crate) fn moved(&self, bytes: u64, records: u64) {
        let mut current = self.0.counters.current(self.0.direction);
        if current.number == self.0.number
            && let Some((_, progress)) = &mut current.under_way
        {
            progress.bytes += bytes;
            progress.records = records;
        }
    }

    /// Records that the snapshot is installed.
    pub(crate) fn done(&self) {
        let counters = &self.0.counters;
        let counter = match self.0.direction {
            Direction::Out => &counters.snapshots_sent,
            Direction::In => &counters.snapshots_received,
        };
        counter.fetch_add(1, Relaxed);
    }
}

impl Drop for TransferState {
    fn drop(&mut self) {
        let mut current = self.counters.current(self.direction);
        if current.number == self.number {
            current.under_way = None;
        }
    }
}

/// The counters behind [`NodeStats`].
pub(crate) struct Counters {
    clock: Arc<dyn Clock>,
    slow_read: Duration,
    /// The first index that was not in the log at the start. Earlier entries count as replayed.
    replay_end: LogIndex,
    /// The index of the last entry that was applied to the store.
    pub(crate) applied: watch::Sender<LogIndex>,
    /// The cluster's data format, as far as this node has applied it.
    pub(crate) format: AtomicU32,
    pub(crate) leader_changes: AtomicU64,
    pub(crate) checkpoints_failed: AtomicU64,
    proposals_pending: AtomicU64,
    proposals_failed: AtomicU64,
    interrupted_applied: AtomicU64,
    interrupted_proposed_again: AtomicU64,
    interrupted_unknown: AtomicU64,
    reads_slow: AtomicU64,
    reads_failed: AtomicU64,
    replayed_entries: AtomicU64,
    slow_applies: AtomicU64,
    apply_entries: Histogram,
    apply_micros: Histogram,
    checkpoint_micros: Histogram,
    puts: AtomicU64,
    deletes: AtomicU64,
    ranges: AtomicU64,
    txns: AtomicU64,
    snapshots_sent: AtomicU64,
    snapshots_received: AtomicU64,
    sending: Mutex<Current>,
    receiving: Mutex<Current>,
}

/// A guard that counts a proposal as pending. Dropping it because the client disconnected does not
/// count as a failure.
pub(crate) struct Proposal<'a>(&'a Counters);

impl Drop for Proposal<'_> {
    fn drop(&mut self) {
        self.0.proposals_pending.fetch_sub(1, Relaxed);
    }
}

impl Counters {
    /// Creates counters that start at zero. `replay_end` is the first index that is not in the log
    /// yet.
    pub(crate) fn new(clock: Arc<dyn Clock>, slow_read: Duration, replay_end: LogIndex) -> Self {
        Self {
            clock,
            slow_read,
            replay_end,
            applied: watch::Sender::new(LogIndex::new(0)),
            format: AtomicU32::new(versions::FORMAT_FIRST),
            leader_changes: AtomicU64::default(),
            checkpoints_failed: AtomicU64::default(),
            proposals_pending: AtomicU64::default(),
            proposals_failed: AtomicU64::default(),
            interrupted_applied: AtomicU64::default(),
            interrupted_proposed_again: AtomicU64::default(),
            interrupted_unknown: AtomicU64::default(),
            reads_slow: AtomicU64::default(),
            reads_failed: AtomicU64::default(),
            replayed_entries: AtomicU64::default(),
            slow_applies: AtomicU64::default(),
            apply_entries: Histogram::new(&COUNTS),
            apply_micros: Histogram::new(&MICROS),
            checkpoint_micros: Histogram::new(&MICROS),
            puts: AtomicU64::default(),
            deletes: AtomicU64::default(),
            ranges: AtomicU64::default(),
            txns: AtomicU64::default(),
            snapshots_sent: AtomicU64::default(),
            snapshots_received: AtomicU64::default(),
            sending: Mutex::default(),
            receiving: Mutex::default(),
        }
    }

    /// Starts tracking an outgoing snapshot, until the returned handle is dropped.
    pub(crate) fn sends_snapshot(self: &Arc<Self>, records_estimate: u64) -> SnapshotTransfer {
        SnapshotTransfer::begin(self, Direction::Out, records_estimate)
    }

    /// Starts tracking an incoming snapshot, until the returned handle is dropped.
    pub(crate) fn receives_snapshot(self: &Arc<Self>, records_estimate: u64) -> SnapshotTransfer {
        SnapshotTransfer::begin(self, Direction::In, records_estimate)
    }

    fn current(&self, direction: Direction) -> MutexGuard<'_, Current> {
        let current = match direction {
            Direction::Out => &self.sending,
            Direction::In => &self.receiving,
        };
        current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn progress(&self, direction: Direction) -> Option<SnapshotProgress> {
        let (start, progress) = self.current(direction).under_way?;
        Some(SnapshotProgress { elapsed: self.since(start), ..progress })
    }

    /// Returns the current time, to start a measurement.
    pub(crate) fn now(&self) -> Instant {
        self.clock.now()
    }

    fn since(&self, start: Instant) -> Duration {
        self.now().saturating_duration_since(start)
    }

    /// Counts a proposal as pending until the returned guard is dropped.
    pub(crate) fn proposal(&self) -> Proposal<'_> {
        self.proposals_pending.fetch_add(1, Relaxed);
        Proposal(self)
    }

    /// Returns the number of this node's proposals that are waiting for their results.
    pub(crate) fn pending_proposals(&self) -> u64 {
        self.proposals_pending.load(Relaxed)
    }

    /// Records what became of a proposal that lost its leader or its response.
    pub(crate) fn interrupted(&self, finding: &Finding) {
        let counter = match finding {
            Finding::Applied(_) => &self.interrupted_applied,
            Finding::NeverApplied => &self.interrupted_proposed_again,
        };
        counter.fetch_add(1, Relaxed);
    }

    /// Records the result of a proposal.
    pub(crate) fn proposed<T>(&self, result: &Result<T, ProposeError>) {
        if result.is_err() {
            self.proposals_failed.fetch_add(1, Relaxed);
        }
        if matches!(result, Err(ProposeError::LeaderChanged | ProposeError::TimedOut)) {
            self.interrupted_unknown.fetch_add(1, Relaxed);
        }
    }

    /// Records the result of a linearizable read that began at `start`.
    pub(crate) fn confirmed<T, E>(&self, start: Instant, result: &Result<T, E>) {
        if result.is_err() {
            self.reads_failed.fetch_add(1, Relaxed);
        } else if self.slow_read < self.since(start) {
            self.reads_slow.fetch_add(1, Relaxed);
        }
    }

    /// Records that a batch of consecutive entries that ends at `last` was applied.
    pub(crate) fn applied(&self, start: Instant, last: LogIndex, entries: u64) {
        let took = self.since(start);
        self.apply_entries.observe(entries);
        self.apply_micros.observe_micros(took);
        self.applied.send_replace(last);
        if SLOW_APPLY < took {
            self.slow_applies.fetch_add(1, Relaxed);
        }
        let beyond = last.next().get().saturating_sub(self.replay_end.get());
        if beyond < entries {
            self.replayed_entries.fetch_add(entries - beyond, Relaxed);
        }
    }

    /// Records that a checkpoint that began at `start` is durable.
    pub(crate) fn checkpointed(&self, start: Instant) {
        self.checkpoint_micros.observe_micros(self.since(start));
    }

    /// Adds operations on keys to the counters.
    pub(crate) fn count(&self, done: Operations) {
        for (counter, count) in [
            (&self.puts, done.puts),
            (&self.deletes, done.deletes),
            (&self.ranges, done.ranges),
            (&self.txns, done.txns),
        ] {
            if 0 < count {
                counter.fetch_add(count, Relaxed);
            }
        }
    }

    /// Returns the current values of all counters, with the given `checkpoint_index`.
    pub(crate) fn snapshot(&self, checkpoint_index: LogIndex) -> NodeStats {
        NodeStats {
            proposals_pending: self.proposals_pending.load(Relaxed),
            proposals_failed: self.proposals_failed.load(Relaxed),
            proposals_interrupted: InterruptedProposals {
                applied: self.interrupted_applied.load(Relaxed),
                proposed_again: self.interrupted_proposed_again.load(Relaxed),
                unknown: self.interrupted_unknown.load(Relaxed),
            },
            leader_changes: self.leader_changes.load(Relaxed),
            reads_slow: self.reads_slow.load(Relaxed),
            reads_failed: self.reads_failed.load(Relaxed),
            replayed_entries: self.replayed_entries.load(Relaxed),
            slow_applies: self.slow_applies.load(Relaxed),
            apply_entries: self.apply_entries.snapshot(),
            apply_micros: self.apply_micros.snapshot(),
            checkpoint_micros: self.checkpoint_micros.snapshot(),
            checkpoints_failed: self.checkpoints_failed.load(Relaxed),
            checkpoint_index,
            operations: Operations {
                puts: self.puts.load(Relaxed),
                deletes: self.deletes.load(Relaxed),
                ranges: self.ranges.load(Relaxed),
                txns: self.txns.load(Relaxed),
            },
            snapshots_sent: self.snapshots_sent.load(Relaxed),
            snapshots_received: self.snapshots_received.load(Relaxed),
            sending: self.progress(Direction::Out),
            receiving: self.progress(Direction::In),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::env::host;

    fn counters(replay_end: u64) -> Counters {
        Counters::new(host::env().clock, Duration::from_secs(1), LogIndex::new(replay_end))
    }

    fn stats(counters: &Counters) -> NodeStats {
        counters.snapshot(LogIndex::new(0))
    }

    #[test]
    fn only_entries_found_in_the_log_at_the_start_count_as_replayed() {
        let counters = counters(11);
        let start = counters.now();
        counters.applied(start, LogIndex::new(7), 3);
        counters.applied(start, LogIndex::new(12), 5);
        counters.applied(start, LogIndex::new(13), 1);
        let stats = stats(&counters);
        assert_eq!(stats.replayed_entries, 6, "5 to 10");
        assert_eq!((stats.apply_entries.count, stats.apply_entries.sum), (3, 9));
        assert_eq!(stats.apply_micros.count, 3);
    }

    #[test]
    fn proposal_is_pending_until_it_is_dropped() {
        let counters = counters(0);
        let one = counters.proposal();
        let two = counters.proposal();
        assert_eq!(stats(&counters).proposals_pending, 2);
        drop((one, two));
        counters.proposed::<()>(&Err(ProposeError::NoLeader));
        counters.proposed(&Ok(()));
        let stats = stats(&counters);
        assert_eq!((stats.proposals_pending, stats.proposals_failed), (0, 1));
    }

    #[test]
    fn snapshot_reports_its_progress_and_its_end_does_not_clear_the_next() {
        let counters = Arc::new(counters(0));
        let first = counters.receives_snapshot(200);
        first.moved(1000, 50);
        let progress = stats(&counters).receiving.unwrap();
        assert_eq!((progress.records, progress.bytes, progress.percent()), (50, 1000, 25));
        assert!(stats(&counters).sending.is_none());

        let second = counters.receives_snapshot(0);
        first.moved(1, 51);
        drop(first);
        second.done();
        let seen = stats(&counters);
        assert_eq!(
            seen.receiving.map(|progress| (progress.bytes, progress.percent())),
            Some((0, 0))
        );
        assert_eq!((seen.snapshots_received, seen.snapshots_sent), (1, 0));
        let (other, elapsed) = (second.clone(), Duration::from_secs(2));
        drop(second);
        assert!(stats(&counters).receiving.is_some());
        drop(other);
        assert!(stats(&counters).receiving.is_none());

        let progress =
            SnapshotProgress { records: 50, records_estimate: 200, bytes: 3000, elapsed };
        assert_eq!(progress.bytes_per_second(), 1500);
        assert_eq!(progress.remaining(), Some(Duration::from_secs(6)));
        assert_eq!(SnapshotProgress::default().remaining(), None);
    }

    #[test]
    fn slow_and_failed_operations_are_counted_separately() {
        let counters = counters(0);
        let long_ago = counters.now().checked_sub(Duration::from_secs(2)).unwrap();
        counters.confirmed(long_ago, &Ok::<(), ()>(()));
        counters.confirmed(counters.now(), &Ok::<(), ()>(()));
        counters.confirmed(long_ago, &Err::<(), ()>(()));
        counters.applied(long_ago, LogIndex::new(1), 1);
        counters.checkpointed(long_ago);
        let stats = stats(&counters);
        assert_eq!((stats.reads_slow, stats.reads_failed, stats.slow_applies), (1, 1, 1));
        assert!(1_900_000 < stats.checkpoint_micros.sum);
    }
}
