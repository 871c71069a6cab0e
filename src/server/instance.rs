//! Starts and stops one node instance, and defines the order of both.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::background::TaskInputs;
use super::context::ProcessContext;
use super::error::RunError;
use super::host::address::AddressWatcher;
use super::live::LiveNode;
use super::metrics_server::MetricsServer;
use super::start::admission::FinalStartup;
use super::start::before_raft::{CheckedNode, enter};
use super::start::ready;
use super::tasks::Tasks;
use super::upkeep::certificates;
use k3s_server_api::etcd::{self, Api, ApiSettings};
use k3s_server_appliance::boards::ReportRegistry;
use k3s_server_appliance::node_failure::NodeFailureController;
use k3s_server_base::env::Env;
use k3s_server_base::systemd::{Latch, Notifier, Readiness, Shutdown, StartupPhase, StopReason};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::listen::{ConnectionLimits, IncomingConnections};
use k3s_server_cluster::peers::Peers;
use k3s_server_cluster::start_check::RunningCheck;
use k3s_server_data::data_dir::DataDirLock;
use k3s_server_data::data_dir::damage_record;
use k3s_server_data::data_dir::scrub::{self, ScrubMetrics};
use k3s_server_data::recovery::instance_end::{AfterInstance, stopped};
use k3s_server_data::recovery::rejoin::Rejoin;
use k3s_server_data::recovery::resync::{self, ResyncTask};
use k3s_server_data::recovery::{removal, stale_image};
use k3s_server_host::telemetry::grpc;
use k3s_server_raft::Node;
use k3s_server_settings::config::{Config, Quota};
use k3s_server_store::mvcc::Store;
use k3s_server_store::watch::Hub;

/// The time that requests in progress get to finish when the server stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest time for which clients are still served while the final checkpoint is written.
const SAVING_MAX: Duration = Duration::from_secs(10);

/// A running node instance, with everything needed to stop it.
pub(super) struct RunningInstance {
    pub(super) node: Node,
    pub(super) lifecycle: NodeFailureController,
    pub(super) boards: ReportRegistry,
    shutdown: Shutdown,
    stop_serving: watch::Sender<bool>,
    hub: Hub,
    pub(super) serving: JoinSet<Result<AfterInstance, RunError>>,
    background: Tasks,
    store: OwnedStore,
    lock: DataDirLock,
}

/// The store of an instance, which is abandoned if the instance ends without having closed it.
///
/// The space guard's thread holds a handle until the store is closed, so dropping the instance's
/// handles would end neither that thread nor the write-behind. A close would be wrong here: the
/// state may be written only after an fsync of the log.
struct OwnedStore(Store);

impl Drop for OwnedStore {
    fn drop(&mut self) {
        self.0.abandon();
    }
}

/// The remaining startup steps of a node whose Raft is running, and the latch that is set when they
/// finish.
pub(super) struct PendingStartup {
    pub(super) settling: FinalStartup,
    pub(super) settled: Latch,
    pub(super) follower: AddressWatcher,
    pub(super) stopping: watch::Receiver<bool>,
}

