//! Decides whether a starting node still has everything that its peers remember of it.
//!
//! An old card image, a card that lost acknowledged writes, and a copied card all look healthy by
//! themselves. Only the peers can detect them, because they know starts, votes and acknowledgements
//! that the card has lost. Such a node can break Raft's guarantees if it takes part again: with one
//! such card in three, it did so in more than half of the simulated runs.
//!
//! This module does no I/O. It maps the local state and the peers' responses to a
//! [`StartupDecision`].
//!
//! # Invariants
//!
//! - A node takes part only after a quorum, including itself, has responded in the latest round.
//!   Only peers that are running can report the current leader.
//! - The leader that these peers follow must also have responded. The node last acknowledged
//!   entries to that leader, which may be the only one to remember them. A leader that has lost
//!   contact with all its followers is not awaited, because no new one might be elected without
//!   this node's vote.
//! - One response is enough to refuse the node.
//! - The order of the responses does not matter.
//!
//! # What counts as lost
//!
//! - A start: a peer already knows this start's epoch, or a higher one.
//! - A vote: a peer knows a higher vote than this node has. The flag `committed` is ignored,
//!   because it is not a promise.
//! - A member that could not have been added without this node; see `history`.
//! - An acknowledgement: an entry that this node acknowledged lies beyond the end of its log. This
//!   does not apply if the node has voted in a later term since. The log stores votes and entries
//!   in one sequence, so the vote proves that the entry was there and that a later leader truncated
//!   it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::history::{self, MembershipEvidence, Voters};
use crate::split_brain::sides::{OwnSide, ResetHistory};
use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::proto::node::{Reset, StoredMembership};
use k3s_server_base::types::{LogId, NodeId, Vote};
use k3s_server_base::versions;
use k3s_server_raft::RetirementReason;

/// The state of this node that is compared with the peers' responses.
#[derive(Clone, Debug, PartialEq)]
pub struct LocalState {
    /// This node's id.
    pub node: NodeId,
    /// The number of this start.
    pub epoch: u64,
    /// The vote in this node's log.
    pub vote: Option<Vote>,
    /// The end of the log, or of the state if that is later.
    pub last: Option<LogId>,
    /// The membership in the state. For a joining node, the membership that it was given.
    pub voters: Voters,
    /// The latest epoch of every present or former member on record.
    pub known: BTreeMap<NodeId, u64>,
    /// The resets and restores on record.
    pub reset_history: ResetHistory,
    /// Whether the node is not admitted yet. No member remembers such a node, so one response is
    /// enough.
    pub joining: bool,
    /// The message versions that this node reads.
    pub wire_versions: RangeInclusive<u32>,
    /// The newest data format that this node reads.
    pub format: u32,
}

/// A peer's response to the startup check.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PeerResponse {
    /// The highest epoch of this node that the peer knows, or 0.
    pub epoch: u64,
    /// The highest vote of this node that the peer knows.
    pub vote: Option<Vote>,
    /// The highest entry that this node has acknowledged to the peer.
    pub acknowledged: Option<LogId>,
    /// The vote of the leader that received this acknowledgement. It is later than the entry's
    /// term if that leader was sending the entries of an earlier one.
    pub acknowledged_under: Option<Vote>,
    /// The reason for this node's removal, if it was removed.
    pub retired: Option<String>,
    /// The name and address of another running process with this node's id.
    pub duplicate: Option<String>,
    /// The peer's membership.
    pub voters: Voters,
    /// The end of the peer's log. The peer with the longest log has the newest flags.
    pub last: Option<LogId>,
    /// The difference between this node's critical flags and those that the peer has recorded.
    pub flags_differ: Option<String>,
    /// The message versions that the peer reads, or `None` if either node refused the other's
    /// release.
    pub wire_versions: Option<RangeInclusive<u32>>,
    /// The cluster's data format, as far as the peer knows.
    pub format: u32,
    /// The name of the peer's release or, without `wire_versions`, the reason for the refusal.
    pub release: String,
    /// The leader that the peer follows and has recently had contact with, unless that is the peer
    /// itself.
    pub leader: Option<NodeId>,
    /// Whether the peer knows this node as a member.
    pub has_met: bool,
    /// The peer's own epoch, which a refusal does not include.
    pub own_epoch: Option<u64>,
    /// Whether the response is from an earlier round. Its records still count, but the peer does
    /// not count towards a quorum, and its leader is ignored.
    pub earlier: bool,
}

/// The restored or chosen data that an order has directed this node to, and the peer that serves
/// it.
#[derive(Clone, Debug, PartialEq)]
pub struct Restored {
    /// The peer that serves the new data.
    pub who: NodeId,
    /// The membership of that side.
    pub membership: StoredMembership,
    /// The resets that this side has on record.
    pub resets: Vec<Reset>,
}

