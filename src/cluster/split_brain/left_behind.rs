//! Decides which of the servers that a reset or restore has left behind are still awaited.
//!
//! Such a server rejoins under a new node id, so the records of its old id never change again. Only
//! its name connects the two ids.

use std::collections::BTreeSet;

use k3s_server_base::proto::node::{FormerMembers, Member, NodeRecord, Reset, Retire};
use k3s_server_base::types::NodeId;
use k3s_server_raft::RetirementReason;
use k3s_server_store::apply;
use k3s_server_store::mvcc::{ReadTxn, StoreError};

/// The name of the record below `/k3s-server/` that lists, as JSON, the ids of the missing servers
/// that the operator has removed with `member remove`.
pub const GIVEN_UP_RECORD: &str = "given-up";

/// Returns the servers that `reset` has left behind, and that have neither rejoined nor been given
/// up.
pub fn awaited<'a>(
    reset: &'a Reset,
    nodes: &[(NodeId, NodeRecord)],
    given_up: &BTreeSet<u64>,
) -> Vec<&'a Member> {
    let has_rejoined = |name: &String| {
        let is_later = |record: &NodeRecord| {
            !record.retired || record.retired_reason == RetirementReason::Removed.as_str()
        };
        nodes.iter().any(|(_, record)| record.name == *name && is_later(record))
    };
    let left = reset.left.iter().filter(|one| !given_up.contains(&one.id));
    left.filter(|one| !has_rejoined(&one.name)).collect()
}

/// Returns the ids of the missing servers that the operator has removed. An unreadable record
/// counts as empty.
pub(crate) fn given_up(view: &ReadTxn) -> Result<BTreeSet<u64>, StoreError> {
    let stored = view.get(format!("/k3s-server/{GIVEN_UP_RECORD}").as_bytes(), None)?;
    Ok(stored.and_then(|stored| serde_json::from_slice(&stored.value).ok()).unwrap_or_default())
}

/// Returns the nodes in this data that a restore must neither name nor wait for.
pub fn former_members(view: &ReadTxn) -> Result<FormerMembers, StoreError> {
    let last = apply::resets(view)?.pop().unwrap_or_default();
    let nodes = apply::nodes(view)?;
    let awaited = awaited(&last, &nodes, &given_up(view)?);
    let mut former = FormerMembers::default();
    for (node, record) in nodes.into_iter().filter(|(_, record)| record.retired) {
        let node = node.get();
        let reason = record.retired_reason;
        if !RetirementReason::was_reset(&reason) {
            former.removed.push(Retire { node, reason });
        } else if awaited.iter().all(|one| one.id != node) {
            former.not_awaited.push(node);
        }
    }
    Ok(former)
}
