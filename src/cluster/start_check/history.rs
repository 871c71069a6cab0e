//! Decides which of two memberships of one cluster continues the other, and thus whose data is
//! older.
//!
//! Terms and log positions cannot decide this, because an old image that serves alone advances them
//! just as its cluster did. The known nodes can. An admitted node stays on record for ever, so a
//! node that continues another node's history knows every node that the other knows. A membership
//! changes only with a majority of the previous one. If no quorum was possible without this node
//! and it does not know the change, it has lost data.
//!
//! | a peer's committed membership | condition | meaning |
//! |---|---|---|
//! | names no unknown node | any | this node is at least as far |
//! | names an unknown node, and this node | the others had a quorum without this node | this node was offline; the membership continues its history |
//! | names an unknown node, and this node | no quorum was possible without this node | this node's card is an old image |
//! | names an unknown node, but not this node | any | undecided: this node was removed, or the peer's cluster was reset |
//!
//! This module does no I/O.

use std::collections::BTreeSet;

use k3s_server_base::types::{LogId, NodeId};

/// The voters of a membership: one set, or two during a change. A quorum needs a majority of each
/// set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Voters {
    /// The entry that established this membership.
    pub log_id: Option<LogId>,
    /// The sets of voters.
    pub configs: Vec<BTreeSet<NodeId>>,
    /// All members, including learners.
    pub members: BTreeSet<NodeId>,
}

impl Voters {
    pub(super) fn all(&self) -> BTreeSet<NodeId> {
        self.configs.iter().flatten().copied().collect()
    }

    pub(super) fn have_majority(&self, responded: &BTreeSet<NodeId>) -> bool {
        self.configs.iter().all(|config| {
            let found = config.iter().filter(|voter| responded.contains(*voter)).count();
            config.len() / 2 < found
        })
    }
}

/// The meaning of a peer's committed membership for this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipEvidence {
    /// The membership contains nothing new.
    Known,
    /// The membership changed while this node was offline, and its members are to be accepted.
    Continues,
    /// This node took part in the change and no longer knows it.
    Forgotten,
    /// The membership lacks this node. Only a record of the removal can explain why.
    Without,
}

/// Interprets the membership that a peer has `shown`. `own` is the newest membership in this node's
/// log or state, and `knows` returns whether this node knows a node as a present or former member.
pub fn read(
    node: NodeId,
    own: &Voters,
    shown: &Voters,
    knows: &dyn Fn(NodeId) -> bool,
) -> MembershipEvidence {
    let has_unknown_member = shown.members.iter().any(|member| *member != node && !knows(*member));
    if !has_unknown_member {
        MembershipEvidence::Known
    } else if !shown.members.contains(&node) {
        MembershipEvidence::Without
    } else if could_change_without(node, own) {
        MembershipEvidence::Continues
    } else {
        MembershipEvidence::Forgotten
    }
}

/// Returns whether the other voters form a quorum without `node`.
pub fn could_change_without(node: NodeId, voters: &Voters) -> bool {
    let without = |config: &BTreeSet<NodeId>| {
        let others = config.iter().filter(|voter| **voter != node).count();
        config.len() / 2 < others
    };
    voters.configs.iter().all(without)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voters(configs: &[&[u64]]) -> Voters {
        let set = |ids: &&[u64]| ids.iter().copied().map(NodeId::new).collect::<BTreeSet<_>>();
        let configs: Vec<_> = configs.iter().map(set).collect();
        let members = configs.iter().flatten().copied().collect();
        Voters { log_id: None, configs, members }
    }

    #[test]
    fn membership_distinguishes_an_old_image_from_a_node_that_was_offline() {
        for (what, own, shown, on_record, expected) in [
            (
                "an image of the first server from before the others joined",
                &[1][..],
                &[1, 2, 3][..],
                &[][..],
                MembershipEvidence::Forgotten,
            ),
            (
                "image of two, and a third has joined",
                &[1, 2],
                &[1, 2, 3],
                &[],
                MembershipEvidence::Forgotten,
            ),
            (
                "one of three was replaced meanwhile",
                &[1, 2, 3],
                &[1, 2, 4],
                &[],
                MembershipEvidence::Continues,
            ),
            (
                "the others have grown without it",
                &[1, 2, 3],
                &[1, 2, 3, 4, 5],
                &[],
                MembershipEvidence::Continues,
            ),
            ("the same membership", &[1, 2, 3], &[1, 2, 3], &[], MembershipEvidence::Known),
            (
                "a member that was removed since",
                &[1, 2],
                &[1, 2, 3],
                &[3],
                MembershipEvidence::Known,
            ),
            (
                "shrunk to this node alone, and the other is back",
                &[1],
                &[1, 2],
                &[2],
                MembershipEvidence::Known,
            ),
            (
                "a cluster that was reset and has grown",
                &[1, 2],
                &[2, 5],
                &[],
                MembershipEvidence::Without,
            ),
        ] {
            let own = voters(&[own]);
            let on_record: BTreeSet<_> = on_record.iter().copied().map(NodeId::new).collect();
            let knows = |id: NodeId| own.members.contains(&id) || on_record.contains(&id);
            assert_eq!(read(NodeId::new(1), &own, &voters(&[shown]), &knows), expected, "{what}");
        }
    }

    #[test]
    fn joint_membership_needs_a_majority_of_both_sets() {
        let node = NodeId::new(1);
        assert!(could_change_without(node, &voters(&[&[1, 2, 3], &[2, 3, 4]])));
        assert!(!could_change_without(node, &voters(&[&[1, 2], &[1, 2, 3]])));
        assert!(could_change_without(node, &voters(&[&[2]])));
    }
}
