//! The leader's side of a membership change. The leader checks the plan against the members that
//! currently respond, and then proposes it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use openraft::{ChangeMembers, ServerState};
use prost::Message;

use super::plan::{Change, ChangeError, Plan, Roster, leaving, plan};
use super::wire::{decode_change, reply};
use crate::Node;
use crate::quorum::QuorumNumbers;
use crate::replication::wire::{ProbeFlags, decode_following_reply, encode_following};
use crate::requests::forward::peer_timeout;
use crate::storage::free_space::Health;
use crate::transport::{Method, Refused};
use crate::types::{self, Contact, TypeConfig};
use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::limits::PEER_TIMEOUT;
use k3s_server_base::proto::node as wire;
use k3s_server_base::proto::node::cluster_change;
use k3s_server_base::types::{LogIndex, NodeId};
use k3s_server_store::command::Command;

/// The number of entries by which a learner may lag and still be promoted. They arrive during the
/// promotion.
pub(crate) const LAG_MAX: u64 = 256;

/// The time for which a liveness probe waits. A later response counts for the next probe.
pub(crate) const PROBE: Duration = Duration::from_secs(1);

/// The delay before a change is retried because another change was in progress.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The timeout for recording that a node has left. The leader's periodic tasks retry it.
const RETIRE_TIMEOUT: Duration = Duration::from_secs(10);

type Changed<T> = Result<T, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>;

fn outcome<T>(result: Changed<T>) -> Result<(), ChangeError> {
    match result {
        Ok(_) => Ok(()),
        Err(RaftError::Fatal(_)) => Err(ChangeError::Stopped),
        Err(RaftError::APIError(error)) => Err(match error {
            ClientWriteError::ForwardToLeader(_) => ChangeError::NoLeader,
            ClientWriteError::LogEntryDiscarded(_) => ChangeError::TimedOut,
            ClientWriteError::PreconditionFailed(_) => ChangeError::Busy,
            ClientWriteError::ChangeMembershipError(change) => match change {
                ChangeMembershipError::EmptyMembership(_) => {
                    ChangeError::QuorumLost(QuorumNumbers::default())
                }
                ChangeMembershipError::LearnerNotFound(_) => ChangeError::NotFound,
                ChangeMembershipError::InProgress(_)
                | ChangeMembershipError::UnsupportedMembershipTransition(_)
                | ChangeMembershipError::UncommittedLeaderLog(_)
                | ChangeMembershipError::NodeMetadataChanged(_) => ChangeError::Busy,
                error @ (ChangeMembershipError::UnprovenReadWriteIntersection(_)
                | ChangeMembershipError::WriteVoterWithoutReceiveLogs(_)
                | ChangeMembershipError::UserDefined(_)) => {
                    unreachable!("a membership with majority quorums was rejected: {error}")
                }
            },
        }),
    }
}

impl Node {
    /// Handles a [`Method::ChangeMembers`] request.
    pub(crate) async fn handle_change_members(&self, request: Bytes) -> Result<Bytes, Refused> {
        let request = wire::ChangeMembersRequest::decode(request)
            .map_err(|error| Refused::Malformed(error.to_string()))?;
        let change = request.change.map(decode_change);
        let change = change.ok_or_else(|| {
            Refused::Malformed("the request contains no membership change".to_owned())
        })?;
        let timeout = peer_timeout(request.timeout_millis);
        let done = async {
            loop {
                match self.change_in_background_task(change.clone()).await {
                    Err(ChangeError::Busy) => tokio::time::sleep(RETRY_DELAY).await,
                    result => return result,
                }
            }
        };
        let result =
            tokio::time::timeout(timeout, done).await.unwrap_or(Err(ChangeError::TimedOut));
        if result == Err(ChangeError::NoLeader) {
            return Err(Refused::NotLeader(self.status().leader));
        }
        Ok(reply(result).encode_to_vec().into())
    }

    /// Makes a change in a separate task, which continues if the caller is cancelled. Otherwise the
    /// change could remain half done until a leader completes it.
    pub(crate) async fn change_in_background_task(
        &self,
        change: Change,
    ) -> Result<(), ChangeError> {
        let node = self.clone();
        let made = tokio::spawn(async move { node.change_as_leader(&change).await });
        made.await.unwrap_or(Err(ChangeError::Stopped))
    }

    /// Checks and proposes a change on this node, which must be the leader.
    async fn change_as_leader(&self, change: &Change) -> Result<(), ChangeError> {
        let roster = self.roster().await?;
        if let Change::TransferLeader(to) = change {
            return self.hand_over(*to, &roster).await;
        }
        if !roster.settled {
            return Err(ChangeError::Busy);
        }
        if roster.joint {
            self.finish_change(&roster).await?;
            return Err(ChangeError::Busy);
        }
        let Some(plan) = plan(change, &roster)? else { return Ok(()) };
        self.check(&plan, &roster).await?;
        let leaves = plan.retires.as_ref().is_some_and(|(leaving, _)| *leaving == self.id());
        // Prefer that another leader removes this node, because that leader remains a member and
        // can record the retirement.
        if leaves && self.transfer_to_best_successor(&roster).await.is_ok() {
            return Err(ChangeError::NoLeader);
        }
        let (first, then) = plan.retires.into_iter().partition(|_| plan.retires_first);
        self.retire_all(first).await?;
        self.propose_members(plan.change, &roster).await?;
        announce!(EventId::MembersChanged, "members changed: {}", plan.description);
        // If this fails, the leader's periodic tasks record the retirement later.
        drop(self.retire_all(then).await);
        Ok(())
    }

