//! Derives the proposal for a membership change from the current members. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use openraft::ChangeMembers;
use prost::Message as _;
use thiserror::Error;

use crate::Member;
use crate::quorum::QuorumNumbers;
use crate::types::{Contact, RaftLogId, wire_member};
use k3s_server_base::limits;
use k3s_server_base::types::{LogIndex, NodeId, Vote};

/// The size of all members in one entry. A reset writes them again, so it is far below the size of
/// the largest record.
const MEMBERS_BYTES_MAX: usize = 256 << 10;

/// The reason why a membership change was not made, or may not have been.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ChangeError {
    /// There is no such member.
    #[error("no such member")]
    NotFound,
    /// The node is already a voter.
    #[error("not a learner")]
    NotLearner,
    /// The learner has not caught up with the leader's log, or does not respond.
    #[error("the learner has not caught up with the leader's log")]
    NotReady,
    /// The cluster already has the maximum number of learners.
    #[error("too many servers are joining at the same time; the limit is {}", limits::LEARNERS_MAX)]
    TooManyLearners,
    /// The entry with all members would not fit into the log.
    #[error("the members' names and URLs would exceed {MEMBERS_BYTES_MAX} bytes")]
    TooLarge,
    /// Too few responsive voters would remain for a quorum.
    #[error("the cluster would lose its majority: {0}")]
    QuorumLost(QuorumNumbers),
    /// Another membership change is in progress.
    #[error("another membership change is in progress")]
    Busy,
    /// No leader was found before the deadline. Nothing was changed.
    #[error("no leader")]
    NoLeader,
    /// The request timed out, so the change may or may not have been made.
    #[error("request timed out")]
    TimedOut,
    /// This node is stopping.
    #[error("stopped")]
    Stopped,
}

/// The reason why a node was retired. Its text is stored in the node's record on every server and
/// decides whether the node may rejoin by itself under a new id, so it must never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetirementReason {
    /// An operator removed the node. It does not rejoin by itself.
    Removed,
    /// The leader removed a learner that made no progress. The node may join again.
    GivenUp,
    /// The node requested its removal because its card is damaged. It rejoins without data.
    Resyncing,
}

impl RetirementReason {
    /// Returns the text that is stored in the node's record.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Removed => "removed from the cluster",
            Self::GivenUp => "given up while it was joining",
            Self::Resyncing => "set aside to be filled again",
        }
    }

    /// Returns the retirement reason for the nodes that a reset to the member `to` excludes. The
    /// prefix must never change, because the servers on both sides of a reset recognise the reset
    /// by it.
    pub(crate) fn by_reset(to: &Member) -> String {
        format!("{RESET_TO}{} ({}) alone", to.name, to.id)
    }

    /// Returns whether a retirement reason means that a reset excluded the node. Unlike the other
    /// reasons, this is an operator's decision that no quorum has agreed to.
    pub fn was_reset(reason: &str) -> bool {
        reason.starts_with(RESET_TO)
    }

    /// Returns whether a retirement reason means that a new node with the same name replaced the
    /// node.
    pub fn was_replaced(reason: &str) -> bool {
        reason.starts_with(REPLACED_BY)
    }

    /// Returns whether a node with this retirement reason may rejoin without an operator's action.
    pub fn may_join_again(reason: &str) -> bool {
        reason == Self::GivenUp.as_str() || reason == Self::Resyncing.as_str()
    }
}

const RESET_TO: &str = "the cluster was reset to ";
const REPLACED_BY: &str = "replaced by ";

/// A requested membership change.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Change {
    AddLearner(Member),
    /// Removes a node. A node that may rejoin is recorded as retired before it is removed. With the
    /// opposite order, a crash between the two steps would make the next leader assume that an
    /// operator removed the node. The next leader removes every member that is recorded as retired.
    Remove(NodeId, RetirementReason),
    Promote(NodeId),
    Update(Member),
    Replace {
        old: NodeId,
        new: NodeId,
    },
    TransferLeader(NodeId),
}

/// The leader's view of the membership at one moment.
#[derive(Clone, Debug)]
pub(crate) struct Roster {
    pub(crate) vote: Vote,
    /// Whether the leader has committed an entry in its term.
    pub(crate) settled: bool,
    /// Whether the membership is joint, which means that a change is half done.
    pub(crate) joint: bool,
    /// The voters that the second step of a joint membership removes.
    pub(super) leaving: BTreeSet<NodeId>,
    pub(crate) members: Vec<Member>,
    pub(crate) last_index: LogIndex,
    pub(super) log_id: Option<RaftLogId>,
}

