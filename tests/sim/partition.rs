//! Network partitions, expressed as sets of blocked directions.

use std::collections::BTreeSet;

use k3s_server::testkit::Random;
use k3s_server::types::NodeId;

/// The topology of a network partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// Two halves that cannot reach each other.
    Halves,
    /// One node is isolated from all others.
    Alone,
    /// One node can receive but not send.
    Mute,
    /// One node can send but not receive.
    Deaf,
    /// Two halves, and one node that reaches both.
    Bridge,
    /// Every node reaches its two neighbours only.
    Ring,
    /// Like a ring, except that the first and the last node cannot reach each other.
    Chain,
    /// Each direction is blocked at random.
    Anything,
}

impl Shape {
    pub(crate) const ALL: &'static [Self] = &[
        Self::Halves,
        Self::Alone,
        Self::Mute,
        Self::Deaf,
        Self::Bridge,
        Self::Ring,
        Self::Chain,
        Self::Anything,
    ];

    /// Returns the blocked directions, with the nodes assigned to their positions at random.
    pub(crate) fn cuts(self, ids: &[NodeId], random: &mut Random) -> BTreeSet<(NodeId, NodeId)> {
        let mut order = ids.to_vec();
        for at in (1..order.len()).rev() {
            order.swap(at, random.index(at + 1));
        }
        self.cuts_in_order(&order, random)
    }

    /// Returns the blocked directions for nodes in this order. The first node is the one that is
    /// alone, mute, deaf or the bridge.
    pub(crate) fn cuts_in_order(
        self,
        order: &[NodeId],
        random: &mut Random,
    ) -> BTreeSet<(NodeId, NodeId)> {
        let n = order.len();
        let half = n / 2;
        let mut cuts = BTreeSet::new();
        for from in 0..n {
            for to in (0..n).filter(|to| *to != from) {
                let distance = from.abs_diff(to);
                let cut = match self {
                    Self::Halves => (from < half) != (to < half),
                    Self::Alone => from == 0 || to == 0,
                    Self::Mute => from == 0,
                    Self::Deaf => to == 0,
                    Self::Bridge => from != 0 && to != 0 && (from <= half) != (to <= half),
                    Self::Ring => distance != 1 && distance != n - 1,
                    Self::Chain => distance != 1,
                    Self::Anything => random.percent(30),
                };
                if cut {
                    cuts.insert((order[from], order[to]));
                }
            }
        }
        cuts
    }
}
