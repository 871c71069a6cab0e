//! One instance of a node: what is started, in which order, and how it is stopped.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use super::context::ProcessContext;
use super::duties::Duties;
use super::error::RunError;
use super::host::address::Follower;
use super::host::status_text;
use super::metrics_server::MetricsServer;
use super::start::enter::{Entered, enter};
use super::start::ready;
use super::start::settle::Settling;
use super::upkeep::{certificates, contacts, failures, lost_peers, pulse, space};
use super::wiring::defragment;
use super::wiring::dispatch::RunningNode;
use super::wiring::follow::{LeaseClocks, NextStep, Watchers};
use super::wiring::leases::LeasesOfLeader;
use super::wiring::membership::NodeMembership;
use super::wiring::metrics::NodeMetrics;
use k3s_server_api::etcd::{self, Api, Leases, Retention, Settings};
use k3s_server_appliance::boards::{self, Boards};
use k3s_server_appliance::cluster_address::Keeper;
use k3s_server_appliance::conditions::{self, Watched};
use k3s_server_base::env::Env;
use k3s_server_base::limits;
use k3s_server_base::systemd::{Latch, Notifier, Phase, Readiness, Shutdown, StopReason};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join::flags;
use k3s_server_cluster::listen::{Caps, Incoming};
use k3s_server_cluster::peers::Peers;
use k3s_server_cluster::pki::Pki;
use k3s_server_cluster::raft::{self, Node, Parts};
use k3s_server_cluster::start_check::{Finder, Inquirer};
use k3s_server_cluster::token::rotation;
use k3s_server_data::backup::source;
use k3s_server_data::backup::{self, BackupService};
use k3s_server_data::data_dir::scrub::{self, ScrubMetrics, Scrubber};
use k3s_server_data::data_dir::{DataDir, Lock};
use k3s_server_data::healing::ending::{Next, stopped};
use k3s_server_data::healing::named_server;
use k3s_server_data::healing::rejoin::Rejoin;
use k3s_server_data::healing::resync::{self, Resync};
use k3s_server_data::healing::{removal, split, stale_image};
use k3s_server_platform::telemetry::grpc;
use k3s_server_settings::config::{AutoCompaction, Config, Quota};
use k3s_server_store::watch::{Hub, Limits as WatchLimits};

/// How long calls under way may take when the server stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long clients are still served while the state goes to the card before the server stops.
const SAVING_MAX: Duration = Duration::from_secs(10);

/// A server that runs, and what is needed to stop it.
pub(super) struct Running {
    pub(super) node: Node,
    shutdown: Shutdown,
    stop_serving: watch::Sender<bool>,
    hub: Hub,
    pub(super) serving: JoinSet<Result<Next, RunError>>,
    background: Vec<JoinHandle<()>>,
    store: k3s_server_store::mvcc::Store,
    lock: Lock,
}

/// The last steps of a node that runs already, and the latch that opens when they are taken.
pub(super) struct Unsettled {
    pub(super) settling: Settling,
    pub(super) settled: Latch,
    pub(super) follower: Follower,
    pub(super) stopping: watch::Receiver<bool>,
}