impl Roster {
    pub(crate) fn voters(&self) -> BTreeSet<NodeId> {
        self.members.iter().filter(|member| !member.learner).map(|member| member.id).collect()
    }

    pub(super) fn find(&self, id: NodeId) -> Result<&Member, ChangeError> {
        self.members.iter().find(|member| member.id == id).ok_or(ChangeError::NotFound)
    }

    /// Returns the reason why a node has left, for a leader that finishes its predecessor's change.
    pub(crate) fn retirement_reason(&self, id: NodeId) -> String {
        match self.members.iter().find(|member| member.replaces == Some(id) && !member.learner) {
            Some(successor) => format!("{REPLACED_BY}{}", successor.id),
            None => RetirementReason::Removed.as_str().to_owned(),
        }
    }

    /// Returns a node's name for messages.
    pub(crate) fn name(&self, id: NodeId) -> String {
        match self.find(id) {
            Ok(member) if !member.name.is_empty() => member.name.clone(),
            Ok(_) | Err(_) => id.to_string(),
        }
    }
}

/// Returns the voters that are in an earlier set of a joint membership but not in the last set.
pub(super) fn leaving(sets: &[BTreeSet<u64>]) -> BTreeSet<NodeId> {
    let Some((last, earlier)) = sets.split_last() else { return BTreeSet::new() };
    let leaving = earlier.iter().flatten().filter(|id| !last.contains(id));
    leaving.copied().map(NodeId::new).collect()
}

/// The proposal that carries out a membership change.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Plan {
    pub(super) change: ChangeMembers<u64, Contact>,
    /// A description of the change, for messages.
    pub(super) description: String,
    /// The voters after the change, or `None` if the voters do not change.
    pub(super) voters: Option<BTreeSet<NodeId>>,
    /// The node that must respond and have caught up before the change is proposed.
    pub(super) ready: Option<NodeId>,
    /// The node that the change removes, and its retirement reason.
    pub(super) retires: Option<(NodeId, String)>,
    /// Whether the node is recorded as retired before the change instead of after it.
    pub(super) retires_first: bool,
}

impl Plan {
    const fn new(change: ChangeMembers<u64, Contact>, description: String) -> Self {
        Self { change, description, voters: None, ready: None, retires: None, retires_first: false }
    }
}

fn one(id: NodeId) -> BTreeSet<u64> {
    BTreeSet::from([id.get()])
}

/// Returns the proposal for a change, or `None` if there is nothing left to do.
pub(super) fn plan(change: &Change, roster: &Roster) -> Result<Option<Plan>, ChangeError> {
    if let Change::AddLearner(member) | Change::Update(member) = change {
        let others = roster.members.iter().filter(|other| other.id != member.id);
        let bytes: usize = others.chain([member]).map(|it| wire_member(it).encoded_len()).sum();
        if bytes > MEMBERS_BYTES_MAX {
            return Err(ChangeError::TooLarge);
        }
    }

    match change {
        Change::AddLearner(member) => plan_learner(member, roster),
        Change::Update(member) => {
            if Contact::of(roster.find(member.id)?) == Contact::of(member) {
                return Ok(None);
            }
            let nodes = BTreeMap::from([(member.id.get(), Contact::of(member))]);
            let description = format!("updating {}", roster.name(member.id));
            Ok(Some(Plan::new(ChangeMembers::SetNodes(nodes), description)))
        }
        Change::Remove(id, why) => plan_removal(*id, *why, roster).map(Some),
        Change::Promote(id) => {
            if !roster.find(*id)?.learner {
                return Err(ChangeError::NotLearner);
            }
            let mut voters = roster.voters();
            voters.insert(*id);
            let description = format!("promoting {}", roster.name(*id));
            let plan = Plan::new(ChangeMembers::AddVoterIds(one(*id)), description);
            Ok(Some(Plan { voters: Some(voters), ready: Some(*id), ..plan }))
        }
        Change::Replace { old, new } => plan_replacement(*old, *new, roster),
        // A leadership transfer does not change the membership.
        Change::TransferLeader(_) => Ok(None),
    }
}

