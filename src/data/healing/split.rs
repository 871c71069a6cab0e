//! Reports a split brain: this server and another one are on different sides of a reset, and both
//! still run.

use std::collections::BTreeMap;
use std::sync::Arc;

use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_cluster::raft::Node;
use k3s_server_cluster::start_check::HelloBook;

/// Says so once for each server of the other side.
pub async fn tell(node: Node, book: Arc<HelloBook>) {
    let mut splits = book.splits();
    let mut told = BTreeMap::new();
    loop {
        let now = splits.borrow_and_update().clone();
        for (other, reason) in &now {
            if told.get(other) == Some(reason) {
                continue;
            }
            let names: Vec<_> =
                node.status().members.iter().map(|member| member.name.clone()).collect();
            announce!(
                EventId::SplitCluster,
                { fields::PEER } = %other,
                "two clusters go on where there was one: {reason}, and node {other} is on the other side. This side is {}; each takes writes that the other does not have",
                names.join(", ")
            );
        }
        told = now;
        if splits.changed().await.is_err() {
            return;
        }
    }
}