/// Starts a node instance. Returns `Break` if the start ends early, for example because another
/// instance must follow. A new host address is used once it has been stable for `pause`.
pub(super) async fn begin(
    config: &Config,
    context: &ProcessContext,
    pause: Duration,
) -> Result<ControlFlow<AfterInstance, (RunningInstance, PendingStartup)>, RunError> {
    let ProcessContext { env, notifier, phases, dbus_state, metrics_server, .. } = context;
    metrics_server.open(config, context.cluster_address.watch()).await?;
    let (readiness, [settled, serving_latch]) =
        Readiness::new(*notifier, ["membership", "client port"]);
    let (stop_serving, stopping) = watch::channel(false);

    let follower = AddressWatcher {
        config: config.clone(),
        env: env.clone(),
        pause,
        stopping: stopping.clone(),
    };
    let mut checked = match enter(config, context, &follower).await? {
        ControlFlow::Continue(checked) => checked,
        ControlFlow::Break(next) => return Ok(ControlFlow::Break(next)),
    };
    certificates::announce_client_files(&checked.pki);

    let live = match LiveNode::start(config, env, &checked, stopping.clone()).await {
        Ok(live) => live,
        Err(error) => return checked.resync_after_error(env, error).await.map(ControlFlow::Break),
    };
    dbus_state.show(Some(live.backups.clone()));
    phases.set(StartupPhase::Settling, "connected to the cluster and catching up");

    let settings = settings(config);
    let scrubbing = Arc::new(scrub::ScrubProgress::default());
    metrics_server.show(live.metrics(settings), ScrubMetrics(Arc::clone(&scrubbing)));
    let api = Api::new(live.parts(config, env, settings, &checked));
    checked.dispatch.start_serving(live.running(&api));

    let settling = settling(env, &live.node, &checked, *notifier);
    let unsettled = PendingStartup { settling, settled, follower, stopping: stopping.clone() };
    let damaged = watch::Sender::default();
    let resync = resync(env, &live.node, &checked, damaged.subscribe());
    watch_for_reasons_to_leave(env, &live.node, &mut checked, &stopping);

    let inputs =
        TaskInputs { config, context, checked: &checked, live: &live, api: &api, settings };
    let mut background = inputs.start(&scrubbing, damaged, stopping.clone());

    let addresses = checked.member.client_urls.join(", ");
    let CheckedNode { dir, clients, peers, mut serving, .. } = checked;
    let incoming =
        clients.accept(ConnectionLimits::CLIENTS, metrics_server.metrics.connections.clone());
    let client_server = serve(api, incoming, metrics_server, stopping.clone());
    serving.spawn(close_peers_after_drain(client_server, peers));
    serving_latch.set();
    serving.spawn(resync::run(resync, stopping).err_into());

    let LiveNode { node, hub, boards, lifecycle, .. } = live;
    let ready =
        ready::announce_ready(readiness, *notifier, phases.clone(), node.clone(), addresses);
    background.spawn_idle("announce readiness", ready);

    // The thread ends with the store. Its effects are visible in the store and in the alarm.
    drop(dir.space.spawn_thread(dir.store.clone())?);

    let running = RunningInstance {
        node,
        lifecycle,
        boards,
        shutdown: context.shutdown.clone(),
        stop_serving,
        hub,
        serving,
        background,
        store: OwnedStore(dir.store),
        lock: dir.lock,
    };
    Ok(ControlFlow::Continue((running, unsettled)))
}

/// Spawns the tasks that end this instance if the node was removed or its disk image is stale.
fn watch_for_reasons_to_leave(
    env: &Env,
    node: &Node,
    checked: &mut CheckedNode,
    stopping: &watch::Receiver<bool>,
) {
    let member = removable(env, node, checked);
    checked.serving.spawn(removal::leave_when_removed(member, stopping.clone()).err_into());
    let stale_image_check = stale_image_check(env, node, checked);
    checked
        .serving
        .spawn(stale_image::leave_when_outdated(stale_image_check, stopping.clone()).err_into());
}

fn removable(env: &Env, node: &Node, checked: &CheckedNode) -> removal::RemovalWatch {
    removal::RemovalWatch {
        node: node.clone(),
        peer_records: Arc::clone(&checked.peer_records),
        transport: Arc::clone(&checked.transport),
        contacts: checked.contacts.clone(),
        rejoin: Rejoin::of(env, &checked.dir),
    }
}

fn stale_image_check(
    env: &Env,
    node: &Node,
    checked: &CheckedNode,
) -> stale_image::StaleImageCheck {
    let running_check = RunningCheck {
        cluster: checked.dir.identity.cluster,
        incarnation: checked.peers.call_metadata().incarnation,
        own: checked.own.clone(),
        peer_records: Arc::clone(&checked.peer_records),
        transport: Arc::clone(&checked.transport),
    };
    stale_image::StaleImageCheck {
        node: node.clone(),
        running_check,
        rejoin: Rejoin::of(env, &checked.dir),
    }
}