/// Starts a node, unless the way there ends with another instance. Another address of the host is
/// followed when it has been there for `pause` at least.
pub(super) async fn begin(
    config: &Config,
    context: &ProcessContext,
    pause: Duration,
) -> Result<ControlFlow<Next, (Running, Unsettled)>, RunError> {
    let ProcessContext { env, notifier, shutdown, phases, dbus_state, metrics_server, .. } =
        context;
    metrics_server.open(config, context.cluster_address.watch()).await?;
    let (readiness, [settled, serving_latch]) =
        Readiness::new(*notifier, ["membership", "client port"]);
    let (stop_serving, stopping) = watch::channel(false);
    let (clock, stops) = (Arc::clone(&env.clock), stopping.clone());
    let follower = Follower { config: config.clone(), clock, pause, stopping: stops };
    let mut entered = match enter(config, context, &follower).await? {
        ControlFlow::Continue(entered) => entered,
        ControlFlow::Break(next) => return Ok(ControlFlow::Break(next)),
    };
    let Entered { pki, dispatch, .. } = &entered;
    certificates::announce_client_files(pki);
    let live = match Live::start(config, env, &entered, stopping.clone()).await {
        Ok(live) => live,
        Err(error) => return entered.refill_after(env, error).await.map(ControlFlow::Break),
    };
    dbus_state.show(Some(live.backups.clone()));
    phases.set(Phase::Settling, "taking part, not up to date yet");
    let settings = settings(config);
    let scrubbing = Arc::new(scrub::Progress::default());
    metrics_server.show(live.metrics(settings), ScrubMetrics(Arc::clone(&scrubbing)));
    let api = Api::new(live.parts(env, settings, &entered));
    dispatch.takes_part(live.running(&api));

    let settling = settling(env, &live.node, &entered, *notifier);
    let unsettled = Unsettled { settling, settled, follower, stopping: stopping.clone() };
    let pki = pki.clone();
    let (timings, damaged) = (Timings::of_process(), watch::Sender::default());
    let resync = resync(env, &live.node, &entered, timings, damaged.subscribe());
    watch_for_reasons_to_leave(env, &live.node, &mut entered, &stopping);
    let mut background = keep_in_touch(config, &live.node, &entered);
    background.extend(live.duties(config, &entered).start());
    background.push(live.list_conditions(config, context, &entered, &scrubbing));
    background.push(tokio::spawn(context.outlook.clone().follow(live.boards.clone())));
    let addresses = entered.member.client_urls.join(", ");
    let Entered { dir, clients, peers, mut serving, .. } = entered;
    background
        .extend(retention(config).map(|kept| tokio::spawn(etcd::keep_history(api.clone(), kept))));
    let incoming = clients.accept(Caps::CLIENTS, metrics_server.metrics.connections.clone());
    let serves = serve(api, incoming, metrics_server, stopping.clone());
    serving.spawn(and_then_close(serves, peers));
    serving_latch.set();
    serving.spawn(resync::run(resync, stopping.clone()).err_into());

    let Live { node, hub, leases, backups, boards } = live;
    background.extend(keep_address(config, context, node.clone(), boards));
    let ready =
        ready::announce_ready(readiness, *notifier, phases.clone(), node.clone(), addresses);
    background.extend([
        tokio::spawn(leases.run(node.clone(), settings, stopped(stopping.clone()))),
        tokio::spawn(keep_certificates(pki, context)),
        tokio::spawn(ready),
    ]);
    background.extend(look_after(scrubber(env, &dir, scrubbing, timings, damaged), backups));
    background.extend(watch_over(&node, context, settings.quota_bytes));
    let (store, lock) = (dir.store, dir.lock);
    // Ends with the store; what it does is seen in the store and in the alarm.
    drop(dir.space.spawn_thread(store.clone())?);
    let shutdown = shutdown.clone();
    let running = Running { node, shutdown, stop_serving, hub, serving, background, store, lock };
    Ok(ControlFlow::Continue((running, unsettled)))
}

/// The tasks of the cluster address.
fn keep_address(
    config: &Config,
    context: &ProcessContext,
    node: Node,
    boards: Boards,
) -> [JoinHandle<()>; 2] {
    let (handle, written) = (context.cluster_address.clone(), config.cluster_address);
    Keeper { node, boards, handle, written }.spawn()
}

fn keep_certificates(pki: Pki, context: &ProcessContext) -> impl Future<Output = ()> + use<> {
    let (names, address) = (context.dbus_state.names.subscribe(), context.cluster_address.watch());
    certificates::keep_certificates(pki, names, address)
}

/// The tasks that check what is on the card, and make copies of it.
fn look_after(scrubber: Scrubber, backups: BackupService) -> [JoinHandle<()>; 3] {
    [
        tokio::spawn(scrub::run(scrubber)),
        tokio::spawn(backup::run(backups.clone())),
        tokio::spawn(backup::run_upload(backups)),
    ]
}

/// The tasks that find the other servers, and follow what the cluster decides.
fn keep_in_touch(config: &Config, node: &Node, entered: &Entered) -> Vec<JoinHandle<()>> {
    let Entered { dir, peers, password, book, .. } = entered;
    // The leader sends what this node missed now, and not when it would have tried again.
    peers.greet();
    let (path, own_flags) = (&dir.path, (*entered.flags).clone());
    let founded = config.boolean("cluster-init");
    let advice = founded.then(|| tokio::spawn(named_server::advise_founder(node.clone())));
    let tasks = [
        tokio::spawn(lost_peers::call_lost(
            node.clone(),
            peers.clone(),
            password.clone(),
            path.clone(),
        )),
        tokio::spawn(lost_peers::find_lost(node.clone(), peers.clone(), finder(entered))),
        tokio::spawn(lost_peers::forget_removed(node.clone(), peers.clone())),
        tokio::spawn(split::tell(node.clone(), Arc::clone(book))),
        tokio::spawn(contacts::keep(node.clone(), Arc::clone(book), path.clone())),
        tokio::spawn(flags::follow(node.clone(), own_flags, path.clone())),
        tokio::spawn(rotations(entered).follow(node.clone())),
    ];
    tasks.into_iter().chain(advice).collect()
}

