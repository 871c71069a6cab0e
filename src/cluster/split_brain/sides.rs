//! Decides whether a reset or a restore separates a peer from this node.
//!
//! Every reset and restore has a random id and is recorded in the data that continues from it. A
//! restore also keeps the records of the data that it replaces. The nodes that have the same
//! records form a *side*. A node ignores the membership, votes and epochs that another side
//! reports, and it moves to another side only on an order (see `orders`).
//!
//! This module does no I/O and reads no clock.

use std::collections::BTreeSet;

use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::proto::node::{HelloReply, NodeRecord, Reset};
use k3s_server_base::types::NodeId;
use k3s_server_raft::RetirementReason;

/// The resets and restores that a node's data has on record.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ResetHistory {
    /// The records, oldest first.
    pub resets: Vec<Reset>,
    /// The nodes that these resets have retired.
    pub left_behind: BTreeSet<NodeId>,
}

impl ResetHistory {
    /// Collects the history from the records of a state.
    pub fn new(resets: Vec<Reset>, nodes: &[(NodeId, NodeRecord)]) -> Self {
        let retired =
            nodes.iter().filter(|(_, one)| RetirementReason::was_reset(&one.retired_reason));
        Self { resets, left_behind: retired.map(|(node, _)| *node).collect() }
    }
}

/// The state of this node that determines its side.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnSide<'a> {
    pub(crate) node: NodeId,
    /// All members, including learners.
    pub(crate) members: &'a BTreeSet<NodeId>,
    pub(crate) reset_history: &'a ResetHistory,
    /// Whether this node is not a member yet.
    pub(crate) joining: bool,
}

/// The relation of a peer to this node: whether a reset or a restore separates them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    /// No reset separates the two nodes.
    Same,
    /// The peer is on another side. The text names the reset or restore in between.
    Other(String),
    /// The peer continues this node's history, in which this node was retired for the given reason.
    Retired(String),
}

/// Returns the resets and restores that a peer has on record.
pub fn resets(reply: &HelloReply) -> &[Reset] {
    reply.resets.as_ref().map_or(&[], |resets| &resets.all)
}

/// Returns the id of a peer's side, which is derived from the resets that the peer has on record
/// and is never 0.
pub fn id(reply: &HelloReply) -> u64 {
    id_of(resets(reply))
}

/// Returns the id of the side that has these resets on record.
pub fn id_of(resets: &[Reset]) -> u64 {
    resets.iter().fold(0, |sum: u64, one| sum.wrapping_add(one.id)) | 1 << 63
}

/// Returns whether a peer serves and is not about to replace its own data.
pub const fn serves(reply: &HelloReply) -> bool {
    reply.serves && !reply.yields
}

/// Returns whether a peer serves the data that an order's `target` names: a side, or a restore.
pub(crate) fn serves_target(reply: &HelloReply, target: u64) -> bool {
    is_target(resets(reply), target) && serves(reply) && !is_planted(Mutant::RestoreNotFollowed)
}

/// Returns whether data with these resets on record is what an order's `target` names.
pub(super) fn is_target(resets: &[Reset], target: u64) -> bool {
    id_of(resets) == target || resets.iter().any(|one| one.id == target)
}

/// Returns whether a peer needs an order to change sides. A new server that is still empty has no
/// resets on record, and belongs to the side that it is joining unless it reports another one.
pub fn has_side(reply: &HelloReply) -> bool {
    reply.last.is_some() || !reply.other_sides.is_empty()
}

/// Compares this node with the peer that sent `reply`.
pub(crate) fn compare(own: OwnSide<'_>, peer: NodeId, reply: &HelloReply) -> Side {
    let only_here = missing(&own.reset_history.resets, resets(reply));
    let only_there = missing(resets(reply), &own.reset_history.resets);
    let membership = reply.membership.iter().flat_map(|stored| &stored.membership);
    let members: BTreeSet<NodeId> =
        membership.flat_map(|one| &one.members).map(|member| NodeId::new(member.id)).collect();
    let is_member = own.members.contains(&peer);
    let reason = &reply.retired_reason;
    // A new member lacks the records until it has caught up. The node on which a reset was made
    // has had the record from the start, so a card with its id and no record is an earlier copy.
    let may_lag = |node: NodeId, lacks: &[&Reset]| lacks.iter().all(|one| one.node != node.get());

    if let Some(newest) = only_there.last() {
        let is_catching_up = own.joining && is_member && !reply.retired
            || members.contains(&own.node) && may_lag(own.node, &only_there);
        return match only_here.is_empty() {
            true if is_catching_up => Side::Same,
            true if reason == RetirementReason::Removed.as_str() => Side::Retired(reason.clone()),
            _ => Side::Other(describe(Some(newest))),
        };
    }
    // In data from release 0.1.0, the only record of a reset is the other nodes' retirement.
    if only_here.is_empty() && RetirementReason::was_reset(reason) {
        return Side::Retired(reason.clone());
    }
    let lacks_records = !only_here.is_empty();
    let is_left_behind = if is_member {
        lacks_records && !may_lag(peer, &only_here)
    } else {
        lacks_records
            || members.iter().chain([&peer]).any(|one| own.reset_history.left_behind.contains(one))
    };
    if is_left_behind && !is_planted(Mutant::ExcludedPeerAccepted) {
        return Side::Other(describe(own.reset_history.resets.last()));
    }
    Side::Same
}

/// Returns the resets in `all` that `known` lacks.
fn missing<'a>(all: &'a [Reset], known: &[Reset]) -> Vec<&'a Reset> {
    all.iter().filter(|one| known.iter().all(|other| other.id != one.id)).collect()
}

fn describe(reset: Option<&Reset>) -> String {
    match reset {
        Some(Reset { restored: true, name, .. }) => format!("a restore on {name}"),
        Some(Reset { name, .. }) => format!("a cluster reset on {name}"),
        None => "a cluster reset".to_owned(),
    }
}

#[cfg(test)]
#[path = "sides_tests.rs"]
mod tests;
