//! Decides whether a full card stops the cluster's writes: only if no majority of the voters has
//! room.
//!
//! Every second the leader hears of every voter whether its card has room, and tells all of them
//! what that comes to. A server whose card is full goes by it: while the others are a quorum with
//! room, it neither refuses its clients' writes nor raises an alarm. It falls behind, and catches
//! up when it has room again.
//!
//! # Invariants
//!
//! - What a leader said counts for [`FRESH`]: without a leader, or with one of an older release
//!   that says nothing, a full card stops writes as it does in etcd.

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
    /// Whether the member's last ping to the requesting leader went unanswered.
    pub(crate) misses_leader: bool,
}

/// The latest reports on the other members' free space.
#[derive(Debug, Default)]
pub(crate) struct Room {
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

impl Room {
    /// A quorum has room. `without`: also without this node.
    pub(crate) fn note(&self, now: Instant, without: bool) {
        *lock(&self.majority) = Some(now);
        if without {
            *lock(&self.others) = Some(now);
        }
    }

    /// Returns whether a quorum has free space, which the leader reports to its followers.
    pub(crate) fn has_majority(&self, now: Instant) -> bool {
        is_fresh(&self.majority, now)
    }

    /// Whether this node's card may be full without harm.
    fn has_others(&self, now: Instant) -> bool {
        is_fresh(&self.others, now)
    }
}

impl Node {
    /// Whether this node's card has room for deletes and compaction only.
    pub fn is_full(&self) -> bool {
        self.store().is_short_of_room() || self.wal().is_starved()
    }

    /// Whether clients may not put, because too many cards are full. Costs next to nothing while
    /// this one has room.
    pub fn is_short_of_room(&self) -> bool {
        self.is_full() && !self.room().has_others(self.env().clock.now())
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
    fn room_of_the_others_is_believed_for_as_long_as_somebody_repeats_it() {
        let (room, start) = (Room::default(), Instant::now());
        assert!(!room.has_others(start), "nobody has said anything");
        room.note(start, false);
        assert!(room.has_majority(start) && !room.has_others(start), "this node is one of them");
        room.note(start, true);
        assert!(room.has_others(start + FRESH));
        assert!(!room.has_others(start + FRESH + Duration::from_millis(1)));
    }
}
