//! Starts an election as soon as the leader's process has exited or its host is down, without
//! waiting for the election timeout.
//!
//! # Structure
//!
//! A task on every node waits until the leader is lost. Either [`Transport::gone`] reports that the
//! leader's process has exited, or the leader has been silent for a while and [`Transport::is_off`]
//! reports that its host does not respond either. The node then sends the other voters a pre-vote
//! request that is marked as a leadership transfer. A voter that has lost the same leader grants it
//! to the node with the longest log ([`elects`]). With a quorum of pre-votes, the node starts an
//! election as if the leader had transferred leadership to it, so that no voter waits for the dead
//! leader's lease to expire.
//!
//! # Invariants
//!
//! - A follower never starts an election because of a failure that only it has observed.
//! - Safety does not depend on this module. The result is an ordinary election in a new term, in
//!   which the voters compare their logs.
//! - If no leader is elected, the normal election timeout applies.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;

use crate::late_responses::LateResponses;
use crate::node::Shared;
use crate::quorum::{PollResult, Tally};
use crate::replication::wire::{self, RaftVoteRequest, RaftVoteResponse, Transfer};
use crate::transport::{Method, Refused, Transport};
use crate::types;
use crate::{Member, Node, Role, Status};
use k3s_server_base::env::Clock;
use k3s_server_base::limits::PEER_TIMEOUT;
use k3s_server_base::types::{LogId, NodeId, Term, Vote};

/// The delays before each round of pre-votes. Other voters may detect the loss of the leader
/// slightly later, or not at all.
const ROUND_DELAYS: [Duration; 8] = [
    Duration::ZERO,
    Duration::from_millis(10),
    Duration::from_millis(20),
    Duration::from_millis(40),
    Duration::from_millis(80),
    Duration::from_millis(150),
    Duration::from_millis(300),
    Duration::from_millis(600),
];

/// The time for which a round waits for pre-votes. Voters respond without accessing their cards,
/// and a later response counts for the next round.
const ROUND: Duration = Duration::from_millis(500);

/// The time allowed for an election before the next round of pre-votes.
const ELECTION: Duration = Duration::from_secs(1);

/// The delay before probing a silent leader's host again after it has responded.
const HOST_PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// The backoff after all rounds of pre-votes have failed to elect a leader.
const RETRY_BACKOFF: Duration = Duration::from_secs(10);

/// The failover state of a node: the leader that it considers lost, and the last leader that
/// resigned.
#[derive(Debug, Default)]
pub(crate) struct Failover {
    lost: Mutex<Option<Vote>>,
    /// The last leader that resigned. Receivers are notified of every resignation.
    resigned: watch::Sender<Option<Vote>>,
}

impl Failover {
    /// Records that `leader` has resigned and wants its followers to elect a new leader.
    pub(crate) fn leader_resigns(&self, leader: Vote) {
        self.resigned.send_replace(Some(leader));
    }

    pub(crate) fn resigned(&self) -> watch::Receiver<Option<Vote>> {
        self.resigned.subscribe()
    }

    fn note(&self, lost: Option<Vote>) {
        *self.lost.lock().unwrap_or_else(PoisonError::into_inner) = lost;
    }

    fn lost(&self) -> Option<Vote> {
        *self.lost.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A node's election state, as used to request or grant an early election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Voter {
    id: NodeId,
    /// The node's last vote.
    vote: Vote,
    /// The id of the last entry in the node's log.
    last: Option<LogId>,
    /// Whether the node may become the leader.
    is_eligible: bool,
}

/// Returns whether `voter` grants a pre-vote to a candidate that requests the vote `wants` and
/// whose log ends at `last`. The voter must have lost its leader, and the candidate must request
/// the next term. Between equal logs the higher node id wins, so that candidates do not split the
/// vote.
fn elects(voter: &Voter, lost: Option<Vote>, wants: Vote, last: Option<LogId>) -> bool {
    let same = lost == Some(voter.vote) && wants.term == next(voter.vote.term);
    let better = if voter.is_eligible {
        (voter.last, voter.id) < (last, wants.node)
    } else {
        voter.last <= last
    };
    same && better
}

const fn next(term: Term) -> Term {
    Term::new(term.get() + 1)
}

/// Returns the vote of the leader that the node follows, or `None` if the node is not a follower or
/// has no leader.
fn followed(status: &Status) -> Option<Vote> {
    let node = status.leader.filter(|leader| *leader != status.node)?;
    (status.role == Role::Follower).then_some(Vote { term: status.term, node, committed: true })
}

/// The way in which a leader was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    Process,
    Host,
    /// The leader has resigned because its links are broken (`link_check`).
    Links,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Process => "process is gone",
            Self::Host => "host is gone",
            Self::Links => "links are broken",
        })
    }
}

/// The state with which a node detects that its leader is lost.
pub(crate) struct LeaderMonitor {
    pub(crate) node: Weak<Shared>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) transport: Arc<dyn Transport>,
    /// The time without leader contact after which the leader's host is probed:
    /// [`limits::host_silent`].
    ///
    /// [`limits::host_silent`]: k3s_server_base::limits::host_silent
    pub(crate) host_silent: Duration,
    pub(crate) resigned: watch::Receiver<Option<Vote>>,
}

