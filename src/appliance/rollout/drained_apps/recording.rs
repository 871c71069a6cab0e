//! Adds the ready apps of a Node to the record, before the daemon drains that Node.

use super::{DrainStart, DrainedApps, PODS_MAX};
use crate::boards::record::{self, RecordError};
use crate::rollout::record::action::NodeName;
use crate::rollout::record::plan::Rollout;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::types::unix_seconds;
use k3s_server_k3s::objects::app::AppPod;
use k3s_server_k3s::objects::schema::Pod;
use k3s_server_k3s::objects::{Object as _, each_stored};
use k3s_server_raft::Node;
use k3s_server_store::mvcc::StoreError;

/// Returns the ready pods of apps, up to a limit. Blocks.
fn ready_pods(node: &Node) -> Result<Vec<AppPod>, StoreError> {
    let mut pods = Vec::new();
    each_stored(&node.store().read()?, Pod::PREFIX, &mut |stored| {
        if pods.len() < PODS_MAX {
            pods.extend(AppPod::read(&stored.value).filter(|pod| pod.is_ready));
        }
    })?;
    Ok(pods)
}

/// Records the apps on the Node that the current step is about to drain.
pub(in crate::rollout) async fn record_before_drain(
    node: &Node,
    drained: &NodeName,
) -> Result<(), RecordError> {
    let Some(rollout) = record::get::<Rollout>(node)?.value else { return Ok(()) };
    let Some(board) = rollout.current_node() else { return Ok(()) };
    let at = unix_seconds(node.env().clock.wall()).cast_signed();
    let drain = DrainStart { rollout: rollout.id, board: board.to_owned(), at };
    let pods = blocking(|| ready_pods(node))?;

    loop {
        let stored = record::get::<DrainedApps>(node)?;
        let before = stored.value.unwrap_or_default();
        let mut next = before.clone();
        blocking(|| next.add(&drain, drained.as_str(), &pods));

        if next == before || record::swap(node, stored.revision, Some(&next)).await? {
            return Ok(());
        }
    }
}
