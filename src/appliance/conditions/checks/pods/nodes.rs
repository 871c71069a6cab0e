//! Keeps the Nodes that the check of the pods needs, and decodes one again only when it changes.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::node_failure::NodesSeen;
use k3s_server_k3s::objects::Object as _;
use k3s_server_k3s::objects::memory::{LeftOut, MemoryShare};
use k3s_server_k3s::objects::schema::NodeObject;
use k3s_server_k3s::objects::view::{DatastoreView, KeySpan, ReadError};

const NODES_BYTES_MAX: usize = 6 << 20;

/// The Nodes that the daemon has seen, which is a bounded number.
#[derive(Debug, Default)]
pub(super) struct NodeCache {
    nodes: Vec<NodeObject>,
    /// The revision of each Node in `nodes` and its index there, by key.
    known: BTreeMap<Bytes, (i64, usize)>,
    is_incomplete: bool,
}

impl NodeCache {
    pub(super) fn all(&self) -> &[NodeObject] {
        &self.nodes
    }

    /// Returns whether a Node that is not in [`Self::all`] may still exist.
    pub(super) const fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    /// Reads the Nodes that have changed, and returns those that have no room.
    pub(super) fn update(
        &mut self,
        view: &DatastoreView<'_>,
        seen: &NodesSeen,
    ) -> Result<LeftOut, ReadError> {
        let mut before = std::mem::take(self);
        let mut share = MemoryShare::new(NODES_BYTES_MAX);
        let mut left_out = LeftOut::default();

        view.each_entry(KeySpan::under(NodeObject::PREFIX), &mut |entry| {
            let name = String::from_utf8_lossy(&entry.key[NodeObject::PREFIX.len()..]);
            if !seen.0.contains_key(&*name) {
                self.is_incomplete = true;
                return Ok(());
            }

            let node = match before.known.get(&entry.key) {
                Some(&(revision, index)) if revision == entry.mod_revision => {
                    Some(std::mem::take(&mut before.nodes[index]))
                }
                Some(_) | None => {
                    let stored = view.get(entry.key.clone())?;
                    stored.and_then(|stored| NodeObject::read_for_placement(&stored.value))
                }
            };
            match node {
                Some(node) if share.admit(node.memory_bytes()) => {
                    self.known.insert(entry.key, (entry.mod_revision, self.nodes.len()));
                    self.nodes.push(node);
                }
                Some(_) | None => {
                    self.is_incomplete = true;
                    left_out.add(&entry.key);
                }
            }
            Ok(())
        })?;
        Ok(left_out)
    }
}
