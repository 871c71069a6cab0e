//! Tracks how long entries have been in flight to each follower without evidence that they arrive.
//!
//! A follower sends a keepalive twice a second while a request is arriving, and until it responds,
//! even if its card is stalled. Neither a narrow link nor a stalled card is therefore mistaken for
//! a link that loses entries. A response to a request without entries proves nothing, because the
//! link may deliver only small packets.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use k3s_server_base::types::NodeId;
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InFlight {
    /// Entries are in flight, with the time of the last sign of progress. This outlasts their
    /// stream.
    Entries(Instant),
    Snapshot,
}

/// Tracks the entries or snapshot in flight to each follower. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Deliveries(Arc<Mutex<BTreeMap<NodeId, InFlight>>>);

impl Deliveries {
    /// Returns how long entries to this follower have been unacknowledged, or `None` if none are.
    pub(crate) fn unacknowledged_for(&self, to: NodeId) -> Option<Duration> {
        match self.lock().get(&to)? {
            InFlight::Entries(since) => Some(since.elapsed()),
            InFlight::Snapshot => None,
        }
    }

    /// Returns whether the follower is being sent a snapshot instead of entries.
    pub(crate) fn needs_snapshot(&self, to: NodeId) -> bool {
        self.lock().get(&to) == Some(&InFlight::Snapshot)
    }

    pub(super) fn snapshot_begins(&self, to: NodeId) {
        self.lock().insert(to, InFlight::Snapshot);
    }

    pub(super) fn snapshot_arrived(&self, to: NodeId) {
        self.lock().remove(&to);
    }

    /// Returns the tracker for one append stream to this follower.
    pub(super) fn stream(&self, to: NodeId) -> Delivery {
        let is_retry = self.unacknowledged_for(to).is_some();
        Delivery { all: self.clone(), to, is_retry, in_flight: VecDeque::new() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, InFlight>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Tracks the requests of one append stream.
#[derive(Debug)]
pub(crate) struct Delivery {
    all: Deliveries,
    to: NodeId,
    /// Whether entries of an earlier stream were still unacknowledged when this one began.
    is_retry: bool,
    /// For each pending request, oldest first, whether it contains entries.
    in_flight: VecDeque<bool>,
}

impl Delivery {
    /// Records that the stream is open, which takes several round trips. That is no progress after
    /// a stream that has lost its entries, because opening needs only small packets.
    pub(super) fn opened(&self) {
        if !self.is_retry {
            self.working();
        }
    }

    pub(super) fn sent(&mut self, has_entries: bool) {
        self.in_flight.push_back(has_entries);
        if has_entries {
            let mut all = self.all.lock();
            if !matches!(all.get(&self.to), Some(InFlight::Entries(_))) {
                all.insert(self.to, InFlight::Entries(Instant::now()));
            }
        }
    }

    /// Records the response to the oldest pending request.
    pub(super) fn responded(&mut self) {
        if self.in_flight.pop_front() == Some(true) {
            self.working();
        }
    }

    /// Records that the follower is receiving entries, even if it is still waiting for its card.
    pub(super) fn working(&self) {
        if self.in_flight.contains(&true) {
            self.all.lock().insert(self.to, InFlight::Entries(Instant::now()));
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
    async fn lost_entries_stay_unacknowledged_across_streams_and_empty_appends() {
        let deliveries = Deliveries::default();
        for _ in 0..3 {
            let mut stream = deliveries.stream(FOLLOWER);
            stream.sent(false);
            stream.sent(true);
            stream.opened();
            stream.responded();
            advance(SECOND).await;
        }
        assert_eq!(deliveries.unacknowledged_for(FOLLOWER), Some(3 * SECOND));
        deliveries.snapshot_begins(FOLLOWER);
        assert_eq!(deliveries.unacknowledged_for(FOLLOWER), None);
    }

    #[tokio::test(start_paused = true)]
    async fn time_to_open_the_first_stream_does_not_count() {
        let deliveries = Deliveries::default();
        let mut stream = deliveries.stream(FOLLOWER);
        stream.sent(true);
        advance(3 * SECOND).await;
        stream.opened();
        assert_eq!(deliveries.unacknowledged_for(FOLLOWER), Some(Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn keepalive_counts_as_receipt_of_the_entries() {
        let deliveries = Deliveries::default();
        let mut stream = deliveries.stream(FOLLOWER);
        stream.sent(true);
        stream.sent(true);
        advance(12 * SECOND).await;
        stream.working();
        assert_eq!(deliveries.unacknowledged_for(FOLLOWER), Some(Duration::ZERO));
        stream.responded();
        advance(SECOND).await;
        assert_eq!(deliveries.unacknowledged_for(FOLLOWER), Some(SECOND), "the second request");
        stream.responded();
        assert_eq!(deliveries.unacknowledged_for(FOLLOWER), None);
    }
}
