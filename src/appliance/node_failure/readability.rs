//! Detects that Kubernetes stores its Nodes or pods in a form that this release cannot decode: as
//! JSON, encrypted, under another key prefix, or in a future encoding.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::boards::ReportSection;
use k3s_server_k3s::node_sync::decoded::DecodedObjects;
use k3s_server_k3s::objects::schema::Pod;
use k3s_server_k3s::objects::{Object, find_stored, range_of};
use k3s_server_store::mvcc::{KeyRange, ReadTxn, StoreError};

/// The part of a Node's key that follows the API server's `etcd-prefix`.
const NODE_KEYS: &[u8] = b"/minions/";

/// The kind of stored object that a server cannot read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UnreadableObjects {
    /// Every object that was checked is readable.
    #[default]
    None,
    /// At least one Node cannot be decoded.
    Nodes,
    /// The first pod cannot be decoded.
    Pods,
    /// Nodes exist only under another `etcd-prefix`.
    OtherPrefix,
}

impl ReportSection for UnreadableObjects {
    const NAME: &'static str = "unreadable";
}

/// Checks all Nodes and the first pod. The search for another prefix visits keys of any kind, so it
/// is made only if the server `has_k3s`.
pub(super) fn check(
    view: &ReadTxn,
    decoded: &DecodedObjects,
    has_k3s: bool,
) -> Result<UnreadableObjects, StoreError> {
    let nodes = decoded.nodes(view)?;
    if nodes.unreadable_count > 0 {
        return Ok(UnreadableObjects::Nodes);
    }

    if !nodes.readable.is_empty() {
        let first_pod = find_stored(view, &range_of(Pod::PREFIX), |_| true)?;
        if first_pod.is_some_and(|pod| Pod::read(&pod.value).is_none()) {
            return Ok(UnreadableObjects::Pods);
        }
    } else if has_k3s {
        let all_keys = KeyRange::From(Bytes::from_static(b"/"));
        if find_stored(view, &all_keys, is_node_key)?.is_some() {
            return Ok(UnreadableObjects::OtherPrefix);
        }
    }

    Ok(UnreadableObjects::None)
}

/// Returns whether `key` is that of a Node, under any prefix.
fn is_node_key(key: &[u8]) -> bool {
    key.windows(NODE_KEYS.len()).any(|part| part == NODE_KEYS)
}

#[cfg(test)]
mod tests {
    use k3s_server_base::env::host;
    use k3s_server_k3s::objects::stored::{NODE, POD};
    use k3s_server_store::mvcc::{DrainOn, Store, StoreOptions};

    use super::*;

    #[test]
    fn objects_in_another_encoding_or_place_are_detected() {
        const JSON: &[u8] = br#"{"kind":"Node"}"#;
        const ENCRYPTED: &[u8] = b"k8s:enc:aescbc:v1:key:xyz";
        let node = "/registry/minions/a";
        let other = "/registry/minions/b";
        let pod = "/registry/pods/a/b";
        for (rows, expected) in [
            (&[][..], UnreadableObjects::None),
            (&[(node, NODE), (pod, POD)], UnreadableObjects::None),
            (&[(node, NODE), (other, JSON)], UnreadableObjects::Nodes),
            (&[(node, ENCRYPTED)], UnreadableObjects::Nodes),
            (&[(node, NODE), (pod, ENCRYPTED)], UnreadableObjects::Pods),
            (&[("/home/k8s/minions/a", NODE)], UnreadableObjects::OtherPrefix),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let options = StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
            let store = Store::open(&host::env(), &dir.path().join("state"), &options).unwrap();
            let written = store.write(|txn| {
                for (key, value) in rows {
                    txn.put(&Bytes::from(*key), &Bytes::from(*value), 0)?;
                }
                txn.end_revision();
                Ok(())
            });
            written.unwrap();
            assert_eq!(
                check(&store.read().unwrap(), &DecodedObjects::default(), true).unwrap(),
                expected
            );
        }
    }
}
