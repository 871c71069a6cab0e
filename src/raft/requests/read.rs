//! Confirms linearizable reads, by finding the log index that the local store must have applied
//! before it is read.
//!
//! openraft's own check waits for the followers' pending writes, so one slow card would delay every
//! read. Instead, the leader checks that a quorum still follows it ([`Method::Following`]), which
//! followers confirm from memory. A follower requests the index from its leader
//! ([`Method::ReadIndex`]). Serializable reads contact no peer and do not use this module.
//!
//! # Structure
//!
//! One task per node collects the waiting reads and confirms all of them in one round. Reads that
//! arrive meanwhile belong to the next round. A round waits for slow responses, and ends early only
//! if the leader or the members change. A read that was not confirmed is retried in the next round,
//! until its own deadline.
//!
//! # Why no read is stale
//!
//! Let `w` be any write that was acknowledged before a read began. The round that confirms the read
//! starts after the read began, because the task collects the waiting reads *before* it reads
//! Raft's state. Let L, the leader of term T, confirm the read with index i.
//!
//! - If `w` was acknowledged in T, it was committed on L before that. Its index is therefore at
//!   most i, which is L's commit index at a time after the read began.
//! - If `w` was acknowledged in an earlier term, L's election guarantees that `w` is in L's log
//!   before L's first entry of T. L confirms no read before an entry of T is committed, so i is
//!   beyond `w`.
//! - If `w` was acknowledged in a later term, the first leader after T was elected before the read
//!   began, by a quorum that shares a member with every quorum that L can query. That member
//!   granted a later vote *before* the round began. A vote is visible in memory immediately and is
//!   never reverted, so the member does not confirm L. L's round therefore fails, however long L
//!   was paused. The argument relies on no clock and no leader lease.
//!
//! Quorums also overlap during a membership change. L needs a majority of each voter set of the
//! newest membership in its log. openraft changes the membership in steps, commits each step before
//! the next one, and starts the first step only after an entry of the leader's own term is
//! committed. The memberships that L and the next leader use are therefore equal or adjacent, and
//! the quorums of adjacent memberships overlap. A later leader can exist only if the first one
//! after T did.
//!
//! A pause *after* the confirmation is harmless too. The read is served from a state at least as
//! new as i, and i was current at some moment during the read.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::ServerState;
use prost::Message;
use tokio::sync::{mpsc, oneshot, watch};

use crate::quorum::{PollResult, Tally};
use crate::replication::wire;
use crate::storage::free_space::Health;
use crate::storage::state_machine::Raft;
use crate::transport::{CallError, Method, Refused, Transport};
use crate::types::{self, RaftVote};
use crate::{Member, Node, ReadBarrier, ReadError, Status};
use k3s_server_base::limits::PEER_TIMEOUT;
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::proto::node;
use k3s_server_base::types::{LogIndex, NodeId, Term, Vote};

/// The delay before a failed round or a voter that has not confirmed is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The capacity of the queue of reads. Further reads wait until the queue has space.
pub(crate) const WAITING_MAX: usize = 4_096;

/// A request to confirm the index for a linearizable read.
pub(crate) struct Request {
    /// Whether the request fails on a follower instead of being forwarded. A request from another
    /// node is never forwarded to a third.
    leading_only: bool,
    response: oneshot::Sender<Result<LogIndex, NotLeading>>,
}

/// The error that this node is not the leader, with the leader's id if it is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct NotLeading(Option<NodeId>);

/// The result of one round of confirming leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Round {
    Confirmed(LogIndex),
    NotConfirmed,
    /// Raft has stopped.
    Over,
}

/// This node's role at the start of a round.
#[derive(Clone, Debug)]
enum RoundRole {
    /// The node is the leader and has committed an entry in its term.
    Leads(Position),
    /// The node is the leader, but does not know the commit index yet.
    Unsettled,
    /// The node is a follower, with its leader if it knows one.
    Follows(Option<Member>),
}

/// The leader's state at the start of a round.
#[derive(Clone, Debug)]
struct Position {
    vote: Vote,
    index: LogIndex,
    sets: Vec<BTreeSet<NodeId>>,
    members: Vec<Member>,
}

