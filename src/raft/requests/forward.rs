//! Proposes a command through any member, by forwarding it to the leader if necessary.
//!
//! [`Node::propose`] proposes locally if this node is the leader, and otherwise through `relay`.
//! Each try results in an [`Attempt`], which [`classify`] derives from the transport's result. As
//! in etcd, a member responds to its client after it has applied the entry itself, so that even a
//! serializable read on that member sees the write. If the member's own card is stalled, it
//! responds without waiting, and only linearizable reads wait.
//!
//! # Invariants
//!
//! - A command is retried only if it will certainly never be applied: the transport did not deliver
//!   it, the peer refused it, or this node's applied entries prove it (`lost_response`). Where no
//!   proof is possible, the client is informed that the outcome is unknown.
//! - Only the client's own future retries, so nothing is proposed after the client has gone.
//! - A command is forwarded at most one hop. A peer that is not the leader responds with the
//!   leader's id.
//! - While too many committed entries are not yet applied, on this node or on the leader, a command
//!   waits until its deadline.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use openraft::errors::ClientWriteError;
use tokio::sync::oneshot;

use super::locator::{LeaderLocator, RETRY_DELAY, Target};
use super::outcome;
use crate::log_command::LogCommand;
use crate::own_proposals::{Finding, Leadership};
use crate::transport::{CallError, Refused};
use crate::types::{self, Waiter, Written};
use crate::write_slots::WriteSlot;
use crate::{Node, ProposeError, fence};
use k3s_server_base::limits;
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::proto::node as wire;
use k3s_server_base::proto::node::ProposeFailure;
use k3s_server_base::proto::node::proposed::Result as WireResult;
use k3s_server_base::types::{LogIndex, NodeId, Term};
use k3s_server_store::apply::Outcome;
use k3s_server_store::command::{Class, Command, Encoded, ProposalId};

/// The outcome of an applied command, and the index of its log entry.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Accepted {
    pub(crate) outcome: Outcome,
    pub(crate) index: LogIndex,
}

/// The result of one attempt to propose a command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Attempt {
    /// The leader has applied the command.
    Done(Accepted),
    /// The command entered no log. Holds the node that may be the leader.
    NotEntered(Option<NodeId>),
    /// The command may be in a log, but the leader has not reported its outcome.
    Unanswered,
    /// The proposal failed and must not be retried.
    Failed(ProposeError),
}

/// A client's command while it is being proposed. Relaxed ordering is sufficient for the flag,
/// because only one task accesses it.
struct Proposal {
    id: ProposalId,
    encoded: LogCommand,
    slot: WriteSlot,
    /// The time after which the command is not sent again.
    latest: Instant,
    /// Whether the command may be in a log.
    entered: AtomicBool,
}

/// The result of an attempt, once it is known whether the command was applied.
enum Resolved {
    Applied(Outcome),
    /// The command may be proposed again. Holds the node that may be the leader.
    NotApplied(Option<NodeId>),
}

impl Attempt {
    /// Converts openraft's result for a proposed command.
    pub(crate) fn of(written: Written) -> Self {
        match written {
            Ok(written) => {
                let index = LogIndex::new(written.log_id.index());
                match written.data.0 {
                    Some(outcome) => Self::Done(Accepted { outcome, index }),
                    None => Self::Failed(ProposeError::Stopped),
                }
            }
            Err(ClientWriteError::ForwardToLeader(forward)) => {
                Self::NotEntered(forward.leader_id.map(NodeId::new))
            }
            Err(ClientWriteError::LogEntryDiscarded(_)) => Self::Unanswered,
            Err(
                ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::PreconditionFailed(_),
            ) => Self::Failed(ProposeError::Stopped),
        }
    }
}

