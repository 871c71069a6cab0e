//! Decides when to make a checkpoint, which makes the store durable and allows the log before it to
//! be purged.
//!
//! Applied entries are not durable in the store. After a crash, the store is at its last
//! checkpoint, and the log is replayed from there. A checkpoint writes far more to the card than a
//! log write does, so checkpoints are rare. The best time is right after a compaction, because
//! superseded revisions then never reach the card.
//!
//! # Invariants
//!
//! - The log is synced before the store commits. A node may apply entries before they are durable
//!   on its own card, and a store that is ahead of its log would contradict the log after a power
//!   cut.
//! - The log is purged only up to a checkpoint that is already durable ([`CheckpointMark`]).

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use k3s_server_base::types::unix_seconds;
use k3s_server_base::types::{ByteCount, LogId, LogIndex};

/// The thresholds at which a checkpoint is due.
#[derive(Clone, Copy, Debug)]
pub struct CheckpointPolicy {
    /// The maximum time between checkpoints while entries are being applied.
    pub interval: Duration,
    /// The maximum amount of log that should have to be replayed after a crash.
    pub log_bytes: ByteCount,
}

/// The changes that would have to be replayed after a crash now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pending {
    /// Nothing was applied since the last checkpoint.
    Nothing,
    /// Entries were applied since the last checkpoint, but no compaction.
    Writes,
    /// The entries since the last checkpoint include a compaction.
    Compaction,
}

/// The length of each member's time slot for starting a checkpoint.
const SLOT: Duration = Duration::from_secs(2);

/// Returns whether the member at position `member_index` in a list of `members` may start a
/// checkpoint now.
///
/// All members write the same log, so their checkpoints would otherwise coincide. With time slots,
/// a quorum of the cards is always free for the log. Clock skew only shifts the slots.
pub(crate) fn is_in_slot(wall: SystemTime, member_index: usize, members: usize) -> bool {
    let turns = unix_seconds(wall) / SLOT.as_secs();
    members < 2 || turns % members as u64 == member_index as u64
}

/// Decides when a checkpoint is due, from the elapsed time and the growth of the log. It does no
/// I/O.
#[derive(Debug)]
pub(crate) struct Schedule {
    policy: CheckpointPolicy,
    last_at: Instant,
    last_log_bytes: ByteCount,
}

impl Schedule {
    pub(crate) const fn new(policy: CheckpointPolicy, now: Instant, log_bytes: ByteCount) -> Self {
        Self { policy, last_at: now, last_log_bytes: log_bytes }
    }

    /// Returns whether a checkpoint is due at `now`. `log_bytes` is the total number of bytes that
    /// the log has written. Outside the node's time slot, the thresholds are 50% higher.
    pub(crate) fn due(
        &self,
        now: Instant,
        log_bytes: ByteCount,
        pending: Pending,
        is_in_slot: bool,
    ) -> bool {
        let logged = log_bytes.get().saturating_sub(self.last_log_bytes.get());
        let waited = now.saturating_duration_since(self.last_at);
        // A checkpoint is smallest right after a compaction, but its size hardly depends on the
        // amount written since the last one. Not every compaction should therefore trigger one:
        // Kubernetes compacts every five minutes, and other clients may compact at any rate.
        let interval = match pending {
            Pending::Nothing => return false,
            Pending::Writes => self.policy.interval,
            Pending::Compaction => self.policy.interval / 2,
        };
        let log_bytes = self.policy.log_bytes.get();
        if is_in_slot {
            interval <= waited || log_bytes <= logged
        } else {
            interval * 3 / 2 <= waited || log_bytes * 3 / 2 <= logged
        }
    }

    /// Records the start of a checkpoint. Later log writes count towards the next one.
    pub(crate) const fn started(&mut self, now: Instant, log_bytes: ByteCount) {
        *self = Self::new(self.policy, now, log_bytes);
    }
}

/// The position of the last durable checkpoint, and of the last compaction.
///
/// The values are polled and cannot be awaited. Checkpoints are not urgent, and a task that every
/// write wakes would run before that write's response is sent.
#[derive(Debug, Default)]
pub(crate) struct CheckpointMark(Mutex<Marks>);

#[derive(Debug, Default)]
struct Marks {
    durable: Option<LogId>,
    /// The index of the last compaction.
    compaction: Option<LogIndex>,
}

impl CheckpointMark {
    /// Creates a mark at the last entry that the store had applied when it was opened.
    pub(crate) const fn new(durable: Option<LogId>) -> Self {
        Self(Mutex::new(Marks { durable, compaction: None }))
    }

    fn marks(&self) -> MutexGuard<'_, Marks> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the last durable checkpoint includes the entry `id`.
    pub(crate) fn covers(&self, id: LogId) -> bool {
        self.durable().is_some_and(|durable| id.index <= durable.index)
    }

    /// Returns the id of the last entry in the last durable checkpoint.
    pub(crate) fn durable(&self) -> Option<LogId> {
        self.marks().durable
    }