/// Something that a node has lost and a peer remembers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostState {
    /// The node has lost the record of one of its starts.
    Epoch {
        /// The epoch of this start.
        here: u64,
        /// The epoch that the peer knows.
        known: u64,
    },
    /// The node has lost a vote that it granted.
    Vote {
        /// The vote in the log.
        here: Option<Vote>,
        /// The vote that the peer knows.
        known: Vote,
    },
    /// The node has lost a log entry that it acknowledged.
    Entry {
        /// The end of the log.
        here: Option<LogId>,
        /// The entry that was acknowledged.
        known: LogId,
    },
    /// The node does not know a member that could only be added with its agreement.
    Member {
        /// The member's id.
        known: NodeId,
    },
}

impl std::fmt::Display for LostState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        fn or_none<T: std::fmt::Display>(value: Option<T>) -> String {
            value.map_or_else(|| "none".to_owned(), |value| value.to_string())
        }
        match self {
            Self::Epoch { here, known } => {
                write!(
                    f,
                    "the card counts this as start number {here}, but a peer has already \
                     recorded start number {known}"
                )
            }
            Self::Vote { here, known } => {
                write!(
                    f,
                    "the last vote on the card is {}, but a peer has recorded the later vote \
                     {known}",
                    or_none(*here)
                )
            }
            Self::Entry { here, known } => {
                write!(f, "the log ends at {}, but entry {known} was acknowledged", or_none(*here))
            }
            Self::Member { known } => {
                write!(
                    f,
                    "the data predates the addition of node {known}, which needed this node's \
                     vote"
                )
            }
        }
    }
}

/// The outcome of the startup check.
#[derive(Clone, Debug, PartialEq)]
pub enum StartupDecision {
    /// The node may take part.
    Proceed,
    /// Too few peers have responded so far.
    Wait {
        /// The voters that have not responded.
        missing: BTreeSet<NodeId>,
    },
    /// The node has lost a start, a vote or an acknowledged entry.
    DataLost {
        /// The lost state.
        what: LostState,
        /// The peer that remembers it.
        who: NodeId,
    },
    /// The node holds an order and has found the data that the order names.
    Restored(Restored),
    /// The node was removed from the cluster.
    Retired {
        /// The recorded reason.
        reason: String,
        /// The peer that reported it.
        who: NodeId,
    },
    /// Another process with the node's id is running.
    Duplicate {
        /// The name and address of that process.
        found: String,
        /// The peer that reported it.
        who: NodeId,
    },
    /// The node's release is incompatible with the peers'.
    Incompatible {
        /// The peer's release and the versions that it reads.
        found: String,
        /// The peer that reported it.
        who: NodeId,
    },
    /// The node's critical flags differ from the cluster's.
    FlagsDiffer {
        /// A description of the difference.
        found: String,
        /// The peer that reported it.
        who: NodeId,
    },
}

impl StartupDecision {
    /// Returns whether another response could change the decision, so that the round must continue.
    pub fn may_change(&self) -> bool {
        match self {
            // Another peer may report that the node is running elsewhere. In that case the card is
            // a copy, not an old image.
            Self::Proceed | Self::Wait { .. } | Self::DataLost { .. } => true,
            Self::Retired { reason, .. } => RetirementReason::was_reset(reason),
            Self::Restored(_)
            | Self::Duplicate { .. }
            | Self::Incompatible { .. }
            | Self::FlagsDiffer { .. } => false,
        }
    }

    /// Logs why the node does not take part. Orders and differing flags are logged by their own
    /// modules.
    pub fn announce(&self) {
        match self {
            Self::Proceed | Self::Wait { .. } | Self::Restored(_) | Self::FlagsDiffer { .. } => {}
            Self::DataLost { what, who } => announce!(
                EventId::Quarantined,
                { fields::PEER } = %who,
                "this node has lost data that node {who} remembers: {what}"
            ),
            Self::Retired { reason, who } if RetirementReason::may_join_again(reason) => announce!(
                EventId::LearnerGivenUp,
                { fields::PEER } = %who,
                "node {who} reports that this node was {reason}; it rejoins under a new id"
            ),
            Self::Retired { reason, who } => announce!(
                EventId::NodeRetired,
                { fields::PEER } = %who,
                "node {who} reports that this node was removed from the cluster: {reason}"
            ),
            Self::Duplicate { found, who } => announce!(
                EventId::NodeDuplicate,
                { fields::PEER } = %who,
                "node {who} reports that another process with this node's id is running: {found}"
            ),
            Self::Incompatible { found, who } => announce!(
                EventId::Incompatible,
                { fields::PEER } = %who,
                "node {who} runs a release that is incompatible with this one ({}): {found}",
                versions::own().name
            ),
        }
    }
}