/// Classifies the leader's response, or the transport's error, by what happened to the command.
pub(crate) fn classify(response: Result<wire::Proposed, CallError>) -> Attempt {
    match response {
        Ok(proposed) => classify_reply(proposed),
        Err(CallError::Unreachable(_)) => Attempt::NotEntered(None),
        Err(CallError::Interrupted(_)) if is_planted(Mutant::UnknownProposedAgain) => {
            Attempt::NotEntered(None)
        }
        Err(CallError::Interrupted(_)) => Attempt::Unanswered,
        Err(CallError::Refused(Refused::NotLeader(leader))) => Attempt::NotEntered(leader),
        Err(CallError::Refused(
            Refused::NotReady(_)
            | Refused::NotAMember
            | Refused::Removed(_)
            | Refused::WrongCluster(_)
            | Refused::Incompatible(_)
            | Refused::Malformed(_)
            | Refused::Busy
            | Refused::Duplicate(_),
        )) => Attempt::NotEntered(None),
    }
}

/// Classifies a response. If it cannot be understood, the outcome is unknown, because the peer has
/// received the command.
fn classify_reply(reply: wire::Proposed) -> Attempt {
    match reply.result {
        Some(WireResult::Outcome(wire)) => match outcome::from_wire(wire) {
            Some(outcome) => Attempt::Done(Accepted { outcome, index: LogIndex::new(reply.index) }),
            None => Attempt::Unanswered,
        },
        Some(WireResult::Failure(failure)) => match ProposeFailure::try_from(failure) {
            Ok(ProposeFailure::NotEntered) => {
                Attempt::NotEntered((reply.leader != 0).then(|| NodeId::new(reply.leader)))
            }
            // The command may wait for the leader's store until its deadline.
            Ok(ProposeFailure::TooManyRequests) => Attempt::NotEntered(None),
            // `Stopped` refers to the peer and not to this node. The outcome of the command is
            // unknown.
            Ok(
                ProposeFailure::LeaderChanged | ProposeFailure::Stopped | ProposeFailure::Unknown,
            )
            | Err(_) => Attempt::Unanswered,
        },
        Some(WireResult::LogEnd(_)) | None => Attempt::Unanswered,
    }
}

/// Returns the milliseconds until `deadline`, for the timeout field of a request.
pub(crate) fn millis_until(now: Instant, deadline: Instant) -> u64 {
    u64::try_from(deadline.saturating_duration_since(now).as_millis()).unwrap_or(u64::MAX)
}

/// The longest time that this node's own card may delay a response to a client.
const LOCAL_STALL_MAX: Duration = Duration::from_millis(50);
const LOCAL_STALL_POLL: Duration = Duration::from_millis(10);

/// Returns whether this node's card is delaying a response for too long. `barrier` is the age of
/// the running fsync. The time that the client has `waited` counts too, because a log that catches
/// up after a stall runs many short fsyncs in a row.
fn is_delayed_by_card(barrier: Option<Duration>, waited: Duration) -> bool {
    barrier.is_some_and(|barrier| LOCAL_STALL_MAX <= barrier.max(waited))
}

/// The time without any outcome from the leader after which its store counts as stalled.
const LEADER_STALL_MAX: Duration = Duration::from_secs(1);

/// The upper limit for the timeout that a peer can set in a request.
const PEER_TIMEOUT_MAX: Duration = Duration::from_mins(1);

pub(crate) fn peer_timeout(millis: u64) -> Duration {
    Duration::from_millis(millis).min(PEER_TIMEOUT_MAX)
}

impl Node {
    /// Replicates a command, and returns the outcome of applying it. Can be called on any member.
    ///
    /// Waits through changes of leader until the deadline, and applies the command at most once.
    pub async fn propose(
        &self,
        command: Command,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        let class = command.class();
        self.propose_as(command, class, deadline).await
    }

    /// Proposes a command with an urgency that the caller chooses.
    pub async fn propose_as(
        &self,
        command: Command,
        class: Class,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        self.propose_until(command, class, WriteSlot::UNCOUNTED, deadline, deadline).await
    }

