//! Observes the cluster once a second, and executes the actions that [`FailureDetector`] returns.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::decision::{
    ClusterObservation, ControllerLease, FailoverAction, FailoverSection, FailureDetector,
    MemberState, ObservedNode, Reachability,
};
use super::probe::{ProbeTarget, Prober};
use super::readability;
use super::writes::{CONTROLLERS, FailoverWriter, KUBELETS, mark_of};
use crate::boards::{ReportRegistry, ReportSection, ReportedBoard, poweroff_files, silence};
use crate::rollout::{RolloutBoard, RolloutView};
use k3s_server_base::run_dir;
use k3s_server_base::task_health;
use k3s_server_base::types::NodeId;
use k3s_server_k3s::generated_config::lease_policy::{self, ELECTED};
use k3s_server_k3s::node_sync::decoded::DecodedObjects;
use k3s_server_k3s::objects::Object as _;
use k3s_server_k3s::objects::memory::LeftOut;
use k3s_server_k3s::objects::schema::{self, NodeObject};
use k3s_server_k3s::release::K3sVersion;
use k3s_server_k3s::service::runs;
use k3s_server_raft::{self as raft, Role, fence};
use k3s_server_store::mvcc::{ReadTxn, StoreError, StoreView as _};

const INTERVAL: Duration = Duration::from_secs(1);

/// The observation interval while a board that has stopped responding is being confirmed down.
const SHORT_INTERVAL: Duration = Duration::from_millis(250);

/// The interval between two checks of the pods.
const POD_INTERVAL: Duration = Duration::from_secs(5);

/// The longest time that a shutdown waits for its announcement to be written.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of addresses that are probed, which allows four for each of 64 workers. The boards
/// come first, and Kubernetes' own timeouts apply to the other Nodes.
const PROBED_ADDRESSES_MAX: usize = 288;

impl ReportSection for FailoverSection {
    const NAME: &'static str = "failover";
}

/// The state of one Node in the local store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeSeen {
    /// Whether the Node is `Ready` and is not marked as off or shut down.
    pub is_ready: bool,
    /// Whether the Node is a worker with k3s-server, whose daemon should report to a server.
    pub must_report: bool,
    /// Whether the Node is a worker with k3s-server and an agent token, which sends no reports.
    pub has_agent_token: bool,
    /// Whether the Node is a server.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_server: bool,
    /// The release of K3s that has last run on the Node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub k3s: Option<K3sVersion>,
}

/// The Nodes in a server's store, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodesSeen(pub BTreeMap<String, NodeSeen>);

impl ReportSection for NodesSeen {
    const NAME: &'static str = "nodes";
}

/// The objects in the local store that the decisions depend on.
#[derive(Default)]
struct StoredObjects {
    leases: BTreeMap<String, ControllerLease>,
    /// Each Node with the revision of its kubelet's lease.
    nodes: Vec<(Arc<NodeObject>, i64)>,
    nodes_left_out: LeftOut,
    fence: Option<i64>,
}

/// The failover controller of one server. Clones share their state.
#[derive(Clone, Debug)]
pub struct NodeFailureController {
    node: raft::Node,
    store: FailoverWriter,
    boards: ReportRegistry,
    decoded: DecodedObjects,
    prober: Arc<Prober>,
    /// The handover's runtime directory, or `None` without systemd.
    directory: Option<PathBuf>,
}

impl NodeFailureController {
    /// Creates the controller, and publishes its first report.
    pub fn new(node: raft::Node, boards: ReportRegistry, decoded: DecodedObjects) -> Self {
        let store = FailoverWriter(node.clone());
        let directory = run_dir::of_handover();
        let controller = Self { node, store, boards, decoded, prober: Arc::default(), directory };
        controller.report(BTreeSet::new());
        controller
    }

    /// Probes boards and handles their failures. Never returns.
    pub async fn run(self) {
        tokio::join!(self.prober.run(&*self.node.env().clock), self.watch());
    }

