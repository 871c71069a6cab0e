//! Decides whether a node that starts is the node that the others remember.
//!
//! An old card image, a card that lied about what it had kept, and a copied card all look healthy
//! by themselves. Only the others can tell: they know starts, votes and acknowledgements that this
//! card has forgotten. A node that has forgotten a promise and takes part again can break Raft:
//! with one such card in three it did in more than half of the simulated runs.
//!
//! # Shape
//!
//! Pure: what this node has, and what the others say of it, in; a [`StartupDecision`] out.
//!
//! # Invariants
//!
//! - No node is welcome before a quorum, this node included, has answered when asked last: only
//!   members that are there can tell which node leads them now.
//! - Nor before the leader that others follow has: it is the one to which this node last
//!   acknowledged entries, and may be the only one that remembers. A leader that no follower hears
//!   any more is not waited for: without this node's vote there might never be another.
//! - One answer is enough to refuse: what one other has seen has happened.
//! - The order of the answers makes no difference.
//!
//! # What counts as forgotten
//!
//! - A start: the epoch of this start is known already, or a higher one.
//! - A vote: a higher one than this node has. The flag `committed` is left aside: it is no promise.
//! - A member that could not have come without this node's agreement: see `history`.
//! - An acknowledgement: an entry that this node has promised to keep is beyond its log's end.
//!   Unless this node has voted in a later term: its log keeps one order for votes and entries, so
//!   the vote proves that the entry was there, and a later leader has cut it off.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::SystemTime;

use super::history::{self, MembershipEvidence, Voters};
use super::sides::{Cause, Past};
use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::proto::node::{Reset, StoredMembership};
use k3s_server_base::types::{LogId, NodeId, Vote};
use k3s_server_base::versions;
use k3s_server_raft::Leaving;

/// What this node has.
#[derive(Clone, Debug, PartialEq)]
pub struct LocalState {
    /// Itself.
    pub node: NodeId,
    /// Of this start.
    pub epoch: u64,
    /// Its vote, from its log.
    pub vote: Option<Vote>,
    /// The end of its log, or of its state if that is later.
    pub last: Option<LogId>,
    /// The members, as its state has them; for a joiner, as it was told.
    pub voters: Voters,
    /// Every node on record here, members or not, and their newest start.
    pub known: BTreeMap<NodeId, u64>,
    /// Its resets, and the nodes that have left.
    pub past: Past,
    /// When it last had a quorum, if that is known.
    pub served: Option<SystemTime>,
    /// Whether it is still to be admitted: then no member remembers it, and one answer is enough.
    pub joining: bool,
    /// Versions of the messages it reads.
    pub wire_versions: RangeInclusive<u32>,
    /// The newest format that it reads.
    pub format: u32,
}

/// What another node says.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PeerResponse {
    /// The highest epoch it knows of us; 0 if none.
    pub epoch: u64,
    /// The highest vote it knows of us.
    pub vote: Option<Vote>,
    /// The highest entry that it knows we promised to keep.
    pub kept: Option<LogId>,
    /// We were removed, and why.
    pub retired: Option<String>,
    /// Another incarnation of us is alive; where.
    pub duplicate: Option<String>,
    /// The members it knows.
    pub voters: Voters,
    /// Its log's end: the member that is further ahead has the newer flags.
    pub last: Option<LogId>,
    /// How our critical flags differ from those it has recorded; `None` if they do not.
    pub flags_differ: Option<String>,
    /// Versions of the messages it reads; `None` if it refused us for ours.
    pub wire_versions: Option<RangeInclusive<u32>>,
    /// The cluster's format, as far as it knows.
    pub format: u32,
    /// Its release, for people.
    pub release: String,
    /// The leader that it follows and hears, itself excepted.
    pub leader: Option<NodeId>,
    /// It has heard of us as a member. A release that does not tell says no.
    pub has_met: bool,
    /// Its own start, if its release tells.
    pub own_epoch: Option<u64>,
    /// It was asked again since, and has not answered: what it remembers counts, but not that it is
    /// there, nor which leader it hears.
    pub earlier: bool,
    /// It has the data of a restore that this node is to follow.
    pub restored: Option<Restored>,
}

/// The other side of a restore or a reset, which this node is to join.
#[derive(Clone, Debug, PartialEq)]
pub struct Restored {
    /// Why.
    pub cause: Cause,
    /// The node that shows it.
    pub who: NodeId,
    /// The members of that side.
    pub membership: StoredMembership,
    /// The resets that they have on record.
    pub resets: Vec<Reset>,
}

