//! Logs a split brain: this server and another one are on different sides of a reset, and both
//! serve.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k3s_server_base::events::{EventId, fields, trouble};
use k3s_server_base::timings::Timings;
use k3s_server_base::{announce, task_health};
use k3s_server_cluster::start_check::PeerRecords;
use k3s_server_cluster::start_check::splits::Split;
use k3s_server_raft::Node;

const LOOK: Duration = Duration::from_secs(5);

/// Says so once for each server of the other side, and when it is over.
pub async fn tell(node: Node, book: Arc<PeerRecords>) {
    let (clock, mut told) = (&node.env().clock, BTreeSet::new());
    trouble::end(EventId::SplitCluster);
    loop {
        let splits = book.splits.all(clock.now());
        if splits.is_empty() && !told.is_empty() {
            told.clear();
            trouble::end(EventId::SplitCluster);
            tracing::info!("no server of the other side serves any more");
        }
        for Split { place, words, .. } in splits.iter().filter(|_| book.serves()) {
            if told.insert(place.id) {
                let members = node.status().members;
                let names: Vec<&str> = members.iter().map(|member| &*member.name).collect();
                announce!(
                    EventId::SplitCluster,
                    { fields::PEER } = %place.id,
                    "two clusters go on where there was one: {words}, and node {} is on the other side. This side is {}; each takes writes that the other does not have",
                    place.id,
                    names.join(", ")
                );
            }
        }
        task_health::rest(&**clock, Timings::of_process().pause(LOOK)).await;
    }
}
