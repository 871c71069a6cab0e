//! Collects what restored data must record about the cluster that it replaces: every reset, every
//! past member, and the highest term and revision.
//!
//! This server's data, the backup, and each responding server may know a part that the others lack.
//! A node that is missing here could return with its old data and be trusted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::proto::node::{FormerMembers, HelloReply, NodeRecord, Reset};
use k3s_server_base::types::{NodeId, Revision, Term};
use k3s_server_cluster::split_brain::sides;
use k3s_server_cluster::start_check;
use k3s_server_raft::storage::stored;
use k3s_server_raft::{self as raft, Member, RetirementReason, reset};
use k3s_server_store::apply;
use k3s_server_store::mvcc::{ReadTxn, StoreError};
use k3s_server_store::wal::Wal;

use crate::conversion::convert::RestoreAdjustments;

/// The resets and members of the history that a restore replaces.
#[derive(Clone, Debug, Default)]
pub struct ReplacedHistory {
    resets: Vec<Reset>,
    /// Every node, with the reason for its removal if it was removed.
    nodes: BTreeMap<NodeId, Option<String>>,
    /// The members whose names and addresses are known. The first one of each name is the newest.
    members: Vec<Member>,
    term: Term,
    revision: Revision,
    /// The ids of the resets in this server's own data.
    own_resets: BTreeSet<u64>,
    /// The servers that have responded from this server's side, or hold an order to join it.
    same_side: BTreeSet<NodeId>,
    /// The servers that have responded from any side.
    responding: BTreeSet<NodeId>,
    /// The nodes that an earlier reset has left behind, and that are no longer awaited.
    not_awaited: BTreeSet<NodeId>,
    /// The id that this server had before the restore.
    pub(super) own: Option<NodeId>,
}

impl ReplacedHistory {
    /// Reads the history from a stopped server's state and log. Also returns the server's members.
    pub fn of_data(view: &ReadTxn, wal: &Wal) -> Result<(Self, Vec<Member>), String> {
        let tail = stored::tail(view, wal)?;
        let state = wal.hard_state();
        let members = start_check::members(&tail.membership);
        let term = state.vote.map(|vote| vote.term).max(state.last.map(|last| last.term));
        let mut history =
            Self { term: term.unwrap_or_default(), revision: view.revision(), ..Self::default() };
        let mut nodes = apply::nodes(view).map_err(|error| error.to_string())?;
        nodes.extend(tail.epochs.keys().map(|node| (*node, NodeRecord::default())));
        nodes.extend(tail.retired.into_iter().map(|(node, retired_reason)| {
            (node, NodeRecord { retired: true, retired_reason, ..NodeRecord::default() })
        }));
        if is_planted(Mutant::RestoreForgetsPast) {
            history.add_own(&members, Vec::new(), Vec::new());
        } else {
            history.add_own(&members, tail.resets, nodes);
        }
        Ok((history, members))
    }

    /// Adds members, resets and node records to this history, and marks the resets as part of this
    /// server's own data.
    pub fn add_own(
        &mut self,
        members: &[Member],
        resets: Vec<Reset>,
        nodes: Vec<(NodeId, NodeRecord)>,
    ) {
        self.own_resets.extend(resets.iter().map(|one| one.id));
        self.add(members, resets, nodes);
    }

    fn add(&mut self, members: &[Member], resets: Vec<Reset>, nodes: Vec<(NodeId, NodeRecord)>) {
        for (node, record) in nodes {
            let retired = self.nodes.entry(node).or_default();
            // A removal takes precedence over a reset that another source has for the same node.
            if record.retired && retired.as_deref().is_none_or(RetirementReason::was_reset) {
                *retired = Some(record.retired_reason);
            }
        }
        let not_back = resets.last().into_iter().flat_map(|last| last.left.clone());
        for member in members.iter().cloned().chain(not_back.map(raft::member_from_wire)) {
            self.nodes.entry(member.id).or_default();
            if self.members.iter().all(|known| known.id != member.id) {
                self.members.push(member);
            }
        }
        for one in resets {
            if self.resets.iter().all(|known| known.id != one.id) {
                self.resets.push(one);
            }
        }
    }

    /// Adds the members and records from a backup of this cluster.
    pub fn add_backup(
        &mut self,
        members: &[Member],
        records: &[(String, Bytes)],
    ) -> Result<(), StoreError> {
        self.add(members, apply::resets_in(records)?, apply::nodes_in(records)?);
        Ok(())
    }

    /// Adds what this side's data knows of nodes that have left. A backup, and the small files of
    /// this server, still name such nodes.
    pub(super) fn add_former_members(&mut self, former: FormerMembers) {
        self.not_awaited.extend(former.not_awaited.into_iter().map(NodeId::new));
        let removed = former.removed.into_iter().map(|one| {
            let record =
                NodeRecord { retired: true, retired_reason: one.reason, ..NodeRecord::default() };
            (NodeId::new(one.node), record)
        });
        self.add(&[], Vec::new(), removed.collect());
    }

