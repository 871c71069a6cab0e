//! Decides on which side of a reset another node is, and whether this one goes over. A restore is a
//! reset, too.
//!
//! Every reset is on record in the data that goes on from it, under a number of its own, and a
//! restore carries the records of the data that it replaces. So two nodes compare the resets that
//! they know.
//!
//! | the other node knows | it is |
//! |---|---|
//! | the same resets | on the same side: `history` and `verdict` decide |
//! | only some of them | left behind: its word counts for nothing |
//! | others, and not all of these | apart: neither side gives way |
//! | these and more | ahead |
//!
//! A record that a board brings along is no order: it may be from a trial, months ago. A node
//! follows a restore that is ahead of it only on evidence of its own:
//!
//! | this node | it follows |
//! |---|---|
//! | answered the command, within the last hour | at once |
//! | has served nothing since the sides parted | if it finds no quorum |
//! | has lost its quorum to servers that followed | if it finds none |
//! | was told to yield by the owner | at once, also to a side that is apart or behind |
//!
//! A member that has not applied a reset yet is not left behind by it. A restore on a node that
//! this side has removed is followed by no node of this side.
//!
//! Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::proto::node::{NodeRecord, Reset};
use k3s_server_base::types::{LogId, NodeId};

use super::history::Voters;
use k3s_server_raft::{Leaving, reset};

/// A restored server starts within minutes. What its cluster has written while it lay in a drawer,
/// the owner has not agreed to lose.
const AGREEMENT: Duration = Duration::from_hours(1);

/// How long a node that is [`Side::Called`] looks for a quorum: boards that get their power at the
/// same moment start within this of each other.
pub(super) const QUORUM_PATIENCE: Duration = Duration::from_secs(15);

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
    pub voters: &'a Voters,
    /// Its records.
    pub past: &'a Past,
    /// It is still to be admitted, and has no records yet.
    pub joining: bool,
    /// The end of its log.
    pub last: Option<LogId>,
    /// Its clock, since 1970.
    pub wall_millis: u64,
    /// When it last had a quorum, by that clock.
    pub served_millis: Option<u64>,
    /// The side that the owner wants it to join.
    pub yields_to: Option<u64>,
}

/// The other node, by its answer.
#[derive(Clone, Copy, Debug)]
pub struct There<'a> {
    /// Its id.
    pub node: NodeId,
    /// Its members.
    pub members: &'a BTreeSet<NodeId>,
    /// The nodes whose places these have taken.
    pub replaced: &'a BTreeSet<NodeId>,
    /// The resets that it knows; `None` if its release does not tell.
    pub resets: Option<&'a [Reset]>,
    /// Why it has this node on record as retired, if it has.
    pub retired: Option<&'a str>,
    /// Its clock, since 1970.
    pub wall_millis: u64,
    /// It serves, and is not about to yield itself.
    pub stays: bool,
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
        /// It has agreed to set its data aside and join this side.
        follows: bool,
    },
    /// A reset has left this node behind, and it has served nothing since.
    Ahead(String),
    /// This node joins that side now.
    Joined(Cause),
    /// This node joins that side unless it finds a quorum.
    Called {
        /// The reset.
        words: String,
        /// The server on which a backup was restored.
        on: String,
    },
    /// Each side may have writes that the other lacks.
    Apart(String),
}

/// Why a node joins the other side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// It has agreed to the restore on the server of this name.
    Agreed(String),
    /// It has no quorum, and is called by the restore on the server of this name.
    Called(String),
    /// The owner has told it to yield.
    Yielded,
}

/// Tells the side with these resets from every other one. Never 0.
pub fn id(resets: &[Reset]) -> u64 {
    resets.iter().fold(0, |sum: u64, one| sum.wrapping_add(one.id)) | 1 << 63
}

/// Decides on which side of a reset the other node is.
pub fn read(here: &Here<'_>, there: &There<'_>) -> Side {
    let own = &here.past.resets[..];
    let theirs = there.resets.unwrap_or_default();
    let only_here = missing(own, theirs);
    let only_there = missing(theirs, own);
    let side = match (only_here.is_empty(), only_there.last()) {
        (true, Some(newest)) => ahead(here, there, &only_there, newest),
        (false, Some(newest)) => Side::Apart(reset::words(newest)),
        (_, None) => left_behind(here, there, &only_here),
    };
    let yields = side != Side::Same && there.stays && here.yields_to == Some(id(theirs));
    if yields { Side::Joined(Cause::Yielded) } else { side }
}

/// Those of `all` that `known` lacks.
fn missing<'a>(all: &'a [Reset], known: &[Reset]) -> Vec<&'a Reset> {
    all.iter().filter(|one| known.iter().all(|other| other.id != one.id)).collect()
}

