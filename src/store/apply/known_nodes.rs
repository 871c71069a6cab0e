//! Caches the records of all nodes, for checks that must not wait for the SD card. Every heartbeat
//! and vote checks whether its sender was removed, and a leader inspects all nodes before it
//! transfers leadership.

use std::sync::{Arc, Mutex, PoisonError};

use super::cluster;
use crate::mvcc::{Store, StoreError};
use k3s_server_base::proto::node::NodeRecord;
use k3s_server_base::types::NodeId;

type Records = Arc<[(NodeId, NodeRecord)]>;

/// An in-memory cache of the store's node records.
#[derive(Debug)]
pub struct KnownNodes {
    store: Store,
    /// The cached records, with the store's records version from before they were read.
    read: Mutex<Option<(u64, Records)>>,
}

impl KnownNodes {
    /// Creates an empty cache, which is filled on first use.
    pub const fn new(store: Store) -> Self {
        Self { store, read: Mutex::new(None) }
    }

    /// Returns the store's current record of a node.
    pub fn node(&self, id: NodeId) -> Result<Option<NodeRecord>, StoreError> {
        Ok(self.all()?.iter().find(|(known, _)| *known == id).map(|(_, record)| record.clone()))
    }

    /// Returns the record of every node that has ever started. Reads the store only if a record has
    /// changed.
    pub fn all(&self) -> Result<Records, StoreError> {
        let lock = || self.read.lock().unwrap_or_else(PoisonError::into_inner);
        let version = self.store.records_version();
        if let Some((_, nodes)) = lock().as_ref().filter(|(read, _)| *read == version) {
            return Ok(Arc::clone(nodes));
        }
        let nodes = cluster::nodes(&self.store.read()?)?.into();
        Ok(Arc::clone(&lock().insert((version, nodes)).1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::tests::Machine;
    use crate::command::Command;
    use k3s_server_base::proto::node::cluster_change::Change;
    use k3s_server_base::proto::node::{ClusterChange, Retire};

    #[tokio::test]
    async fn cache_is_reloaded_only_after_a_command_or_snapshot_changes_a_record() {
        let (mut machine, mut snapshot) = (Machine::new(), Vec::new());
        machine.store.dump(&mut snapshot).unwrap();
        let known = KnownNodes::new(machine.store.clone());
        let is_retired = || known.node(NodeId::new(7)).unwrap().is_some_and(|node| node.retired);
        assert!(!is_retired());

        let change = Some(Change::Retire(Retire { node: 7, ..Retire::default() }));
        machine.apply(Command::Cluster(ClusterChange { change }));
        assert!(is_retired());
        machine.store.restore(&mut &snapshot[..]).await.unwrap();
        assert!(!is_retired());

        machine.store.close().await.unwrap();
        assert!(!is_retired(), "a read would fail");
    }
}
