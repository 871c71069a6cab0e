//! A running Raft participant: openraft, the log and the store put together.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt as _;
use openraft::async_runtime::WatchReceiver as _;
use openraft::{ServerState, SnapshotPolicy};
use thiserror::Error;
use tokio::sync::{RwLock, mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::fence::Fences;
use super::leadership::check_quorum::CheckQuorum;
use super::leadership::failover::{Failover, LeaderMonitor};
use super::leadership::lead;
use super::leadership::link_check::LinkCheck;
use super::leadership::quorum_loss::Silences;
use super::leadership::vote_guard::{self, VoteGuard};
use super::replication::delivery::Deliveries;
use super::replication::network::Peers;
use super::replication::notice::Askers;
use super::requests::read::{self, Reader};
use super::requests::relay::Relay;
use super::stats::{Counters, NodeStats};
use super::storage::checkpoint::{self, CheckpointMark, Schedule};
use super::storage::checkpointer::{CheckpointRequest, Checkpointer, bytes_written};
use super::storage::free_space::Room;
use super::storage::log_store::LogStore;
use super::storage::promise::{self, Promise};
use super::storage::state_machine::{Raft, StateMachine};
use super::storage::stored;
use super::transport::{BoxStream, Refused, Transport};
use super::types::{self, StoredMembership, TypeConfig};
use super::{Follow, Member, Role, Status};
use k3s_server_base::env::Env;
use k3s_server_base::limits;
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::types::{ClusterId, LogId, LogIndex, NodeId, Term};
use k3s_server_store::apply::{self, KnownNodes, Operations};
use k3s_server_store::mvcc::{Store, StoreError};
use k3s_server_store::wal::Wal;

/// Timing of the consensus. The defaults tolerate a card that stalls for seconds.
#[derive(Clone, Copy, Debug)]
pub struct NodeOptions {
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// A follower stands for election after a silence of `election_max` and a random time between
    /// both: openraft gives a leader a lease of `election_max` first.
    pub election_min: Duration,
    /// The maximum election timeout. A dead leader is replaced within twice this time, plus one
    /// vote.
    pub election_max: Duration,
    /// A learner that has not answered for so long is given up: [`limits::LEARNER_SILENT_MAX`],
    /// unless a test cannot wait.
    pub learner_silent_max: Duration,
    /// The policy for making the store durable.
    pub checkpoint: checkpoint::CheckpointPolicy,
}

/// The components from which a node is started.
#[allow(missing_debug_implementations, reason = "holds trait objects")]
pub struct NodeParts {
    /// The world.
    pub env: Env,
    pub cluster: ClusterId,
    /// Itself, as its peers shall know it.
    pub member: Member,
    /// The log, open.
    pub wal: Wal,
    /// The state machine's store, open and [settled](Store::settled): the log is purged up to what
    /// it has.
    pub store: Store,
    /// The followers of the store.
    pub followers: Vec<Arc<dyn Follow>>,
    /// The way to other nodes.
    pub transport: Arc<dyn Transport>,
    /// The last entry that others have of those that this node led to.
    pub led_to: Option<LogId>,
}

/// An error starting a Raft node.
#[derive(Debug, Error)]
pub enum StartError {
    /// Timing that contradicts itself.
    #[error("raft timing: {0}")]
    Timing(String),
    /// The log or the store could not be read, or contradict each other.
    #[error("raft storage: {0}")]
    Storage(String),
    /// The store could not be read.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A running Raft participant.
#[derive(Clone)]
pub struct Node {
    shared: Arc<Shared>,
}

pub(crate) struct Shared {
    raft: Raft,
    wal: Wal,
    store: Store,
    known: KnownNodes,
    env: Env,
    id: NodeId,
    status: watch::Receiver<Status>,
    /// Set when the node cannot go on; says why.
    failure: watch::Receiver<Option<String>>,
    fail: watch::Sender<Option<String>>,
    counters: Arc<Counters>,
    mark: Arc<CheckpointMark>,
    transport: Arc<dyn Transport>,
    /// Forwards the writes of this node's clients to the leader.
    relay: Relay,
    askers: Askers,
    deliveries: Deliveries,
    checkpoint_requests: mpsc::UnboundedSender<CheckpointRequest>,
    reads: mpsc::Sender<read::Request>,
    vote_guard: VoteGuard,
    room: Room,
    fences: Fences,
    silences: Silences,
    failover: Failover,
    link_check: LinkCheck,
    /// A reader for each write under way here as the leader; the writer hands over. What is under
    /// way when another one is elected has an unknown outcome.
    offers: Arc<RwLock<()>>,
    /// Whether the node is about to stop.
    stopping: AtomicBool,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("id", &self.shared.id).finish_non_exhaustive()
    }
}

/// openraft's parameters that are not ours to choose at run time.
fn raft_config(
    cluster: ClusterId,
    options: &NodeOptions,
    elects: bool,
) -> Result<openraft::Config, StartError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let election_max = millis(options.election_max);
    openraft::Config {
        cluster_name: cluster.to_string(),
        enable_elect: elects,
        heartbeat_interval: millis(options.heartbeat),
        election_timeout_min: millis(options.election_min),
        election_timeout_max: election_max,
        // A leader that restarts must be elected again. With openraft's default it resumes in the
        // same term and gives the log ids of entries it lost before its own flush to other
        // commands: two members then hold different commands under one log id, for ever.
        enable_leader_restore: Some(is_planted(Mutant::LeaderRestored)),
        // A node that was cut off must not depose a healthy leader when it comes back.
        enable_pre_vote: Some(true),
        // Followers get an entry before the leader's own card has it.
        broadcast_submitted_on_append: Some(true),
        // Ours begins later: see `check_quorum`.
        quorum_loss_probe_interval: None,
        allow_log_reversion: Some(false),
        // Checkpoints are ours to time; the log is purged by bytes, not by entries.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        max_payload_entries: 128,
        // openraft's default channels hold 65,536 messages each: memory a Pi does not have.
        api_channel_size: Some(4096),
        notification_channel_size: Some(4096),
        state_machine_channel_size: Some(1024),
        ..openraft::Config::default()
    }
    .validate()
    .map_err(|error| StartError::Timing(error.to_string()))
}

