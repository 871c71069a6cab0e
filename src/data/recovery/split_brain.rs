//! Logs the beginning and the end of a split brain on a running server.

use std::sync::Arc;
use std::time::Duration;

use k3s_server_base::events::{EventId, trouble};
use k3s_server_base::timings::Timings;
use k3s_server_base::{announce, task_health};
use k3s_server_cluster::split_brain::splits;
use k3s_server_cluster::start_check::PeerRecords;
use k3s_server_raft::Node;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Logs a split brain whenever the set of servers on the other side changes.
pub async fn log_changes(node: Node, records: Arc<PeerRecords>) {
    let clock = &node.env().clock;
    let mut logged = None;
    trouble::end(EventId::SplitCluster);
    loop {
        let current = splits::describe(&records.splits.all(clock.now()));
        match &current {
            _ if current == logged => {}
            Some(description) => announce!(EventId::SplitCluster, "{description}"),
            None => {
                trouble::end(EventId::SplitCluster);
                tracing::info!("the split brain is over: no server responds from another side");
            }
        }
        logged = current;
        task_health::rest(&**clock, Timings::of_process().pause(POLL_INTERVAL)).await;
    }
}
