//! Runs the leader's periodic tasks. Once a second, the leader probes the members, lets
//! [`super::leader_tasks`] decide what to do, and does it.
//!
//! The loop runs on every node, but performs leader tasks only on the leader. On every node it
//! warns about an even number of voters and detects the loss of the quorum
//! ([`super::quorum_loss`]). The loop holds a weak reference to the node, and ends when the node is
//! dropped.
//!
//! Membership changes themselves are implemented in `change`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::leader_tasks::{LeaderTask, LeaderTasks, Peer, View, is_backed, successor};
use super::quorum_loss::LeaderPresence;
use crate::change::{Change, ChangeError, RetirementReason, Roster};
use crate::node::Shared;
use crate::quorum::majority;
use crate::storage::free_space::Health;
use crate::{Node, ProposeError, Role, Status};
use k3s_server_base::env::Clock;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::proto::node::{ClusterChange, NodeRecord, RaiseFormat, cluster_change};
use k3s_server_base::types::{NodeId, Term};
use k3s_server_base::{announce, versions};
use k3s_server_store::command::Command;

/// The interval at which the leader checks for pending tasks.
const TICK: Duration = Duration::from_secs(1);

/// The timeout of one leader task.
const TASK_TIMEOUT: Duration = Duration::from_secs(10);

/// The time that a stopping leader waits for its successor.
const SHUTDOWN_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for transferring leadership to a named successor.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// The time that accepted proposals get to finish before a leadership transfer.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs the periodic checks and the leader's tasks until the node is dropped.
pub(crate) async fn run(node: Weak<Shared>, clock: Arc<dyn Clock>, learner_silent_max: Duration) {
    let mut tasks = (Term::default(), LeaderTasks::new(learner_silent_max));
    let mut warned = None;
    loop {
        clock.sleep(TICK).await;
        let Some(shared) = node.upgrade() else { return };
        let node = Node::of(shared);
        let status = node.status();
        warn_of_even_voters(&status, &mut warned);
        if status.role != Role::Leader {
            node.wal().set_backed(false);
            node.check_leader_contact(&status).await;
            continue;
        }
        if tasks.0 != status.term {
            tasks = (status.term, LeaderTasks::new(learner_silent_max));
        }
        node.run_leader_tasks(&mut tasks.1).await;
    }
}

/// Logs a warning, once for each count, if the number of voters is even. Such a cluster tolerates
/// no more failures than it would with one voter fewer, and has one more card that can fail.
fn warn_of_even_voters(status: &Status, warned: &mut Option<usize>) {
    let voters = status.voters();
    if !status.has_even_voters() {
        *warned = None;
        return;
    }
    if warned.replace(voters) != Some(voters) {
        let tolerated = voters.div_ceil(2) - 1;
        announce!(
            EventId::EvenVoters,
            { fields::COUNT } = voters,
            "the cluster has an even number of voters ({voters}): it tolerates the loss of \
             {tolerated}, the same as with {}",
            voters - 1
        );
    }
}

/// Returns the newest data format that all members can read, if it is newer than the current format
/// `now`. A member that has not started yet has announced no format, and counts as supporting only
/// the first one.
fn format_due(now: u32, members: &BTreeSet<NodeId>, known: &[(NodeId, NodeRecord)]) -> Option<u32> {
    let reads = |id: &NodeId| {
        let record = known.iter().find(|(known, _)| known == id);
        record.map_or(versions::FORMAT_FIRST, |(_, record)| versions::announced(record.format))
    };
    // This leader's own release may be older than those of all other members.
    let newest = members.iter().map(reads).min()?.min(versions::own().format);
    Some(newest).filter(|newest| now < *newest)
}

impl Node {
    /// Probes the members and returns those that respond, including this node. Returns an empty set
    /// if this node is not the leader.
    pub async fn alive(&self) -> BTreeSet<NodeId> {
        let Ok(roster) = self.roster().await else { return BTreeSet::new() };
        let mut alive: BTreeSet<NodeId> = self.probe(&roster).await.into_keys().collect();
        alive.insert(self.id());
        alive
    }

