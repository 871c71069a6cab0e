//! Gathers what restored data must remember of the cluster that it replaces: every reset, every
//! node that ever was a member, and the highest term and revision.
//!
//! This server's data, the backup and each server that answers may know a part that the others
//! lack. A node that is missing here could come back with its old data and be believed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::proto::node::{Agreement, HelloReply, NodeRecord, Reset};
use k3s_server_base::types::{LogId, NodeId, Revision, Term};
use k3s_server_cluster::start_check;
use k3s_server_raft::storage::stored;
use k3s_server_raft::{self as raft, Leaving, Member, reset};
use k3s_server_store::apply;
use k3s_server_store::mvcc::{ReadTxn, StoreError};
use k3s_server_store::wal::Wal;

use crate::import::convert::Succession;

/// The resets and members that a restore leaves behind.
#[derive(Clone, Debug, Default)]
pub struct ReplacedHistory {
    resets: Vec<Reset>,
    /// Every node, and why it has left if it has.
    nodes: BTreeMap<NodeId, Option<String>>,
    /// Those whose names and addresses are known; the first of a name is the newest.
    members: Vec<Member>,
    term: Term,
    revision: Revision,
    /// The resets that this server's own data has gone through.
    own_resets: BTreeSet<u64>,
    /// The servers that have answered, and are on this server's side of every reset.
    agreed: Vec<Agreement>,
    /// One of them is of a release that knows no agreements.
    has_older: bool,
    /// The end of the log that this server has shared with others.
    last: Option<LogId>,
}

impl ReplacedHistory {
    /// Of a stopped server's state and log. Also returns its members.
    pub fn of_data(view: &ReadTxn, wal: &Wal) -> Result<(Self, Vec<Member>), String> {
        let tail = stored::tail(view, wal)?;
        let (state, members) = (wal.hard_state(), start_check::members(&tail.membership));
        let term = state.vote.map(|vote| vote.term).max(state.last.map(|last| last.term));
        let mut former =
            Self { term: term.unwrap_or_default(), revision: view.revision(), ..Self::default() };
        let mut nodes = apply::nodes(view).map_err(|error| error.to_string())?;
        nodes.extend(tail.epochs.keys().map(|node| (*node, NodeRecord::default())));
        nodes.extend(tail.retired.into_iter().map(|(node, retired_reason)| {
            (node, NodeRecord { retired: true, retired_reason, ..NodeRecord::default() })
        }));
        if is_planted(Mutant::RestoreForgetsPast) {
            former.add_own(&members, Vec::new(), Vec::new());
        } else {
            former.add_own(&members, tail.resets, nodes);
        }
        former.last = stored::end(view, wal).filter(|_| 1 < members.len());
        Ok((former, members))
    }

    /// Takes up what this server's own files know.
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
            // A removal outlasts the reset that another source has for the same node.
            if record.retired && retired.as_deref().is_none_or(Leaving::was_reset) {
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

    /// Takes up the members and the records that a backup of this cluster carries.
    pub fn add_backup(
        &mut self,
        members: &[Member],
        records: &[(String, Bytes)],
    ) -> Result<(), StoreError> {
        self.add(members, apply::resets_in(records)?, apply::nodes_in(records)?);
        Ok(())
    }

    /// Takes up the answer of the server `who` to the node `own`.
    pub fn add_answer(&mut self, own: NodeId, who: NodeId, reply: &HelloReply) {
        let mut members = reply.membership.as_ref().map(start_check::members).unwrap_or_default();
        let resets = reply.resets.clone().unwrap_or_default().all;
        // A reset that it lacks has parted the two: this may be a copy for trials, and it the
        // original.
        let knows = |id: &u64| resets.iter().any(|one| one.id == *id);
        if reply.last.is_none() || self.own_resets.iter().all(knows) {
            self.agreed.push(Agreement { node: who.get(), at_millis: reply.wall_millis });
            self.has_older |= reply.self_.is_none();
            let last = reply.last.as_ref().map(start_check::log_id);
            self.last = self.last.max(last.filter(|_| 1 < members.len()));
        }
        // One that waits to be admitted is in no membership.
        members.extend(reply.self_.clone().filter(|one| one.id != 0).map(raft::member_from_wire));
        let (retired, retired_reason) = (reply.retired, reply.retired_reason.clone());
        let of_own = (own, NodeRecord { retired, retired_reason, ..NodeRecord::default() });
        self.add(&members, resets, Vec::from_iter(retired.then_some(of_own)));
        self.term = self.term.max(Term::new(reply.vote.as_ref().map_or(0, |vote| vote.term)));
        self.revision = self.revision.max(Revision::new(reply.revision));
    }

    /// Nothing of this cluster goes on, but its clients have seen its revisions.
    #[must_use]
    pub fn revision_only(&self) -> Self {
        Self { revision: self.revision, ..Self::default() }
    }

    /// Whether this server has answered, and will follow.
    pub fn has_agreed(&self, node: NodeId) -> bool {
        self.agreed.iter().any(|one| one.node == node.get())
    }

    /// Whether the id of this node may not be used again.
    pub fn has_left(&self, node: NodeId) -> bool {
        matches!(self.nodes.get(&node), Some(Some(_)))
    }

    /// Every member whose address is known, and that has not left in an orderly way.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        let reason = |member: &Member| self.nodes.get(&member.id).and_then(Option::as_deref);
        self.members.iter().filter(move |member| reason(member).is_none_or(Leaving::was_reset))
    }