    /// Proposes a command, and extends the deadline to `latest` unless the quorum is lost by
    /// then. The command may be waiting for a card, including this node's, or for a new leader.
    pub async fn propose_until(
        &self,
        command: Command,
        class: Class,
        slot: WriteSlot,
        deadline: Instant,
        latest: Instant,
    ) -> Result<Outcome, ProposeError> {
        let _pending = self.counters().proposal();
        let id = self.proposal_id(&command);
        let encoded = command.encode_proposal(class, self.format(), id);
        // A write that waits must not be in memory twice.
        drop(command);
        let encoded = LogCommand::check(encoded, self.wal())?;

        let latest = latest.max(deadline);
        let proposal = Proposal { id, encoded, slot, latest, entered: AtomicBool::default() };
        let result = self.propose_by(&proposal, deadline).await;
        if result.is_ok() {
            proposal.slot.release();
        }
        self.counters().proposed(&result);
        result
    }

    fn proposal_id(&self, command: &Command) -> ProposalId {
        if is_planted(Mutant::EqualRequestTakenForOwn) {
            let hasher = BuildHasherDefault::<DefaultHasher>::default();
            return ProposalId::new(hasher.hash_one(command.encode().bytes()));
        }
        self.own_proposals().next_id()
    }

    async fn propose_by(
        &self,
        proposal: &Proposal,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        let Proposal { entered, latest, .. } = proposal;
        let mut attempts = std::pin::pin!(self.propose_until_applied(proposal));
        let mut ended = tokio::time::timeout_at(deadline.into(), &mut attempts).await;
        let has_quorum = || self.watch_quorum_loss().borrow().is_none();
        if ended.is_err() && deadline < *latest && has_quorum() {
            ended = tokio::time::timeout_at((*latest).into(), attempts).await;
        }
        match ended {
            Ok(result) => result,
            Err(_elapsed) if entered.load(Relaxed) => Err(ProposeError::TimedOut),
            Err(_elapsed) if self.check_backlog().is_err() => Err(ProposeError::TooManyRequests),
            Err(_elapsed) => Err(ProposeError::NoLeader),
        }
    }

    /// Returns whether this node is fenced and the command is a Kubernetes write.
    fn is_blocked_by_own_fence(&self, encoded: &Encoded) -> bool {
        self.is_fenced(self.id()) && fence::is_kubernetes_write(encoded)
    }

    /// Waits until this node's log can take a command from `member`, and returns whether the
    /// command may enter it. The fence is checked last, because it may be set during the wait.
    pub(crate) async fn may_append(&self, member: NodeId, encoded: &Encoded) -> bool {
        self.wait_for_log_capacity(encoded).await
            && !self.is_blocked_by_fence(member, encoded).await
    }

    /// Retries a proposal until it is applied or fails.
    async fn propose_until_applied(&self, proposal: &Proposal) -> Result<Outcome, ProposeError> {
        self.wait_backlog().await?;

        let mut locator = LeaderLocator::new(self.watch_status());
        loop {
            let resolved = match locator.target() {
                Some(leader) if !self.is_blocked_by_own_fence(&proposal.encoded) => {
                    self.propose_to(&leader, proposal).await?
                }
                Some(_) | None => Resolved::NotApplied(None),
            };
            let named = match resolved {
                Resolved::Applied(outcome) => return Ok(outcome),
                Resolved::NotApplied(named) => named,
            };

            proposal.entered.store(false, Relaxed);
            if !locator.missed_among(self.counters().pending_proposals(), named).await {
                return Err(ProposeError::Stopped);
            }
            // After a freeze of this process, a timeout polls its future once more.
            if tokio::time::Instant::now().into_std() >= proposal.latest {
                return Err(ProposeError::NoLeader);
            }
        }
    }