fn plan_learner(member: &Member, roster: &Roster) -> Result<Option<Plan>, ChangeError> {
    if roster.find(member.id).is_ok() {
        return Ok(None);
    }
    if limits::LEARNERS_MAX <= roster.members.iter().filter(|member| member.learner).count() {
        return Err(ChangeError::TooManyLearners);
    }
    let nodes = BTreeMap::from([(member.id.get(), Contact::of(member))]);
    let description = format!("adding {}", member.name);
    Ok(Some(Plan::new(ChangeMembers::AddNodes(nodes), description)))
}

fn plan_removal(id: NodeId, why: RetirementReason, roster: &Roster) -> Result<Plan, ChangeError> {
    let leaving = roster.find(id)?;
    let description = format!("removing {}", roster.name(id));
    let retires = Some((id, why.as_str().to_owned()));
    let retires_first = why != RetirementReason::Removed;
    if leaving.learner {
        let plan = Plan::new(ChangeMembers::RemoveNodes(one(id)), description);
        return Ok(Plan { retires, retires_first, ..plan });
    }
    let mut voters = roster.voters();
    voters.remove(&id);
    let plan = Plan::new(ChangeMembers::RemoveVoters(one(id)), description);
    Ok(Plan { retires, retires_first, voters: Some(voters), ..plan })
}

