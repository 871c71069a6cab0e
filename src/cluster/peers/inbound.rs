//! Connections that other nodes have to this one: to cut them, and to hear of their end.

use std::collections::HashMap;
use std::sync::Mutex;

use tokio::sync::watch;

use super::lane::lock;
use super::tracked::{End, Leash};
use k3s_server_base::types::NodeId;

/// All of them, by the node that they come from.
#[derive(Debug, Default)]
pub(super) struct Inbound {
    leashes: Mutex<HashMap<NodeId, Vec<Leash>>>,
    /// Wakes when another one opens.
    arrivals: watch::Sender<()>,
}

impl Inbound {
    /// A node has connected.
    pub(super) fn opened(&self, node: NodeId, leash: Leash) {
        let mut doors = lock(&self.leashes);
        // Those that closed are forgotten when a new one is added, so the map is no larger than the
        // port's caps.
        doors.retain(|_, leashes| {
            leashes.retain(|leash| !leash.has_ended());
            !leashes.is_empty()
        });
        doors.entry(node).or_default().push(leash);
        drop(doors);
        self.arrivals.send_replace(());
    }

    /// Cuts what a node has.
    pub(super) fn cut(&self, node: NodeId) {
        drop(lock(&self.leashes).remove(&node));
    }

    /// Wakes when a node connects.
    pub(super) fn arrivals(&self) -> watch::Receiver<()> {
        self.arrivals.subscribe()
    }

    /// The end of a connection that `node` has.
    pub(super) fn open(&self, node: NodeId) -> Option<End> {
        let doors = lock(&self.leashes);
        doors.get(&node)?.iter().find(|leash| !leash.has_ended()).map(Leash::end)
    }

    /// Whether `node` has or had a connection, as far as is remembered.
    pub(super) fn knows(&self, node: NodeId) -> bool {
        lock(&self.leashes).contains_key(&node)
    }
}