    /// Checks a plan against replication progress and reachability.
    async fn check(&self, plan: &Plan, roster: &Roster) -> Result<(), ChangeError> {
        if let Some(id) = plan.ready {
            let matched = self.matched().get(&id).copied();
            if matched.is_none_or(|matched| matched.get() + LAG_MAX < roster.last_index.get()) {
                return Err(ChangeError::NotReady);
            }
        }
        let Some(after) = &plan.voters else { return Ok(()) };
        let alive: BTreeSet<NodeId> = self.probe(roster).await.into_keys().collect();
        if plan.ready.is_some_and(|id| !alive.contains(&id)) {
            return Err(ChangeError::NotReady);
        }
        let numbers = QuorumNumbers::of(plan.description.clone(), &roster.voters(), after, &alive);
        if !numbers.keeps_quorum() {
            announce!(
                EventId::ChangeRefused,
                { fields::REASON } = %numbers,
                "refused a membership change that would lose the quorum: {numbers}"
            );
            return Err(ChangeError::QuorumLost(numbers));
        }
        Ok(())
    }

    async fn propose_members(
        &self,
        change: ChangeMembers<u64, Contact>,
        roster: &Roster,
    ) -> Result<(), ChangeError> {
        let preconditions = [
            Precondition::LastMembershipLogId { last_membership_log_id: roster.log_id },
            Precondition::CommittedLeaderId {
                committed_leader_id: types::leadership(roster.vote.term, roster.vote.node),
            },
        ];
        outcome(self.raft().change_membership_if(change, false, preconditions).await)
    }

    /// Takes the second step of a change whose first step is committed, and records the nodes that
    /// leave with it.
    pub(crate) async fn finish_change(&self, roster: &Roster) -> Result<(), ChangeError> {
        self.propose_members(ChangeMembers::AddVoterIds(BTreeSet::new()), roster).await?;
        for id in &roster.leaving {
            // If this fails, the leader's periodic tasks record the retirement later.
            drop(self.retire(*id, roster.retirement_reason(*id)).await);
        }
        Ok(())
    }

    /// Records each of the nodes as retired, with its reason.
    async fn retire_all(&self, leaving: Vec<(NodeId, String)>) -> Result<(), ChangeError> {
        for (id, reason) in leaving {
            self.retire(id, reason).await?;
        }
        Ok(())
    }

    pub(crate) async fn retire(&self, id: NodeId, reason: String) -> Result<(), ChangeError> {
        let retire = cluster_change::Change::Retire(wire::Retire { node: id.get(), reason });
        let command = Command::Cluster(wire::ClusterChange { change: Some(retire) });
        let written = self.propose(command, self.env().clock.now() + RETIRE_TIMEOUT).await;
        written.map(drop).map_err(|error| {
            tracing::warn!(
                node = %id,
                %error,
                "failed to record a removed member as retired; will retry"
            );
            ChangeError::TimedOut
        })
    }

    /// Returns the current membership. Fails with `NoLeader` if this node is not the leader.
    pub(crate) async fn roster(&self) -> Result<Roster, ChangeError> {
        let id = self.id();
        let query = self.raft().with_raft_state(move |state| {
            let vote = types::vote(state.vote_ref());
            if state.server_state != ServerState::Leader || vote.node != id {
                return None;
            }
            let committed = state.cluster_committed().map(types::log_id);
            let membership = state.membership_state.effective();
            let configs = membership.membership().get_joint_config();
            Some(Roster {
                vote,
                settled: committed
                    .is_some_and(|last| (last.term, last.leader) == (vote.term, vote.node)),
                joint: 1 < configs.len(),
                leaving: leaving(configs),
                members: types::members(membership.membership()),
                last_index: LogIndex::new(state.log_ids.last().map_or(0, openraft::LogId::index)),
                log_id: *membership.log_id(),
            })
        });
        query.await.map_err(|_fatal| ChangeError::Stopped)?.ok_or(ChangeError::NoLeader)
    }

    /// Returns the last index that each other member is known to have durably. Only a leader knows
    /// this.
    pub(crate) fn matched(&self) -> BTreeMap<NodeId, LogIndex> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let known = metrics.replication.iter().flatten();
        known
            .filter_map(|(id, matched)| {
                Some((NodeId::new(*id), LogIndex::new(matched.as_ref()?.index())))
            })
            .collect()
    }

    /// Probes all members as their leader. Returns the health of those that respond, including this
    /// node.
    pub(crate) async fn probe(&self, roster: &Roster) -> BTreeMap<NodeId, Health> {
        self.send_probes(roster, false).await
    }

    /// Notifies the followers that this leader resigns, so that they elect another one.
    pub(crate) async fn announce_resignation(&self, roster: &Roster) {
        self.send_probes(roster, true).await;
    }

    async fn send_probes(&self, roster: &Roster, resigns: bool) -> BTreeMap<NodeId, Health> {
        let flags = ProbeFlags {
            has_space: self.space_reports().has_majority(self.env().clock.now()),
            resigns,
        };
        let request = encode_following(roster.vote, roster.find(self.id()).ok(), flags);
        let others = roster.members.iter().filter(|member| member.id != self.id());
        let responses = others.map(|member| {
            let request = request.clone();
            let call = self.transport().call(member, Method::Following, request, PEER_TIMEOUT);
            async move {
                let response = self.late_probes().wait_for(member.id, PROBE, call).await?.ok()?;
                let (_follows, health) = decode_following_reply(response).ok()?;
                Some((member.id, health))
            }
        });
        let own = (self.id(), self.health());
        join_all(responses).await.into_iter().flatten().chain([own]).collect()
    }
}
