//! Decides whether a full card stops writes, which it does only if no quorum of the voters has free
//! space.
//!
//! Every second, the leader learns from each voter whether its card is full, and reports to all of
//! them whether a quorum has free space. While the other voters are such a quorum, a server with a
//! full card neither rejects its clients' writes nor raises an alarm. It falls behind, and catches
//! up once it has free space again.
//!
//! # Invariants
//!
//! - A leader's report is valid for [`FRESH`]. Without a leader, a full card stops writes as it
//!   does in etcd.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::Node;

/// The time for which a leader's report on free space is valid. It is sent every second.
const FRESH: Duration = Duration::from_secs(5);

/// A member's health, as reported to the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Health {
    /// The time for which an fsync has been pending on the member's card.
    pub(crate) stalled: Duration,
    /// Whether the member's card only has space left for deletes and compaction.
    pub(crate) full: bool,
    /// Whether the member is about to stop.
    pub(crate) stopping: bool,
    /// Whether the member's last ping to the requesting leader got no response.
    pub(crate) misses_leader: bool,
}

/// The latest reports on the other members' free space.
#[derive(Debug, Default)]
pub(crate) struct FreeSpaceReports {
    /// The last time that any quorum had free space.
    majority: Mutex<Option<Instant>>,
    /// The last time that a quorum without this node had free space.
    others: Mutex<Option<Instant>>,
}

fn lock(time: &Mutex<Option<Instant>>) -> MutexGuard<'_, Option<Instant>> {
    time.lock().unwrap_or_else(PoisonError::into_inner)
}

fn is_fresh(time: &Mutex<Option<Instant>>, now: Instant) -> bool {
    lock(time).is_some_and(|noted| now.saturating_duration_since(noted) <= FRESH)
}

impl FreeSpaceReports {
    /// Records that a quorum has free space.
    pub(crate) fn note_quorum(&self, now: Instant) {
        *lock(&self.majority) = Some(now);
    }

    /// Records that a quorum has free space even without this node.
    pub(crate) fn note_quorum_of_others(&self, now: Instant) {
        self.note_quorum(now);
        *lock(&self.others) = Some(now);
    }

    /// Returns whether a quorum has free space, which the leader reports to its followers.
    pub(crate) fn has_majority(&self, now: Instant) -> bool {
        is_fresh(&self.majority, now)
    }

    /// Returns whether the other voters are a quorum with free space, so that this node's card may
    /// be full without stopping writes.
    fn has_others(&self, now: Instant) -> bool {
        is_fresh(&self.others, now)
    }
}

impl Node {
    /// Returns whether this node's card only has space left for deletes and compaction.
    pub fn is_full(&self) -> bool {
        self.store().is_short_of_space() || self.wal().is_starved()
    }

    /// Returns whether puts must be rejected, because this node's card is full and the other voters
    /// are not a quorum with free space. The check is very cheap while this node's card has space.
    pub fn is_short_of_space(&self) -> bool {
        self.is_full() && !self.space_reports().has_others(self.env().clock.now())
    }

    pub(crate) fn health(&self) -> Health {
        Health {
            stalled: self.wal().stalled_for().unwrap_or_default(),
            full: self.is_full(),
            stopping: self.is_stopping(),
            misses_leader: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_space_report_expires_unless_it_is_repeated() {
        let (reports, start) = (FreeSpaceReports::default(), Instant::now());
        assert!(!reports.has_others(start), "no report has arrived");
        reports.note_quorum(start);
        assert!(
            reports.has_majority(start) && !reports.has_others(start),
            "the quorum needs this node"
        );
        reports.note_quorum_of_others(start);
        assert!(reports.has_others(start + FRESH));
        assert!(!reports.has_others(start + FRESH + Duration::from_millis(1)));
    }
}
