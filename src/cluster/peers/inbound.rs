//! Tracks inbound peer connections, so that they can be closed and their end can be awaited.

use std::collections::HashMap;
use std::sync::Mutex;

use tokio::sync::watch;

use super::lane::lock;
use super::tracked::{End, Leash};
use k3s_server_base::types::NodeId;

/// The inbound connections, by the node that opened them.
#[derive(Debug, Default)]
pub(super) struct Inbound {
    leashes: Mutex<HashMap<NodeId, Vec<Leash>>>,
    /// Notifies its receivers when a connection opens.
    arrivals: watch::Sender<()>,
}

impl Inbound {
    /// Registers a new connection from `node`.
    pub(super) fn opened(&self, node: NodeId, leash: Leash) {
        let mut doors = lock(&self.leashes);
        // Closed connections are pruned here, so the port's caps bound the map.
        doors.retain(|_, leashes| {
            leashes.retain(|leash| !leash.has_ended());
            !leashes.is_empty()
        });
        doors.entry(node).or_default().push(leash);
        drop(doors);
        self.arrivals.send_replace(());
    }

    /// Closes all connections from `node`.
    pub(super) fn cut(&self, node: NodeId) {
        drop(lock(&self.leashes).remove(&node));
    }

    /// Returns a receiver that is notified whenever a node connects.
    pub(super) fn arrivals(&self) -> watch::Receiver<()> {
        self.arrivals.subscribe()
    }

    /// Returns a handle for awaiting the end of an open connection from `node`, if there is one.
    pub(super) fn open(&self, node: NodeId) -> Option<End> {
        let doors = lock(&self.leashes);
        doors.get(&node)?.iter().find(|leash| !leash.has_ended()).map(Leash::end)
    }

    /// Returns whether `node` has a connection, or had one that is not pruned yet.
    pub(super) fn knows(&self, node: NodeId) -> bool {
        lock(&self.leashes).contains_key(&node)
    }
}
