//! Tracks the peers that hold an order and wait for the data that it names. They respond to the
//! startup check but send no reports, so they would otherwise look switched off.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use k3s_server_base::proto::node::{HelloReply, Reset};
use k3s_server_base::types::NodeId;
use k3s_server_raft::Member;

use super::sides::{self, Side};
use super::splits::EXPIRY;

/// A running server that does not serve because it holds an order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitingPeer {
    /// The server's name.
    pub name: String,
    /// Whether its present data belongs to this node's side.
    pub is_on_same_side: bool,
}

/// The peers that have recently responded with an order for data other than this node's.
#[derive(Debug, Default)]
pub struct WaitingPeers(Mutex<BTreeMap<NodeId, (WaitingPeer, Instant)>>);

impl WaitingPeers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, (WaitingPeer, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a peer's response. `own` are this node's resets. A peer that was ordered to take
    /// this node's data is about to join, and is not recorded.
    pub(crate) fn record(
        &self,
        peer: &Member,
        reply: &HelloReply,
        side: &Side,
        own: &[Reset],
        now: Instant,
    ) {
        if reply.ordered_to == 0 || sides::is_target(own, reply.ordered_to) {
            self.lock().remove(&peer.id);
            return;
        }
        let name = reply.self_.as_ref().map(|own| &own.name).filter(|name| !name.is_empty());
        let name = name.unwrap_or(&peer.name).clone();
        let waiting = WaitingPeer { name, is_on_same_side: *side == Side::Same };
        self.lock().insert(peer.id, (waiting, now));
    }

    /// Returns the peers that have responded recently.
    pub fn all(&self, now: Instant) -> Vec<WaitingPeer> {
        let mut all = self.lock();
        all.retain(|_, (_, last_response)| now < *last_response + EXPIRY);
        all.values().map(|(peer, _)| peer.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_waits_while_it_responds_with_an_order_for_other_data() {
        let (peers, now) = (WaitingPeers::default(), Instant::now());
        let peer = Member { name: "pi-2".to_owned(), ..Member::default() };
        let own = [Reset { id: 70, ..Reset::default() }];
        for (ordered_to, expected) in [(71, 1), (0, 0), (70, 0), (sides::id_of(&own), 0), (71, 1)] {
            let reply = HelloReply { ordered_to, ..HelloReply::default() };
            peers.record(&peer, &reply, &Side::Same, &own, now);
            assert_eq!(peers.all(now).len(), expected, "{ordered_to}");
        }
        assert_eq!(peers.all(now + EXPIRY), []);
    }
}
