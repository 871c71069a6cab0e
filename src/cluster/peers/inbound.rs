//! Tracks inbound peer connections, so that they can be closed and their end can be awaited.

use std::collections::HashMap;
use std::sync::Mutex;

use tokio::sync::watch;

use super::lane::lock;
use super::tracked::{CloseGuard, EndWatcher};
use k3s_server_base::types::NodeId;

/// The inbound connections, by the node that opened them.
#[derive(Debug, Default)]
pub(super) struct Inbound {
    guards: Mutex<HashMap<NodeId, Vec<CloseGuard>>>,
    /// Notifies its receivers when a connection opens.
    arrivals: watch::Sender<()>,
}

impl Inbound {
    /// Registers a new connection from `node`.
    pub(super) fn opened(&self, node: NodeId, guard: CloseGuard) {
        let mut inbound = lock(&self.guards);
        // Closed connections are pruned here, so the port's caps bound the map.
        inbound.retain(|_, guards| {
            guards.retain(|guard| !guard.has_ended());
            !guards.is_empty()
        });
        inbound.entry(node).or_default().push(guard);
        drop(inbound);
        self.arrivals.send_replace(());
    }

    /// Closes all connections from `node`.
    pub(super) fn cut(&self, node: NodeId) {
        drop(lock(&self.guards).remove(&node));
    }

    /// Returns a receiver that is notified whenever a node connects.
    pub(super) fn arrivals(&self) -> watch::Receiver<()> {
        self.arrivals.subscribe()
    }

    /// Returns a handle for awaiting the end of an open connection from `node`, if there is one.
    pub(super) fn open(&self, node: NodeId) -> Option<EndWatcher> {
        let inbound = lock(&self.guards);
        inbound.get(&node)?.iter().find(|guard| !guard.has_ended()).map(CloseGuard::end)
    }

    /// Returns whether `node` has a connection, or had one that is not pruned yet.
    pub(super) fn knows(&self, node: NodeId) -> bool {
        lock(&self.guards).contains_key(&node)
    }
}