fn ahead(here: &Here<'_>, there: &There<'_>, news: &[&Reset], newest: &Reset) -> Side {
    let knows_it = here.voters.members.contains(&there.node);
    if here.joining && knows_it && there.retired.is_none() || there.members.contains(&here.node) {
        return Side::Same;
    }
    let words = reset::words(newest);
    let counts = |one: &&&Reset| !here.past.removed.contains(&NodeId::new(one.node));
    let Some(parted) = news.first().filter(|_| news.iter().any(|one| counts(&one))) else {
        return Side::Apart(words);
    };
    let calls: Vec<&Reset> = news.iter().filter(counts).filter(|one| one.calls).copied().collect();
    let may_follow = !is_removal(there) && !is_planted(Mutant::RestoreNotFollowed);
    let Some(call) = calls.last().filter(|_| may_follow) else {
        // As before resets had a time. To stop loses nothing.
        let is_undated = parted.at_millis == 0 && news.iter().all(|one| !one.followed);
        let stops = is_undated || is_idle_since(here, parted);
        return if stops { Side::Ahead(words) } else { Side::Apart(words) };
    };
    let on = call.name.clone();
    let has_agreed = calls.iter().any(|one| has_agreed(one, here.node, here.wall_millis));
    if has_agreed || is_planted(Mutant::RestoreAlwaysFollowed) {
        Side::Joined(Cause::Agreed(on))
    } else if is_idle_since(here, parted) || is_broken_up(here, there, &calls) {
        Side::Called { words, on }
    } else {
        Side::Apart(words)
    }
}

/// `wall_millis` is of the clock of `node`.
fn has_agreed(restore: &Reset, node: NodeId, wall_millis: u64) -> bool {
    let age = |at_millis| Duration::from_millis(wall_millis.saturating_sub(at_millis));
    restore.agreed.iter().any(|one| one.node == node.get() && age(one.at_millis) < AGREEMENT)
}

/// Whether this node has served nothing since that reset. Its log shows it, if the command knew how
/// far that had come; else the clocks do, once this one's has passed the time of the reset.
fn is_idle_since(here: &Here<'_>, reset: &Reset) -> bool {
    let is_named = reset.left.iter().any(|one| one.id == here.node.get());
    let own = here.last.map(|id| (id.term.get(), id.leader.get(), id.index.get()));
    let by_log =
        is_named && reset.last.is_some_and(|id| own <= Some((id.term, id.leader, id.index)));
    let by_clock = |served| served < reset.at_millis && reset.at_millis <= here.wall_millis;
    here.joining || by_log || here.served_millis.is_some_and(by_clock)
}

/// Whether so many of this node's voters have gone over that the rest is no quorum.
fn is_broken_up(here: &Here<'_>, there: &There<'_>, calls: &[&Reset]) -> bool {
    let mut rest = &here.voters.all() - there.replaced;
    for call in calls {
        // Without a follower that the command has reached, it may have run on a copy of the card.
        if call.agreed.iter().any(|one| there.replaced.contains(&NodeId::new(one.node))) {
            rest.remove(&NodeId::new(call.node));
        }
    }
    !here.voters.have_majority(&rest)
}

fn left_behind(here: &Here<'_>, there: &There<'_>, only_here: &[&Reset]) -> Side {
    // A reset by a release without records shows in its retirements only.
    let retired = there.retired.filter(|words| only_here.is_empty() && Leaving::was_reset(words));
    if let Some(words) = retired {
        return Side::Ahead(words.to_owned());
    }
    if here.voters.members.contains(&there.node) || is_planted(Mutant::LeftBehindHeard) {
        return Side::Same;
    }
    let lacks = there.resets.is_some() && !only_here.is_empty();
    let mut named = there.members.iter().chain([&there.node]);
    if !lacks && !named.any(|node| here.past.left_behind.contains(node)) {
        return Side::Same;
    }
    let newest = here.past.resets.last();
    let is_agreed = |one: &&Reset| has_agreed(one, there.node, there.wall_millis);
    Side::LeftBehind {
        words: newest.map_or_else(|| "the cluster was reset".to_owned(), reset::words),
        follows: lacks && only_here.iter().any(is_agreed) && !is_removal(there),
    }
}

/// Whether the other side has removed this node for good.
fn is_removal(there: &There<'_>) -> bool {
    there.retired.is_some_and(|words| !Leaving::was_reset(words) && !Leaving::may_join_again(words))
}

#[cfg(test)]
#[path = "sides_tests.rs"]
mod tests;