impl LeaderMonitor {
    /// Monitors the leader and starts failovers until the node is dropped.
    pub(crate) async fn run(self, mut status: watch::Receiver<Status>) {
        let mut delay = Duration::ZERO;
        loop {
            let leader = followed(&status.borrow_and_update());
            tokio::select! {
                biased;
                changed = status.changed() => {
                    delay = Duration::ZERO;
                    if changed.is_err() {
                        return;
                    }
                }
                (lost, how) = self.wait_for_loss(leader, delay) => {
                    let Some(shared) = self.node.upgrade() else { return };
                    let node = Node::of(shared);
                    node.failover().note(Some(lost));
                    let replaced = node.try_to_succeed(lost, &*self.clock, &mut status).await;
                    node.failover().note(None);
                    delay = if replaced { Duration::ZERO } else { RETRY_BACKOFF };
                    if how == Loss::Host && (replaced || self.is_silent().await) {
                        // Otherwise, calls on connections to the dead host would block for seconds.
                        self.transport.disconnect(lost.node);
                    }
                    if replaced {
                        tracing::info!(leader = %lost.node, "the leader's {how}");
                    } else {
                        // A sole surviving node gets here repeatedly. `quorum_loss` reports that
                        // situation once.
                        tracing::debug!(
                            leader = %lost.node,
                            "the leader's {how}; no successor was elected"
                        );
                    }
                }
            }
        }
    }

    /// Completes when `leader` is lost, and returns the way in which it was lost.
    async fn wait_for_loss(&self, leader: Option<Vote>, delay: Duration) -> (Vote, Loss) {
        let Some(leader) = leader else { return std::future::pending().await };
        tokio::select! {
            () = self.transport.gone(leader.node) => (leader, Loss::Process),
            () = self.is_off(leader.node, delay) => (leader, Loss::Host),
            () = self.resigns(leader) => (leader, Loss::Links),
        }
    }

    /// Completes when `leader` next resigns. Earlier resignations are ignored, because a leader
    /// accepts writes again if no election follows.
    async fn resigns(&self, leader: Vote) {
        let mut resigned = self.resigned.clone();
        resigned.mark_unchanged();
        while resigned.changed().await.is_ok() {
            if *resigned.borrow() == Some(leader) {
                return;
            }
        }
        std::future::pending().await
    }

    /// Waits for `delay`, and then completes when the leader is silent and its host does not
    /// respond either. The host is probed because a busy leader may be silent while its host still
    /// responds.
    async fn is_off(&self, leader: NodeId, mut delay: Duration) {
        loop {
            self.clock.sleep(delay).await;
            let Some(elapsed) = self.time_without_contact().await else {
                return std::future::pending().await;
            };
            delay = self.host_silent.saturating_sub(elapsed);
            if delay.is_zero() {
                let is_off = self.transport.is_off(leader).await;
                if is_off && self.time_without_contact().await.is_some_and(|now| elapsed <= now) {
                    return;
                }
                delay = HOST_PROBE_INTERVAL;
            }
        }
    }

    /// Returns whether the leader is still silent. One on a slow link may have been heard again.
    async fn is_silent(&self) -> bool {
        self.time_without_contact().await.is_none_or(|elapsed| elapsed >= self.host_silent)
    }

    /// Returns the time since the last contact with the leader, or `None` if this node is stopping.
    async fn time_without_contact(&self) -> Option<Duration> {
        Node::of(self.node.upgrade()?).leader_silent_for().await
    }
}

impl Node {
    /// Runs rounds of pre-votes and tries to become the successor of `lost`. Returns true once this
    /// node no longer follows `lost`, and false if the rounds run out, in which case the election
    /// timeout applies.
    async fn try_to_succeed(
        &self,
        lost: Vote,
        clock: &dyn Clock,
        status: &mut watch::Receiver<Status>,
    ) -> bool {
        let late_pre_votes = LateResponses::default();
        for round_delay in ROUND_DELAYS {
            clock.sleep(round_delay).await;
            if followed(&status.borrow()) != Some(lost) {
                return true;
            }
            if !self.would_be_elected(lost, &late_pre_votes).await {
                continue;
            }
            let transfer = Transfer::new(types::raft_vote(lost), self.id().get(), None);
            if self.raft().handle_transfer_leader(transfer).await.is_err() {
                return false;
            }
            let other = status.wait_for(|now| now.leader.is_some_and(|leader| leader != lost.node));
            tokio::select! {
                _other = other => {}
                () = clock.sleep(ELECTION) => {}
            }
        }
        false
    }