    /// Records that a checkpoint at `id` has become durable. The mark never moves backwards.
    pub(crate) fn raise(&self, id: LogId) {
        let durable = &mut self.marks().durable;
        if durable.is_none_or(|durable| durable.index < id.index) {
            *durable = Some(id);
        }
    }

    /// Records that a compaction was applied at `index` or shortly before it.
    pub(crate) fn compacted(&self, index: LogIndex) {
        self.marks().compaction = Some(index);
    }

    /// Returns the changes up to `applied` that the last checkpoint lacks.
    pub(crate) fn pending(&self, applied: LogIndex) -> Pending {
        let marks = self.marks();
        let durable = marks.durable.map_or(LogIndex::new(0), |durable| durable.index);
        if applied <= durable {
            Pending::Nothing
        } else if marks.compaction.is_some_and(|compaction| durable < compaction) {
            Pending::Compaction
        } else {
            Pending::Writes
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;
    use k3s_server_base::types::{NodeId, Term};

    const INTERVAL: Duration = Duration::from_mins(5);
    const POLICY: CheckpointPolicy =
        CheckpointPolicy { interval: INTERVAL, log_bytes: ByteCount::new(1000) };

    fn schedule(start: Instant) -> Schedule {
        Schedule::new(POLICY, start, ByteCount::new(0))
    }

    fn id(index: u64) -> LogId {
        LogId { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) }
    }

    #[test]
    fn an_idle_store_is_never_written() {
        let start = Instant::now();
        let late = start + INTERVAL * 100;
        assert!(!schedule(start).due(late, ByteCount::new(1 << 40), Pending::Nothing, true));
    }

    #[test]
    fn due_after_the_interval_or_the_log_bytes() {
        let start = Instant::now();
        let schedule = schedule(start);
        assert!(!schedule.due(start + INTERVAL / 2, ByteCount::new(999), Pending::Writes, true));
        assert!(schedule.due(start + INTERVAL, ByteCount::new(0), Pending::Writes, true));
        assert!(schedule.due(start, ByteCount::new(1000), Pending::Writes, true));
    }

    #[test]
    fn checkpoint_outside_the_time_slot_is_delayed_by_a_bounded_amount() {
        let start = Instant::now();
        let schedule = schedule(start);
        let due = |waited, log_bytes| {
            schedule.due(start + waited, ByteCount::new(log_bytes), Pending::Writes, false)
        };
        assert!(!due(INTERVAL, 1000));
        assert!(due(INTERVAL * 3 / 2, 0));
        assert!(due(Duration::ZERO, 1500));
    }

    #[test]
    fn exactly_one_member_has_the_time_slot() {
        for members in 1..=5 {
            let mut turns = vec![0; members];
            for second in 0..SLOT.as_secs() * members as u64 * 10 {
                let wall = UNIX_EPOCH + Duration::from_secs(1_700_000_000 + second);
                let whose: Vec<usize> = (0..members)
                    .filter(|member_index| is_in_slot(wall, *member_index, members))
                    .collect();
                assert_eq!(whose.len(), 1);
                turns[whose[0]] += 1;
            }
            assert!(turns.iter().all(|count| *count == turns[0]), "{turns:?}");
        }
    }

    #[test]
    fn compaction_makes_a_checkpoint_due_earlier_but_at_a_limited_rate() {
        let start = Instant::now();
        let schedule = schedule(start);
        assert!(!schedule.due(start + INTERVAL / 3, ByteCount::new(0), Pending::Compaction, true));
        assert!(schedule.due(start + INTERVAL / 2, ByteCount::new(0), Pending::Compaction, true));
    }

    #[test]
    fn starting_a_checkpoint_resets_the_thresholds() {
        let start = Instant::now();
        let mut schedule = schedule(start);
        schedule.started(start + INTERVAL, ByteCount::new(5000));
        assert!(!schedule.due(start + INTERVAL, ByteCount::new(5999), Pending::Writes, true));
        assert!(schedule.due(start + INTERVAL, ByteCount::new(6000), Pending::Writes, true));
        assert!(schedule.due(start + INTERVAL * 2, ByteCount::new(5000), Pending::Writes, true));
    }

    #[test]
    fn the_mark_only_rises() {
        let mark = CheckpointMark::default();
        assert!(!mark.covers(id(0)));
        mark.raise(id(5));
        mark.raise(id(3));
        assert!(mark.covers(id(5)));
        assert!(!mark.covers(id(6)));
    }

    /// A failed checkpoint does not advance the mark, so its entries are still pending.
    #[test]
    fn pending_is_what_the_last_durable_checkpoint_lacks() {
        let mark = CheckpointMark::new(Some(id(5)));
        assert_eq!(mark.pending(LogIndex::new(5)), Pending::Nothing);
        assert_eq!(mark.pending(LogIndex::new(6)), Pending::Writes);
        mark.compacted(LogIndex::new(7));
        assert_eq!(mark.pending(LogIndex::new(8)), Pending::Compaction);
        mark.raise(id(7));
        assert_eq!(mark.pending(LogIndex::new(8)), Pending::Writes);
        mark.raise(id(8));
        assert_eq!(mark.pending(LogIndex::new(8)), Pending::Nothing);
    }
}