/// Returns the decision for the responses received so far.
pub fn decide(own: &LocalState, responses: &BTreeMap<NodeId, PeerResponse>) -> StartupDecision {
    for (who, response) in responses {
        if let Some(reason) =
            response.retired.clone().filter(|reason| !RetirementReason::was_reset(reason))
        {
            return StartupDecision::Retired { reason, who: *who };
        }
    }
    for (who, response) in responses {
        if let Some(found) = response.duplicate.clone() {
            return StartupDecision::Duplicate { found, who: *who };
        }
    }
    // One peer's format is enough, because every member must read what any member has written. This
    // is checked before lost state, so that an incompatible release does not quarantine the data.
    for (who, response) in responses {
        if own.format < response.format {
            let found = format!(
                "the cluster's data is in format {}, but release {} reads only up to format {}",
                response.format,
                versions::own().name,
                own.format
            );
            return StartupDecision::Incompatible { found, who: *who };
        }
    }
    for (who, response) in responses {
        if let Some(what) = lost_state(own, response) {
            return StartupDecision::DataLost { what, who: *who };
        }
    }
    let counts = |(who, response): &(&NodeId, &PeerResponse)| {
        is_compatible(own, response)
            && !is_outdated(own, **who, response)
            && response.retired.is_none()
    };
    let usable: BTreeMap<NodeId, &PeerResponse> =
        responses.iter().filter(counts).map(|(who, response)| (*who, response)).collect();
    if let Some(decision) = removed(own, &usable) {
        return decision;
    }
    if let Some((who, found)) = flags(&usable) {
        return StartupDecision::FlagsDiffer { found, who };
    }
    let decision = check_quorum(own, responses, &usable);
    // A reset on another server does not stop a quorum. Without a quorum, this node was left
    // behind.
    let reset =
        responses.iter().find_map(|(who, response)| Some((*who, response.retired.clone()?)));
    match (decision, reset) {
        (StartupDecision::Wait { .. }, Some((who, reason))) => {
            StartupDecision::Retired { reason, who }
        }
        (decision, _) => decision,
    }
}

/// Returns the state that this node has lost, according to one peer.
fn lost_state(own: &LocalState, response: &PeerResponse) -> Option<LostState> {
    if own.epoch <= response.epoch {
        return Some(LostState::Epoch { here: own.epoch, known: response.epoch });
    }
    let promise = |vote: Vote| (vote.term, vote.node);
    let voted = own.vote.map(promise);
    if let Some(known) = response.vote
        && voted < Some(promise(known))
    {
        return Some(LostState::Vote { here: own.vote, known });
    }
    if let Some(known) = response.acknowledged
        && own.last < Some(known)
        && voted <= Some((known.term, known.leader)).max(response.acknowledged_under.map(promise))
    {
        return Some(LostState::Entry { here: own.last, known });
    }
    own.lost_member(&response.voters)
}

impl LocalState {
    /// Returns what determines this node's side. `joining` means that it is not a member yet.
    pub(super) const fn side(&self, joining: bool) -> OwnSide<'_> {
        OwnSide {
            node: self.node,
            members: &self.voters.members,
            reset_history: &self.reset_history,
            joining,
        }
    }

    /// Returns whether this node's data lists `node` as a present or former member.
    pub fn has_met(&self, node: NodeId) -> bool {
        self.voters.members.contains(&node) || self.known.contains_key(&node)
    }

    /// Returns a member of a peer's membership `shown` that this node must have agreed to add, but
    /// no longer knows.
    fn lost_member(&self, shown: &Voters) -> Option<LostState> {
        let met = |node| self.has_met(node);
        if self.joining
            || history::read(self.node, &self.voters, shown, &met) != MembershipEvidence::Forgotten
        {
            return None;
        }
        let known = shown.members.iter().copied().find(|node| !self.has_met(*node))?;
        Some(LostState::Member { known })
    }

    /// Returns the state that a running node has lost, according to one peer. The peers know the
    /// current epoch by now, and the votes and the log keep changing, so these are not compared.
    pub fn forgot_while_running(&self, response: &PeerResponse) -> Option<LostState> {
        if self.epoch < response.epoch {
            return Some(LostState::Epoch { here: self.epoch, known: response.epoch });
        }
        self.lost_member(&response.voters)
    }
}

/// Returns whether the peer knows this node.
fn have_met(own: &LocalState, response: &PeerResponse) -> bool {
    response.has_met || 0 < response.epoch || response.voters.members.contains(&own.node)
}

/// Returns whether a peer's data is an old image. Such a peer counts as absent, and its members,
/// leader and flags are ignored.
fn is_outdated(own: &LocalState, who: NodeId, response: &PeerResponse) -> bool {
    let recorded = own.known.get(&who).copied().unwrap_or_default();
    let lost_a_start = response.own_epoch.is_some_and(|epoch| epoch < recorded);
    let predates_this_node =
        !own.joining && !have_met(own, response) && !response.voters.members.is_empty();
    lost_a_start || predates_this_node && !history::could_change_without(who, &response.voters)
}