    /// Publishes the state of the Nodes. Never returns.
    pub async fn monitor_pods(self) {
        loop {
            if let Some(stored) = self.stored().await {
                self.publish_nodes(&stored);
                task_health::report_own(stored.nodes_left_out.fault());
                let servers: Vec<_> = self.boards.all().iter().map(server).collect();
                let has_k3s = has_k3s(&servers);
                let decoded = self.decoded.clone();
                let check =
                    self.store.read(move |view| readability::check(view, &decoded, has_k3s));
                if let Some(unreadable) = check.await {
                    self.boards.publish(&unreadable);
                }
            }
            task_health::rest(&*self.node.env().clock, POD_INTERVAL).await;
        }
    }

    /// Takes this board's pods out of their Services and releases its leases, if the board is
    /// shutting down. Called when the server stops, which is after K3s has stopped.
    pub async fn announce_shutdown(&self) {
        let all = async {
            while let Some(observation) = self.observe().await {
                let actions = observation.shutdown_actions();
                let releases =
                    actions.iter().any(|it| matches!(it, FailoverAction::Release { .. }));
                for action in actions {
                    self.execute(action, &mut FailureDetector::default()).await;
                }
                // A last lease renewal may have been in flight, so check again after a release.
                if !releases {
                    return;
                }
                self.node.env().clock.sleep(SHORT_INTERVAL).await;
            }
        };
        if self.is_shutting_down() && tokio::time::timeout(SHUTDOWN_TIMEOUT, all).await.is_err() {
            tracing::info!("could not announce this board's shutdown to the cluster in time");
        }
    }

    fn is_shutting_down(&self) -> bool {
        self.directory.as_deref().is_some_and(runs::is_shutting_down)
    }

    fn report(&self, down: BTreeSet<String>) {
        let policy = self.directory.as_deref().and_then(lease_policy::read);
        self.boards.publish(&FailoverSection {
            policy,
            down,
            is_shutting_down: self.is_shutting_down(),
        });
    }

    async fn watch(&self) {
        let mut detector = FailureDetector::default();
        let clock = &*self.node.env().clock;
        // Catch up first, so that the leases of the previous K3s run are seen before the next run
        // starts.
        while self.node.catch_up(self.store.deadline()).await.is_err() {
            task_health::rest(clock, SHORT_INTERVAL).await;
        }
        loop {
            if let Some(observation) = self.observe().await {
                let actions = detector.decide(clock.now(), &observation);
                self.report(detector.confirmable_nodes(clock.now()));
                for action in actions {
                    self.execute(action, &mut detector).await;
                }
            }
            let is_confirming = detector.is_confirming(clock.now());
            task_health::rest(clock, if is_confirming { SHORT_INTERVAL } else { INTERVAL }).await;
        }
    }

    async fn stored(&self) -> Option<StoredObjects> {
        let own = self.node.status().node;
        let view = RolloutView::shared(&self.boards.all());
        self.decoded.set_boards(view.boards.iter().map(node_name));

        let decoded = self.decoded.clone();
        self.store.read(move |view| stored(view, &decoded, own)).await
    }

    /// Returns `None` while the cluster powers off, because no board is left to fail over to.
    async fn observe(&self) -> Option<ClusterObservation> {
        if poweroff_files::is_powering_off() {
            return None;
        }

        let StoredObjects { leases, nodes, fence, .. } = self.stored().await?;
        let run = match &self.directory {
            Some(directory) => runs::current(directory).ok()?,
            None => String::new(),
        };

        let reports = self.boards.all();
        let mut servers =
            join_all(reports.iter().map(|report| self.with_reachability(server(report)))).await;
        let probes = self.prober.set_targets(probe_targets(&nodes, &servers, &reports));
        for server in servers.iter_mut().filter(|server| !server.has_reported) {
            server.reachability = probes.get(server.node()).copied().unwrap_or_default();
        }

        let nodes = observed_nodes(&nodes, &servers, &probes, &reports);
        let leads = self.node.status().role == Role::Leader;
        Some(ClusterObservation { leads, servers, nodes, leases, fence, run })
    }

