//! A simulated board with its card, and the server process on it. The process is assembled from the
//! same components as the real server.
//!
//! # Design
//!
//! A [`Machine`] outlives its processes. [`Machine::start`] starts a process, which opens the log
//! and the store, starts the node and serves requests. [`Machine::power_cut`] and [`Machine::kill`]
//! end the process immediately: its task is dropped at its current await point, the card rejects
//! its handles, and the network drops its messages.
//!
//! # Invariants
//!
//! - A crashed process has no effect on the card, the network, the clients or the checks.
//! - A start may fail only because of an injected fault. Any other failure is a violation.

use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use k3s_server::apply::Reply;
use k3s_server::boards::{self, ReportRegistry};
use k3s_server::command::Command;
use k3s_server::env::{BoxFuture, Env};
use k3s_server::identity::{Identity, MembershipPhase};
use k3s_server::limits;
use k3s_server::mutants::{Mutant, is_planted};
use k3s_server::mvcc::{self, DrainOn, Store};
use k3s_server::proto::node::cluster_change::Change;
use k3s_server::proto::node::{Boot, ClusterChange, StoredMembership};
use k3s_server::proto::node::{HelloReply, HelloRequest};
use k3s_server::raft::storage::checkpoint::CheckpointPolicy;
use k3s_server::raft::transport::{
    BoxStream, CallError, Method, Refused, RequestHandler, StreamMethod, Transport,
};
use k3s_server::raft::{
    self, AppliedBatch, Member, Node, NodeOptions, NodeParts, Status, StoreObserver,
};
use k3s_server::start_check::decision::LocalState;
use k3s_server::start_check::{
    self, CheckResponder, DataProblem, PeerRecords, RecordingTransport, RunningCheck, StartupCheck,
    StartupCheckParts, StartupDecision,
};
use k3s_server::testkit::{FaultDisk, Random, SeededEntropy};
use k3s_server::token::rotation::Current;
use k3s_server::token::{Password, Token};
use k3s_server::types::{ByteCount, ClusterId, NodeId, Revision, Term, Vote};
use k3s_server::wal::{self, LogRecord, Urgency, Wal};
use prost::Message as _;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::card::Card;
use crate::network::{AbortOnDrop, Incarnation, Network};
use crate::oracle::Oracle;
use crate::world::{SimClock, World, trace};

pub(crate) const CLUSTER: ClusterId = ClusterId::new(0xc1);

/// The data directory on every card.
pub(crate) const DIR: &str = "/db";

/// The delay before a process that has exited is restarted, as systemd would do.
const RESTART_AFTER: Duration = Duration::from_millis(500);

/// The parts of the simulation that all machines of a run share.
#[derive(Clone)]
pub(crate) struct Simulation {
    pub(crate) world: World,
    pub(crate) network: Network,
    pub(crate) oracle: Oracle,
    pub(crate) raft: NodeOptions,
}

/// Returns Raft options with small limits, so that a run of two minutes includes checkpoints,
/// purges and snapshots.
pub(crate) fn raft_options() -> NodeOptions {
    NodeOptions {
        heartbeat: limits::HEARTBEAT,
        election_min: limits::ELECTION_MIN,
        election_max: limits::election_max(limits::ELECTION_MIN),
        learner_silent_max: limits::LEARNER_SILENT_MAX,
        checkpoint: CheckpointPolicy {
            interval: Duration::from_secs(20),
            log_bytes: ByteCount::new(512 << 10),
        },
    }
}

/// A simulated server with its card. Clones refer to the same machine.
#[derive(Clone)]
pub(crate) struct Machine {
    pub(crate) id: NodeId,
    pub(crate) card: Card,
    pub(crate) clock: SimClock,
    sim: Simulation,
    state: Arc<Mutex<State>>,
}

struct State {
    random: Random,
    incarnation: u64,
    /// Whether this machine bootstraps the cluster.
    is_first_server: bool,
    /// The number of active injected faults. While there is one, the process may exit or fail to
    /// start.
    active_faults: u32,
    /// The last incarnation that was hit by a fault. That incarnation may exit at any later time.
    faulted_incarnation: u64,
    process: Option<Process>,
    /// Whether the machine stays off permanently.
    retired: bool,
    /// Whether the node has detected that it lost acknowledged data, and must be replaced.
    needs_replacement: bool,
    /// Whether the real server would have quarantined its data at this point.
    discarded: bool,
    /// The last incarnation whose start the cluster has committed.
    committed_incarnation: u64,
    /// The membership that a joining node has received.
    contacts: Option<StoredMembership>,
    /// The responder to startup checks, while the process runs.
    responder: Weak<CheckResponder>,
}