/// What a node has forgotten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostState {
    /// A start.
    Epoch {
        /// Of this start.
        here: u64,
        /// Known.
        known: u64,
    },
    /// A vote.
    Vote {
        /// In the log.
        here: Option<Vote>,
        /// Known.
        known: Vote,
    },
    /// An entry that it promised to keep.
    Entry {
        /// The end of the log.
        here: Option<LogId>,
        /// Known.
        known: LogId,
    },
    /// A member that came with this node's own agreement.
    Member {
        /// Its id.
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
                    "this is start number {here} of the card, but number {known} is known already"
                )
            }
            Self::Vote { here, known } => {
                write!(f, "the last vote here is {}, but the vote {known} is known", or_none(*here))
            }
            Self::Entry { here, known } => {
                write!(f, "the log ends at {}, but entry {known} was acknowledged", or_none(*here))
            }
            Self::Member { known } => {
                write!(
                    f,
                    "its data is from before node {known} became a member, which took its vote"
                )
            }
        }
    }
}

/// What becomes of a node that starts.
#[derive(Clone, Debug, PartialEq)]
pub enum StartupDecision {
    /// It takes part.
    Welcome,
    /// Too few have answered yet.
    Wait {
        /// Voters that have not.
        missing: BTreeSet<NodeId>,
    },
    /// It has forgotten something it had promised.
    Amnesia {
        /// What.
        what: LostState,
        /// The member that remembers.
        who: NodeId,
    },
    /// Its data is from before a restore, and it joins those that have the restored data.
    Restored(Restored),
    /// It was removed.
    Retired {
        /// Why.
        reason: String,
        /// The member that says so.
        who: NodeId,
    },
    /// Another incarnation of it is alive.
    Duplicate {
        /// Where.
        found: String,
        /// The member that says so.
        who: NodeId,
    },
    /// Its release does not work with the others'.
    Incompatible {
        /// What the other runs and reads.
        found: String,
        /// The member that says so.
        who: NodeId,
    },
    /// Its critical flags are not the cluster's.
    FlagsDiffer {
        /// Which, and how.
        found: String,
        /// The member that says so.
        who: NodeId,
    },
}

impl StartupDecision {
    /// Whether another answer may change it, so that it is no reason to end a round.
    pub fn may_change(&self) -> bool {
        match self {
            // Another one may know that the node runs elsewhere: then it has forgotten nothing, but
            // its card is a copy.
            Self::Welcome | Self::Wait { .. } | Self::Amnesia { .. } => true,
            Self::Retired { reason, .. } => Leaving::was_reset(reason),
            Self::Restored(_)
            | Self::Duplicate { .. }
            | Self::Incompatible { .. }
            | Self::FlagsDiffer { .. } => false,
        }
    }

    /// Tells the journal why a node does not take part, and what to do. Says nothing of a welcome,
    /// of waiting, and of a restore and of flags, which their own modules explain better.
    pub fn announce(&self) {
        match self {
            Self::Welcome | Self::Wait { .. } | Self::Restored(_) | Self::FlagsDiffer { .. } => {}
            Self::Amnesia { what, who } => announce!(
                EventId::Quarantined,
                { fields::PEER } = %who,
                "this node has forgotten what it promised: {what} to node {who}"
            ),
            Self::Retired { reason, who } if Leaving::may_join_again(reason) => announce!(
                EventId::LearnerGivenUp,
                { fields::PEER } = %who,
                "this node was {reason}, as node {who} says; it joins again under a new id"
            ),
            Self::Retired { reason, who } => announce!(
                EventId::NodeRetired,
                { fields::PEER } = %who,
                "this node was removed from the cluster: {reason}, as node {who} says"
            ),
            Self::Duplicate { found, who } => announce!(
                EventId::NodeDuplicate,
                { fields::PEER } = %who,
                "this node runs already: {found}, as node {who} has just checked"
            ),
            Self::Incompatible { found, who } => announce!(
                EventId::Incompatible,
                { fields::PEER } = %who,
                "node {who} runs a release that does not work with this one ({}): {found}",
                versions::own().name
            ),
        }
    }
}