    async fn with_reachability(&self, server: MemberState) -> MemberState {
        let reachability = match server.is_reporting {
            true => Reachability::Responding,
            false if server.has_reported && self.node.is_off(server.id).await => Reachability::Down,
            false => Reachability::Unknown,
        };
        MemberState { reachability, ..server }
    }

    async fn execute(&self, action: FailoverAction, detector: &mut FailureDetector) -> Option<()> {
        match action {
            FailoverAction::Release { board, leases, fence } => {
                self.store.release(&board, leases, fence).await
            }
            FailoverAction::Mark { node, kubelet, mark } => {
                self.store.mark(&node, kubelet, mark).await
            }
            FailoverAction::Evict { node, kubelet } => {
                let evicted = self.store.evict(&node, kubelet, self.decoded.clone()).await;
                evicted.map(|()| detector.evicted(&node))
            }
            FailoverAction::Lift { fence } => self.store.lift_fence(fence).await,
        }
    }

    /// Publishes [`NodesSeen`].
    fn publish_nodes(&self, stored: &StoredObjects) {
        let seen = |(node, _): &(Arc<NodeObject>, i64)| {
            let is_ready = node.is_ready() && mark_of(node).is_none();
            let has_agent_token = k3s_server_k3s::worker::uses_agent_token(node);
            let must_report = k3s_server_k3s::worker::must_report(node);
            let seen = NodeSeen {
                is_ready,
                must_report,
                has_agent_token,
                is_server: node.is_server(),
                k3s: node.k3s_version(),
            };
            (node.metadata.name.clone(), seen)
        };
        self.boards.publish(&NodesSeen(stored.nodes.iter().map(seen).collect()));
    }
}

fn node_name(board: &RolloutBoard) -> &str {
    let reported = board.state.as_ref().and_then(|state| state.facts.node.as_ref());
    reported.map_or(&board.name, |node| node.as_str())
}

fn server(board: &ReportedBoard) -> MemberState {
    MemberState {
        id: board.member.id,
        name: board.member.name.clone(),
        is_own: board.is_own,
        is_voter: !board.member.learner,
        is_reporting: board.has_reported && board.silent_for < silence::REACHABLE,
        has_reported: board.has_reported,
        reachability: Reachability::Unknown,
        report: board.section(),
    }
}

fn server_of<'a>(servers: &'a [MemberState], node: &str) -> Option<&'a MemberState> {
    servers.iter().find(|server| server.node() == node)
}

/// Returns whether k3s-server configures K3s on any server. Otherwise it leaves Nodes alone.
fn has_k3s(servers: &[MemberState]) -> bool {
    servers.iter().any(|it| it.report.as_ref().is_some_and(|it| it.policy.is_some()))
}

/// Selects the Nodes to probe: all workers, and the servers whose reports are missing.
fn probe_targets(
    nodes: &[(Arc<NodeObject>, i64)],
    servers: &[MemberState],
    reports: &[ReportedBoard],
) -> BTreeMap<String, ProbeTarget> {
    let mut targets = BTreeMap::new();
    if !has_k3s(servers) {
        return targets;
    }

    let shared = shared_addresses(nodes);
    let other_routers = compare_routers(reports);
    let mut addresses_left = PROBED_ADDRESSES_MAX;
    for (node, kubelet) in nodes {
        let server = server_of(servers, &node.metadata.name);
        if server.is_some_and(|server| server.is_reporting) {
            continue;
        }

        let Some(primary) = node.address() else { continue };
        let has_other_router = other_routers.get(&node.metadata.name).copied();
        if has_other_router == Some(true) && shared.contains(&primary) {
            // The probes would reach the Node that has the same address at this site.
            continue;
        }

        let others = node
            .addresses()
            .into_iter()
            .filter(|address| *address != primary && !shared.contains(address));
        let addresses: Vec<_> = [primary].into_iter().chain(others).collect();

        // A Node that responds only at an address that is not probed would count as down.
        if addresses.len() > addresses_left {
            continue;
        }
        addresses_left -= addresses.len();

        let target = ProbeTarget {
            addresses,
            kubelet: *kubelet,
            is_server: server.is_some(),
            has_other_router,
        };
        targets.insert(node.metadata.name.clone(), target);
    }

    targets
}

