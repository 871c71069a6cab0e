//! Tracks the servers that a reset or restore has left behind, and that run a refused release.
//! Such a server cannot show its data, so `splits` never lists it, although it may serve old data.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use k3s_server_base::types::NodeId;
use k3s_server_raft::Member;

use super::splits::EXPIRY;

/// A running server whose release does not work with this one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IncompatibleServer {
    pub name: String,
    /// The text of the refusal, which names both releases.
    pub reason: String,
    last_response: Instant,
}

/// The servers that were recently refused, or have refused this one, because of a release.
#[derive(Debug, Default)]
pub struct IncompatibleServers(Mutex<BTreeMap<NodeId, IncompatibleServer>>);

impl IncompatibleServers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, IncompatibleServer>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn record(&self, server: &Member, reason: String, now: Instant) {
        let name = server.name.clone();
        self.lock().insert(server.id, IncompatibleServer { name, reason, last_response: now });
    }

    pub(crate) fn forget(&self, node: NodeId) {
        self.lock().remove(&node);
    }

    /// Returns the servers that have responded recently, sorted by name.
    pub fn all(&self, now: Instant) -> Vec<IncompatibleServer> {
        let mut servers = self.lock();
        servers.retain(|_, server| now < server.last_response + EXPIRY);

        let mut all = Vec::from_iter(servers.values().cloned());
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }
}
