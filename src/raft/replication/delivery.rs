//! Tracks how long entries have been in flight to each follower without evidence that they arrive.
//!
//! A follower that has received a complete request either responds or sends a keepalive twice a
//! second, even if its card is stalled. A stalled card is therefore never mistaken for a link that
//! loses entries. A response to a request without entries proves nothing, because the link may
//! deliver only small packets.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use k3s_server_base::types::NodeId;
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UnderWay {
    /// Entries are in flight, with the time of the last sign of progress. This outlasts their
    /// stream.
    Entries(Instant),
    Snapshot,
}

/// Tracks the entries or snapshot in flight to each follower. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Deliveries(Arc<Mutex<BTreeMap<NodeId, UnderWay>>>);

impl Deliveries {
    /// Returns how long entries to this follower have been unacknowledged, or `None` if none are.
    pub(crate) fn unanswered_for(&self, to: NodeId) -> Option<Duration> {
        match self.lock().get(&to)? {
            UnderWay::Entries(since) => Some(since.elapsed()),
            UnderWay::Snapshot => None,
        }
    }

    /// Returns whether the follower is being sent a snapshot instead of entries.
    pub(crate) fn needs_snapshot(&self, to: NodeId) -> bool {
        self.lock().get(&to) == Some(&UnderWay::Snapshot)
    }

    pub(super) fn snapshot_begins(&self, to: NodeId) {
        self.lock().insert(to, UnderWay::Snapshot);
    }

    pub(super) fn snapshot_arrived(&self, to: NodeId) {
        self.lock().remove(&to);
    }

    /// Returns the tracker for one append stream to this follower.
    pub(super) fn stream(&self, to: NodeId) -> Delivery {
        Delivery { all: self.clone(), to, unanswered: VecDeque::new() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, UnderWay>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Tracks the requests of one append stream.
#[derive(Debug)]
pub(crate) struct Delivery {
    all: Deliveries,
    to: NodeId,
    /// For each pending request, oldest first, whether it contains entries.
    unanswered: VecDeque<bool>,
}

impl Delivery {
    pub(super) fn sent(&mut self, has_entries: bool) {
        self.unanswered.push_back(has_entries);
        if has_entries {
            let mut all = self.all.lock();
            if !matches!(all.get(&self.to), Some(UnderWay::Entries(_))) {
                all.insert(self.to, UnderWay::Entries(Instant::now()));
            }
        }
    }

    /// Records the response to the oldest pending request.
    pub(super) fn answered(&mut self) {
        if self.unanswered.pop_front() == Some(true) {
            self.working();
        }
    }

    /// Records that the follower is receiving entries, even if it is still waiting for its card.
    pub(super) fn working(&self) {
        if self.unanswered.contains(&true) {
            self.all.lock().insert(self.to, UnderWay::Entries(Instant::now()));
        } else {
            self.all.lock().remove(&self.to);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const FOLLOWER: NodeId = NodeId::new(2);
    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn lost_entries_stay_unanswered_across_streams_and_small_answers() {
        let deliveries = Deliveries::default();
        for _ in 0..3 {
            let mut stream = deliveries.stream(FOLLOWER);
            stream.sent(false);
            stream.sent(true);
            stream.answered();
            advance(SECOND).await;
        }
        assert_eq!(deliveries.unanswered_for(FOLLOWER), Some(3 * SECOND));
        deliveries.snapshot_begins(FOLLOWER);
        assert_eq!(deliveries.unanswered_for(FOLLOWER), None);
    }

    #[tokio::test(start_paused = true)]
    async fn follower_that_waits_for_its_card_has_got_the_entries() {
        let deliveries = Deliveries::default();
        let mut stream = deliveries.stream(FOLLOWER);
        stream.sent(true);
        stream.sent(true);
        advance(12 * SECOND).await;
        stream.working();
        assert_eq!(deliveries.unanswered_for(FOLLOWER), Some(Duration::ZERO));
        stream.answered();
        advance(SECOND).await;
        assert_eq!(deliveries.unanswered_for(FOLLOWER), Some(SECOND), "the second request");
        stream.answered();
        assert_eq!(deliveries.unanswered_for(FOLLOWER), None);
    }
}
