//! Assembles openraft, the log and the store into a running Raft node.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use openraft::async_runtime::WatchReceiver as _;
use openraft::{ServerState, SnapshotPolicy};
use thiserror::Error;
use tokio::sync::{Mutex, RwLock, mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::fence::Fences;
use super::late_responses::LateResponses;
use super::leadership::failover::{Failover, LeaderMonitor};
use super::leadership::lead;
use super::leadership::link_check::LinkCheck;
use super::leadership::quorum_loss::QuorumMonitor;
use super::leadership::vote_guard::{self, VoteGuard};
use super::own_proposals::OwnProposals;
use super::replication::check_quorum::CheckQuorum;
use super::replication::delivery::Deliveries;
use super::replication::network::Peers;
use super::replication::notice::FollowerActivity;
use super::requests::read::{self, Reader};
use super::requests::relay::Relay;
use super::requests::stream_order::StreamOrder;
use super::stats::{Counters, NodeStats};
use super::storage::checkpoint::{self, CheckpointMark, Schedule};
use super::storage::checkpointer::{CheckpointRequest, Checkpointer, bytes_written};
use super::storage::free_space::FreeSpaceReports;
use super::storage::log_store::LogStore;
use super::storage::promise::{self, Promise};
use super::storage::state_machine::{Raft, StateMachine};
use super::storage::stored;
use super::transport::{BoxStream, Refused, Transport};
use super::types::{self, StoredMembership, TypeConfig};
use super::write_slots::{WriteSlot, WriteSlots};
use super::{Member, Role, Status, StoreObserver};
use k3s_server_base::env::{BoxFuture, Env};
use k3s_server_base::limits;
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::types::{ClusterId, LogId, LogIndex, NodeId, Term};
use k3s_server_store::apply::{self, KnownNodes, Operations};
use k3s_server_store::mvcc::{Store, StoreError};
use k3s_server_store::wal::Wal;

/// The timing options of a Raft node. The defaults tolerate a card that stalls for seconds.
#[derive(Clone, Copy, Debug)]
pub struct NodeOptions {
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// The minimum election timeout. A follower starts an election after `election_max`, which is
    /// openraft's leader lease, plus a random time between `election_min` and `election_max`.
    pub election_min: Duration,
    /// The maximum election timeout. A dead leader is replaced within twice this time, plus one
    /// vote.
    pub election_max: Duration,
    /// The time without a response after which the leader removes a learner. Only tests use a value
    /// other than [`limits::LEARNER_SILENT_MAX`].
    pub learner_silent_max: Duration,
    /// The policy for making the store durable.
    pub checkpoint: checkpoint::CheckpointPolicy,
}

/// The components from which a node is started.
#[allow(missing_debug_implementations, reason = "holds trait objects")]
pub struct NodeParts {
    /// The access to disks, clocks and randomness.
    pub env: Env,
    pub cluster: ClusterId,
    /// This node's own member record, as its peers will see it.
    pub member: Member,
    /// The open write-ahead log.
    pub wal: Wal,
    /// The state machine's store. It must be open and [settled](Store::settled), because the log
    /// may be purged up to its last applied entry.
    pub store: Store,
    /// The observers that are notified of changes to the store.
    pub followers: Vec<Arc<dyn StoreObserver>>,
    /// The transport for messages to other nodes.
    pub transport: Arc<dyn Transport>,
    /// The last entry that this node wrote as a leader, according to its peers' logs.
    pub led_to: Option<LogId>,
}

/// An error starting a Raft node.
#[derive(Debug, Error)]
pub enum StartError {
    /// The timing options are inconsistent.
    #[error("invalid Raft timing options: {0}")]
    Timing(String),
    /// The log or the store could not be read, or they contradict each other.
    #[error("Raft storage error: {0}")]
    Storage(String),
    /// The store could not be read.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A handle to a running Raft node. Clones refer to the same node.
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
    /// The reason for the node's fatal failure, once one has occurred.
    failure: watch::Receiver<Option<String>>,
    fail: watch::Sender<Option<String>>,
    counters: Arc<Counters>,
    mark: Arc<CheckpointMark>,
    transport: Arc<dyn Transport>,
    /// Forwards the writes of this node's clients to the leader.
    relay: Relay,
    own_proposals: OwnProposals,
    write_slots: WriteSlots,
    stream_order: StreamOrder,
    follower_activity: FollowerActivity,
    deliveries: Deliveries,
    checkpoint_requests: mpsc::UnboundedSender<CheckpointRequest>,
    reads: mpsc::Sender<read::Request>,
    vote_guard: VoteGuard,
    space_reports: FreeSpaceReports,
    fences: Fences,
    quorum_monitor: QuorumMonitor,
    failover: Failover,
    link_check: LinkCheck,
    late_probes: LateResponses<Bytes>,
    /// Each write that this leader has accepted holds a read guard, and a leadership transfer takes
    /// the write guard. This lets accepted writes finish first, so that none has to be proposed
    /// again.
    proposal_lock: Arc<RwLock<()>>,
    /// The bytes that this leader has admitted since it last checked its log's backlog
    /// (`requests::backpressure`).
    unchecked_bytes: Mutex<usize>,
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

/// Builds openraft's configuration from the timing options and fixed settings.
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
        // With openraft's default, a former leader starts an election at once after a restart, even
        // if `enable_elect` is off. That would bypass `vote_guard`, and the pre-vote.
        enable_leader_restore: Some(is_planted(Mutant::LeaderRestored)),
        // A node that returns from a partition must not depose a healthy leader.
        enable_pre_vote: Some(true),
        // Send entries to the followers before they are durable on the leader's card.
        broadcast_submitted_on_append: Some(true),
        // `check_quorum` replaces this mechanism, with a longer timeout.
        quorum_loss_probe_interval: None,
        allow_log_reversion: Some(false),
        // The checkpointer schedules checkpoints, and purges the log by size instead of by the
        // number of entries.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        max_payload_entries: 128,
        // openraft's default channels hold 65,536 messages each, which needs too much memory for a
        // Pi.
        api_channel_size: Some(4096),
        notification_channel_size: Some(4096),
        // Each commit takes a place until it is applied, and a full channel stops openraft's main
        // loop with the heartbeats. New writes must wait for the backlog before that happens.
        state_machine_channel_size: Some(limits::APPLY_BACKLOG_MAX + 1024),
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

/// Creates the state machine. The fences observe the store first, so that they are enforced before
/// any watcher sees their keys.
fn state_machine(
    parts: &NodeParts,
    mark: &Arc<CheckpointMark>,
    counters: &Arc<Counters>,
    fences: &Fences,
    own_proposals: &OwnProposals,
) -> StateMachine {
    let mut observers: Vec<Arc<dyn StoreObserver>> = vec![Arc::new(fences.clone())];
    observers.extend(parts.followers.iter().cloned());
    StateMachine::new(
        &parts.store,
        &parts.wal,
        Arc::clone(mark),
        observers,
        Arc::clone(counters),
        own_proposals.clone(),
    )
}

fn checkpointer(
    parts: &NodeParts,
    options: &NodeOptions,
    raft: &Raft,
    channels: &StatusChannels,
    mark: &Arc<CheckpointMark>,
    counters: &Arc<Counters>,
) -> Checkpointer {
    let NodeParts { env, wal, store, .. } = parts;
    Checkpointer {
        schedule: Schedule::new(options.checkpoint, env.clock.now(), bytes_written(wal)),
        env: env.clone(),
        status: channels.status.clone(),
        raft: raft.clone(),
        wal: wal.clone(),
        store: store.clone(),
        mark: Arc::clone(mark),
        counters: Arc::clone(counters),
    }
}

impl Node {
    /// Starts the node. Replays the log into the store before returning.
    ///
    /// The future is boxed so that openraft is compiled once, in this package. The body of an
    /// `async fn` would be compiled again in every package and test that awaits it.
    #[inline(never)]
    pub fn start(
        parts: NodeParts,
        options: &NodeOptions,
    ) -> BoxFuture<'_, Result<Self, StartError>> {
        Box::pin(Self::replay_and_start(parts, options))
    }

    async fn replay_and_start(parts: NodeParts, options: &NodeOptions) -> Result<Self, StartError> {
        let NodeParts { env, wal, store, transport, .. } = &parts;
        let id = parts.member.id;
        let silent_max = limits::leader_silent_max(options.election_max);

        let (applied, end) = store.read().map(|view| (view.applied(), stored::end(&view, wal)))?;
        let vote_guard = VoteGuard::new(parts.led_to, end);
        let config = Arc::new(raft_config(parts.cluster, options, vote_guard.is_over())?);

        let mark = Arc::new(CheckpointMark::new(applied));
        let counters = Arc::new(counters(env, options, wal, store)?);
        let log_store = LogStore::new(wal.clone(), Arc::clone(&mark));
        let fences = Fences::of(store)?;
        let own_proposals = OwnProposals::new(env.entropy.next_u64());
        let machine = state_machine(&parts, &mark, &counters, &fences, &own_proposals);

        let check_quorum = CheckQuorum::new(silent_max);
        let peers = Peers::new(Arc::clone(transport), id, counters.clone(), check_quorum.clone());
        let follower_activity = peers.follower_activity();
        let deliveries = peers.deliveries();

        // openraft replays the committed entries after the checkpoint before it returns.
        let raft = Raft::new(id.get(), config, peers, log_store, machine)
            .await
            .map_err(|error| StartError::Storage(error.to_string()))?;
        check_quorum.follow(&raft);

        let (fail, failure) = watch::channel(None);
        let (channels, updater) =
            spawn_status_updater(&raft, parts.cluster, id, &counters, fail.clone());

        let (checkpoint_requests, receiver) = mpsc::unbounded_channel();
        let checkpointer = checkpointer(&parts, options, &raft, &channels, &mark, &counters);
        let checkpoints = tokio::spawn(checkpointer.run(receiver));

        let (reads, reader) =
            Reader::new(raft.clone(), Arc::clone(transport), id, channels.status.clone());

        let NodeParts { env, wal, store, transport, .. } = parts;
        let shared = Shared {
            raft,
            wal,
            known: KnownNodes::new(store.clone()),
            store,
            env,
            id,
            status: channels.status,
            failure,
            fail,
            counters,
            mark,
            relay: Relay::new(Arc::clone(&transport), channels.leader),
            own_proposals,
            write_slots: WriteSlots::new(),
            stream_order: StreamOrder::default(),
            follower_activity,
            deliveries,
            transport,
            checkpoint_requests,
            reads,
            vote_guard,
            space_reports: FreeSpaceReports::default(),
            fences,
            quorum_monitor: QuorumMonitor::new(silent_max),
            failover: Failover::default(),
            link_check: LinkCheck::new(silent_max),
            late_probes: LateResponses::default(),
            proposal_lock: Arc::default(),
            unchecked_bytes: Mutex::default(),
            stopping: AtomicBool::default(),
            tasks: vec![updater, checkpoints, tokio::spawn(reader.run())],
        };
        Ok(Self::with_background_tasks(shared, options))
    }

    fn with_background_tasks(shared: Shared, options: &NodeOptions) -> Self {
        let node = Self { shared: Arc::new(shared) };
        node.spawn_background_tasks(options);
        node
    }

    fn spawn_background_tasks(&self, options: &NodeOptions) {
        let node = Arc::downgrade(&self.shared);
        let clock = Arc::clone(&self.shared.env.clock);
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
        tokio::spawn(reset_backoff_on_reconnect(
            node.clone(),
            self.transport().peer_announcements(),
        ));
        tokio::spawn(lead::run(node, clock, options.learner_silent_max));
    }

    /// Bootstraps a new cluster with this node as its only voter, unless the node is already
    /// initialized.
    ///
    /// The call can be repeated after a crash at any point. If the first membership is already in
    /// the log, only the election remains to be done.
    pub async fn bootstrap(&self, member: &Member) -> Result<(), StartError> {
        let raft = &self.shared.raft;
        let storage = |error: String| StartError::Storage(error);
        if !raft.is_initialized().await.map_err(|error| storage(error.to_string()))? {
            let members = BTreeMap::from([(member.id.get(), types::Contact::of(member))]);
            raft.initialize(members).await.map_err(|error| storage(error.to_string()))?;
        }
        Ok(())
    }

    /// Starts an election immediately if this node is the only voter, instead of waiting for the
    /// election timeout.
    pub async fn elect_if_alone(&self) -> Result<(), StartError> {
        let raft = &self.shared.raft;
        let id = self.shared.id.get();
        let stopped =
            |error: openraft::errors::Fatal<TypeConfig>| StartError::Storage(error.to_string());
        // The metrics cannot be used here, because they list no members until openraft first
        // publishes them.
        let alone = raft.with_raft_state(move |state| {
            let members = state.membership_state.effective();
            members.membership().voter_ids().eq([id])
        });
        if alone.await.map_err(stopped)? && !raft.is_leader() {
            raft.trigger().elect(false).await.map_err(stopped)?;
        }
        Ok(())
    }

    /// Returns the local store.
    pub fn store(&self) -> &Store {
        &self.shared.store
    }

    pub(crate) fn vote_guard(&self) -> &VoteGuard {
        &self.shared.vote_guard
    }

    pub(crate) fn stopping(&self) -> &AtomicBool {
        &self.shared.stopping
    }

    pub(crate) fn proposal_lock(&self) -> &Arc<RwLock<()>> {
        &self.shared.proposal_lock
    }

    pub(crate) fn unchecked_bytes(&self) -> &Mutex<usize> {
        &self.shared.unchecked_bytes
    }

    /// Returns the id of the last log entry, or of the last applied entry if that is later.
    pub(crate) fn end(&self) -> Option<LogId> {
        // A read error can be ignored here, because the store's failure channel stops the node.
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

    /// Checks that everything that a response is about to acknowledge is durable. If it is not,
    /// stops the node and returns an error, so that the response is not sent.
    pub(crate) fn keep(&self, promise: Promise) -> Result<(), Refused> {
        if let Some(breach) = self.breach(promise) {
            let reason = format!("persist before reply: {breach}");
            tracing::error!(
                %reason,
                "stopping, because this node was about to acknowledge data that is not durable"
            );
            record_first_failure(&self.shared.fail, reason);
            let raft = self.shared.raft.clone();
            tokio::spawn(async move { drop(raft.shutdown().await) });
        }
        self.ready()
    }

    fn breach(&self, promise: Promise) -> Option<String> {
        promise::breach(promise, &self.shared.wal.durable(), self.shared.mark.durable())
    }

    /// Returns whether everything in `promise` is durable.
    pub(crate) fn has(&self, promise: Promise) -> bool {
        self.breach(promise).is_none()
    }

    /// Returns an error if the node has failed. A failed node acknowledges nothing.
    pub(crate) fn ready(&self) -> Result<(), Refused> {
        match &*self.shared.failure.borrow() {
            Some(reason) => Err(Refused::NotReady(reason.clone())),
            None => Ok(()),
        }
    }

    pub(crate) fn transport(&self) -> &Arc<dyn Transport> {
        &self.shared.transport
    }

    pub(crate) fn relay(&self) -> &Relay {
        &self.shared.relay
    }

    pub(crate) fn own_proposals(&self) -> &OwnProposals {
        &self.shared.own_proposals
    }

    /// Admits a client's write with a request of this size. Returns `None` if it is small, and
    /// too many small writes are waiting already.
    pub fn admit_write(&self, request_bytes: usize) -> Option<WriteSlot> {
        self.shared.write_slots.take(request_bytes)
    }

    pub(crate) fn stream_order(&self) -> &StreamOrder {
        &self.shared.stream_order
    }

    pub(crate) fn follower_activity(&self) -> &FollowerActivity {
        &self.shared.follower_activity
    }

    pub(crate) fn id(&self) -> NodeId {
        self.shared.id
    }

    pub(crate) fn known(&self) -> &KnownNodes {
        &self.shared.known
    }

    pub(crate) fn space_reports(&self) -> &FreeSpaceReports {
        &self.shared.space_reports
    }

    /// Returns whether the member's Kubernetes writes are blocked, according to the entries that
    /// this node has applied.
    pub fn is_fenced(&self, member: NodeId) -> bool {
        self.shared.fences.has(member)
    }

    /// Returns whether the member's host does not respond at all, not even by refusing a
    /// connection. Takes up to 250 ms.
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

    pub(crate) fn late_probes(&self) -> &LateResponses<Bytes> {
        &self.shared.late_probes
    }

    pub(crate) fn failover(&self) -> &Failover {
        &self.shared.failover
    }

    pub(crate) fn quorum_monitor(&self) -> &QuorumMonitor {
        &self.shared.quorum_monitor
    }

    /// Returns the write-ahead log.
    pub fn wal(&self) -> &Wal {
        &self.shared.wal
    }

    /// Returns the cluster's data format, as far as this node has applied it. The result may be out
    /// of date but is never too high, so a relaxed load is sufficient.
    pub fn format(&self) -> u32 {
        self.shared.counters.format.load(Relaxed)
    }

    /// Returns the node's current status.
    pub fn status(&self) -> Status {
        self.shared.status.borrow().clone()
    }

    /// Returns the node's counters since its start.
    pub fn stats(&self) -> NodeStats {
        let checkpoint = self.shared.mark.durable().map_or(LogIndex::new(0), |id| id.index);
        self.shared.counters.snapshot(checkpoint)
    }

    /// Adds operations that were served from the store without a log entry to [`Node::stats`].
    pub fn count(&self, done: Operations) {
        self.shared.counters.count(done);
    }

    /// Subscribes to the node's status. A change of only the log indexes does not notify receivers,
    /// because every write would then wake half a dozen tasks before its response is sent.
    pub fn watch_status(&self) -> watch::Receiver<Status> {
        self.shared.status.clone()
    }

    /// Returns the number of entries that are committed but not yet applied.
    pub(crate) fn backlog(&self) -> u64 {
        // The counter is more current than the applied index in the status.
        let applied = *self.counters().applied.borrow();
        self.shared.status.borrow().committed.get().saturating_sub(applied.get())
    }

    /// Subscribes to the node's fatal failure. The value becomes `Some(reason)` when the node
    /// fails, after which it acknowledges nothing.
    pub fn failure(&self) -> watch::Receiver<Option<String>> {
        self.shared.failure.clone()
    }

    /// Starts a checkpoint, and returns once the store is durable.
    pub async fn checkpoint(&self) -> Result<(), StoreError> {
        let (done, durable) = oneshot::channel();
        if self.shared.checkpoint_requests.send(CheckpointRequest(done)).is_err() {
            return Err(StoreError::Stopping);
        }
        // Speed up a checkpoint that is already running, because it must finish first.
        self.shared.store.hurry();
        durable.await.unwrap_or(Err(StoreError::Stopping))
    }

    /// Shuts the node down gracefully: transfers leadership, makes a checkpoint, stops openraft and
    /// closes the log. The node cannot be used afterwards.
    ///
    /// Every step runs even if an earlier one has failed, because the process may start another
    /// node on the same directory, for example to replace a damaged state.
    pub async fn stop(&self) -> Result<(), StopError> {
        self.leave_leadership().await;
        let checkpoint = self.checkpoint().await;
        let shutdown = self.shared.raft.shutdown().await;
        let closed = self.shared.wal.close().await;

        checkpoint?;
        shutdown.map_err(|error| StopError::Raft(error.to_string()))?;
        closed.map_err(|error| StopError::Log(error.to_string()))
    }

    /// Returns whether openraft's main loop responds. The systemd watchdog depends on this check.
    pub async fn is_alive(&self) -> bool {
        self.shared.raft.with_raft_state(|_| ()).await.is_ok()
    }

    /// Blocks openraft's main loop and its thread forever, in order to test the watchdog.
    #[cfg(feature = "testkit")]
    pub async fn hang(&self) {
        let hung = self.shared.raft.with_raft_state(|_| {
            loop {
                std::thread::park();
            }
        });
        // This completes only if Raft has already stopped.
        drop(hung.await);
    }

    /// Keeps the state machine from applying further entries until `until`, as a read from a
    /// stalled card does. A simulation has only one thread, which a read cannot block.
    #[cfg(any(test, feature = "testkit"))]
    pub async fn block_state_machine(&self, until: tokio::time::Instant) {
        let blocked =
            self.shared.raft.with_state_machine(move |_| Box::pin(tokio::time::sleep_until(until)));
        // This fails only if Raft has stopped.
        drop(blocked.await);
    }

    /// Rewrites the store's file without its free pages. No entries are applied meanwhile, but
    /// reads and log writes continue.
    pub async fn defragment(&self) -> Result<(), StoreError> {
        if self.shared.wal.flush().await.is_err() {
            return Err(StoreError::Stopping);
        }
        let done = self.shared.raft.with_state_machine(|machine| Box::pin(machine.defragment()));
        done.await.unwrap_or(Err(StoreError::Stopping))
    }

    /// Returns the environment in which the node runs.
    pub fn env(&self) -> &Env {
        &self.shared.env
    }
}

/// Resets openraft's backoff for each peer that reconnects, so that replication resumes without
/// waiting for a backoff that grew while the peer was unreachable.
async fn reset_backoff_on_reconnect(node: Weak<Shared>, mut announcements: BoxStream<NodeId>) {
    while let Some(from) = announcements.next().await {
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
    #[error("the final checkpoint failed: {0}")]
    Store(#[from] StoreError),
    /// openraft's task failed.
    #[error("raft: {0}")]
    Raft(String),
    /// The log's last frame could not be written.
    #[error("log: {0}")]
    Log(String),
}

/// The values that [`spawn_status_updater`] keeps up to date.
struct StatusChannels {
    status: watch::Receiver<Status>,
    /// The leader from `status`, for tasks that should wake only when the leader changes.
    leader: watch::Receiver<Option<NodeId>>,
}

/// Spawns a task that translates openraft's metrics into [`Status`], and reports openraft's fatal
/// errors to `fail`.
fn spawn_status_updater(
    raft: &Raft,
    cluster: ClusterId,
    id: NodeId,
    counters: &Arc<Counters>,
    fail: watch::Sender<Option<String>>,
) -> (StatusChannels, JoinHandle<()>) {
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
                let changed = !status.differs_by_progress_only(&next);
                if next.leader.is_some() && next.leader != status.leader {
                    counters.leader_changes.fetch_add(1, Relaxed);
                }
                *status = next;
                changed
            });
            leader_tx.send_if_modified(|leader| std::mem::replace(leader, leads) != leads);
            if let Some(reason) = fatal {
                record_first_failure(&fail, reason);
            }
        }
    });
    (StatusChannels { status, leader }, task)
}

/// A cache of the members converted from openraft's membership. The metrics change with every
/// entry, but the membership rarely does.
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

/// Records a fatal failure unless one is already recorded. Later failures are usually consequences
/// of the first.
fn record_first_failure(fail: &watch::Sender<Option<String>>, reason: String) {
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
        // openraft reports every node as a learner until it has read the log.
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