/// Returns for each Node whose board reports its router whether this server has another one.
fn compare_routers(reports: &[ReportedBoard]) -> BTreeMap<String, bool> {
    let view = RolloutView::shared(reports);
    let own = reports.iter().find(|board| board.is_own);
    let own_router = own.and_then(|own| view.state(&own.member.name)?.router.as_ref());

    let mut compared = BTreeMap::new();
    let Some(own_router) = own_router else { return compared };
    for state in view.boards.iter().filter_map(|board| board.state.as_ref()) {
        if let Some(node) = &state.facts.node
            && let Some(router) = &state.router
        {
            compared.insert(node.as_str().to_owned(), router != own_router);
        }
    }
    compared
}

/// Returns the addresses that several Nodes have, such as that of their router. They identify no
/// board.
fn shared_addresses(nodes: &[(Arc<NodeObject>, i64)]) -> BTreeSet<IpAddr> {
    let mut seen = BTreeSet::new();
    let mut shared = BTreeSet::new();
    for address in nodes.iter().flat_map(|(node, _)| BTreeSet::from_iter(node.addresses())) {
        if !seen.insert(address) {
            shared.insert(address);
        }
    }
    shared
}

/// Combines each stored Node with the result of its probe and with the report of its board.
fn observed_nodes(
    nodes: &[(Arc<NodeObject>, i64)],
    servers: &[MemberState],
    probes: &BTreeMap<String, Reachability>,
    reports: &[ReportedBoard],
) -> BTreeMap<String, ObservedNode> {
    let view = RolloutView::shared(reports);
    let states = view.boards.iter().filter_map(|board| board.state.as_ref());
    let shutting_down: Vec<_> = states
        .filter(|state| state.is_shutting_down)
        .filter_map(|state| state.facts.node.as_ref())
        .collect();
    let mut observed_nodes = BTreeMap::new();

    for (node, kubelet) in nodes {
        let name = &node.metadata.name;
        let mut observed = ObservedNode {
            kubelet: *kubelet,
            mark: mark_of(node),
            reachability: probes.get(name).copied().unwrap_or_default(),
            is_shutting_down: shutting_down.iter().any(|it| it.as_str() == name),
        };

        if let Some(server) = server_of(servers, name) {
            observed.reachability = server.reachability.unless_responding(observed.reachability);
            observed.is_shutting_down =
                server.report.as_ref().is_some_and(|report| report.is_shutting_down);
        }
        observed_nodes.insert(name.clone(), observed);
    }

    observed_nodes
}

fn stored(
    view: &ReadTxn,
    decoded: &DecodedObjects,
    own: NodeId,
) -> Result<StoredObjects, StoreError> {
    let lease = |path: String| view.get(&schema::KubernetesLease::key(&path), None);
    let mut stored = StoredObjects::default();

    for (_, name) in ELECTED {
        let Some(found) = lease(format!("{CONTROLLERS}{name}"))? else { continue };
        if let Some(schema::KubernetesLease { spec }) = schema::KubernetesLease::read(&found.value)
        {
            let lease = ControllerLease {
                revision: found.mod_revision,
                holder: spec.holder,
                seconds: spec.seconds,
            };
            stored.leases.insert(name.to_owned(), lease);
        }
    }

    let nodes = decoded.nodes(view)?;
    stored.nodes_left_out = nodes.left_out;
    for node in nodes.readable {
        let key = schema::KubernetesLease::key(&format!("{KUBELETS}{}", node.metadata.name));
        let kubelet = view.entry(&key, view.revision())?;
        stored.nodes.push((node, kubelet.map_or(0, |lease| lease.at.main)));
    }

    stored.fence = view.get(&fence::key(own), None)?.map(|fence| fence.mod_revision);
    Ok(stored)
}