    /// Makes one attempt, and waits for the leader's response or for this node's own finding.
    async fn propose_to(
        &self,
        leader: &Target,
        proposal: &Proposal,
    ) -> Result<Resolved, ProposeError> {
        let binding = self.relay().binding(leader.leadership());
        let Some(mut registration) = self.own_proposals().register(proposal.id, binding) else {
            return Ok(Resolved::NotApplied(None));
        };

        proposal.entered.store(true, Relaxed);
        let mut sending = std::pin::pin!(self.send_to(leader, binding, proposal));
        let attempt = tokio::select! {
            biased;
            Some(finding) = registration.finding() => {
                if finding != Finding::NeverApplied
                    && let Some(Attempt::Done(accepted)) = self.while_responding(leader, sending).await
                {
                    return Ok(Resolved::Applied(accepted.outcome));
                }
                return Ok(self.resolve(finding));
            }
            attempt = &mut sending => attempt,
        };

        match attempt {
            Attempt::Done(Accepted { outcome, index }) => {
                drop(registration);
                self.wait_applied_or_stalled(index).await?;
                Ok(Resolved::Applied(outcome))
            }
            Attempt::NotEntered(named) => Ok(Resolved::NotApplied(named)),
            Attempt::Failed(error) => Err(error),
            Attempt::Unanswered => {
                // The rare case must not enlarge the future of every write.
                let finding = Box::pin(self.wait_for_finding(registration, binding)).await?;
                Ok(self.resolve(finding))
            }
        }
    }

    async fn send_to(&self, leader: &Target, binding: Leadership, proposal: &Proposal) -> Attempt {
        let Proposal { encoded, slot, .. } = proposal;
        if leader.id != self.id() {
            let command = encoded.bytes().clone();
            let attempt =
                classify(self.relay().send_command(leader, binding, command, slot.clone()).await);
            let has_new_binding = || self.relay().binding(leader.leadership()) != binding;
            if attempt == Attempt::NotEntered(None) && has_new_binding() {
                // Naming the leader makes the next attempt start at once.
                return Attempt::NotEntered(Some(leader.id));
            }
            return attempt;
        }
        if !self.may_append(self.id(), encoded).await {
            return Attempt::NotEntered(None);
        }
        self.append_locally(encoded, Some(leader.leadership().term), slot.clone()).await
    }

    /// Waits for the response to a command that this node has already applied, unless the leader
    /// changes or its store stalls. Clients that did not wait for a leader with a slow store would
    /// overload it, so the wait lasts as long as the outcomes of other commands keep arriving.
    async fn while_responding(
        &self,
        leader: &Target,
        response: impl Future<Output = Attempt>,
    ) -> Option<Attempt> {
        let Leadership { term, leader } = leader.leadership();
        let mut status = self.watch_status();
        tokio::select! {
            biased;
            attempt = response => Some(attempt),
            _ = status.wait_for(|now| (now.term, now.leader) != (term, Some(leader))) => None,
            // Only the leader's response proves that it enforces a fence that precedes this write.
            () = self.relay().no_outcome_for(LEADER_STALL_MAX), if self.fences().is_empty() => None,
        }
    }

    /// Counts and accepts the finding for a proposal that has lost its leader or its response.
    fn resolve(&self, finding: Finding) -> Resolved {
        self.counters().interrupted(&finding);
        match finding {
            Finding::Applied(outcome) => Resolved::Applied(outcome),
            Finding::NeverApplied => Resolved::NotApplied(None),
        }
    }

    /// Proposes a command only if this node is the leader of exactly this term, and never forwards
    /// it. Otherwise returns `NoLeader` without having written anything. This is for decisions that
    /// only the leader of that term may make, such as the expiry of a lease.
    pub async fn propose_in_term(
        &self,
        command: Command,
        class: Class,
        term: Term,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        self.check_backlog()?;
        let _pending = self.counters().proposal();
        let encoded = LogCommand::check(command.encode_as(class, self.format()), self.wal())?;
        let mut entered = false;
        let attempts = self.propose_here(&encoded, Some(term), &mut entered);
        let result = match tokio::time::timeout_at(deadline.into(), attempts).await {
            Ok(result) => result.map(|accepted| accepted.outcome),
            Err(_elapsed) if entered => Err(ProposeError::TimedOut),
            Err(_elapsed) => Err(ProposeError::NoLeader),
        };
        self.counters().proposed(&result);
        result
    }