fn finder(entered: &Entered) -> Finder {
    let Identity { cluster, node, .. } = entered.dir.identity;
    let incarnation = entered.peers.call_metadata().incarnation;
    Finder { cluster, node, incarnation, transport: Arc::clone(&entered.transport) }
}

/// Each of these tasks ends when another instance has to follow.
fn watch_for_reasons_to_leave(
    env: &Env,
    node: &Node,
    entered: &mut Entered,
    stopping: &watch::Receiver<bool>,
) {
    let member = removable(env, node, entered);
    entered.serving.spawn(removal::leave_when_removed(member, stopping.clone()).err_into());
    let stale_image_check = stale_image_check(env, node, entered);
    entered
        .serving
        .spawn(stale_image::leave_when_outdated(stale_image_check, stopping.clone()).err_into());
}

fn rotations(entered: &Entered) -> rotation::Follower {
    let Entered { dir, pki, password, .. } = entered;
    rotation::Follower { dir: dir.path.clone(), pki: pki.clone(), current: password.clone() }
}

fn removable(env: &Env, node: &Node, entered: &Entered) -> removal::Removable {
    removal::Removable {
        node: node.clone(),
        book: Arc::clone(&entered.book),
        transport: Arc::clone(&entered.transport),
        contacts: entered.contacts.clone(),
        rejoin: Rejoin::of(env, &entered.dir),
    }
}

fn stale_image_check(env: &Env, node: &Node, entered: &Entered) -> stale_image::StaleImageCheck {
    let inquirer = Inquirer {
        cluster: entered.dir.identity.cluster,
        incarnation: entered.peers.call_metadata().incarnation,
        own: entered.own.clone(),
        book: Arc::clone(&entered.book),
        transport: Arc::clone(&entered.transport),
    };
    stale_image::StaleImageCheck {
        node: node.clone(),
        inquirer,
        rejoin: Rejoin::of(env, &entered.dir),
    }
}

fn resync(
    env: &Env,
    node: &Node,
    entered: &Entered,
    timings: Timings,
    damaged: watch::Receiver<u64>,
) -> Resync {
    let dir = &entered.dir;
    let rejoin = Rejoin::of(env, dir);
    let (env, node, path) = (env.clone(), node.clone(), dir.path.clone());
    Resync { env, node, rejoin, path, timings, damaged }
}

fn scrubber(
    env: &Env,
    dir: &DataDir,
    progress: Arc<scrub::Progress>,
    timings: Timings,
    damaged: watch::Sender<u64>,
) -> Scrubber {
    let (env, store, wal, path) =
        (env.clone(), dir.store.clone(), dir.wal.clone(), dir.path.clone());
    Scrubber { env, store, wal, path, progress, timings, damaged }
}

/// The tasks that look at a running node, and tell systemd and the journal.
fn watch_over(
    node: &Node,
    context: &ProcessContext,
    quota_bytes: Option<u64>,
) -> Vec<JoinHandle<()>> {
    let ProcessContext { env, notifier, shutdown, repeats, .. } = context;
    vec![
        tokio::spawn(status_text::report_status(node.clone(), *notifier)),
        tokio::spawn(status_text::report_alarms(node.clone())),
        tokio::spawn(status_text::keep_count(env.clone(), repeats.clone())),
        tokio::spawn(failures::watch_failures(node.clone(), shutdown.clone())),
        tokio::spawn(space::keep_space_alarm(node.clone(), quota_bytes)),
        tokio::spawn(space::clear_alarms_of_former_members(node.clone())),
        tokio::spawn(pulse::hang_on_signal(node.clone())),
    ]
}