fn resync(
    env: &Env,
    node: &Node,
    checked: &CheckedNode,
    damaged: watch::Receiver<u64>,
) -> ResyncTask {
    let dir = &checked.dir;
    let rejoin = Rejoin::of(env, dir);
    let env = env.clone();
    let node = node.clone();
    let path = dir.path.clone();
    ResyncTask { env, node, rejoin, path, timings: Timings::of_process(), damaged }
}

fn settling(env: &Env, node: &Node, checked: &CheckedNode, notifier: Notifier) -> FinalStartup {
    let CheckedNode { dir, member, contacts, transport, flags, .. } = checked;
    FinalStartup {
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

/// Closes the peer connections after the client requests have finished, because those requests
/// depend on messages from the leader.
async fn close_peers_after_drain(
    serves: impl Future<Output = Result<AfterInstance, RunError>>,
    peers: Peers,
) -> Result<AfterInstance, RunError> {
    let served = serves.await;
    peers.close();
    served
}

/// Serves clients until `stopping`.
fn serve(
    api: Api,
    incoming: IncomingConnections,
    metrics_server: &MetricsServer,
    stopping: watch::Receiver<bool>,
) -> impl Future<Output = Result<AfterInstance, RunError>> + use<> {
    let counted = grpc::CountCalls::new(&metrics_server.metrics);
    let pages = metrics_server.pages();
    async move {
        let listener = incoming.handle();
        let closed = async move {
            stopped(stopping).await;
            listener.close().await
        };
        etcd::serve(api, pages, counted, incoming, closed).await?;
        Ok(AfterInstance::Stop)
    }
}

/// The reason why an instance ends.
pub(super) enum EndReason {
    /// Another instance follows.
    Next(AfterInstance),
    /// The operator or a monitoring task requested a shutdown.
    Requested(StopReason),
    /// A service failed.
    Failed(RunError),
}

/// Waits until something ends this instance. A service that exits on its own counts as a failure.
pub(super) async fn wait(running: &mut RunningInstance) -> EndReason {
    let ended = tokio::select! {
        reason = running.shutdown.begun() => return EndReason::Requested(reason),
        ended = running.serving.join_next() => ended,
    };
    let (what, end) = match ended {
        Some(Ok(Ok(
            next @ (AfterInstance::RestartWithNewId
            | AfterInstance::Restart
            | AfterInstance::JoinThrough(_)
            | AfterInstance::MoveTo(_)),
        ))) => {
            return EndReason::Next(next);
        }
        Some(Ok(Ok(AfterInstance::Stop | AfterInstance::Done(_)))) | None => {
            ("a service exited unexpectedly".to_owned(), None)
        }
        Some(Ok(Err(error))) => (error.to_string(), Some(EndReason::Failed(error))),
        Some(Err(error)) => (error.to_string(), None),
    };
    let reason = StopReason::Failed(what);
    running.shutdown.begin(reason.clone());
    end.unwrap_or(EndReason::Requested(reason))
}

/// Writes a checkpoint while clients are still served. Used for the graceful shutdown of a healthy
/// server.
pub(super) async fn save(running: &RunningInstance) {
    // A failure here recurs when the server stops, and is reported then.
    drop(tokio::time::timeout(SAVING_MAX, running.node.checkpoint()).await);
}

/// Stops the instance. Leadership is transferred while this server still serves, so that no client
/// has to wait. Then the listeners stop, then Raft, and finally the store and the log.
pub(super) async fn stop(mut running: RunningInstance) -> Result<(), RunError> {
    running.node.leave_leadership().await;
    running.stop_serving.send_replace(true);
    running.hub.close();
    let drained = async { while running.serving.join_next().await.is_some() {} };
    if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        // Lease streams never end on their own. Their clients reconnect to another server.
        running.serving.abort_all();
    }
    running.background.abort();
    damage_record::note_failed_read(running.node.env(), &running.store.0).await;
    running.node.stop().await?;
    drop((running.node, running.lifecycle));
    running.store.0.close().await?;
    // Another process may now use the data directory.
    drop(running.lock);
    Ok(())
}

fn settings(config: &Config) -> ApiSettings {
    let etcd = &config.etcd;
    ApiSettings {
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

#[cfg(test)]
#[path = "crash_tests.rs"]
mod tests;
