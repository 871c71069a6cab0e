//! Decides on which side of a reset another node is. A restore is a reset, too.
//!
//! Every reset is on record in the data that goes on from it, under a number of its own, and a
//! restore carries the records of the data that it replaces. So two nodes compare the resets that
//! they know. Members, terms and clocks do not enter into it.
//!
//! | the other node knows | it is | then |
//! |---|---|---|
//! | the same resets | on the same side | `history` and `verdict` decide |
//! | only some of them | left behind | its word counts for nothing |
//! | these and more | ahead | this node is left behind; it follows if `k3s-server restore` asked for that |
//! | others, and not all of these | apart | neither side gives way |
//!
//! A member that has not applied a reset yet is not left behind by it. A restore on a node that
//! this side has removed is followed by no node of this side.
//!
//! Pure.

use std::collections::BTreeSet;

use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::proto::node::{NodeRecord, Reset};
use k3s_server_base::types::NodeId;

use crate::raft::{Leaving, reset};

/// What a node's data has on record of resets, and of the nodes that have left.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Past {
    /// The oldest first.
    pub resets: Vec<Reset>,
    /// Nodes that a reset has left behind.
    pub left_behind: BTreeSet<NodeId>,
    /// Nodes that have left in any other way.
    pub removed: BTreeSet<NodeId>,
}

impl Past {
    /// Of the records in a state.
    pub fn new(resets: Vec<Reset>, nodes: &[(NodeId, NodeRecord)]) -> Self {
        let mut past = Self { resets, ..Self::default() };
        for (node, record) in nodes.iter().filter(|(_, record)| record.retired) {
            if Leaving::was_reset(&record.retired_reason) {
                past.left_behind.insert(*node);
            } else {
                past.removed.insert(*node);
            }
        }
        past
    }
}

/// This node.
#[derive(Clone, Copy, Debug)]
pub struct Here<'a> {
    /// Its id.
    pub node: NodeId,
    /// Its members; for a node that joins, those that it was told of.
    pub members: &'a BTreeSet<NodeId>,
    /// Its records.
    pub past: &'a Past,
    /// It is still to be admitted, and has no records yet.
    pub joining: bool,
}

/// The other node, by its answer.
#[derive(Clone, Copy, Debug)]
pub struct There<'a> {
    /// Its id.
    pub node: NodeId,
    /// Its members.
    pub members: &'a BTreeSet<NodeId>,
    /// The resets that it knows; `None` if its release does not tell.
    pub resets: Option<&'a [Reset]>,
    /// Why it has this node on record as retired, if it has.
    pub retired: Option<&'a str>,
}

/// Where the other node is. The texts are the words of the reset that separates the two.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Side {
    /// No reset separates the two.
    #[default]
    Same,
    /// Its data is from before a reset that this node knows.
    LeftBehind {
        /// The reset.
        words: String,
        /// It will set its data aside and join this side.
        follows: bool,
    },
    /// Its data is from after a reset that this node does not know.
    Ahead(String),
    /// The same, by a restore that this node is to follow, on the server of this name.
    Restored(String),
    /// Each knows a reset that the other does not.
    Apart(String),
}

/// Decides on which side of a reset the other node is.
pub fn read(here: &Here<'_>, there: &There<'_>) -> Side {
    let own = &here.past.resets[..];
    let theirs = there.resets.unwrap_or_default();
    let only_here = missing(own, theirs);
    let only_there = missing(theirs, own);
    match (only_here.is_empty(), only_there.last()) {
        (true, Some(newest)) => ahead(here, there, &only_there, newest),
        (false, Some(newest)) => Side::Apart(reset::words(newest)),
        (_, None) => left_behind(here, there, &only_here),
    }
}

/// Those of `all` that `known` lacks.
fn missing<'a>(all: &'a [Reset], known: &[Reset]) -> Vec<&'a Reset> {
    all.iter().filter(|one| known.iter().all(|other| other.id != one.id)).collect()
}

fn ahead(here: &Here<'_>, there: &There<'_>, news: &[&Reset], newest: &Reset) -> Side {
    let is_joined = here.joining && here.members.contains(&there.node) && there.retired.is_none();
    if is_joined || there.members.contains(&here.node) {
        return Side::Same;
    }
    let counts = |one: &Reset| !here.past.removed.contains(&NodeId::new(one.node));
    if !news.iter().any(|one| counts(one)) {
        return Side::Apart(reset::words(newest));
    }
    let followed = news.iter().rfind(|one| one.followed && counts(one));
    match followed.filter(|_| !is_removal(there) && !is_planted(Mutant::RestoreNotFollowed)) {
        Some(restore) => Side::Restored(restore.name.clone()),
        None => Side::Ahead(reset::words(newest)),
    }
}