fn is_compatible(own: &LocalState, response: &PeerResponse) -> bool {
    let ours = &own.wire_versions;
    response.wire_versions.as_ref().is_some_and(|theirs| versions::common(ours, theirs).is_some())
}

/// Returns the newest membership among the peers that know this node. Other peers may merely be
/// lagging.
fn newest<'a>(own: &'a LocalState, usable: &BTreeMap<NodeId, &'a PeerResponse>) -> &'a Voters {
    let have_met = usable.values().filter(|response| own.joining || have_met(own, response));
    let known = have_met.map(|response| &response.voters);
    known.fold(
        &own.voters,
        |newest, other| if newest.log_id < other.log_id { other } else { newest },
    )
}

/// Detects a removal. Peers report only committed memberships, so a node that is missing from one
/// newer than its own was removed.
fn removed(own: &LocalState, usable: &BTreeMap<NodeId, &PeerResponse>) -> Option<StartupDecision> {
    if own.joining {
        return None;
    }
    let have_met = usable.iter().filter(|(_, response)| have_met(own, response));
    let (who, response) = have_met.max_by_key(|(_, response)| response.voters.log_id)?;
    let newer = own.voters.log_id < response.voters.log_id;
    (newer && !response.voters.members.contains(&own.node)).then(|| StartupDecision::Retired {
        reason: "it is no longer a member".to_owned(),
        who: *who,
    })
}

/// Compares the flags with those of the peer that is furthest ahead, because the others may lack a
/// change.
fn flags(usable: &BTreeMap<NodeId, &PeerResponse>) -> Option<(NodeId, String)> {
    let (who, response) = usable.iter().max_by_key(|(_, response)| response.last)?;
    response.flags_differ.clone().map(|found| (*who, found))
}

/// Decides whether enough peers have responded.
fn check_quorum(
    own: &LocalState,
    responses: &BTreeMap<NodeId, PeerResponse>,
    usable: &BTreeMap<NodeId, &PeerResponse>,
) -> StartupDecision {
    let voters = newest(own, usable);
    let mut responded: BTreeSet<NodeId> =
        usable.iter().filter(|(_, response)| !response.earlier).map(|(who, _)| *who).collect();
    let enough = if own.joining {
        !responded.is_empty()
    } else {
        responded.insert(own.node);
        voters.have_majority(&responded)
    };
    if enough {
        let silent = leaders_without_response(own, responses);
        return if silent.is_empty() {
            StartupDecision::Proceed
        } else {
            StartupDecision::Wait { missing: silent }
        };
    }
    // Waiting is pointless if a quorum is impossible without the incompatible peers.
    let incompatible: BTreeSet<NodeId> = responses
        .iter()
        .filter(|(_, response)| !is_compatible(own, response))
        .map(|(who, _)| *who)
        .collect();
    let missing: BTreeSet<NodeId> =
        voters.all().difference(&responded).copied().filter(|voter| *voter != own.node).collect();
    let waiting_helps = voters.have_majority(
        &responded.union(&missing).copied().filter(|voter| !incompatible.contains(voter)).collect(),
    );
    if let Some(who) = incompatible.first().copied()
        && (!waiting_helps || own.joining)
        && let Some(response) = responses.get(&who)
    {
        return StartupDecision::Incompatible { found: describe_versions(own, response), who };
    }
    StartupDecision::Wait { missing }
}

/// Returns the current leaders that have not responded. A joining node has acknowledged nothing, so
/// it waits for none.
fn leaders_without_response(
    own: &LocalState,
    responses: &BTreeMap<NodeId, PeerResponse>,
) -> BTreeSet<NodeId> {
    let present = responses.iter().filter(|(_, response)| !response.earlier && !own.joining);
    let leaders = present
        .filter(|(who, response)| !is_outdated(own, **who, response))
        .filter_map(|(_, response)| response.leader);
    leaders.filter(|leader| *leader != own.node && !responses.contains_key(leader)).collect()
}

fn describe_versions(own: &LocalState, response: &PeerResponse) -> String {
    match &response.wire_versions {
        Some(theirs) => format!(
            "release {} supports {}, but this one supports {}",
            response.release,
            versions::format_range(theirs),
            versions::format_range(&own.wire_versions)
        ),
        None => response.release.clone(),
    }
}

/// Returns whether `vote` is later than `known`.
pub(super) fn later(known: Option<Vote>, vote: Vote) -> bool {
    let promise = |vote: Vote| (vote.term, vote.node);
    known.map(promise) < Some(promise(vote))
}

#[cfg(test)]
#[path = "decision_tests.rs"]
mod tests;