    /// Retries a proposal on this node's own log for as long as the node is the leader, and in
    /// `term` if one is given.
    async fn propose_here(
        &self,
        encoded: &LogCommand,
        term: Option<Term>,
        entered: &mut bool,
    ) -> Result<Accepted, ProposeError> {
        loop {
            *entered = true;
            let attempt = self.append_locally(encoded, term, WriteSlot::UNCOUNTED).await;
            match attempt {
                Attempt::Done(accepted) => return Ok(accepted),
                Attempt::Unanswered => return Err(ProposeError::LeaderChanged),
                Attempt::Failed(error) => return Err(error),
                Attempt::NotEntered(_) => *entered = false,
            }
            // A leadership transfer is in progress. The local openraft may not learn its result
            // while this node's card hangs.
            if self.proposal_lock().try_read().is_err() {
                return Err(ProposeError::NoLeader);
            }
            if !self.leads(term).await? {
                return Err(ProposeError::NoLeader);
            }
            // This node is still the leader, but has had no recent response from a quorum.
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Returns whether this node is currently the leader, and in `term` if one is given.
    pub(crate) async fn leads(&self, term: Option<Term>) -> Result<bool, ProposeError> {
        let id = self.id();
        let query = self.raft().with_raft_state(move |state| {
            let vote = types::vote(state.vote_ref());
            let leads = state.server_state == openraft::ServerState::Leader && vote.node == id;
            leads && term.is_none_or(|term| vote.term == term)
        });
        query.await.map_err(|_fatal| ProposeError::Stopped)
    }

    /// Makes one attempt to append a command to this node's own log.
    async fn append_locally(
        &self,
        encoded: &LogCommand,
        term: Option<Term>,
        slot: WriteSlot,
    ) -> Attempt {
        let Ok(_inside) = self.proposal_lock().try_read() else { return Attempt::NotEntered(None) };
        let (waiter, response) = oneshot::channel();
        let mut write = self.raft().write(encoded.clone()).responder(Waiter::Alone(waiter, slot));
        if let Some(term) = term {
            write = write.with_leader(types::leadership(term, self.id()));
        }
        if write.await.is_err() {
            return Attempt::Failed(ProposeError::Stopped);
        }
        match response.await.map(Attempt::of) {
            // openraft names this node itself if it is the leader but cannot currently confirm
            // that.
            Ok(Attempt::NotEntered(named)) => {
                Attempt::NotEntered(named.filter(|named| *named != self.id()))
            }
            Ok(attempt) => attempt,
            Err(_closed) => Attempt::Failed(ProposeError::Stopped),
        }
    }

    /// Waits until this node has applied nearly all committed entries. A node with a slow card
    /// thereby slows down the clients that write through it. Rejecting their requests, as etcd
    /// does, would make them fail although the cluster is healthy.
    pub(crate) async fn wait_backlog(&self) -> Result<(), ProposeError> {
        let mut applied = self.counters().applied.subscribe();
        while self.check_backlog().is_err() {
            applied.changed().await.map_err(|_closed| ProposeError::Stopped)?;
        }
        Ok(())
    }

    fn check_backlog(&self) -> Result<(), ProposeError> {
        if limits::APPLY_BACKLOG_MAX < self.backlog() {
            return Err(ProposeError::TooManyRequests);
        }
        Ok(())
    }

    /// Waits until the local store has applied the entry, so that a client can read its own write
    /// on this node, but returns early if this node's card is stalled.
    ///
    /// A follower with a stalled log stops receiving entries, and one with a stalled store applies
    /// none. Returning early is safe, because the write is durable on a quorum.
    async fn wait_applied_or_stalled(&self, index: LogIndex) -> Result<(), ProposeError> {
        if index <= *self.counters().applied.borrow() {
            return Ok(());
        }

        let mut applied = std::pin::pin!(self.wait_applied(index));
        let clock = &self.env().clock;
        let begin = clock.now();
        while !is_delayed_by_card(self.wal().stalled_for(), clock.now() - begin) {
            if let Ok(result) = tokio::time::timeout(LOCAL_STALL_POLL, &mut applied).await {
                return result;
            }
            if self.store().waits_for_card() {
                break;
            }
        }
        Ok(())
    }

    /// Waits until the local store has applied the entry at `index`.
    pub(crate) async fn wait_applied(&self, index: LogIndex) -> Result<(), ProposeError> {
        let mut applied = self.counters().applied.subscribe();
        let reached = applied.wait_for(|applied| index <= *applied).await;
        reached.map(drop).map_err(|_closed| ProposeError::Stopped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::types::Revision;
    use k3s_server_store::apply::Refusal;

    fn refused(refused: Refused) -> Result<wire::Proposed, CallError> {
        Err(CallError::Refused(refused))
    }

    fn reply(result: Option<WireResult>) -> Result<wire::Proposed, CallError> {
        Ok(wire::Proposed { result, index: 7, ..Default::default() })
    }

    fn not_entered(leader: u64) -> Result<wire::Proposed, CallError> {
        let result = Some(WireResult::Failure(ProposeFailure::NotEntered.into()));
        Ok(wire::Proposed { result, leader, ..Default::default() })
    }

    #[test]
    fn only_a_command_that_certainly_entered_no_log_is_retried() {
        let other = Some(NodeId::new(9));
        let text = String::new;
        for (response, leader) in [
            (Err(CallError::Unreachable(text())), None),
            (refused(Refused::NotLeader(other)), other),
            (refused(Refused::NotLeader(None)), None),
            (refused(Refused::NotReady(text())), None),
            (refused(Refused::Busy), None),
            (refused(Refused::NotAMember), None),
            (reply(Some(WireResult::Failure(ProposeFailure::TooManyRequests.into()))), None),
            (not_entered(0), None),
            (not_entered(9), other),
        ] {
            assert_eq!(classify(response.clone()), Attempt::NotEntered(leader), "{response:?}");
        }
        for response in [
            Err(CallError::Interrupted(text())),
            reply(None),
            reply(Some(WireResult::Failure(99))),
            reply(Some(WireResult::Failure(ProposeFailure::Stopped.into()))),
            reply(Some(WireResult::Failure(ProposeFailure::LeaderChanged.into()))),
        ] {
            assert_eq!(classify(response.clone()), Attempt::Unanswered, "{response:?}");
        }
    }

    #[test]
    fn client_gets_an_early_response_only_if_the_card_is_stalled() {
        let short = LOCAL_STALL_MAX / 2;
        assert!(is_delayed_by_card(Some(LOCAL_STALL_MAX), Duration::ZERO));
        assert!(is_delayed_by_card(Some(short), LOCAL_STALL_MAX));
        assert!(!is_delayed_by_card(Some(short), short));
        assert!(!is_delayed_by_card(None, 100 * LOCAL_STALL_MAX));
    }

    #[test]
    fn outcome_includes_its_log_index() {
        let outcome = Outcome { revision: Revision::new(3), reply: Err(Refusal::NoSpace) };
        let response = reply(Some(WireResult::Outcome(outcome::to_wire(outcome.clone()).unwrap())));
        let accepted = Accepted { outcome, index: LogIndex::new(7) };
        assert_eq!(classify(response), Attempt::Done(accepted));
    }
}
