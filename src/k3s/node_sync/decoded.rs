//! Keeps the Nodes and the local volumes of the store in decoded form. Every call compares the
//! revisions of their keys, so a result is as current as the store.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::volumes::{self, LocalVolume};
use crate::objects::schema::{NodeObject, PersistentVolume};
use crate::objects::{Object, range_of};
use k3s_server_store::mvcc::{KeyEntry, ReadTxn, StoreError, StoreView as _};

/// A summary of a set of keys that changes with every write and every deletion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeysVersion {
    pub count: usize,
    pub latest_revision: i64,
}

impl KeysVersion {
    /// Returns the version of all keys under these prefixes. It reads no value.
    pub fn of(view: &ReadTxn, prefixes: &[&str]) -> Result<Self, StoreError> {
        let mut version = Self::default();
        for prefix in prefixes {
            view.visit(&range_of(prefix), view.revision(), &mut |_, entry| {
                version.count += 1;
                version.latest_revision = version.latest_revision.max(entry.at.main);
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(version)
    }
}

/// The Nodes of the store at one revision.
#[derive(Debug, Default)]
pub struct StoredNodes {
    /// The Nodes that can be decoded, by name.
    pub readable: Vec<Arc<NodeObject>>,
    pub unreadable_count: usize,
}

#[derive(Debug)]
struct DecodedNode {
    revision: i64,
    object: Option<Arc<NodeObject>>,
}

#[derive(Debug, Default)]
struct State {
    nodes: BTreeMap<Vec<u8>, DecodedNode>,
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

    /// Returns one Node, if it exists and can be decoded.
    pub fn node(&self, view: &ReadTxn, name: &str) -> Result<Option<Arc<NodeObject>>, StoreError> {
        let key = NodeObject::key(name);
        let Some(entry) = view.entry(&key, view.revision())? else { return Ok(None) };
        self.decode_node(view, &key, &entry)
    }

    /// Returns all Nodes.
    pub fn nodes(&self, view: &ReadTxn) -> Result<StoredNodes, StoreError> {
        let mut nodes = StoredNodes::default();
        view.visit(&range_of(NodeObject::PREFIX), view.revision(), &mut |key, entry| {
            match self.decode_node(view, key, entry)? {
                Some(node) => nodes.readable.push(node),
                None => nodes.unreadable_count += 1,
            }
            Ok(ControlFlow::Continue(()))
        })?;

        // A Node is rarely deleted, so the others are then simply decoded again.
        let mut state = self.state();
        if state.nodes.len() > nodes.readable.len() + nodes.unreadable_count {
            state.nodes.clear();
        }
        Ok(nodes)
    }

    fn decode_node(
        &self,
        view: &ReadTxn,
        key: &[u8],
        entry: &KeyEntry,
    ) -> Result<Option<Arc<NodeObject>>, StoreError> {
        let revision = entry.at.main;
        if let Some(known) = self.state().nodes.get(key).filter(|it| it.revision == revision) {
            return Ok(known.object.clone());
        }

        let object = NodeObject::read(&view.load(key, entry)?.value).map(Arc::new);
        let mut state = self.state();
        let decoded = DecodedNode { revision, object: object.clone() };
        let previous = state.nodes.insert(key.to_vec(), decoded).and_then(|it| it.object);

        let labels = object.as_ref().map(|node| &node.metadata.labels);
        if labels != previous.as_ref().map(|node| &node.metadata.labels) {
            state.label_changes += 1;
        }
        Ok(object)
    }

    /// Returns the result of [`volumes::stored`].
    pub fn volumes(&self, view: &ReadTxn) -> Result<Arc<[LocalVolume]>, StoreError> {
        // This is read first, so that a change which only a later view has invalidates the result.
        let label_changes = self.state().label_changes;
        let inputs = VolumeInputs {
            volumes: KeysVersion::of(view, &[PersistentVolume::PREFIX])?,
            node_count: self.nodes(view)?.readable.len(),
            label_changes,
        };

        let state = self.state();
        if state.volume_inputs == inputs && state.label_changes == label_changes {
            return Ok(Arc::clone(&state.volumes));
        }
        drop(state);

        let volumes = Arc::from(volumes::stored(view)?);
        let mut state = self.state();
        state.volumes = Arc::clone(&volumes);
        state.volume_inputs = inputs;
        Ok(volumes)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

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