/// Creates the node's counters from the state before the log is replayed.
fn counters(
    env: &Env,
    options: &NodeOptions,
    wal: &Wal,
    store: &Store,
) -> Result<Counters, StartError> {
    let view = store.read()?;
    let replay_end = wal.hard_state().last.map_or(LogIndex::new(0), |last| last.index.next());
    let counters = Counters::new(Arc::clone(&env.clock), options.election_min, replay_end);
    counters.format.store(apply::format(&view)?.format, Relaxed);
    counters.applied.send_replace(view.applied().map_or(LogIndex::new(0), |id| id.index));
    Ok(counters)
}

impl Node {
    /// Starts taking part. Replays the log into the store before it returns.
    pub async fn start(parts: NodeParts, options: &NodeOptions) -> Result<Self, StartError> {
        let NodeParts { env, cluster, member, wal, store, mut followers, transport, led_to } =
            parts;
        let id = member.id;
        let (applied, end) = store.read().map(|view| (view.applied(), stored::end(&view, &wal)))?;
        let vote_guard = VoteGuard::new(led_to, end);
        let config = Arc::new(raft_config(cluster, options, vote_guard.is_over())?);
        let mark = Arc::new(CheckpointMark::new(applied));
        let counters = Arc::new(counters(&env, options, &wal, &store)?);
        let log_store = LogStore::new(wal.clone(), Arc::clone(&mark));
        let (state, log, fences) = (store.clone(), wal.clone(), Fences::of(&store)?);
        followers.insert(0, Arc::new(fences.clone()));
        let machine = StateMachine::new(state, log, mark.clone(), followers, counters.clone());
        let silent_max = limits::leader_silent_max(options.election_max);
        let check_quorum = CheckQuorum::new(silent_max);
        let peers = Peers::new(Arc::clone(&transport), id, counters.clone(), check_quorum.clone());
        let (askers, deliveries) = (peers.askers(), peers.deliveries());
        let raft = Raft::new(id.get(), config, peers, log_store, machine)
            .await
            .map_err(|error| StartError::Storage(error.to_string()))?;
        check_quorum.follow(&raft);
        let (fail, failure) = watch::channel(None);
        let (Followed { status, leader }, follow) =
            follow_metrics(&raft, cluster, id, &counters, fail.clone());
        let (checkpoint_requests, asked) = mpsc::unbounded_channel();
        let checkpointer = Checkpointer {
            schedule: Schedule::new(options.checkpoint, env.clock.now(), bytes_written(&wal)),
            env: env.clone(),
            status: status.clone(),
            raft: raft.clone(),
            wal: wal.clone(),
            store: store.clone(),
            mark: Arc::clone(&mark),
            counters: Arc::clone(&counters),
        };
        let (reads, requests) = mpsc::channel(read::WAITING_MAX);
        let reader = Reader { raft: raft.clone(), transport: Arc::clone(&transport), id, requests };
        let tasks = vec![follow, tokio::spawn(checkpointer.run(asked)), tokio::spawn(reader.run())];
        let shared = Shared {
            raft,
            wal,
            known: KnownNodes::new(store.clone()),
            store,
            env,
            id,
            status,
            failure,
            fail,
            counters,
            mark,
            relay: Relay::new(Arc::clone(&transport), leader),
            askers,
            deliveries,
            transport,
            checkpoint_requests,
            reads,
            vote_guard,
            room: Room::default(),
            fences,
            silences: Silences::new(silent_max),
            failover: Failover::default(),
            link_check: LinkCheck::new(silent_max),
            offers: Arc::default(),
            stopping: AtomicBool::default(),
            tasks,
        };
        let node = Self { shared: Arc::new(shared) };
        node.begin_duties(options);
        Ok(node)
    }