    async fn run_leader_tasks(&self, tasks: &mut LeaderTasks) {
        let Ok(roster) = self.roster().await else { return };
        let alive = self.probe(&roster).await;
        self.check_links_of_leader(&roster, &alive);
        if self.resign_if_cut_off(&roster, &alive).await {
            return;
        }
        if !roster.settled {
            self.wal().set_backed(false);
            self.update_quorum_state(&roster, &alive);
            return;
        }
        let view = match self.view_of(&roster, &alive) {
            Ok(view) => view,
            Err(error) => {
                tracing::warn!(%error, "the leader failed to read the node records from the store");
                return;
            }
        };
        self.update_free_space(&roster, &view);
        self.update_quorum_state(&roster, &alive);
        self.wal().set_backed(is_backed(&view));
        for task in tasks.decide(self.env().clock.now(), &view) {
            match tokio::time::timeout(TASK_TIMEOUT, self.run_task(task, &roster)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    tracing::debug!(
                        duty = ?task,
                        %error,
                        "a leader task failed and will be retried"
                    );
                }
                Err(_elapsed) => {
                    tracing::debug!(
                        duty = ?task,
                        "a leader task timed out after {} s",
                        TASK_TIMEOUT.as_secs()
                    );
                }
            }
        }
    }

    /// Records whether a quorum of the voters responds and has free space.
    fn update_free_space(&self, roster: &Roster, view: &View) {
        let responding = view.peers.iter().filter(|peer| peer.stalled.is_some());
        let with_space = responding.filter(|peer| !peer.full).map(|peer| peer.id);
        let others: BTreeSet<NodeId> = with_space.collect();

        let voters = roster.voters();
        let others = voters.intersection(&others).count();
        let all = others + usize::from(!view.full && voters.contains(&self.id()));
        let needed = majority(voters.len());
        if others >= needed {
            self.space_reports().note_quorum_of_others(self.env().clock.now());
        } else if all >= needed {
            self.space_reports().note_quorum(self.env().clock.now());
        }
    }

    /// Updates the detection of quorum loss. A voter that receives no entries counts as missing,
    /// because it cannot acknowledge writes any more than a voter that is down.
    fn update_quorum_state(&self, roster: &Roster, alive: &BTreeMap<NodeId, Health>) {
        let responding = alive.keys().copied().filter(|id| !self.loses_entries_to(*id)).collect();
        self.record_probe(&roster.voters(), &responding, LeaderPresence::Present);
    }

    /// Collects the cluster view from which the leader's tasks are decided.
    async fn view(&self, roster: &Roster) -> Result<View, k3s_server_store::mvcc::StoreError> {
        self.view_of(roster, &self.probe(roster).await)
    }

    fn view_of(
        &self,
        roster: &Roster,
        alive: &BTreeMap<NodeId, Health>,
    ) -> Result<View, k3s_server_store::mvcc::StoreError> {
        let matched = self.matched();
        let others = roster.members.iter().filter(|member| member.id != self.id());
        let peers = others.map(|member| Peer {
            id: member.id,
            learner: member.learner,
            replaces: member.replaces,
            matched: matched.get(&member.id).copied(),
            stalled: alive.get(&member.id).map(|health| health.stalled),
            full: alive.get(&member.id).is_some_and(|health| health.full),
            stopping: alive.get(&member.id).is_some_and(|health| health.stopping),
        });
        let members: BTreeSet<NodeId> = roster.members.iter().map(|member| member.id).collect();
        // Use the cached node records and not the store, so that a leader whose card hangs can
        // still transfer leadership.
        let known = self.known().all()?;
        let is_member = |id: &NodeId| members.contains(id);
        let ids = |wanted: fn(bool, bool) -> bool| -> BTreeSet<NodeId> {
            let found = known.iter().filter(|(id, record)| wanted(is_member(id), record.retired));
            found.map(|(id, _)| *id).collect()
        };
        Ok(View {
            last_index: roster.last_index,
            stalled: self.wal().stalled_for().unwrap_or_default(),
            waiting_bytes: self.wal().waiting_bytes(),
            full: self.is_full(),
            joint: roster.joint,
            peers: peers.collect(),
            unretired: ids(|member, retired| !member && !retired),
            retired_members: ids(|member, retired| member && retired),
            format_due: format_due(self.format(), &members, &known),
        })
    }

    pub(crate) async fn run_task(
        &self,
        task: LeaderTask,
        roster: &Roster,
    ) -> Result<(), ChangeError> {
        match task {
            LeaderTask::FinishChange => self.finish_change(roster).await,
            LeaderTask::HandOver(to) => {
                self.hand_over(to, roster).await?;
                let stalled = self.wal().stalled_for().unwrap_or_default();
                let millis = u64::try_from(stalled.as_millis()).unwrap_or(u64::MAX);
                announce!(
                    EventId::LeaderHandedOver,
                    { fields::PEER } = %roster.name(to),
                    { fields::MILLIS } = millis,
                    "transferred leadership to {}, because a write to this server's card has \
                     been stalled for {} s",
                    roster.name(to),
                    stalled.as_secs()
                );
                Ok(())
            }
            LeaderTask::Promote(id) => self.change_in_background_task(Change::Promote(id)).await,
            LeaderTask::Replace { old, new } => {
                self.change_in_background_task(Change::Replace { old, new }).await
            }
            LeaderTask::GiveUp(id, idle) => {
                self.change_in_background_task(Change::Remove(id, RetirementReason::GivenUp))
                    .await?;
                announce!(
                    EventId::LearnerGivenUp,
                    { fields::PEER } = %roster.name(id),
                    "removed the joining server {}, because it made no progress for {} s",
                    roster.name(id),
                    idle.as_secs()
                );
                Ok(())
            }
            LeaderTask::Retire(id) => self.retire(id, roster.retirement_reason(id)).await,
            LeaderTask::Evict(id) => {
                self.change_in_background_task(Change::Remove(id, RetirementReason::Removed)).await
            }
            LeaderTask::RaiseFormat(format) => self.raise_format(format).await,
        }
    }

    /// Proposes to raise the cluster's data format, unless the format is on hold. Applying the
    /// entry checks again that every member can read the format.
    async fn raise_format(&self, format: u32) -> Result<(), ChangeError> {
        // The hold was written before the last member announced the format, so a state that
        // contains the announcement also contains the hold. The hold is not part of the cluster
        // view, because building the view must not wait for the card.
        let key = versions::FORMAT_HOLD_KEY.as_bytes();
        let hold = self.store().read().and_then(|view| view.get(key, None));
        if hold.map_err(|_store| ChangeError::Stopped)?.is_some() {
            return Ok(());
        }
        let release = versions::own().name.to_owned();
        let raise = cluster_change::Change::RaiseFormat(RaiseFormat { format, release });
        let command = Command::Cluster(ClusterChange { change: Some(raise) });
        let deadline = self.env().clock.now() + TASK_TIMEOUT;
        let proposed = self.propose(command, deadline).await;
        proposed.map(drop).map_err(|error| match error {
            ProposeError::TimedOut => ChangeError::TimedOut,
            ProposeError::NoLeader | ProposeError::LeaderChanged => ChangeError::NoLeader,
            ProposeError::TooManyRequests => ChangeError::Busy,
            ProposeError::Stopped => ChangeError::Stopped,
            ProposeError::TooLarge { .. } | ProposeError::Undecodable(_) => ChangeError::TooLarge,
        })
    }

    /// Transfers leadership from this node to `to`, and returns once another node is the leader.
    ///
    /// openraft stops accepting writes as soon as a transfer is triggered, whether or not the
    /// target takes over. The transfer is therefore triggered only if the target responds and has
    /// caught up.
    pub(crate) async fn hand_over(&self, to: NodeId, roster: &Roster) -> Result<(), ChangeError> {
        if to == self.id() {
            return Ok(());
        }
        if !roster.voters().contains(&to) {
            return Err(ChangeError::NotFound);
        }
        let view = self.view(roster).await.map_err(|_store| ChangeError::Stopped)?;
        self.hand_over_with_view(to, &view).await
    }

    /// Transfers leadership based on an existing cluster view. The view is reused because
    /// collecting one takes a second if a member does not respond.
    async fn hand_over_with_view(&self, to: NodeId, view: &View) -> Result<(), ChangeError> {
        let able = |peer: &Peer| peer.id == to && peer.can_lead(view.last_index);
        if !view.peers.iter().any(able) {
            return Err(ChangeError::NotReady);
        }
        // New commands wait for the next leader, while this node completes those that it has
        // accepted. The lock blocks new commands from its first poll until this function returns,
        // even if waiting for the accepted commands times out.
        let mut closing = std::pin::pin!(self.proposal_lock().write());
        let _closed = tokio::time::timeout(DRAIN_TIMEOUT, &mut closing).await;
        let mut status = self.watch_status();
        let triggered = self.raft().trigger().transfer_leader(to.get()).await;
        triggered.map_err(|_fatal| ChangeError::Stopped)?;
        let me = self.id();
        let taken = status.wait_for(|status| status.leader.is_some_and(|leader| leader != me));
        match tokio::time::timeout(TRANSFER_TIMEOUT, taken).await {
            Ok(Ok(status)) if status.leader == Some(to) => Ok(()),
            // A different node won the election. The caller retries with that leader.
            Ok(Ok(_)) => Err(ChangeError::NoLeader),
            Ok(Err(_closed)) => Err(ChangeError::Stopped),
            Err(_elapsed) => Err(ChangeError::TimedOut),
        }
    }

    /// Transfers leadership to the most suitable other voter.
    pub(crate) async fn transfer_to_best_successor(
        &self,
        roster: &Roster,
    ) -> Result<(), ChangeError> {
        let view = self.view(roster).await.map_err(|_store| ChangeError::Stopped)?;
        let to = successor(&view).ok_or(ChangeError::NotReady)?;
        self.hand_over_with_view(to, &view).await
    }

    /// Sets whether this node is about to stop. A leader does not transfer leadership to such a
    /// node.
    pub fn set_stopping(&self, stops: bool) {
        self.stopping().store(stops, Relaxed);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping().load(Relaxed)
    }

    /// Transfers leadership to another voter before this node stops, if possible, so that the
    /// followers need not wait for an election timeout.
    pub async fn leave_leadership(&self) {
        let leave = async {
            if let Ok(roster) = self.roster().await
                && 1 < roster.voters().len()
            {
                let left = self.transfer_to_best_successor(&roster).await;
                tracing::debug!(?left, "attempted to transfer leadership before stopping");
            }
        };
        // If the transfer times out, the other voters elect a leader as usual.
        let _elapsed = tokio::time::timeout(SHUTDOWN_TRANSFER_TIMEOUT, leave).await;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use tokio::sync::RwLock;

    /// `hand_over` relies on this behaviour of the lock that counts the proposals in progress.
    #[test]
    fn pending_write_lock_blocks_readers_until_it_is_dropped() {
        let proposal_lock = RwLock::new(());
        let inside = proposal_lock.try_read().unwrap();
        {
            let mut closing = pin!(proposal_lock.write());
            assert!(closing.as_mut().now_or_never().is_none(), "a reader still holds the lock");
            assert!(proposal_lock.try_read().is_err());
            drop(inside);
            assert!(closing.as_mut().now_or_never().is_some());
        }
        assert!(proposal_lock.try_read().is_ok(), "readers are admitted again");
    }
}