/// The task that confirms the read index for all waiting reads.
pub(crate) struct Reader {
    raft: Raft,
    transport: Arc<dyn Transport>,
    id: NodeId,
    status: watch::Receiver<Status>,
    requests: mpsc::Receiver<Request>,
}

impl Reader {
    /// Creates the task, and the channel on which it receives the reads.
    pub(crate) fn new(
        raft: Raft,
        transport: Arc<dyn Transport>,
        id: NodeId,
        status: watch::Receiver<Status>,
    ) -> (mpsc::Sender<Request>, Self) {
        let (sender, requests) = mpsc::channel(WAITING_MAX);
        (sender, Self { raft, transport, id, status, requests })
    }

    pub(crate) async fn run(mut self) {
        let mut waiting: Vec<Request> = Vec::new();
        loop {
            // The reads that are waiting now share this round. Reads that arrive later must not.
            if waiting.is_empty() && self.requests.recv_many(&mut waiting, WAITING_MAX).await == 0 {
                return;
            }
            while let Ok(request) = self.requests.try_recv() {
                waiting.push(request);
            }
            waiting.retain(|request| !request.response.is_closed());
            if waiting.is_empty() {
                continue;
            }
            let round = tokio::select! {
                biased;
                () = leadership_change(self.status.clone()) => Round::NotConfirmed,
                round = self.round(&mut waiting) => round,
            };
            match round {
                Round::Confirmed(index) => {
                    for request in waiting.drain(..) {
                        // The reader may have been cancelled.
                        let _gone = request.response.send(Ok(index));
                    }
                }
                Round::NotConfirmed => tokio::time::sleep(RETRY_DELAY).await,
                Round::Over => return,
            }
        }
    }

    async fn round(&self, waiting: &mut Vec<Request>) -> Round {
        let Ok(round_role) = round_role(&self.raft, self.id).await else { return Round::Over };
        match round_role {
            RoundRole::Leads(position) => self.confirm_with_quorum(position).await,
            RoundRole::Unsettled => Round::NotConfirmed,
            RoundRole::Follows(leader) => {
                let hint = NotLeading(leader.as_ref().map(|leader| leader.id));
                for request in waiting.extract_if(.., |request| request.leading_only) {
                    let _gone = request.response.send(Err(hint));
                }
                match leader {
                    Some(leader) if !waiting.is_empty() => self.request_read_index(&leader).await,
                    _ => Round::NotConfirmed,
                }
            }
        }
    }

    async fn confirm_with_quorum(&self, position: Position) -> Round {
        let Position { vote, index, sets, members } = position;
        let mut tally = Tally::new(sets);
        // Reading its own state at the start of this round counts as the leader's confirmation.
        tally.record_yes(self.id);
        if tally.poll_result() == PollResult::Won || is_planted(Mutant::ReadWithoutQuorum) {
            return Round::Confirmed(index);
        }
        let request = wire::encode_following(vote, None, wire::ProbeFlags::default());
        let voters = tally.voters();
        let mut confirmations: FuturesUnordered<_> = members
            .iter()
            .filter(|member| member.id != self.id && voters.contains(&member.id))
            .map(|voter| self.confirmation_of(voter, &request))
            .collect();
        let decide = async {
            while let Some(voter) = confirmations.next().await {
                tally.record_yes(voter);
                if tally.poll_result() == PollResult::Won {
                    return Round::Confirmed(index);
                }
            }
            Round::NotConfirmed
        };
        tokio::time::timeout(PEER_TIMEOUT, decide).await.unwrap_or(Round::NotConfirmed)
    }