    /// Runs one round of pre-votes, and returns whether a quorum has lost the same leader and would
    /// elect this node.
    async fn would_be_elected(&self, lost: Vote, late_pre_votes: &LateResponses<Bytes>) -> bool {
        let Ok((own, members, sets)) = self.voter().await else { return false };
        if own.vote != lost || !own.is_eligible {
            return false;
        }
        let mut tally = Tally::new(sets);
        tally.record_yes(own.id);
        tally.record_no(lost.node);
        let wants = Vote { term: next(lost.term), node: own.id, committed: false };
        let mut pre_vote =
            RaftVoteRequest::new(types::raft_vote(wants), own.last.map(types::raft_log_id));
        pre_vote.leadership_transfer_from = Some(types::raft_vote(lost));
        let request = wire::encode_vote(&pre_vote);
        let others = members.iter().filter(|one| one.id != own.id && one.id != lost.node);
        let mut responses: FuturesUnordered<_> = others
            .map(|member| {
                let request = request.clone();
                let call = self.transport().call(member, Method::PreVote, request, PEER_TIMEOUT);
                async move {
                    let reply = late_pre_votes.wait_for(member.id, ROUND, call).await;
                    let response =
                        reply.and_then(|reply| wire::decode_vote_reply(reply.ok()?).ok());
                    (member.id, response.is_some_and(|response| response.vote_granted))
                }
            })
            .collect();
        while tally.poll_result() == PollResult::Open
            && let Some((voter, granted)) = responses.next().await
        {
            tally.record(voter, granted);
        }
        tally.poll_result() == PollResult::Won
    }

    /// Handles a pre-vote request that is marked as a leadership transfer.
    pub(crate) async fn handle_failover_pre_vote(
        &self,
        request: &RaftVoteRequest,
    ) -> Result<Bytes, Refused> {
        let (own, _members, _sets) = self.voter().await?;
        let wants = types::vote(&request.vote);
        let last = request.last_log_id.as_ref();
        let granted = elects(&own, self.failover().lost(), wants, last.map(types::log_id));

        let vote = types::raft_vote(own.vote);
        let end = own.last.map(types::raft_log_id);
        Ok(wire::encode_vote_reply(&RaftVoteResponse::new(vote, end, granted)))
    }

    /// Returns this node's election state, the voting members, and the voter sets of the
    /// membership.
    async fn voter(&self) -> Result<(Voter, Vec<Member>, Vec<BTreeSet<NodeId>>), Refused> {
        let id = self.id();
        let is_eligible = self.vote_guard().is_over();
        let query = self.raft().with_raft_state(move |state| {
            let membership = state.membership_state.effective();
            let sets = membership.membership().get_joint_config().iter();
            let sets: Vec<BTreeSet<NodeId>> =
                sets.map(|set| set.iter().copied().map(NodeId::new).collect()).collect();
            let votes = |id: NodeId| sets.iter().any(|set| set.contains(&id));
            let mut members = types::members(membership.membership());
            members.retain(|member| votes(member.id));
            let is_eligible = is_eligible && votes(id);
            let last = state.log_ids.last().map(types::log_id);
            (Voter { id, vote: types::vote(state.vote_ref()), last, is_eligible }, members, sets)
        });
        query.await.map_err(|_fatal| Refused::NotReady("stopping".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::types::LogIndex;

    fn vote(term: u64, node: u64, committed: bool) -> Vote {
        Vote { term: Term::new(term), node: NodeId::new(node), committed }
    }

    fn end(index: u64) -> Option<LogId> {
        Some(LogId { term: Term::new(3), leader: NodeId::new(1), index: LogIndex::new(index) })
    }

    /// The columns are the leader that the voter has lost, the candidate, the end of the
    /// candidate's log, and whether the pre-vote is granted. The voter is node 2, which follows
    /// node 1 in term 3, and whose log ends at index 7.
    #[test]
    fn pre_vote_requires_the_same_lost_leader_and_the_best_candidate() {
        let leader = vote(3, 1, true);
        let voter = Voter { id: NodeId::new(2), vote: leader, last: end(7), is_eligible: true };
        for (lost, wants, last, expected) in [
            (Some(leader), vote(4, 3, false), end(7), true),
            (Some(leader), vote(4, 3, false), end(8), true),
            (Some(leader), vote(4, 3, false), end(6), false),
            (None, vote(4, 3, false), end(8), false),
            (Some(vote(2, 3, true)), vote(4, 3, false), end(8), false),
            (Some(leader), vote(5, 3, false), end(8), false),
        ] {
            assert_eq!(elects(&voter, lost, wants, last), expected, "{lost:?} {wants} {last:?}");
        }
        let equal = Voter { id: NodeId::new(4), ..voter };
        assert!(
            !elects(&equal, Some(leader), vote(4, 3, false), end(7)),
            "the voter is a candidate itself"
        );
        let cautious = Voter { is_eligible: false, ..equal };
        assert!(elects(&cautious, Some(leader), vote(4, 3, false), end(7)));
    }

    #[test]
    fn only_a_follower_has_a_leader_to_lose() {
        let status = |role, leader: u64| Status {
            node: NodeId::new(2),
            term: Term::new(3),
            role,
            leader: (leader != 0).then(|| NodeId::new(leader)),
            ..Status::default()
        };
        assert_eq!(followed(&status(Role::Follower, 1)), Some(vote(3, 1, true)));
        for (role, leader) in [(Role::Leader, 2), (Role::Follower, 0), (Role::Learner, 1)] {
            assert_eq!(followed(&status(role, leader)), None, "{role:?}");
        }
    }
}