/// Decides, given all that was said so far.
pub fn decide(own: &LocalState, said: &BTreeMap<NodeId, PeerResponse>) -> StartupDecision {
    for (who, said) in said {
        if let Some(reason) = said.retired.clone().filter(|reason| !Leaving::was_reset(reason)) {
            return StartupDecision::Retired { reason, who: *who };
        }
    }
    if let Some(restored) = said.values().find_map(|said| said.restored.clone()) {
        return StartupDecision::Restored(restored);
    }
    for (who, said) in said {
        if let Some(found) = said.duplicate.clone() {
            return StartupDecision::Duplicate { found, who: *who };
        }
    }
    // What one has written all have to read: its word is enough. Before what this node may have
    // forgotten, because then its data stays where it is.
    for (who, said) in said {
        if own.format < said.format {
            let found = format!(
                "the cluster's data is in format {}, release {} reads up to {}",
                said.format,
                versions::own().name,
                own.format
            );
            return StartupDecision::Incompatible { found, who: *who };
        }
    }
    for (who, said) in said {
        if let Some(what) = forgotten(own, said) {
            return StartupDecision::Amnesia { what, who: *who };
        }
    }
    let counts = |(who, said): &(&NodeId, &PeerResponse)| {
        speaks(own, said) && !is_outdated(own, **who, said) && said.retired.is_none()
    };
    let usable: BTreeMap<NodeId, &PeerResponse> =
        said.iter().filter(counts).map(|(who, said)| (*who, said)).collect();
    if let Some(verdict) = removed(own, &usable) {
        return verdict;
    }
    if let Some((who, found)) = flags(&usable) {
        return StartupDecision::FlagsDiffer { found, who };
    }
    let verdict = gather(own, said, &usable);
    // A reset elsewhere takes no quorum's word away. Without one, this node was left behind.
    let reset = said.iter().find_map(|(who, said)| Some((*who, said.retired.clone()?)));
    match (verdict, reset) {
        (StartupDecision::Wait { .. }, Some((who, reason))) => {
            StartupDecision::Retired { reason, who }
        }
        (verdict, _) => verdict,
    }
}

/// What this node has forgotten, by what one other remembers.
fn forgotten(own: &LocalState, said: &PeerResponse) -> Option<LostState> {
    if own.epoch <= said.epoch {
        return Some(LostState::Epoch { here: own.epoch, known: said.epoch });
    }
    let promise = |vote: Vote| (vote.term, vote.node);
    let voted = own.vote.map(promise);
    if let Some(known) = said.vote
        && voted < Some(promise(known))
    {
        return Some(LostState::Vote { here: own.vote, known });
    }
    if let Some(known) = said.kept
        && own.last < Some(known)
        && voted <= Some((known.term, known.leader))
    {
        return Some(LostState::Entry { here: own.last, known });
    }
    own.forgot_member(&said.voters)
}

impl LocalState {
    /// Whether a node is or was a member, as far as this one's data tells.
    pub fn has_met(&self, node: NodeId) -> bool {
        self.voters.members.contains(&node) || self.known.contains_key(&node)
    }

    /// A node in this membership that this node had agreed to and does not know any more.
    fn forgot_member(&self, shown: &Voters) -> Option<LostState> {
        let met = |node| self.has_met(node);
        if self.joining
            || history::read(self.node, &self.voters, shown, &met) != MembershipEvidence::Forgotten
        {
            return None;
        }
        let known = shown.members.iter().copied().find(|node| !self.has_met(*node))?;
        Some(LostState::Member { known })
    }

    /// What a node that runs has forgotten, by what one other remembers. Its own start is known by
    /// now, and its votes and log go on.
    pub fn forgot_while_running(&self, said: &PeerResponse) -> Option<LostState> {
        if self.epoch < said.epoch {
            return Some(LostState::Epoch { here: self.epoch, known: said.epoch });
        }
        self.forgot_member(&said.voters)
    }
}

/// Whether the other has heard of this node.
fn have_met(own: &LocalState, said: &PeerResponse) -> bool {
    said.has_met || 0 < said.epoch || said.voters.members.contains(&own.node)
}

/// Whether another node's data is an old image, as far as this node can tell: then it counts as
/// absent, and what it says of members, leaders and flags is of the past.
fn is_outdated(own: &LocalState, who: NodeId, said: &PeerResponse) -> bool {
    let recorded = own.known.get(&who).copied().unwrap_or_default();
    let forgot_a_start = said.own_epoch.is_some_and(|epoch| epoch < recorded);
    let before_us = !own.joining && !have_met(own, said) && !said.voters.members.is_empty();
    forgot_a_start || before_us && !history::could_change_without(who, &said.voters)
}