    /// Completes with the voter's id once it has confirmed this leader. Each voter is retried on
    /// its own, so that one that is restarting need not wait for the timeout of one that is dead.
    async fn confirmation_of(&self, voter: &Member, request: &Bytes) -> NodeId {
        loop {
            let call = self.transport.call(voter, Method::Following, request.clone(), PEER_TIMEOUT);
            let reply = call.await.ok().and_then(|bytes| wire::decode_following_reply(bytes).ok());
            if reply.is_some_and(|(follows, _)| follows) {
                return voter.id;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Requests one read index from the leader for all waiting reads.
    async fn request_read_index(&self, leader: &Member) -> Round {
        let call = self.transport.call(leader, Method::ReadIndex, Bytes::new(), PEER_TIMEOUT);
        let response: Result<Bytes, CallError> = call.await;
        let index = response.ok().and_then(|bytes| node::ReadIndexReply::decode(bytes).ok());
        index.map_or(Round::NotConfirmed, |reply| Round::Confirmed(LogIndex::new(reply.index)))
    }
}

/// Completes when the term, the leader or the members change, after which a round may wait for the
/// wrong nodes.
async fn leadership_change(mut status: watch::Receiver<Status>) {
    let before = status.borrow_and_update().clone();
    let has_changed = |now: &Status| {
        now.term != before.term || now.leader != before.leader || now.members != before.members
    };
    if status.wait_for(has_changed).await.is_err() {
        // The round itself finds that Raft has stopped.
        std::future::pending().await
    }
}

/// Reads this node's role from Raft's state. The closure runs in openraft's main loop, so it sees a
/// consistent state.
async fn round_role(raft: &Raft, id: NodeId) -> Result<RoundRole, ()> {
    let query = raft.with_raft_state(move |state| {
        let vote = types::vote(state.vote_ref());
        let membership = state.membership_state.effective();
        let members = types::members(membership.membership());
        if state.server_state != ServerState::Leader || vote.node != id {
            let leader = vote.committed.then_some(vote.node).filter(|leader| *leader != id);
            let leader = leader.and_then(|id| members.into_iter().find(|member| member.id == id));
            return RoundRole::Follows(leader);
        }
        let Some(committed) = state.cluster_committed().map(types::log_id) else {
            return RoundRole::Unsettled;
        };
        if (committed.term, committed.leader) != (vote.term, vote.node) {
            return RoundRole::Unsettled;
        }
        let sets = membership.membership().get_joint_config().iter();
        let sets = sets.map(|set| set.iter().copied().map(NodeId::new).collect()).collect();
        RoundRole::Leads(Position { vote, index: committed.index, sets, members })
    });
    query.await.map_err(|_fatal| ())
}

/// Returns whether a node with the vote `own` follows the leader with the vote `leader_vote`. Any
/// other vote, older or newer, means that it does not.
fn follows(own: Vote, leader_vote: Vote) -> bool {
    (own.term, own.node) == (leader_vote.term, leader_vote.node)
}

impl Node {
    /// Confirms with a quorum, and waits until the local store contains every write that was
    /// acknowledged before this call.
    pub async fn read_barrier(&self, deadline: Instant) -> Result<ReadBarrier, ReadError> {
        let start = self.counters().now();
        let confirm = async {
            let index = self.read_index(false).await?;
            if is_planted(Mutant::ReadBeforeApplied) {
                return Ok(ReadBarrier(()));
            }
            self.wait_applied(index).await.map_err(|_stopped| ReadError::Stopped)?;
            Ok(ReadBarrier(()))
        };
        let result = match tokio::time::timeout_at(deadline.into(), confirm).await {
            Ok(result) => result,
            Err(_elapsed) if self.status().leader.is_none() => Err(ReadError::NoLeader),
            Err(_elapsed) => Err(ReadError::TimedOut),
        };
        self.counters().confirmed(start, &result);
        result
    }

    /// Waits until this node has applied all entries that are committed or currently in its log.
    /// This includes entries that its previous process proposed without learning the outcome.
    pub async fn catch_up(&self, deadline: Instant) -> Result<(), ReadError> {
        let applied = async {
            let index = self.read_index(false).await?.max(self.status().last_index);
            self.wait_applied(index).await.map_err(|_stopped| ReadError::Stopped)
        };
        tokio::time::timeout_at(deadline.into(), applied).await.unwrap_or(Err(ReadError::TimedOut))
    }

    /// Confirms with a quorum that this node is the leader of exactly this term, and waits until
    /// the local store contains every write that was acknowledged before this call. This is for
    /// responses that only the leader of that term may give, such as the remaining time of a lease.
    ///
    /// The term is checked after a quorum has confirmed this node's leadership. If that
    /// confirmation was for an earlier term, a quorum has elected the node for this term since the
    /// call began.
    pub async fn leads_in(&self, term: Term, deadline: Instant) -> Result<ReadBarrier, ReadError> {
        let confirm = async {
            let index = self.read_index(true).await?;
            self.wait_applied(index).await.map_err(|_stopped| ReadError::Stopped)?;
            match self.leads(Some(term)).await {
                Ok(true) => Ok(ReadBarrier(())),
                Ok(false) => Err(ReadError::NoLeader),
                Err(_stopped) => Err(ReadError::Stopped),
            }
        };
        match tokio::time::timeout_at(deadline.into(), confirm).await {
            Ok(result) => result,
            Err(_elapsed) => Err(ReadError::TimedOut),
        }
    }

    async fn read_index(&self, leading_only: bool) -> Result<LogIndex, ReadError> {
        let (response, index) = oneshot::channel();
        let request = Request { leading_only, response };
        self.reads().send(request).await.map_err(|_closed| ReadError::Stopped)?;
        match index.await {
            Ok(Ok(index)) => Ok(index),
            Ok(Err(NotLeading(_))) => Err(ReadError::NoLeader),
            Err(_closed) => Err(ReadError::Stopped),
        }
    }

    /// Handles a [`Method::ReadIndex`] request.
    pub(crate) async fn handle_read_index(&self) -> Result<Bytes, Refused> {
        let index = tokio::time::timeout(PEER_TIMEOUT, self.read_index(true)).await;
        match index {
            Ok(Ok(index)) => Ok(node::ReadIndexReply { index: index.get() }.encode_to_vec().into()),
            Ok(Err(ReadError::NoLeader)) => Err(Refused::NotLeader(self.status().leader)),
            Ok(Err(ReadError::Stopped)) => Err(Refused::NotReady("stopping".to_owned())),
            Ok(Err(ReadError::TimedOut)) | Err(_) => Err(Refused::Busy),
        }
    }

    /// Handles a [`Method::Following`] request from memory, without accessing the card or the
    /// store.
    pub(crate) async fn handle_following(
        &self,
        from: NodeId,
        request: Bytes,
    ) -> Result<Bytes, Refused> {
        let (leader, flags) = wire::decode_following(request)?;
        wire::caller(from, &leader)?;
        let follows = self.follows(&leader).await?;
        if follows && flags.has_space {
            self.space_reports().note_quorum_of_others(self.env().clock.now());
        }
        if follows && flags.resigns {
            self.failover().leader_resigns(types::vote(&leader));
        }
        let health = Health { misses_leader: self.fails_to_reach(from), ..self.health() };
        Ok(wire::encode_following_reply(follows, health))
    }

    /// Returns whether this node still follows `leader`, without accessing the card.
    pub(crate) async fn follows(&self, leader: &RaftVote) -> Result<bool, Refused> {
        let own = self.raft().with_raft_state(|state| types::vote(state.vote_ref())).await;
        let own = own.map_err(|_fatal| Refused::NotReady("stopping".to_owned()))?;
        Ok(follows(own, types::vote(leader)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vote(term: u64, node: u64, committed: bool) -> Vote {
        Vote { term: Term::new(term), node: NodeId::new(node), committed }
    }

    #[test]
    fn node_follows_only_the_leader_that_it_voted_for() {
        let leader = vote(3, 1, true);
        for (own, expected) in [
            (vote(3, 1, true), true),
            // The node granted the vote, and has not learned the result of the election.
            (vote(3, 1, false), true),
            (vote(4, 2, false), false),
            (vote(4, 1, true), false),
            (vote(3, 2, false), false),
            // The node has lost its vote, so it cannot confirm anything about the time since then.
            (vote(2, 1, true), false),
            (Vote::default(), false),
        ] {
            assert_eq!(follows(own, leader), expected, "{own}");
        }
    }
}