    fn begin_duties(&self, options: &NodeOptions) {
        let (node, clock) = (Arc::downgrade(&self.shared), Arc::clone(&self.shared.env.clock));
        if !self.vote_guard().is_over() {
            tokio::spawn(vote_guard::run(node.clone(), Arc::clone(&clock)));
        }
        let monitor = LeaderMonitor {
            node: node.clone(),
            clock: Arc::clone(&clock),
            transport: Arc::clone(self.transport()),
            host_silent: limits::host_silent(options.election_min),
            resigned: self.failover().resigned(),
        };
        tokio::spawn(monitor.run(self.watch_status()));
        tokio::spawn(welcome(node.clone(), self.transport().greetings()));
        tokio::spawn(lead::run(node, clock, options.learner_silent_max));
    }

    /// Makes this node the only voter of a new cluster, if that has not happened yet, and has it
    /// elected.
    ///
    /// Safe to repeat after a crash at any point: a node whose first membership is already in its
    /// log skips straight to the election.
    pub async fn found(&self, member: &Member) -> Result<(), StartError> {
        let raft = &self.shared.raft;
        let storage = |error: String| StartError::Storage(error);
        if !raft.is_initialized().await.map_err(|error| storage(error.to_string()))? {
            let members = BTreeMap::from([(member.id.get(), types::Contact::of(member))]);
            raft.initialize(members).await.map_err(|error| storage(error.to_string()))?;
        }
        Ok(())
    }

    /// Stands for election at once if this node is the only voter: there is no peer to ask.
    pub async fn elect_if_alone(&self) -> Result<(), StartError> {
        let raft = &self.shared.raft;
        let id = self.shared.id.get();
        let stopped =
            |error: openraft::errors::Fatal<TypeConfig>| StartError::Storage(error.to_string());
        // Not by the metrics: they know no members before openraft has first published them.
        let alone = raft.with_raft_state(move |state| {
            let members = state.membership_state.effective();
            members.membership().voter_ids().eq([id])
        });
        if alone.await.map_err(stopped)? && !raft.is_leader() {
            raft.trigger().elect(false).await.map_err(stopped)?;
        }
        Ok(())
    }