fn settling(env: &Env, node: &Node, entered: &Entered, notifier: Notifier) -> Settling {
    let Entered { dir, member, contacts, transport, flags, .. } = entered;
    Settling {
        node: node.clone(),
        identity: dir.identity,
        member: member.clone(),
        contacts: contacts.clone(),
        transport: Arc::clone(transport),
        flags: Arc::clone(flags),
        path: dir.path.clone(),
        rejoin: Rejoin::of(env, dir),
        notifier,
    }
}

/// A node that takes part, and the followers of its store: watches and leases.
struct Live {
    node: Node,
    hub: Hub,
    leases: Arc<Leases>,
    backups: BackupService,
    boards: Boards,
}

impl Live {
    async fn start(
        config: &Config,
        env: &Env,
        entered: &Entered,
        stopping: watch::Receiver<bool>,
    ) -> Result<Self, RunError> {
        let dir = &entered.dir;
        let revision = dir.store.read()?.revision();
        let hub = Hub::new(revision, WatchLimits::default());
        let leases = Arc::new(Leases::new(Arc::clone(&env.clock), &dir.store)?);
        let node = start_node(config, env, entered, &hub, &leases).await?;
        let source = source::Source::new(&node, &entered.pki, &entered.password, stopping);
        let backups = BackupService::new(config, env, source);
        let run = env.entropy.next_u64();
        let boards = Boards::new(node.watch_status(), Arc::clone(&env.clock), run);
        Ok(Self { node, hub, leases, backups, boards })
    }

    /// What answers the other servers.
    fn running(&self, api: &Api) -> RunningNode {
        RunningNode { node: self.node.clone(), api: api.clone(), boards: self.boards.clone() }
    }

    fn duties<'a>(&self, config: &'a Config, entered: &Entered) -> Duties<'a> {
        Duties {
            config,
            node: self.node.clone(),
            boards: self.boards.clone(),
            transport: Arc::clone(&entered.transport),
            password: entered.password.clone(),
            desk: Arc::clone(&entered.desk),
        }
    }

    /// Keeps the list of what is wrong.
    fn list_conditions(
        &self,
        config: &Config,
        context: &ProcessContext,
        entered: &Entered,
        scrub: &Arc<scrub::Progress>,
    ) -> JoinHandle<()> {
        let watched = Watched {
            node: self.node.clone(),
            boards: self.boards.clone(),
            config: config.clone(),
            path: entered.dir.path.clone(),
            scrub: Arc::clone(scrub),
        };
        tokio::spawn(conditions::run(watched, context.monitor.clone()))
    }

    /// What the metrics page shows of it.
    fn metrics(&self, settings: Settings) -> NodeMetrics {
        NodeMetrics {
            node: self.node.clone(),
            hub: self.hub.clone(),
            leases: Arc::clone(&self.leases),
            quota_bytes: settings.quota_bytes,
        }
    }

    fn parts(&self, env: &Env, settings: Settings, entered: &Entered) -> etcd::Parts {
        let (node, boards) = (&self.node, self.boards.clone());
        let transport = Arc::clone(&entered.transport);
        etcd::Parts {
            node: node.clone(),
            hub: self.hub.clone(),
            leases: Arc::clone(&self.leases),
            env: env.clone(),
            membership: Arc::new(NodeMembership(node.clone())),
            leader_leases: Some(Arc::new(LeasesOfLeader { node: node.clone(), transport })),
            backup: self.backups.source().for_clients(),
            backups: Arc::new(self.backups.clone()),
            boards: Arc::new(move || boards::reply(&boards)),
            defragment: defragment::defragment(node.clone()),
            settings,
            flags: Arc::clone(&entered.flags),
        }
    }
}

/// When clients have their answers, which need what the leader sends, the other nodes need none
/// any more.
async fn and_then_close(
    serves: impl Future<Output = Result<Next, RunError>>,
    peers: Peers,
) -> Result<Next, RunError> {
    let served = serves.await;
    peers.close();
    served
}

/// Serves clients until `stopping`.
fn serve(
    api: Api,
    incoming: Incoming,
    metrics_server: &MetricsServer,
    stopping: watch::Receiver<bool>,
) -> impl Future<Output = Result<Next, RunError>> + use<> {
    let (counted, pages) = (grpc::CountCalls::new(&metrics_server.metrics), metrics_server.pages());
    async move {
        let door = incoming.door();
        let closed = async {
            stopped(stopping).await;
            door.close().await
        };
        etcd::serve(api, pages, counted, incoming, closed).await?;
        Ok(Next::Stop)
    }
}

