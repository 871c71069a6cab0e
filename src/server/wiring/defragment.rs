//! `etcdctl defrag`, as etcd's maintenance service asks for it.

use std::io;
use std::sync::Arc;

use k3s_server_api::etcd::Defragment;
use k3s_server_raft::Node;

/// `etcdctl defrag`.
pub(crate) fn defragment(node: Node) -> Defragment {
    let handle = tokio::runtime::Handle::current();
    Arc::new(move || handle.block_on(node.defragment()).map(drop).map_err(io::Error::other))
}