    /// Adds the response that the server `peer` has sent to the node `caller`.
    pub fn add_response(&mut self, caller: NodeId, peer: NodeId, reply: &HelloReply) {
        self.responding.insert(peer);
        if self.is_from_same_side(reply) {
            self.same_side.insert(peer);
        }

        let mut members = reply.membership.as_ref().map(start_check::members).unwrap_or_default();
        // A server that waits for admission is in no membership.
        if let Some(responder) = &reply.self_
            && responder.id != 0
        {
            members.push(raft::member_from_wire(responder.clone()));
        }

        let mut nodes = Vec::new();
        if reply.retired {
            let retired_reason = reply.retired_reason.clone();
            let record = NodeRecord { retired: true, retired_reason, ..NodeRecord::default() };
            nodes.push((caller, record));
        }

        self.add(&members, sides::resets(reply).to_vec(), nodes);
        self.term = self.term.max(Term::new(reply.vote.as_ref().map_or(0, |vote| vote.term)));
        self.revision = self.revision.max(Revision::new(reply.revision));
    }

    /// Returns whether the responder has no data, is on this side, or is ordered to join it.
    fn is_from_same_side(&self, reply: &HelloReply) -> bool {
        if reply.last.is_none() || self.own_resets.contains(&reply.ordered_to) {
            return true;
        }

        // If the peer lacks one of this server's resets, this server may be a rehearsal and the
        // peer the real cluster.
        let peer_resets = sides::resets(reply).iter().map(|reset| reset.id).collect();
        self.own_resets.is_subset(&peer_resets)
    }

    /// Returns a history with only the revision. Clients of the replaced cluster have seen its
    /// revisions even if nothing else of it is kept.
    #[must_use]
    pub fn revision_only(&self) -> Self {
        Self { revision: self.revision, ..Self::default() }
    }

    /// Returns whether the node has responded from this server's side.
    pub fn is_on_same_side(&self, node: NodeId) -> bool {
        self.same_side.contains(&node)
    }

    /// Returns every member that has a known address and was not removed.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        let reason = |member: &Member| self.nodes.get(&member.id).and_then(Option::as_deref);
        self.members
            .iter()
            .filter(move |member| reason(member).is_none_or(RetirementReason::was_reset))
    }

    /// Returns the other servers that a restore on `server` leaves behind, one for each name.
    pub fn left(&self, server: &Member) -> Vec<Member> {
        let mut names = BTreeSet::from([&server.name]);
        let mut others: Vec<_> =
            self.members().filter(|one| one.id != server.id && Some(one.id) != self.own).collect();
        others
            .retain(|one| !self.not_awaited.contains(&one.id) || self.responding.contains(&one.id));
        others.sort_by_key(|member| !self.is_on_same_side(member.id));
        others.into_iter().filter(|member| names.insert(&member.name)).cloned().collect()
    }

    /// Returns the records that follow the backup's keys when `restore` is made on `server`.
    pub fn succession(&self, server: &Member, restore: Reset) -> RestoreAdjustments {
        let restore = reset::on(server, &self.left(server), restore);
        let others = self.nodes.iter().filter(|(node, _)| **node != server.id);
        let retired = others.map(|(node, reason)| {
            let removal = reason.clone().filter(|reason| !RetirementReason::was_reset(reason));
            reset::retire(*node, removal.unwrap_or_else(|| reset::reason(&restore)))
        });
        let resets = self.resets.iter().chain([&restore]).cloned().map(reset::record);
        let left = retired.chain(resets).collect();
        RestoreAdjustments { term: self.term, revision: self.revision, left, erasures: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use k3s_server_base::proto::node::ClusterChange;
    use k3s_server_base::proto::node::cluster_change::Change;
    use k3s_server_store::command::Command;

    use super::*;

    fn member(id: u64, name: &str) -> Member {
        Member { id: NodeId::new(id), name: name.to_owned(), ..Member::default() }
    }

    fn retired(id: u64, reason: &str) -> (NodeId, NodeRecord) {
        let retired_reason = reason.to_owned();
        (NodeId::new(id), NodeRecord { retired: true, retired_reason, ..NodeRecord::default() })
    }

    #[test]
    fn restored_data_remembers_the_nodes_and_resets_of_all_sources() {
        let server = member(1, "pi-1");
        let first = reset::on(&server, &[member(2, "pi-2")], Reset { id: 70, ..Reset::default() });
        let mut history = ReplacedHistory::default();
        let here = vec![
            retired(2, &reset::reason(&first)),
            retired(3, RetirementReason::Removed.as_str()),
        ];
        history.add(&[server.clone(), member(5, "pi-4")], vec![first], here);
        let in_backup = [member(9, "pi-1"), member(3, "pi-3"), member(4, "pi-4")];
        history.add(&in_backup, Vec::new(), vec![(NodeId::new(6), NodeRecord::default())]);

        let left: Vec<u64> = history.left(&server).iter().map(|one| one.id.get()).collect();
        assert_eq!(left, [5, 2]);
        let succession = history.succession(&server, Reset { id: 71, ..Reset::default() });
        #[allow(clippy::wildcard_enum_match_arm, reason = "any other command fails the test")]
        let descriptions = succession.left.into_iter().map(|command| match command {
            Command::Cluster(ClusterChange { change: Some(Change::Retire(one)) }) => {
                let how = if RetirementReason::was_reset(&one.reason) { "left" } else { "removed" };
                format!("{how} {}", one.node)
            }
            Command::Cluster(ClusterChange { change: Some(Change::RecordReset(one)) }) => {
                format!("reset {}", one.id)
            }
            other => panic!("{other:?}"),
        });
        assert_eq!(
            descriptions.collect::<Vec<_>>().join(", "),
            "left 2, removed 3, left 4, left 5, left 6, left 9, reset 70, reset 71"
        );
    }
}
