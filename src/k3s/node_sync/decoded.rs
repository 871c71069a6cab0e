//! Keeps the Nodes and the local volumes of the store in decoded form. Every call compares the
//! revisions of their keys, so a result is as current as the store.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::volumes::{self, LocalVolume};
use crate::objects::memory::{LeftOut, MemoryShare};
use crate::objects::schema::{NodeObject, PersistentVolume};
use crate::objects::{Object, range_of};
use k3s_server_store::mvcc::{KeyEntry, ReadTxn, StoreError, StoreView as _};

/// The number of Nodes that are decoded, and the memory for them. The boards come first.
const NODES_MAX: usize = 256;
const NODES_BYTES_MAX: usize = 16 << 20;

/// A summary of a set of keys that changes with every write and every deletion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct KeysVersion {
    count: usize,
    latest_revision: i64,
}

impl KeysVersion {
    /// Returns the version of all keys under a prefix. It reads no value.
    fn of(view: &ReadTxn, prefix: &str) -> Result<Self, StoreError> {
        let mut version = Self::default();
        view.visit(&range_of(prefix), view.revision(), &mut |_, entry| {
            version.count += 1;
            version.latest_revision = version.latest_revision.max(entry.at.main);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(version)
    }
}

/// The Nodes of the store at one revision.
#[derive(Debug, Default)]
pub struct StoredNodes {
    /// The Nodes that can be decoded: those of the boards, and then the others by name.
    pub readable: Vec<Arc<NodeObject>>,
    pub unreadable_count: usize,
    pub left_out: LeftOut,
}

#[derive(Clone, Debug)]
struct DecodedNode {
    revision: i64,
    content: NodeContent,
}

#[derive(Clone, Debug)]
enum NodeContent {
    Readable {
        node: Arc<NodeObject>,
        bytes: usize,
    },
    Unreadable,
    /// The Node had no room, so only its size is kept.
    LeftOut {
        bytes: usize,
    },
}

impl NodeContent {
    fn decode(value: &[u8]) -> Self {
        let Some(node) = NodeObject::read_to_keep(value) else { return Self::Unreadable };
        Self::Readable { bytes: node.memory_bytes(), node: Arc::new(node) }
    }

    const fn node(&self) -> Option<&Arc<NodeObject>> {
        match self {
            Self::Readable { node, .. } => Some(node),
            Self::Unreadable | Self::LeftOut { .. } => None,
        }
    }
}

#[derive(Debug, Default)]
struct State {
    nodes: BTreeMap<Vec<u8>, DecodedNode>,
    /// The keys of the boards' Nodes.
    boards: Arc<BTreeSet<Bytes>>,
    /// The number of times that a Node has appeared or has changed its labels.
    label_changes: u64,
    volumes: Arc<[LocalVolume]>,
    volume_inputs: VolumeInputs,
}

/// The version of everything that the local volumes depend on. An affinity selects a Node by its
/// name and its labels, so a kubelet's periodic status is no part of it.
#[derive(Debug, Default, PartialEq, Eq)]
struct VolumeInputs {
    volumes: KeysVersion,
    node_count: usize,
    label_changes: u64,
}

/// The decoded objects of one store, which all tasks of a server share. Its lock is never held
/// during a read, which may wait for the card.
#[derive(Clone, Debug, Default)]
pub struct DecodedObjects(Arc<Mutex<State>>);

impl DecodedObjects {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Names the Nodes of the boards, which are the last to be left out.
    pub fn set_boards<'a>(&self, names: impl Iterator<Item = &'a str>) {
        self.state().boards = Arc::new(names.map(NodeObject::key).collect());
    }

    /// Returns one Node, if it exists and can be decoded.
    pub fn node(&self, view: &ReadTxn, name: &str) -> Result<Option<Arc<NodeObject>>, StoreError> {
        let key = NodeObject::key(name);
        let Some(entry) = view.entry(&key, view.revision())? else { return Ok(None) };
        let content =
            self.decode_node(view, &key, &entry, &mut MemoryShare::new(NODES_BYTES_MAX))?;
        Ok(content.node().cloned())
    }

    /// Returns the Nodes, up to their limits.
    pub fn nodes(&self, view: &ReadTxn) -> Result<StoredNodes, StoreError> {
        let boards = Arc::clone(&self.state().boards);
        let mut nodes = StoredNodes::default();
        let mut entries = Vec::new();

        for key in boards.iter() {
            entries.extend(view.entry(key, view.revision())?.map(|entry| (key.to_vec(), entry)));
        }
        view.visit(&range_of(NodeObject::PREFIX), view.revision(), &mut |key, entry| {
            if boards.contains(key) {
                return Ok(ControlFlow::Continue(()));
            }
            if entries.len() < NODES_MAX {
                entries.push((key.to_vec(), *entry));
            } else {
                nodes.left_out.add(key);
            }
            Ok(ControlFlow::Continue(()))
        })?;

        let keys: BTreeSet<_> = entries.iter().map(|(key, _)| key).collect();
        self.state().nodes.retain(|key, _| keys.contains(key));

        let mut share = MemoryShare::new(NODES_BYTES_MAX);
        for (key, entry) in &entries {
            match self.decode_node(view, key, entry, &mut share)? {
                NodeContent::Readable { node, .. } => nodes.readable.push(node),
                NodeContent::Unreadable => nodes.unreadable_count += 1,
                NodeContent::LeftOut { .. } => nodes.left_out.add(key),
            }
        }
        Ok(nodes)
    }

    /// Returns a Node, and keeps it if it fits into `share`.
    fn decode_node(
        &self,
        view: &ReadTxn,
        key: &[u8],
        entry: &KeyEntry,
        share: &mut MemoryShare,
    ) -> Result<NodeContent, StoreError> {
        let revision = entry.at.main;
        let decode = || view.load(key, entry).map(|stored| NodeContent::decode(&stored.value));

        let known = self.state().nodes.get(key).cloned();
        let content = match &known {
            Some(known) if known.revision == revision => known.content.clone(),
            Some(_) | None => decode()?,
        };
        let content = match content {
            NodeContent::Readable { bytes, .. } if share.admit(bytes) => content,
            NodeContent::LeftOut { bytes } if share.admit(bytes) => decode()?,
            NodeContent::Readable { bytes, .. } | NodeContent::LeftOut { bytes } => {
                NodeContent::LeftOut { bytes }
            }
            NodeContent::Unreadable => NodeContent::Unreadable,
        };

        let before = known.as_ref().and_then(|known| known.content.node());
        let mut state = self.state();
        if !have_same_labels(before, content.node()) {
            state.label_changes += 1;
        }
        state.nodes.insert(key.to_vec(), DecodedNode { revision, content: content.clone() });
        Ok(content)
    }

    /// Returns the result of [`volumes::stored`].
    pub fn volumes(&self, view: &ReadTxn) -> Result<Arc<[LocalVolume]>, StoreError> {
        // This is read first, so that a change which only a later view has invalidates the result.
        let label_changes = self.state().label_changes;
        let nodes = self.nodes(view)?.readable;
        let inputs = VolumeInputs {
            volumes: KeysVersion::of(view, PersistentVolume::PREFIX)?,
            node_count: nodes.len(),
            label_changes,
        };

        let state = self.state();
        if state.volume_inputs == inputs && state.label_changes == label_changes {
            return Ok(Arc::clone(&state.volumes));
        }
        drop(state);

        let nodes: Vec<_> = nodes.into_iter().map(Arc::unwrap_or_clone).collect();
        let volumes = Arc::from(volumes::stored(view, &nodes)?);
        let mut state = self.state();
        state.volumes = Arc::clone(&volumes);
        state.volume_inputs = inputs;
        Ok(volumes)
    }
}

fn have_same_labels(one: Option<&Arc<NodeObject>>, other: Option<&Arc<NodeObject>>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => {
            Arc::ptr_eq(one, other) || one.metadata.labels == other.metadata.labels
        }
        (one, other) => one.is_none() && other.is_none(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::node::tainted;
    use crate::objects::schema::Taint;
    use crate::objects::stored::{NODE, VOLUME, WORKER};
    use k3s_server_base::env::host;
    use k3s_server_store::mvcc::{DrainOn, Store, StoreOptions};

    fn put(store: &Store, key: &Bytes, value: &[u8]) -> ReadTxn {
        let written = store.write(|txn| {
            txn.put(key, &Bytes::copy_from_slice(value), 0)?;
            txn.end_revision();
            Ok(())
        });
        written.unwrap();
        store.read().unwrap()
    }

    #[test]
    fn objects_are_decoded_again_only_after_a_change_that_concerns_them() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
        let store = Store::open(&host::env(), &dir.path().join("state"), &options).unwrap();
        let decoded = DecodedObjects::default();
        put(&store, &NodeObject::key("pi-2"), NODE);
        put(&store, &NodeObject::key("pi-4"), WORKER);
        let view = put(&store, &PersistentVolume::key("first"), VOLUME);
        let nodes = decoded.nodes(&view).unwrap().readable;
        let volumes = decoded.volumes(&view).unwrap();

        let taint = Taint { key: "test".to_owned(), ..Taint::default() };
        let worker = tainted(WORKER, "test", Some(&taint)).unwrap();
        let view = put(&store, &NodeObject::key("pi-4"), &worker);
        let later = decoded.nodes(&view).unwrap().readable;
        assert!(Arc::ptr_eq(&nodes[0], &later[0]));
        assert_ne!(nodes[1], later[1]);
        assert!(Arc::ptr_eq(&volumes, &decoded.volumes(&view).unwrap()));

        let with_other_labels = put(&store, &NodeObject::key("pi-2"), WORKER);
        assert!(!Arc::ptr_eq(&volumes, &decoded.volumes(&with_other_labels).unwrap()));
        let view = put(&store, &PersistentVolume::key("second"), VOLUME);
        assert_eq!(decoded.volumes(&view).unwrap().len(), 2);
    }
}