fn left_behind(here: &Here<'_>, there: &There<'_>, only_here: &[&Reset]) -> Side {
    if here.members.contains(&there.node) || is_planted(Mutant::LeftBehindHeard) {
        return Side::Same;
    }
    let lacks = there.resets.is_some() && !only_here.is_empty();
    // All there is to go by where one of the two runs, or was reset by, a release without records.
    let mut named = there.members.iter().chain([&there.node]);
    if !lacks && !named.any(|node| here.past.left_behind.contains(node)) {
        return Side::Same;
    }
    let newest = here.past.resets.last();
    Side::LeftBehind {
        words: newest.map_or_else(|| "the cluster was reset".to_owned(), reset::words),
        follows: lacks && only_here.iter().any(|one| one.followed) && !is_removal(there),
    }
}

/// Whether the other side has removed this node for good.
fn is_removal(there: &There<'_>) -> bool {
    there.retired.is_some_and(|words| !Leaving::was_reset(words) && !Leaving::may_join_again(words))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resets on node 1; those from 10 on are restores that the others follow.
    fn resets(ids: &[u64]) -> Vec<Reset> {
        let one = |id: &u64| Reset { id: *id, node: 1, followed: 10 <= *id, ..Reset::default() };
        ids.iter().map(one).collect()
    }

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId::new).collect()
    }

    /// A node, its members, and its resets.
    type Node<'a> = (u64, &'a [u64], &'a [u64]);

    fn side(here: Node<'_>, past: Past, there: Node<'_>, retired: Option<&str>) -> &'static str {
        let past = Past { resets: resets(here.2), ..past };
        let (members, shown, theirs) = (ids(here.1), ids(there.1), resets(there.2));
        let joining = !here.1.contains(&here.0);
        let here = Here { node: NodeId::new(here.0), members: &members, past: &past, joining };
        let node = NodeId::new(there.0);
        match read(&here, &There { node, members: &shown, resets: Some(&theirs), retired }) {
            Side::Same => "same",
            Side::LeftBehind { follows: false, .. } => "left behind",
            Side::LeftBehind { follows: true, .. } => "follows",
            Side::Ahead(_) => "ahead",
            Side::Restored(_) => "restored",
            Side::Apart(_) => "apart",
        }
    }

    #[test]
    fn resets_on_record_decide_whatever_the_members_are() {
        let old: &[u64] = &[1, 2, 3];
        let rows: [(&str, Node<'_>, Node<'_>, &str); 13] = [
            ("no reset", (1, old, &[]), (2, old, &[]), "same"),
            ("after two restores", (1, &[1], &[4, 5]), (2, old, &[]), "left behind"),
            ("it joined after the backup", (1, &[1], &[4]), (7, &[1, 7, 8], &[]), "left behind"),
            ("it missed only the second", (1, &[1], &[10, 4]), (7, &[1, 7], &[10]), "left behind"),
            ("it missed both", (1, &[1], &[10, 4]), (2, old, &[]), "follows"),
            ("a reset elsewhere", (2, old, &[]), (1, &[1], &[4]), "ahead"),
            ("a restore for all", (2, old, &[4]), (1, &[1], &[4, 10]), "restored"),
            ("the same, told by a third", (2, old, &[]), (8, &[8, 9], &[10]), "restored"),
            ("each side has its own", (2, &[2], &[11]), (1, &[1], &[10]), "apart"),
            ("a member that lags", (1, &[1, 7], &[10]), (7, &[], &[]), "same"),
            ("this node lags", (7, &[1, 7], &[]), (1, &[1, 7], &[10]), "same"),
            ("it joins the restored side", (7, &[1], &[]), (1, &[1], &[10]), "same"),
            ("it was joining the old side", (7, old, &[]), (9, &[9], &[10]), "restored"),
        ];
        for (what, here, there, expected) in rows {
            assert_eq!(side(here, Past::default(), there, None), expected, "{what}");
        }
    }

    #[test]
    fn removal_on_either_side_keeps_a_node_from_following() {
        let (old, restored): (Node<'_>, Node<'_>) = ((2, &[2, 3], &[]), (1, &[1], &[10]));
        let removed = Some(Leaving::Removed.words());
        assert_eq!(side(old, Past::default(), restored, removed), "ahead");
        assert_eq!(side(restored, Past::default(), old, removed), "left behind");
        let past = Past { removed: ids(&[1]), ..Past::default() };
        assert_eq!(side(old, past, restored, None), "apart");
        let set_aside = Some(Leaving::SetAside.words());
        assert_eq!(side(old, Past::default(), restored, set_aside), "restored");
    }

    #[test]
    fn retirements_decide_where_a_release_keeps_no_record_of_resets() {
        let past = Past { left_behind: ids(&[2]), ..Past::default() };
        assert_eq!(side((1, &[1], &[]), past, (7, &[1, 2, 7], &[]), None), "left behind");

        let past = Past { resets: resets(&[10]), left_behind: ids(&[2]), ..Past::default() };
        let (node, members) = (NodeId::new(1), ids(&[1, 5, 6]));
        let here = Here { node, members: &members, past: &past, joining: false };
        let silent = |shown: &[u64]| {
            let node = NodeId::new(7);
            read(&here, &There { node, members: &ids(shown), resets: None, retired: None })
        };
        assert_eq!(silent(&[1, 5, 7]), Side::Same, "it joined while this node was off");
        assert!(matches!(silent(&[1, 2, 7]), Side::LeftBehind { follows: false, .. }));
    }
}
