//! Lists the volumes that live on the card of one board, such as those of `local-path`.

use std::fmt;

use serde::Serialize;

use crate::datastore_error::DatastoreError;
use crate::objects::memory::MemoryShare;
use crate::objects::schema::{NodeObject, PersistentVolume};
use crate::objects::{self, Consistency, Object as _};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_store::mvcc::{ReadTxn, StoreError};

/// The memory for the volumes that the daemon keeps.
const STORED_BYTES_MAX: usize = 4 << 20;

/// A PersistentVolume that is a directory of one node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct LocalVolume {
    /// The node's name.
    pub node: String,
    /// `namespace/name` of its claim; empty if it has none.
    pub claim: String,
    /// Its own name.
    pub name: String,
    /// As it was claimed: `2Gi`.
    pub size: String,
    /// The directory.
    pub path: String,
}

impl LocalVolume {
    fn memory_bytes(&self) -> usize {
        let Self { node, claim, name, size, path } = self;
        size_of::<Self>() + node.len() + claim.len() + name.len() + size.len() + path.len()
    }
}

impl fmt::Display for LocalVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = if self.claim.is_empty() { &self.name } else { &self.claim };
        write!(f, "{} ({})", name.escape_debug(), self.size.escape_debug())
    }
}

/// Returns the volumes that a server knows, in the order of their nodes. Needs no quorum.
pub async fn fetch(connection: &ClientTarget) -> Result<Vec<LocalVolume>, DatastoreError> {
    let mut nodes = Vec::new();
    let mut volumes = Vec::new();
    let mut add_node = |one: &KeyValue| nodes.extend(NodeObject::read(&one.value));
    objects::each(connection, NodeObject::PREFIX, Consistency::Serializable, &mut add_node).await?;
    let mut add_volume = |one: &KeyValue| volumes.extend(volume(&one.value, &nodes));
    objects::each(connection, PersistentVolume::PREFIX, Consistency::Serializable, &mut add_volume)
        .await?;
    volumes.sort();
    Ok(volumes)
}

/// Returns the volumes in the local store, by name, as far as they fit into their memory. The
/// volume monitor has the lower limit, and names the volumes above it.
pub fn stored(view: &ReadTxn, nodes: &[NodeObject]) -> Result<Vec<LocalVolume>, StoreError> {
    let mut share = MemoryShare::new(STORED_BYTES_MAX);
    let mut volumes = Vec::new();
    objects::each_stored(view, PersistentVolume::PREFIX, &mut |stored| {
        if let Some(volume) = volume(&stored.value, nodes)
            && share.admit(volume.memory_bytes())
        {
            volumes.push(volume);
        }
    })?;
    Ok(volumes)
}

/// Each node of a sorted list, with its volumes in one line.
pub fn by_node(volumes: &[LocalVolume]) -> Vec<(String, String)> {
    let line = |some: &[LocalVolume]| {
        let names: Vec<_> = some.iter().map(LocalVolume::to_string).collect();
        (some[0].node.clone(), names.join(", "))
    };
    volumes.chunk_by(|one, other| one.node == other.node).map(line).collect()
}

/// Reads a stored PersistentVolume. Returns `None` unless it is a directory of one node.
fn volume(value: &[u8], nodes: &[NodeObject]) -> Option<LocalVolume> {
    let object = PersistentVolume::read(value)?;
    let path = object.path()?.to_owned();
    let node = object.node(nodes)?;
    let is_released = object.is_released();
    let PersistentVolume { metadata, mut spec, .. } = object;
    // A released volume still names its deleted claim, and a new claim may have that name.
    let claim = if is_released { None } else { spec.claim };
    Some(LocalVolume {
        node,
        claim: claim.map(|it| format!("{}/{}", it.namespace, it.name)).unwrap_or_default(),
        name: metadata.name,
        size: spec.capacity.remove("storage")?.name,
        path,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::stored::{SHARED_VOLUME, VOLUME};

    #[test]
    fn directories_that_are_bound_to_a_node_are_listed_and_other_volumes_are_not() {
        let local = volume(VOLUME, &[]).unwrap();
        assert_eq!((&*local.path, volume(SHARED_VOLUME, &[])), ("/srv", None));
        let unclaimed = LocalVolume { claim: String::new(), ..local.clone() };
        let line = "default/files-pi-2 (1Gi), files-pi-2 (1Gi)";
        assert_eq!(by_node(&[local, unclaimed]), [("pi-2".to_owned(), line.to_owned())]);
    }
}
