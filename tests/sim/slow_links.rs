//! Links that stay slow or narrow, as Wi-Fi and powerline adapters do.
//!
//! A random delay lets some retry be fast, so it cannot show a timeout that is always too short.

use std::collections::BTreeMap;
use std::time::Duration;

use k3s_server::types::NodeId;
use tokio::time::Instant;

/// The link between one node and the switch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlowLink {
    /// Every round trip takes this much longer.
    Distant(Duration),
    /// Each direction carries this many bytes a second, which all connections share.
    Narrow(u32),
}

impl SlowLink {
    /// The longest round trip that the manual supports.
    pub(crate) const MOST_DISTANT: Self = Self::Distant(Duration::from_secs(1));

    /// A tenth of the 2 Mbit/s that the manual supports. A simulated log has small segments, so
    /// [`LARGE_BYTES`] is a tenth of a real Secret too.
    pub(crate) const NARROWEST: Self = Self::Narrow(25_000);
}

/// The size of an object that takes four seconds on [`SlowLink::NARROWEST`].
pub(crate) const LARGE_BYTES: usize = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Outgoing,
    Incoming,
}

/// The slow links of all nodes.
#[derive(Debug, Default)]
pub(crate) struct SlowLinks {
    links: BTreeMap<NodeId, SlowLink>,
    /// The time at which each narrow link has sent what is queued for it.
    busy_until: BTreeMap<(NodeId, Direction), Instant>,
}

impl SlowLinks {
    pub(crate) fn set(&mut self, node: NodeId, link: SlowLink) {
        self.links.insert(node, link);
    }

    /// Returns the additional time that a message takes between two nodes.
    pub(crate) fn delay(&self, from: NodeId, to: NodeId) -> Duration {
        let one_way = |node| match self.links.get(&node) {
            Some(SlowLink::Distant(round_trip)) => *round_trip / 2,
            Some(SlowLink::Narrow(_)) | None => Duration::ZERO,
        };
        one_way(from).max(one_way(to))
    }

    /// Queues a packet, and returns the time at which it has passed, if a narrow link is in its way.
    pub(crate) fn queue(&mut self, from: NodeId, to: NodeId, bytes: usize) -> Option<Instant> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let mut passed = None;

        for (node, direction) in [(from, Direction::Outgoing), (to, Direction::Incoming)] {
            let Some(SlowLink::Narrow(rate)) = self.links.get(&node) else { continue };
            let arrival = passed.unwrap_or_else(Instant::now);
            let busy_until = self.busy_until.entry((node, direction)).or_insert(arrival);
            *busy_until = arrival.max(*busy_until) + Duration::from_secs(1) * bytes / *rate;
            passed = Some(*busy_until);
        }

        passed
    }
}
