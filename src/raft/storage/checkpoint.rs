//! Decides when the state machine is made durable, and lets the log forget what that covers.
//!
//! Applying is not durable: after a crash the store is at its last checkpoint and the log brings it
//! forward. A checkpoint costs the card far more than a log write, so it is made rarely, and best
//! right after a compaction: superseded revisions then never reach the card.
//!
//! # Invariants
//!
//! - Before the store's commit there is a log fsync: applied may be ahead of locally durable, and a
//!   store ahead of its log would contradict the log after a power cut.
//! - The log is purged only up to a checkpoint that *is* durable ([`CheckpointMark`]).

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use k3s_server_base::types::unix_seconds;
use k3s_server_base::types::{ByteCount, LogId, LogIndex};

/// The thresholds at which a checkpoint is due.
#[derive(Clone, Copy, Debug)]
pub struct CheckpointPolicy {
    /// Longest time between checkpoints while entries are applied.
    pub interval: Duration,
    /// Most log to replay after a crash.
    pub log_bytes: ByteCount,
}

/// The changes that would have to be replayed after a crash now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pending {
    /// Nothing was applied since the last checkpoint.
    Nothing,
    /// Something was.
    Writes,
    /// A compaction among it.
    Compaction,
}

/// The length of each member's time slot for starting a checkpoint.
const TURN: Duration = Duration::from_secs(2);

/// Whether the member at `place` among `members` may begin now. All write the same log, so that
/// their checkpoints would fall together; one after the other, a quorum always has its cards for
/// the log. Clocks that differ only shift the turns.
pub(crate) fn has_turn(wall: SystemTime, place: usize, members: usize) -> bool {
    let turns = unix_seconds(wall) / TURN.as_secs();
    members < 2 || turns % members as u64 == place as u64
}

/// The decision: pure, fed with what happened.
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

    /// Whether to checkpoint at `now`, when the log has written `log_bytes` in its life. Out of its
    /// turn a node lets half as much again come together.
    pub(crate) fn due(
        &self,
        now: Instant,
        log_bytes: ByteCount,
        pending: Pending,
        has_turn: bool,
    ) -> bool {
        let logged = log_bytes.get().saturating_sub(self.last_log_bytes.get());
        let waited = now.saturating_duration_since(self.last_at);
        // Right after a compaction there is least to write, but each time it is about as much,
        // however little was written in between. So not after every one: they come every five
        // minutes from Kubernetes, and from another client at any rate.
        let interval = match pending {
            Pending::Nothing => return false,
            Pending::Writes => self.policy.interval,
            Pending::Compaction => self.policy.interval / 2,
        };
        let log_bytes = self.policy.log_bytes.get();
        if has_turn {
            interval <= waited || log_bytes <= logged
        } else {
            interval * 3 / 2 <= waited || log_bytes * 3 / 2 <= logged
        }
    }

    /// A checkpoint begins: what is logged from now on belongs to the next one.
    pub(crate) const fn started(&mut self, now: Instant, log_bytes: ByteCount) {
        *self = Self::new(self.policy, now, log_bytes);
    }
}

/// The newest entry that survives a power cut in the state machine's file, and what has been
/// applied beyond it.
///
/// Looked at and never awaited: a checkpoint is in no hurry, and a task that a write wakes takes
/// its turn before the write's answer.
#[derive(Debug, Default)]
pub(crate) struct CheckpointMark(Mutex<Marks>);

#[derive(Debug, Default)]
struct Marks {
    durable: Option<LogId>,
    /// The newest compaction.
    compaction: Option<LogIndex>,
}

impl CheckpointMark {
    /// Starts at what the store had when it was opened.
    pub(crate) const fn new(durable: Option<LogId>) -> Self {
        Self(Mutex::new(Marks { durable, compaction: None }))
    }

    fn marks(&self) -> MutexGuard<'_, Marks> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a crash now would leave `id` applied.
    pub(crate) fn covers(&self, id: LogId) -> bool {
        self.durable().is_some_and(|durable| id.index <= durable.index)
    }

    /// The mark.
    pub(crate) fn durable(&self) -> Option<LogId> {
        self.marks().durable
    }

    /// A checkpoint at `id` became durable.
    pub(crate) fn raise(&self, id: LogId) {
        let durable = &mut self.marks().durable;
        if durable.is_none_or(|durable| durable.index < id.index) {
            *durable = Some(id);
        }
    }

    /// A compaction was applied, at `index` or just before.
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

    const INTERVAL: Duration = Duration::from_secs(300);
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
    fn out_of_its_turn_a_node_waits_a_while_and_not_for_ever() {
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
    fn at_any_time_it_is_the_turn_of_one() {
        for members in 1..=5 {
            let mut turns = vec![0; members];
            for second in 0..TURN.as_secs() * members as u64 * 10 {
                let wall = UNIX_EPOCH + Duration::from_secs(1_700_000_000 + second);
                let whose: Vec<usize> =
                    (0..members).filter(|place| has_turn(wall, *place, members)).collect();
                assert_eq!(whose.len(), 1);
                turns[whose[0]] += 1;
            }
            assert!(turns.iter().all(|count| *count == turns[0]), "{turns:?}");
        }
    }

    #[test]
    fn compaction_brings_it_forward_but_not_at_any_rate() {
        let start = Instant::now();
        let schedule = schedule(start);
        assert!(!schedule.due(start + INTERVAL / 3, ByteCount::new(0), Pending::Compaction, true));
        assert!(schedule.due(start + INTERVAL / 2, ByteCount::new(0), Pending::Compaction, true));
    }

    #[test]
    fn a_started_checkpoint_begins_a_new_count() {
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

    /// A checkpoint that failed raised nothing, so all that it should have held is still pending.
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
