//! Connects the defragment request of etcd's maintenance service to the node.

use std::io;
use std::sync::Arc;

use k3s_server_api::etcd::Defragment;
use k3s_server_raft::Node;

/// Returns the blocking callback that `etcdctl defrag` runs.
pub(crate) fn defragment(node: Node) -> Defragment {
    let handle = tokio::runtime::Handle::current();
    Arc::new(move || handle.block_on(node.defragment()).map(drop).map_err(io::Error::other))
}