/// A running server process.
struct Process {
    task: AbortHandle,
    parts: Option<(Node, ReportRegistry, Arc<dyn Transport>)>,
    down: watch::Sender<bool>,
}

/// A client's handle to a running node.
#[derive(Clone)]
pub(crate) struct NodeHandle {
    pub(crate) node: Node,
    /// The reports of the boards. Incoming reports are always handled, but a scenario must start
    /// the sending side itself.
    pub(crate) boards: ReportRegistry,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) down: watch::Receiver<bool>,
}

impl NodeHandle {
    /// Waits until the process has ended.
    pub(crate) async fn gone(&self) {
        let mut down = self.down.clone();
        down.wait_for(|down| *down).await.ok();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn password() -> Password {
    let Ok(token) = Token::parse("the-simulated-token") else { unreachable!("a valid token") };
    token.password
}

impl Machine {
    /// Creates a machine that is switched off and has an empty card.
    pub(crate) fn new(
        sim: &Simulation,
        id: NodeId,
        is_first_server: bool,
        typical: Duration,
    ) -> Self {
        let oracle = sim.oracle.clone();
        let on_durable = Arc::new(move |records: &[_], log: &_| oracle.durable(id, records, log));
        let card = Card::new(Path::new(DIR), sim.world.random(), typical, on_durable);
        sim.oracle.add(id, card.clone());
        let state = State {
            random: sim.world.random(),
            incarnation: 0,
            is_first_server,
            active_faults: 0,
            faulted_incarnation: 0,
            process: None,
            retired: false,
            needs_replacement: false,
            discarded: false,
            committed_incarnation: 0,
            contacts: None,
            responder: Weak::new(),
        };
        Self {
            id,
            card,
            clock: SimClock::new(),
            sim: sim.clone(),
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Returns the path of the log directory, which is the same on every card.
    pub(crate) fn log_dir() -> PathBuf {
        Path::new(DIR).join("wal")
    }

    /// Returns the membership record of this machine.
    pub(crate) fn member(&self) -> Member {
        Member {
            id: self.id,
            name: format!("pi-{}", self.id),
            peer_urls: vec![format!("https://pi-{}:2380", self.id)],
            client_urls: vec![format!("https://pi-{}:2379", self.id)],
            learner: false,
            ..Member::default()
        }
    }

    /// Returns a handle to the node, if the process is running and has finished starting.
    pub(crate) fn live(&self) -> Option<NodeHandle> {
        let state = lock(&self.state);
        let process = state.process.as_ref()?;
        let (node, boards, transport) = process.parts.clone()?;
        Some(NodeHandle { node, boards, transport, down: process.down.subscribe() })
    }

    /// Announces an injected fault. Until the matching call of [`Machine::clear_fault`], the
    /// process may exit or fail to start without causing a violation.
    pub(crate) fn expect_fault(&self) {
        let mut state = lock(&self.state);
        state.active_faults += 1;
        // Injecting the next fault clears the previous one, whose effect may only show later.
        if self.card.disk().has_failed() {
            state.faulted_incarnation = state.incarnation;
        }
    }

    /// Ends a fault that [`Machine::expect_fault`] has announced, and repairs the disk.
    pub(crate) fn clear_fault(&self) {
        let mut state = lock(&self.state);
        state.active_faults -= 1;
        if self.card.disk().has_failed() {
            state.faulted_incarnation = state.incarnation;
        }
        drop(state);
        self.card.disk().heal();
    }

    /// Records that the card has been full. A process that is still in its startup check notices
    /// the failure only when it joins Raft, so it may exit later.
    pub(crate) fn was_full(&self) {
        let mut state = lock(&self.state);
        if state.process.as_ref().is_some_and(|process| process.parts.is_none()) {
            state.faulted_incarnation = state.incarnation;
        }
    }

    /// Gives a joining node the cluster's membership, unless it already has one.
    pub(crate) fn set_contacts(&self, contacts: StoredMembership) {
        lock(&self.state).contacts.get_or_insert(contacts);
    }

    /// Returns the number of processes that this machine has started.
    pub(crate) fn incarnation(&self) -> u64 {
        lock(&self.state).incarnation
    }

    /// Returns whether the process is running and the cluster has committed its start.
    pub(crate) fn start_is_committed(&self) -> bool {
        let state = lock(&self.state);
        state.process.is_some() && state.committed_incarnation == state.incarnation
    }

    /// Returns whether the node has detected that it lost acknowledged data, and must be replaced.
    pub(crate) fn needs_replacement(&self) -> bool {
        lock(&self.state).needs_replacement
    }

    /// Writes a vote for this node, `terms` terms ahead, to the card of the stopped machine. A
    /// candidate that was not elected leaves such a vote behind.
    pub(crate) async fn write_failed_candidacy(&self, terms: u64) -> Result<(), String> {
        let entropy = Arc::new(SeededEntropy::new(1));
        let disk = Arc::new(self.card.mount());
        let env = Env { disk, clock: Arc::new(self.clock.clone()), entropy };
        let owner = wal::LogIdentity { cluster: CLUSTER, node: self.id };
        let (log, _recovery, writer) =
            Wal::open(&env, &Self::log_dir(), owner, LOG).await.map_err(text)?;
        let writing = tokio::spawn(writer.run());
        let before = log.hard_state().vote.unwrap_or_default();
        let term = Term::new(before.term.get() + terms);
        let vote = LogRecord::Vote(Vote { term, node: self.id, committed: false });
        log.append(vec![vote], Urgency::Urgent, |_| {}).map_err(text)?;
        log.close().await.map_err(text)?;
        writing.await.map_err(text)
    }

    /// Cuts the power and replaces the card's contents with an older image.
    pub(crate) fn roll_back(&self, image: &FaultDisk) {
        self.power_cut();
        trace!(self.sim.world, "old image {}", self.id);
        self.card.put_back(image);
        self.sim.oracle.rolled_back(self.id);
        if let Err(message) = self.card.accept(&Self::log_dir()) {
            self.sim.world.violation(|| format!("image of node {}: {message}", self.id));
        }
    }

    /// Puts the original card back after a copy has run in this board.
    pub(crate) fn insert_card(&self, original: &FaultDisk) {
        self.roll_back(original);
        let mut state = lock(&self.state);
        (state.retired, state.needs_replacement, state.discarded) = (false, false, false);
    }

    /// Kills the process and flips a bit in its log. Returns false if the damage is detected, so
    /// that the node cannot start again.
    pub(crate) fn flip_bit(&self, random: &mut Random) -> bool {
        let wal = Self::log_dir();
        self.kill();
        if !self.card.flip_bit(&wal, random) {
            return true;
        }
        trace!(self.sim.world, "bit flip {}", self.id);
        self.sim.oracle.rolled_back(self.id);
        match self.card.check_after_bit_flip(&wal) {
            Ok(usable) => {
                lock(&self.state).needs_replacement |= !usable;
                usable
            }
            Err(message) => {
                self.sim.world.violation(|| format!("node {}: {message}", self.id));
                false
            }
        }
    }

    /// Kills the process and prevents all later starts.
    pub(crate) fn retire(&self) {
        self.kill();
        lock(&self.state).retired = true;
    }

    /// Starts a process, if none runs.
    pub(crate) fn start(&self) {
        let mut state = lock(&self.state);
        if state.process.is_some() || state.retired || state.needs_replacement {
            return;
        }
        state.incarnation += 1;
        let who = Incarnation { node: self.id, number: state.incarnation };
        let seed = state.random.next_u64();
        trace!(self.sim.world, "start {} incarnation {}", self.id, who.number);
        let wire = Arc::new(self.sim.network.wire(who));
        let env = Env {
            disk: Arc::new(self.card.mount()),
            clock: Arc::new(self.clock.clone()),
            entropy: Arc::new(SeededEntropy::new(seed)),
        };
        self.sim.oracle.started(self.id);
        let is_first_server = state.is_first_server;
        let machine = self.clone();
        let task = tokio::spawn(async move {
            let ended = machine.clone().run(who, env, wire, is_first_server).await;
            machine.ended(who, &ended).await;
        });
        let down = watch::channel(false).0;
        state.process = Some(Process { task: task.abort_handle(), parts: None, down });
    }

    /// Cuts the power. Unsynced writes are lost, kept or torn at random.
    pub(crate) fn power_cut(&self) {
        if !self.end("power cut", false) && !self.card.has_no_power() {
            return;
        }
        let fate = Random::new(lock(&self.state).random.next_u64());
        self.card.power_cut(fate);
        self.settle(true);
    }

    /// Cuts the power. All unsynced writes are lost.
    pub(crate) fn power_cut_losing_everything(&self) {
        if self.end("hard power cut", false) {
            self.card.power_cut_losing_everything();
            self.settle(true);
        }
    }

    /// Kills the process. The host keeps running, so unsynced writes survive.
    pub(crate) fn kill(&self) {
        if self.end("kill", true) {
            self.card.kill();
            self.settle(false);
        }
    }

    fn settle(&self, power_lost: bool) {
        let settled = self.card.settle(&Self::log_dir(), power_lost);
        if let Err(message) = settled
            && lock(&self.state).active_faults == 0
        {
            self.sim.world.violation(|| format!("node {}: {message}", self.id));
        }
    }

    /// Aborts the process and disconnects it from the network. Returns false if no process was
    /// running.
    fn end(&self, how: &str, host_stays: bool) -> bool {
        let process = lock(&self.state).process.take();
        let Some(process) = process else { return false };
        trace!(self.sim.world, "{how} {}", self.id);
        self.sim.network.gone(self.id, host_stays);
        process.down.send_replace(true);
        process.task.abort();
        true
    }

    /// Handles the exit of the process, and restarts it as systemd would. The exit is a violation
    /// unless a fault explains it.
    async fn ended(&self, who: Incarnation, ended: &Result<(), String>) {
        {
            let state = lock(&self.state);
            if state.process.is_none() || state.incarnation != who.number {
                return;
            }
            if state.active_faults == 0
                && state.faulted_incarnation != who.number
                && !state.needs_replacement
            {
                let message =
                    format!("node {} exited without an injected fault: {ended:?}", self.id);
                self.sim.world.violation(|| message);
            }
        }
        trace!(self.sim.world, "exited {} {ended:?}", self.id);
        if self.card.has_no_power() {
            // The process cannot restart until the power is restored.
            self.end("power lost", false);
            return;
        }
        // Restart from a separate task, because `kill` aborts this one. If a crash ends the process
        // first, `kill` does nothing.
        let machine = self.clone();
        tokio::spawn(async move {
            machine.kill();
            tokio::time::sleep(RESTART_AFTER).await;
            machine.start();
        });
    }

    async fn run(
        self,
        who: Incarnation,
        env: Env,
        wire: Arc<crate::network::Wire>,
        is_first_server: bool,
    ) -> Result<(), String> {
        let dir = Path::new(DIR);
        let _lock = env.disk.lock(&dir.join("lock")).map_err(text)?;
        let identity = self.identify(&env, is_first_server).await?;
        let store = Store::open(&env, &dir.join("state.redb"), &STORE).map_err(text)?;
        let owner = wal::LogIdentity { cluster: identity.cluster, node: identity.node };
        let (log, _recovery, writer) =
            Wal::open(&env, &dir.join("wal"), owner, LOG).await.map_err(text)?;
        raft::reconcile(&log, store.read().map_err(text)?.applied()).map_err(text)?;
        tokio::spawn(writer.run());
        drop(store.settled().await);
        self.sim.oracle.opened(self.id, store.read().map_err(text)?.applied());
        self.sim.oracle.runs(self.id, log.clone());
        let peers = PeerParts::new(&env, wire, identity, &store, &log)?;
        self.sim.network.listen(who, Arc::clone(&peers.dispatcher) as Arc<dyn RequestHandler>);
        let own = self.run_startup_check(&env, &peers, identity, &store, &log).await?;
        let running_check = own.map(|own| RunningCheck {
            cluster: identity.cluster,
            incarnation: peers.incarnation,
            own,
            peer_records: Arc::clone(&peers.peer_records),
            transport: Arc::clone(&peers.transport),
        });
        let follower = ApplyObserver { machine: self.clone(), who, store: store.clone() };
        let member = self.member();
        let mut store_failed = Box::pin(store.failed());
        let parts = NodeParts {
            env: env.clone(),
            cluster: identity.cluster,
            member: member.clone(),
            wal: log,
            store,
            followers: vec![Arc::new(follower)],
            transport: Arc::clone(&peers.transport),
            led_to: peers.peer_records.led_to(),
        };
        let node = Node::start(parts, &self.sim.raft).await.map_err(text)?;
        // This cannot fail, because each process has its own dispatcher and starts one node.
        drop(peers.dispatcher.node.set(node.clone()));
        let boards =
            || ReportRegistry::new(node.watch_status(), Arc::clone(&env.clock), who.number);
        let parts =
            (node.clone(), peers.dispatcher.boards.get_or_init(boards).clone(), peers.transport);
        if is_first_server {
            node.bootstrap(&member).await.map_err(text)?;
        }
        node.elect_if_alone().await.map_err(text)?;
        if !self.started(who, parts) {
            return Ok(());
        }
        let mut failure = node.failure();
        let checked_node = node.clone();
        let _blocking = self.card.page_cache.block_on_misses(node.clone());
        let settle = tokio::spawn(self.clone().announce_start(who, env, identity, node));
        let outdated = async {
            match running_check {
                Some(running_check) => running_check.run(&checked_node).await,
                None => std::future::pending().await,
            }
        };
        let _ends_with_this = AbortOnDrop(settle.abort_handle());
        tokio::select! {
            biased;
            problem = outdated => Err(self.stop_serving(who, &problem)),
            failure = &mut store_failed => Err(failure.to_string()),
            reason = failure.wait_for(Option::is_some) => match reason {
                Ok(reason) => Err(format!("{:?}", *reason)),
                Err(_closed) => Err("Raft has stopped".to_owned()),
            },
        }
    }

    /// Loads the node's identity, or creates it on a new card, and increments its epoch.
    async fn identify(&self, env: &Env, is_first_server: bool) -> Result<Identity, String> {
        let dir = Path::new(DIR);
        let identity = match Identity::load(env, dir).map_err(text)? {
            Some(identity) => identity,
            None => {
                let phase = if is_first_server {
                    MembershipPhase::Bootstrapping
                } else {
                    MembershipPhase::Joining { replaces: None }
                };
                let identity = Identity { cluster: CLUSTER, node: self.id, epoch: 0, phase };
                identity.store(env, dir).await.map_err(text)?;
                identity
            }
        };
        identity.next_epoch(env, dir).await.map_err(text)
    }

    /// Runs the startup check, which compares this node's state with the records of its peers.
    async fn run_startup_check(
        &self,
        env: &Env,
        peers: &PeerParts,
        identity: Identity,
        store: &Store,
        log: &Wal,
    ) -> Result<Option<LocalState>, String> {
        lock(&self.state).responder = Arc::downgrade(&peers.dispatcher.check);
        if is_planted(Mutant::RollbackAccepted) {
            return Ok(None);
        }
        let contacts = self.contacts(identity).await;
        let check_parts = StartupCheckParts {
            env,
            transport: Arc::clone(&peers.transport),
            peer_records: Arc::clone(&peers.peer_records),
            identity,
            incarnation: peers.incarnation,
            member: &self.member(),
            store,
            wal: log,
            contacts,
            compare: Arc::new(|_| None),
        };
        let check = StartupCheck::new(check_parts)?;
        let own = check.own().clone();
        let decision = check.run().await;
        trace!(self.sim.world, "startup check {}: {decision:?}", self.id);
        match decision {
            StartupDecision::Proceed | StartupDecision::Wait { .. } => Ok(Some(own)),
            decision @ (StartupDecision::DataLost { .. }
            | StartupDecision::Retired { .. }
            | StartupDecision::Restored(_)) => {
                self.give_up(!matches!(&decision, StartupDecision::Retired { reason, .. }
                    if !raft::RetirementReason::may_join_again(reason)));
                Err(format!("{decision:?}"))
            }
            decision @ (StartupDecision::Duplicate { .. }
            | StartupDecision::Incompatible { .. }
            | StartupDecision::FlagsDiffer { .. }) => Err(format!("{decision:?}")),
        }
    }

    /// Returns the membership that a joining node has received, and waits for it if necessary. The
    /// real server reads it from its credentials.
    async fn contacts(&self, identity: Identity) -> Option<StoredMembership> {
        loop {
            let contacts = lock(&self.state).contacts.clone();
            if contacts.is_some() || !matches!(identity.phase, MembershipPhase::Joining { .. }) {
                return contacts;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until this node is a voter, commits its start, and stores that it is a member.
    async fn announce_start(self, who: Incarnation, env: Env, identity: Identity, node: Node) {
        let boot = Boot {
            node: self.id.get(),
            epoch: identity.epoch,
            name: self.member().name,
            release: "sim".to_owned(),
            wire_version: 1,
            format: 1,
        };
        let change = ClusterChange { change: Some(Change::Boot(boot)) };
        let is_member =
            |status: &Status| status.members.iter().any(|m| m.id == self.id && !m.learner);
        node.watch_status().wait_for(is_member).await.ok();
        loop {
            let by = tokio::time::Instant::now() + Duration::from_secs(5);
            let outcome = node.propose(Command::Cluster(change.clone()), by.into_std()).await;
            if let Ok(outcome) = outcome
                && matches!(outcome.reply, Ok(Reply::Cluster(_)))
            {
                break;
            }
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        // If the card fails here, the log fails too and reports the error.
        drop(identity.become_member(&env, Path::new(DIR)).await);
        if self.is_current(who) {
            lock(&self.state).committed_incarnation = who.number;
        }
    }

    /// Acts on a problem of a running node, and returns the reason why its instance ends.
    fn stop_serving(&self, who: Incarnation, problem: &DataProblem) -> String {
        match problem {
            // The real server starts its next instance in the same process.
            DataProblem::Ordered => lock(&self.state).faulted_incarnation = who.number,
            DataProblem::Outdated(_) => self.give_up(true),
        }
        format!("{problem:?}")
    }

    /// Takes the machine out of the run. With `discards_data`, the real server would quarantine its
    /// data and rejoin under a new id; otherwise it would stop.
    fn give_up(&self, discards_data: bool) {
        let mut state = lock(&self.state);
        (state.needs_replacement, state.discarded) = (true, discards_data);
    }

    /// Returns the response to a request from an operator's command, if the process runs.
    pub(crate) async fn answer(&self, request: HelloRequest) -> Option<HelloReply> {
        const COMMAND: NodeId = NodeId::new(u64::MAX);
        let self_ = Some(raft::wire_member(&Member { id: COMMAND, ..Member::default() }));
        let credentials =
            start_check::CommandCredentials { card: None, passwords: vec![password()] };
        let proof =
            request.order.as_ref().map(|order| credentials.proof(COMMAND, NodeId::new(order.node)));
        let request = HelloRequest { cluster: CLUSTER.get(), probe: true, self_, proof, ..request };
        let responder = {
            let state = lock(&self.state);
            state.process.as_ref().and(state.responder.upgrade())?
        };
        let reply = responder.answer(COMMAND, &request.encode_to_vec().into()).await;
        HelloReply::decode(reply.ok()?).ok()
    }

    /// Returns whether the real server would have quarantined its data.
    pub(crate) fn has_discarded_data(&self) -> bool {
        lock(&self.state).discarded
    }

    fn started(&self, who: Incarnation, parts: (Node, ReportRegistry, Arc<dyn Transport>)) -> bool {
        let mut state = lock(&self.state);
        let current = state.incarnation == who.number;
        if let Some(process) = state.process.as_mut().filter(|_| current) {
            process.parts = Some(parts);
            trace!(self.sim.world, "started {}", self.id);
        }
        current
    }

    fn is_current(&self, who: Incarnation) -> bool {
        let state = lock(&self.state);
        state.process.is_some() && state.incarnation == who.number
    }
}

/// The components that connect a node to its peers.
struct PeerParts {
    peer_records: Arc<PeerRecords>,
    transport: Arc<dyn Transport>,
    dispatcher: Arc<Dispatcher>,
    incarnation: u64,
}

impl PeerParts {
    fn new(
        env: &Env,
        wire: Arc<dyn Transport>,
        identity: Identity,
        store: &Store,
        log: &Wal,
    ) -> Result<Self, String> {
        let (peer_records, incarnation) =
            (Arc::new(PeerRecords::default()), env.entropy.next_u64());
        let transport: Arc<dyn Transport> =
            Arc::new(RecordingTransport::new(wire, Arc::clone(&peer_records)));
        let responder = CheckResponder::new(start_check::responder::ResponderParts {
            password: Current::new(password()),
            cluster: identity.cluster,
            node: identity.node,
            incarnation,
            epoch: identity.epoch,
            store: store.clone(),
            wal: log.clone(),
            peer_records: Arc::clone(&peer_records),
            transport: Arc::clone(&transport),
            env: env.clone(),
            leader_silent_max: limits::leader_silent_max(limits::election_max(
                limits::ELECTION_MIN,
            )),
        })?;
        let (node, boards) = (OnceLock::new(), OnceLock::new());
        let dispatcher = Arc::new(Dispatcher { check: Arc::new(responder), node, boards });
        Ok(Self { peer_records, transport, dispatcher, incarnation })
    }
}

/// Routes requests as the real server does. Startup checks are served immediately, and all other
/// requests once the node has started.
struct Dispatcher {
    check: Arc<CheckResponder>,
    node: OnceLock<Node>,
    boards: OnceLock<ReportRegistry>,
}

impl RequestHandler for Dispatcher {
    fn handle_call(
        &self,
        from: NodeId,
        method: Method,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, Refused>> {
        if method == Method::Hello {
            return self.check.answer(from, &request);
        }
        if let Err(refused) = self.check.check_member_request(from, method, &request) {
            return Box::pin(async { Err(refused) });
        }
        if let Some(boards) = self.boards.get().filter(|_| method == Method::Report) {
            let answer = boards::handle_exchange(boards, from, &request);
            return Box::pin(async { Ok(answer) });
        }
        match (method, self.node.get()) {
            (_, Some(node)) => node.handle_call(from, method, request),
            (_, None) => Box::pin(async { Err(Refused::NotReady("starting".to_owned())) }),
        }
    }

    fn handle_stream(
        &self,
        from: NodeId,
        method: StreamMethod,
        requests: BoxStream<Result<Bytes, CallError>>,
    ) -> BoxStream<Result<Bytes, Refused>> {
        if let Err(refused) = self.check.has_met(from) {
            return Box::pin(futures_util::stream::iter([Err(refused)]));
        }
        match self.node.get() {
            Some(node) => node.handle_stream(from, method, requests),
            None => {
                let refused = Err(Refused::NotReady("starting".to_owned()));
                Box::pin(futures_util::stream::iter([refused]))
            }
        }
    }
}

pub(crate) fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

pub(crate) const STORE: mvcc::StoreOptions =
    mvcc::StoreOptions { cache_bytes: 512 << 10, drain: DrainOn::Task };

pub(crate) const LOG: wal::WalOptions = wal::WalOptions {
    linger: Duration::from_millis(250),
    batch_bytes_max: 64 << 10,
    segment_bytes: 128 << 10,
    slots_min: 2,
    slots_max: 8,
    cache_bytes: 32 << 10,
    fill_pause: Duration::from_millis(50),
};

/// Passes the batches and snapshots that a node applies to the oracle.
struct ApplyObserver {
    machine: Machine,
    who: Incarnation,
    store: Store,
}

impl StoreObserver for ApplyObserver {
    fn applied(&self, batch: &AppliedBatch) {
        if self.machine.is_current(self.who) {
            self.machine.sim.oracle.applied(self.machine.id, batch);
        }
    }

    fn restored(&self, revision: Revision) {
        if self.machine.is_current(self.who) {
            trace!(self.machine.sim.world, "restored {} revision {revision}", self.machine.id);
            if let Ok(view) = self.store.read()
                && let (Some(applied), Ok(hash)) = (view.applied(), view.state_hash())
            {
                self.machine.sim.oracle.has_snapshot(self.machine.id, applied);
                self.machine.sim.oracle.state(self.machine.id, applied, hash);
            }
        }
    }
}