    /// The other servers that a restore on `server` leaves behind, each board once.
    pub fn left(&self, server: &Member) -> Vec<Member> {
        let mut names = BTreeSet::from([&server.name]);
        let mut others: Vec<_> = self.members().filter(|member| member.id != server.id).collect();
        others.sort_by_key(|member| !self.has_agreed(member.id));
        others.into_iter().filter(|member| names.insert(&member.name)).cloned().collect()
    }

    /// What follows the backup's keys when `restore` puts them on `server`.
    pub fn succession(&self, server: &Member, restore: Reset) -> Succession {
        let restore = Reset {
            agreed: if restore.calls { self.agreed.clone() } else { Vec::new() },
            followed: restore.calls && self.has_older,
            last: self.last.map(start_check::wire_log_id),
            ..reset::on(server, &self.left(server), restore)
        };
        let others = self.nodes.iter().filter(|(node, _)| **node != server.id);
        let retired = others.map(|(node, reason)| {
            let removal = reason.clone().filter(|reason| !Leaving::was_reset(reason));
            reset::retire(*node, removal.unwrap_or_else(|| reset::reason(&restore)))
        });
        let resets = self.resets.iter().chain([&restore]).cloned().map(reset::record);
        let left = retired.chain(resets).collect();
        Succession { term: self.term, revision: self.revision, left }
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
        let mut former = ReplacedHistory::default();
        let here = vec![retired(2, &reset::reason(&first)), retired(3, Leaving::Removed.words())];
        former.add(&[server.clone(), member(5, "pi-4")], vec![first], here);
        let in_backup = [member(9, "pi-1"), member(3, "pi-3"), member(4, "pi-4")];
        former.add(&in_backup, Vec::new(), vec![(NodeId::new(6), NodeRecord::default())]);

        let left: Vec<u64> = former.left(&server).iter().map(|one| one.id.get()).collect();
        assert_eq!(left, [5, 2]);
        let succession = former.succession(&server, Reset { id: 71, ..Reset::default() });
        #[allow(clippy::wildcard_enum_match_arm, reason = "any other command fails the test")]
        let said = succession.left.into_iter().map(|command| match command {
            Command::Cluster(ClusterChange { change: Some(Change::Retire(one)) }) => {
                let how = if Leaving::was_reset(&one.reason) { "left" } else { "removed" };
                format!("{how} {}", one.node)
            }
            Command::Cluster(ClusterChange { change: Some(Change::RecordReset(one)) }) => {
                format!("reset {}", one.id)
            }
            other => panic!("{other:?}"),
        });
        assert_eq!(
            said.collect::<Vec<_>>().join(", "),
            "left 2, removed 3, left 4, left 5, left 6, left 9, reset 70, reset 71"
        );
    }
}