    /// The local store.
    pub fn store(&self) -> &Store {
        &self.shared.store
    }

    pub(crate) fn vote_guard(&self) -> &VoteGuard {
        &self.shared.vote_guard
    }

    pub(crate) fn stopping(&self) -> &AtomicBool {
        &self.shared.stopping
    }

    pub(crate) fn offers(&self) -> &Arc<RwLock<()>> {
        &self.shared.offers
    }

    /// The end of its log, or of its state if that is later.
    pub(crate) fn end(&self) -> Option<LogId> {
        // A store that cannot be read stops the node by its own channel.
        let view = self.store().read().ok();
        view.map_or(self.wal().hard_state().last, |view| stored::end(&view, self.wal()))
    }

    pub(crate) fn raft(&self) -> &Raft {
        &self.shared.raft
    }

    pub(crate) const fn of(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    pub(crate) fn reads(&self) -> &mpsc::Sender<read::Request> {
        &self.shared.reads
    }

    pub(crate) fn counters(&self) -> &Arc<Counters> {
        &self.shared.counters
    }

    /// Looks whether a power cut now would break a promise that is about to leave. If so the node
    /// stops, and nothing leaves.
    pub(crate) fn keep(&self, promise: Promise) -> Result<(), Refused> {
        if let Some(breach) = self.breach(promise) {
            let reason = format!("persist before reply: {breach}");
            tracing::error!(%reason, "the node would have promised what is not durable, and stops");
            first_reason(&self.shared.fail, reason);
            let raft = self.shared.raft.clone();
            tokio::spawn(async move { drop(raft.shutdown().await) });
        }
        self.ready()
    }

    fn breach(&self, promise: Promise) -> Option<String> {
        promise::breach(promise, &self.shared.wal.durable(), self.shared.mark.durable())
    }

    /// Whether all that is promised is durable.
    pub(crate) fn has(&self, promise: Promise) -> bool {
        self.breach(promise).is_none()
    }

    /// Refuses once the node cannot go on: nothing is acknowledged from then on.
    pub(crate) fn ready(&self) -> Result<(), Refused> {
        match &*self.shared.failure.borrow() {
            Some(reason) => Err(Refused::NotReady(reason.clone())),
            None => Ok(()),
        }
    }

    /// The way to other nodes.
    pub(crate) fn transport(&self) -> &Arc<dyn Transport> {
        &self.shared.transport
    }

    /// The way of a write to the leader.
    pub(crate) fn relay(&self) -> &Relay {
        &self.shared.relay
    }

    pub(crate) fn askers(&self) -> &Askers {
        &self.shared.askers
    }

    /// Itself.
    pub(crate) fn id(&self) -> NodeId {
        self.shared.id
    }

    pub(crate) fn known(&self) -> &KnownNodes {
        &self.shared.known
    }

    pub(crate) fn room(&self) -> &Room {
        &self.shared.room
    }

    /// Whether the writes of a member's Kubernetes are held back, as far as this node has applied.
    pub fn is_fenced(&self, member: NodeId) -> bool {
        self.shared.fences.has(member)
    }

    /// Whether the host of a member answers nothing, not even with a refusal. Takes up to 250 ms.
    pub async fn is_off(&self, member: NodeId) -> bool {
        self.shared.transport.is_off(member).await
    }

    pub(crate) fn fences(&self) -> &Fences {
        &self.shared.fences
    }

    pub(crate) fn deliveries(&self) -> &Deliveries {
        &self.shared.deliveries
    }

    pub(crate) fn link_check(&self) -> &LinkCheck {
        &self.shared.link_check
    }

    pub(crate) fn failover(&self) -> &Failover {
        &self.shared.failover
    }

    pub(crate) fn silences(&self) -> &Silences {
        &self.shared.silences
    }

    /// The log.
    pub fn wal(&self) -> &Wal {
        &self.shared.wal
    }

    /// The format in which the cluster's data is written, as far as this node knows: never too
    /// high. So a relaxed load will do, which at worst sees the one before.
    pub fn format(&self) -> u32 {
        self.shared.counters.format.load(Relaxed)
    }

    /// The node's state now.
    pub fn status(&self) -> Status {
        self.shared.status.borrow().clone()
    }

    /// Returns the node's counters since its start.
    pub fn stats(&self) -> NodeStats {
        let checkpoint = self.shared.mark.durable().map_or(LogIndex::new(0), |id| id.index);
        self.shared.counters.snapshot(checkpoint)
    }

    /// Counts operations that were served from the store, without an entry; for [`Node::stats`].
    pub fn count(&self, done: Operations) {
        self.shared.counters.count(done);
    }

    /// The node's state. Wakes when anything but the progress of its log changes: with every write,
    /// that would be half a dozen tasks between the write and its answer.
    pub fn watch_status(&self) -> watch::Receiver<Status> {
        self.shared.status.clone()
    }

    /// Entries that are committed and not applied.
    pub(crate) fn backlog(&self) -> u64 {
        // The status hears of what is applied a moment later.
        let applied = *self.counters().applied.borrow();
        self.shared.status.borrow().committed.get().saturating_sub(applied.get())
    }

    /// Becomes `Some(reason)` when the node cannot go on. Nothing is acknowledged from then on.
    pub fn failure(&self) -> watch::Receiver<Option<String>> {
        self.shared.failure.clone()
    }

    /// Makes the store durable now, and returns when it is.
    pub async fn checkpoint(&self) -> Result<(), StoreError> {
        let (done, durable) = oneshot::channel();
        if self.shared.checkpoint_requests.send(CheckpointRequest(done)).is_err() {
            return Err(StoreError::Stopping);
        }
        // One that is under way goes first.
        self.shared.store.hurry();
        durable.await.unwrap_or(Err(StoreError::Stopping))
    }

    /// Leaves: let another voter lead, checkpoint, stop openraft, close the log. The last act of a
    /// node.
    pub async fn stop(&self) -> Result<(), StopError> {
        self.leave_leadership().await;
        self.checkpoint().await?;
        self.shared.raft.shutdown().await.map_err(|error| StopError::Raft(error.to_string()))?;
        self.shared.wal.close().await.map_err(|error| StopError::Log(error.to_string()))?;
        Ok(())
    }

    /// Whether Raft's own loop answers. The watchdog hangs on it.
    pub async fn is_alive(&self) -> bool {
        self.shared.raft.with_raft_state(|_| ()).await.is_ok()
    }

    /// Hangs Raft's own loop for good, and with it the thread it runs on. For the test of the
    /// watchdog.
    pub async fn hang(&self) {
        let hung = self.shared.raft.with_raft_state(|_| {
            loop {
                std::thread::park();
            }
        });
        // Raft no longer answers.
        drop(hung.await);
    }

    /// Rewrites the store's file without its free pages. Applying waits; readers and the log go on.
    pub async fn defragment(&self) -> Result<(), StoreError> {
        if self.shared.wal.flush().await.is_err() {
            return Err(StoreError::Stopping);
        }
        let done = self.shared.raft.with_state_machine(|machine| Box::pin(machine.defragment()));
        done.await.unwrap_or(Err(StoreError::Stopping))
    }

    /// The environment the node runs in.
    pub fn env(&self) -> &Env {
        &self.shared.env
    }
}

/// Has openraft send to a node that is there again, instead of ending a pause first that grew while
/// the node was away.
async fn welcome(node: Weak<Shared>, mut greetings: BoxStream<NodeId>) {
    while let Some(from) = greetings.next().await {
        let Some(shared) = node.upgrade() else { return };
        if shared.raft.trigger().reset_backoff([from.get()]).await.is_err() {
            return;
        }
    }
}

/// An error stopping a node. No acknowledged write is lost, but the next start replays more of the
/// log.
#[derive(Debug, Error)]
pub enum StopError {
    /// The last checkpoint failed.
    #[error("last checkpoint: {0}")]
    Store(#[from] StoreError),
    /// openraft's task ended badly.
    #[error("raft: {0}")]
    Raft(String),
    /// The log's last frame could not be written.
    #[error("log: {0}")]
    Log(String),
}

/// The values that [`follow_metrics`] keeps up to date.
struct Followed {
    status: watch::Receiver<Status>,
    /// A part of `status`, for tasks that wait for nothing else.
    leader: watch::Receiver<Option<NodeId>>,
}

/// Translates openraft's metrics into [`Status`], and notices when it died.
fn follow_metrics(
    raft: &Raft,
    cluster: ClusterId,
    id: NodeId,
    counters: &Arc<Counters>,
    fail: watch::Sender<Option<String>>,
) -> (Followed, JoinHandle<()>) {
    let mut metrics = raft.metrics();
    let counters = Arc::clone(counters);
    let mut roster = Roster::default();
    let first = status_of(&metrics.borrow_watched(), cluster, id, &mut roster);
    let (leader_tx, leader) = watch::channel(first.leader);
    let (status_tx, status) = watch::channel(first);
    let task = tokio::spawn(async move {
        while metrics.changed().await.is_ok() {
            let (next, fatal) = {
                let now = metrics.borrow_and_update();
                let status = status_of(&now, cluster, id, &mut roster);
                (status, now.running_state.as_ref().err().map(reason))
            };
            let leads = next.leader;
            status_tx.send_if_modified(|status| {
                let news = !status.differs_by_progress_only(&next);
                if next.leader.is_some() && next.leader != status.leader {
                    counters.leader_changes.fetch_add(1, Relaxed);
                }
                *status = next;
                news
            });
            leader_tx.send_if_modified(|leader| std::mem::replace(leader, leads) != leads);
            if let Some(reason) = fatal {
                first_reason(&fail, reason);
            }
        }
    });
    (Followed { status, leader }, task)
}

/// The members as they were translated last: entries come by the thousand, memberships hardly ever.
#[derive(Default)]
struct Roster {
    of: Option<Arc<StoredMembership>>,
    members: Arc<[Member]>,
}

impl Roster {
    fn members(&mut self, now: &Arc<StoredMembership>) -> Arc<[Member]> {
        if !self.of.as_ref().is_some_and(|of| Arc::ptr_eq(of, now)) {
            self.members = types::members(now.membership()).into();
            self.of = Some(Arc::clone(now));
        }
        Arc::clone(&self.members)
    }
}

/// The first reason stays: what follows are its consequences.
fn first_reason(fail: &watch::Sender<Option<String>>, reason: String) {
    fail.send_if_modified(|failure| {
        let first = failure.is_none();
        failure.get_or_insert(reason);
        first
    });
}

fn reason(fatal: &openraft::errors::Fatal<TypeConfig>) -> String {
    fatal.to_string()
}

fn status_of(
    metrics: &openraft::RaftMetrics<TypeConfig>,
    cluster: ClusterId,
    id: NodeId,
    roster: &mut Roster,
) -> Status {
    let role = match metrics.state {
        ServerState::Leader => Role::Leader,
        ServerState::Candidate => Role::Candidate,
        // What openraft says of every node before it has looked into its log.
        ServerState::Learner if metrics.membership_config.voter_ids().next().is_none() => {
            Role::Follower
        }
        ServerState::Learner => Role::Learner,
        ServerState::Follower | ServerState::Shutdown => Role::Follower,
    };
    let index = |id: &Option<types::RaftLogId>| {
        LogIndex::new(id.as_ref().map_or(0, openraft::LogId::index))
    };
    Status {
        cluster,
        node: id,
        role,
        term: Term::new(metrics.current_term),
        leader: metrics.current_leader.map(NodeId::new),
        last_index: LogIndex::new(metrics.last_log_index.unwrap_or(0)),
        committed: index(&metrics.local_committed),
        applied: index(&metrics.last_applied),
        members: roster.members(&metrics.membership_config),
        settled: metrics.membership_config.log_id().as_ref() <= metrics.last_applied.as_ref(),
    }
}