/// Why an instance ends.
pub(super) enum End {
    /// Another instance follows.
    Next(Next),
    /// The operator asked for it, or a part that watches the node did.
    Asked(StopReason),
    /// A service cannot go on.
    Failed(RunError),
}

/// Waits until something ends this instance. A service that ends by itself is a failure.
pub(super) async fn wait(running: &mut Running) -> End {
    let ended = tokio::select! {
        reason = running.shutdown.begun() => return End::Asked(reason),
        ended = running.serving.join_next() => ended,
    };
    let (what, end) = match ended {
        Some(Ok(Ok(next @ (Next::BeginAnew | Next::JoinThrough(_) | Next::MoveTo(_))))) => {
            return End::Next(next);
        }
        Some(Ok(Ok(Next::Stop | Next::Done(_)))) | None => {
            ("a service ended by itself".to_owned(), None)
        }
        Some(Ok(Err(error))) => (error.to_string(), Some(End::Failed(error))),
        Some(Err(error)) => (error.to_string(), None),
    };
    let reason = StopReason::Failed(what);
    running.shutdown.begin(reason.clone());
    end.unwrap_or(End::Asked(reason))
}

/// Writes the state to the card while clients are still served, for a server that is in order.
pub(super) async fn save(running: &Running) {
    // If it fails here it fails again when the server stops, and is reported.
    drop(tokio::time::timeout(SAVING_MAX, running.node.checkpoint()).await);
}

/// Lets another server lead while this one still serves, so that no client has to wait. Then from
/// the outside in: no new calls, then Raft, then the store and the log.
pub(super) async fn stop(mut running: Running) -> Result<(), RunError> {
    running.node.leave_leadership().await;
    running.stop_serving.send_replace(true);
    running.hub.close();
    let drained = async { while running.serving.join_next().await.is_some() {} };
    if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        // Lease streams never end by themselves; the client connects elsewhere.
        running.serving.abort_all();
    }
    for task in &running.background {
        task.abort();
    }
    running.node.stop().await?;
    drop(running.node);
    running.store.close().await?;
    // Another process may have the directory now.
    drop(running.lock);
    Ok(())
}

fn settings(config: &Config) -> Settings {
    let etcd = &config.etcd;
    Settings {
        request_bytes_max: usize::try_from(etcd.max_request_bytes).unwrap_or(usize::MAX),
        txn_ops_max: etcd.max_txn_ops,
        concurrent_streams_max: etcd.max_concurrent_streams,
        progress_interval: etcd.watch_progress_notify_interval,
        quota_bytes: match etcd.quota {
            Quota::Bytes(bytes) => Some(bytes),
            Quota::Unlimited => None,
        },
        election_timeout: etcd.election_timeout,
    }
}

fn retention(config: &Config) -> Option<Retention> {
    match config.etcd.auto_compaction {
        AutoCompaction::Off => None,
        AutoCompaction::Periodic(time) => Some(Retention::Time(time)),
        AutoCompaction::Revisions(count) => Some(Retention::Revisions(count)),
    }
}

async fn start_node(
    config: &Config,
    env: &Env,
    entered: &Entered,
    hub: &Hub,
    leases: &Arc<Leases>,
) -> Result<Node, RunError> {
    let Entered { dir, member, .. } = entered;
    let parts = Parts {
        env: env.clone(),
        cluster: dir.identity.cluster,
        member: member.clone(),
        wal: dir.wal.clone(),
        store: dir.store.clone(),
        followers: vec![
            Arc::new(Watchers(hub.clone())),
            Arc::new(LeaseClocks { leases: Arc::clone(leases), store: dir.store.clone() }),
            Arc::new(NextStep { store: dir.store.clone(), clock: Arc::clone(&env.clock) }),
        ],
        transport: Arc::clone(&entered.transport),
        led_to: entered.book.led_to(),
    };
    let election_min = config.etcd.election_timeout;
    let options = raft::Options {
        heartbeat: config.etcd.heartbeat_interval,
        election_min,
        election_max: limits::election_max(election_min),
        learner_silent_max: Timings::of_process().learner_silent,
        checkpoint: entered.tuning.checkpoint,
    };
    let node = Node::start(parts, &options).await?;
    if dir.identity.phase == k3s_server_cluster::identity::Phase::Founding {
        node.found(member).await?;
    }
    node.elect_if_alone().await?;
    Ok(node)
}

#[cfg(test)]
#[path = "cut_tests.rs"]
mod tests;