fn speaks(own: &LocalState, said: &PeerResponse) -> bool {
    let ours = &own.wire_versions;
    said.wire_versions.as_ref().is_some_and(|theirs| versions::common(ours, theirs).is_some())
}

/// The newest membership among the answers of those that have heard of this node: others may only
/// be behind.
fn newest<'a>(own: &'a LocalState, usable: &BTreeMap<NodeId, &'a PeerResponse>) -> &'a Voters {
    let have_met = usable.values().filter(|said| own.joining || have_met(own, said));
    let known = have_met.map(|said| &said.voters);
    known.fold(
        &own.voters,
        |newest, other| if newest.log_id < other.log_id { other } else { newest },
    )
}

/// Members pass on committed memberships only: a node that is missing in one newer than its own was
/// removed.
fn removed(own: &LocalState, usable: &BTreeMap<NodeId, &PeerResponse>) -> Option<StartupDecision> {
    if own.joining {
        return None;
    }
    let have_met = usable.iter().filter(|(_, said)| have_met(own, said));
    let (who, said) = have_met.max_by_key(|(_, said)| said.voters.log_id)?;
    let newer = own.voters.log_id < said.voters.log_id;
    (newer && !said.voters.members.contains(&own.node)).then(|| StartupDecision::Retired {
        reason: "it is no longer among the members".to_owned(),
        who: *who,
    })
}

/// By the member that is furthest ahead: the others may not have a change yet.
fn flags(usable: &BTreeMap<NodeId, &PeerResponse>) -> Option<(NodeId, String)> {
    let (who, said) = usable.iter().max_by_key(|(_, said)| said.last)?;
    said.flags_differ.clone().map(|found| (*who, found))
}

/// Whether enough have answered.
fn gather(
    own: &LocalState,
    said: &BTreeMap<NodeId, PeerResponse>,
    usable: &BTreeMap<NodeId, &PeerResponse>,
) -> StartupDecision {
    let voters = newest(own, usable);
    let mut answered: BTreeSet<NodeId> =
        usable.iter().filter(|(_, said)| !said.earlier).map(|(who, _)| *who).collect();
    let enough = if own.joining {
        !answered.is_empty()
    } else {
        answered.insert(own.node);
        voters.have_majority(&answered)
    };
    if enough {
        let silent = leaders_without_answer(own, said);
        return if silent.is_empty() {
            StartupDecision::Welcome
        } else {
            StartupDecision::Wait { missing: silent }
        };
    }
    // Would it be enough if all answers that cannot be read could be?
    let mute: BTreeSet<NodeId> =
        said.iter().filter(|(_, said)| !speaks(own, said)).map(|(who, _)| *who).collect();
    let missing: BTreeSet<NodeId> =
        voters.all().difference(&answered).copied().filter(|voter| *voter != own.node).collect();
    let waiting_helps = voters.have_majority(
        &answered.union(&missing).copied().filter(|voter| !mute.contains(voter)).collect(),
    );
    if let Some(who) = mute.first().copied()
        && (!waiting_helps || own.joining)
        && let Some(said) = said.get(&who)
    {
        return StartupDecision::Incompatible { found: in_words(own, said), who };
    }
    StartupDecision::Wait { missing }
}

/// A joiner has promised nothing.
fn leaders_without_answer(
    own: &LocalState,
    said: &BTreeMap<NodeId, PeerResponse>,
) -> BTreeSet<NodeId> {
    let present = said.iter().filter(|(_, said)| !said.earlier && !own.joining);
    let leaders = present
        .filter(|(who, said)| !is_outdated(own, **who, said))
        .filter_map(|(_, said)| said.leader);
    leaders.filter(|leader| *leader != own.node && !said.contains_key(leader)).collect()
}

fn in_words(own: &LocalState, said: &PeerResponse) -> String {
    match &said.wire_versions {
        Some(theirs) => format!(
            "release {} speaks {}, this one {}",
            said.release,
            versions::in_words(theirs),
            versions::in_words(&own.wire_versions)
        ),
        None => format!("it refuses this release: {}", said.release),
    }
}

/// Whether a vote is for a later term than another.
pub(super) fn later(known: Option<Vote>, vote: Vote) -> bool {
    let promise = |vote: Vote| (vote.term, vote.node);
    known.map(promise) < Some(promise(vote))
}

#[cfg(test)]
#[path = "decision_tests.rs"]
mod tests;