/// Plans the replacement of `old` by `new`. The promotion and the removal are a single change, so
/// that the number of voters stays constant.
fn plan_replacement(
    old: NodeId,
    new: NodeId,
    roster: &Roster,
) -> Result<Option<Plan>, ChangeError> {
    let leaving = roster.find(old).ok();
    let coming = roster.find(new)?;
    let retires = Some((old, format!("{REPLACED_BY}{new}")));
    match leaving {
        None if coming.learner => plan(&Change::Promote(new), roster),
        None => Ok(None),
        Some(_) if !coming.learner => {
            let plan = plan_removal(old, RetirementReason::Removed, roster)?;
            Ok(Some(Plan { retires, ..plan }))
        }
        Some(leaving) => {
            let mut voters = roster.voters();
            voters.remove(&old);
            voters.insert(new);
            let drop_old = if leaving.learner {
                ChangeMembers::RemoveNodes(one(old))
            } else {
                ChangeMembers::RemoveVoters(one(old))
            };
            let change = ChangeMembers::Batch(vec![ChangeMembers::AddVoterIds(one(new)), drop_old]);
            let description = format!("replacing {} by {new}", roster.name(old));
            let plan = Plan::new(change, description);
            Ok(Some(Plan { voters: Some(voters), ready: Some(new), retires, ..plan }))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(id: u64) -> NodeId {
        NodeId::new(id)
    }

    fn member(number: u64, learner: bool) -> Member {
        Member { id: id(number), name: format!("pi-{number}"), learner, ..Member::default() }
    }

    /// Returns a membership with these voters and learners.
    fn roster(voters: &[u64], learners: &[u64]) -> Roster {
        let all = voters.iter().map(|id| (*id, false)).chain(learners.iter().map(|id| (*id, true)));
        Roster {
            vote: Vote::default(),
            settled: true,
            joint: false,
            leaving: BTreeSet::new(),
            members: all.map(|(id, learner)| member(id, learner)).collect(),
            last_index: LogIndex::new(100),
            log_id: None,
        }
    }

    fn ids(ids: &[u64]) -> Option<BTreeSet<NodeId>> {
        Some(ids.iter().copied().map(id).collect())
    }

    fn planned(change: &Change, roster: &Roster) -> Plan {
        plan(change, roster).unwrap().unwrap()
    }

    #[test]
    fn removal_retires_the_node_and_lists_the_remaining_voters() {
        let three = roster(&[1, 2, 3], &[4]);
        let voter = planned(&Change::Remove(id(2), RetirementReason::Removed), &three);
        assert_eq!(voter.change, ChangeMembers::RemoveVoters([2].into()));
        assert_eq!((voter.voters, voter.description.as_str()), (ids(&[1, 3]), "removing pi-2"));
        assert_eq!(voter.retires.unwrap().0, id(2));
        let learner = planned(&Change::Remove(id(4), RetirementReason::Removed), &three);
        assert_eq!(learner.change, ChangeMembers::RemoveNodes([4].into()));
        assert_eq!(learner.voters, None, "the voters do not change");
        assert_eq!(
            plan(&Change::Remove(id(9), RetirementReason::Removed), &three),
            Err(ChangeError::NotFound)
        );
        let last = planned(&Change::Remove(id(1), RetirementReason::Removed), &roster(&[1], &[]));
        assert_eq!(last.voters, ids(&[]));
    }

    #[test]
    fn node_that_may_rejoin_is_retired_before_its_removal() {
        let three = roster(&[1, 2, 3], &[4]);
        for (who, why, first) in [
            (2, RetirementReason::Removed, false),
            (2, RetirementReason::Resyncing, true),
            (4, RetirementReason::Removed, false),
            (4, RetirementReason::GivenUp, true),
        ] {
            let plan = planned(&Change::Remove(id(who), why), &three);
            let (leaving, reason) = plan.retires.unwrap();
            assert_eq!((leaving, plan.retires_first), (id(who), first), "{why:?}");
            assert_eq!(RetirementReason::may_join_again(&reason), first, "{reason}");
        }
    }

    #[test]
    fn promotion_requires_a_learner_that_is_ready() {
        let three = roster(&[1, 2], &[3]);
        let plan_of = planned(&Change::Promote(id(3)), &three);
        assert_eq!((plan_of.voters, plan_of.ready), (ids(&[1, 2, 3]), Some(id(3))));
        assert_eq!(plan(&Change::Promote(id(2)), &three), Err(ChangeError::NotLearner));
        assert_eq!(plan(&Change::Promote(id(9)), &three), Err(ChangeError::NotFound));
    }

    #[test]
    fn adding_a_learner_is_idempotent_and_limited() {
        let again = Change::AddLearner(member(2, true));
        assert_eq!(plan(&again, &roster(&[1], &[2])), Ok(None));
        let full: Vec<u64> = (10..).take(limits::LEARNERS_MAX).collect();
        assert_eq!(plan(&again, &roster(&[1], &full)), Err(ChangeError::TooManyLearners));
        assert_eq!(plan(&again, &roster(&[1, 2], &full)), Ok(None), "the node is already a member");
        assert!(plan(&again, &roster(&[1], &full[1..])).unwrap().is_some());
    }

    #[test]
    fn a_replacement_is_one_change_and_can_be_repeated_at_every_step() {
        let replace = Change::Replace { old: id(2), new: id(4) };
        let at_once = planned(&replace, &roster(&[1, 2, 3], &[4]));
        assert_eq!((at_once.voters, at_once.ready), (ids(&[1, 3, 4]), Some(id(4))));
        assert_eq!(at_once.retires.unwrap().0, id(2));
        let old_gone = planned(&replace, &roster(&[1, 3], &[4]));
        assert_eq!(old_gone.voters, ids(&[1, 3, 4]));
        let both_vote = planned(&replace, &roster(&[1, 2, 3, 4], &[]));
        assert_eq!(both_vote.voters, ids(&[1, 3, 4]));
        assert_eq!(plan(&replace, &roster(&[1, 3, 4], &[])), Ok(None), "done");
        assert_eq!(plan(&replace, &roster(&[1, 2, 3], &[])), Err(ChangeError::NotFound));
        let old_learner = planned(&replace, &roster(&[1], &[2, 4]));
        assert_eq!(old_learner.voters, ids(&[1, 4]));
    }

    #[test]
    fn an_address_that_did_not_change_is_not_written() {
        let same = Change::Update(member(2, false));
        assert_eq!(plan(&same, &roster(&[1, 2], &[])), Ok(None));
        let moved = Member { peer_urls: vec!["https://pi-2:2380".to_owned()], ..member(2, false) };
        assert!(plan(&Change::Update(moved.clone()), &roster(&[1, 2], &[])).unwrap().is_some());
        assert_eq!(plan(&Change::Update(moved), &roster(&[1], &[])), Err(ChangeError::NotFound));
    }

    #[test]
    fn node_counts_as_replaced_once_its_successor_is_a_voter() {
        let mut roster = roster(&[1, 2], &[3]);
        for member in &mut roster.members {
            member.replaces = Some(id(member.id.get() + 10));
        }
        assert!(RetirementReason::was_replaced(&roster.retirement_reason(id(12))));
        assert_eq!(
            roster.retirement_reason(id(13)),
            RetirementReason::Removed.as_str(),
            "a learner has not replaced it yet"
        );
        assert_eq!(roster.retirement_reason(id(9)), RetirementReason::Removed.as_str());
    }
}
