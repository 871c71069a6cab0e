//! Decides which of two memberships of one cluster continues the other, and so whose data is the
//! older.
//!
//! Terms and positions in the log cannot tell: a card image that is put back and serves alone
//! counts them on, as the cluster that it came from did. What tells is which nodes it has heard of.
//! A node that is admitted is in a membership first and on record for ever, so a node that
//! continues another one's history knows every node that that one knows. And a membership changes
//! only with a majority of the one before: if no quorum was possible without this node, and it does
//! not know the change, it has forgotten it.
//!
//! | a committed membership shown by another node | this node | it means |
//! |---|---|---|
//! | names no node that is new here | any | nothing: this node is as far, or further |
//! | names a new node, and this node | others could change the members without it | it was away; the membership continues its history |
//! | names a new node, and this node | no quorum was possible without it | its card is an old image |
//! | names a new node, and not this node | any | no verdict: it was removed, or the others are a cluster that was reset |
//!
//! Pure.

use std::collections::BTreeSet;

use k3s_server_base::types::{LogId, NodeId};

/// The voters. One set, or two while it changes; a majority of each is needed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Voters {
    /// The entry that says so; the later one counts.
    pub log_id: Option<LogId>,
    /// The sets.
    pub configs: Vec<BTreeSet<NodeId>>,
    /// All members, with a vote or without.
    pub members: BTreeSet<NodeId>,
}

impl Voters {
    pub(super) fn all(&self) -> BTreeSet<NodeId> {
        self.configs.iter().flatten().copied().collect()
    }

    pub(super) fn have_majority(&self, answered: &BTreeSet<NodeId>) -> bool {
        self.configs.iter().all(|config| {
            let found = config.iter().filter(|voter| answered.contains(*voter)).count();
            config.len() / 2 < found
        })
    }
}

/// What a committed membership says to a node that is shown it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipEvidence {
    /// Nothing new.
    Known,
    /// What happened while this node was away: its members are to be heard.
    Continues,
    /// What this node had taken part in, and does not know any more.
    Forgotten,
    /// A membership without this node. Only a record of its removal tells why.
    Without,
}

/// Reads a membership that another node of this cluster shows. `own` is the newest membership in
/// this node's log or state, `knows` tells whether a node is or ever was a member, as far as this
/// one has heard.
pub fn read(
    node: NodeId,
    own: &Voters,
    shown: &Voters,
    knows: &dyn Fn(NodeId) -> bool,
) -> MembershipEvidence {
    let news = shown.members.iter().any(|member| *member != node && !knows(*member));
    if !news {
        MembershipEvidence::Known
    } else if !shown.members.contains(&node) {
        MembershipEvidence::Without
    } else if could_change_without(node, own) {
        MembershipEvidence::Continues
    } else {
        MembershipEvidence::Forgotten
    }
}

/// Whether the others had a quorum without this node.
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
    fn membership_tells_an_old_image_from_a_node_that_was_away() {
        for (what, own, shown, on_record, expected) in [
            (
                "founder's image from before the others came",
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
            ("the same", &[1, 2, 3], &[1, 2, 3], &[], MembershipEvidence::Known),
            (
                "somebody who was removed since",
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
    fn while_members_change_a_majority_of_both_sets_is_needed() {
        let node = NodeId::new(1);
        assert!(could_change_without(node, &voters(&[&[1, 2, 3], &[2, 3, 4]])));
        assert!(!could_change_without(node, &voters(&[&[1, 2], &[1, 2, 3]])));
        assert!(could_change_without(node, &voters(&[&[2]])));
    }
}
