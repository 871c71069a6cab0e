//! Looks once a second, and has what [`Verdict`] decides carried out.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::decision::{Action, Lease, Look, Reach, Report, Server, Signs, Verdict};
use super::probe::{Door, Knocks};
use super::writes::{CONTROLLERS, KUBELETS, Writer, each_pod, mark_of};
use crate::boards::{Boards, ReportSection, ReportedBoard, silence};
use crate::rollout::RolloutView;
use k3s_server_base::run_dir;
use k3s_server_base::task_health;
use k3s_server_base::types::NodeId;
use k3s_server_k3s::handover::lease_policy::{self, ELECTED};
use k3s_server_k3s::objects::schema::{self, NodeObject};
use k3s_server_k3s::objects::{Object as _, each_stored};
use k3s_server_k3s::runs;
use k3s_server_raft::{self as raft, Role, fence};
use k3s_server_store::mvcc::{ReadTxn, StoreError};

const INTERVAL: Duration = Duration::from_secs(1);

/// Between two looks while a board has just fallen silent.
const SHORT_INTERVAL: Duration = Duration::from_millis(250);

/// Between two looks at the pods.
const POD_INTERVAL: Duration = Duration::from_secs(5);

/// So long a board that shuts down waits for its last writes.
const FAREWELL_MAX: Duration = Duration::from_secs(5);

/// Of the pods that wait for one board, so many are named.
const NAMES_MAX: usize = 8;

impl ReportSection for Report {
    const NAME: &'static str = "failover";
}

/// What the store says of one Node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeSeen {
    /// Kubernetes calls it ready, and its board is not marked.
    pub is_ready: bool,
    /// While it is not ready: the first of its pods that run nowhere else, and how many there are.
    pub waiting: (Vec<String>, usize),
}

/// The Nodes as a server's store has them, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodesSeen(pub BTreeMap<String, NodeSeen>);

impl ReportSection for NodesSeen {
    const NAME: &'static str = "nodes";
}

/// What the own store has.
#[derive(Default)]
struct Stored {
    leases: BTreeMap<String, Lease>,
    /// Each with the revision of its kubelet's lease.
    nodes: Vec<(NodeObject, i64)>,
    fence: Option<i64>,
}

/// A server's part. Clones share everything.
#[derive(Clone, Debug)]
pub struct NodeFailureController {
    node: raft::Node,
    store: Writer,
    boards: Boards,
    knocks: Arc<Knocks>,
    /// The handover's; `None` without systemd.
    directory: Option<PathBuf>,
}

impl NodeFailureController {
    /// For this node.
    pub fn new(node: raft::Node, boards: Boards) -> Self {
        let (store, directory) = (Writer(node.clone()), run_dir::of_handover());
        let lifecycle = Self { node, store, boards, knocks: Arc::default(), directory };
        lifecycle.report(BTreeSet::new());
        lifecycle
    }

    /// Runs for as long as the node does.
    pub async fn run(self) {
        tokio::join!(self.knocks.run(&*self.node.env().clock), self.watch());
    }

    /// Looks after single pods, for as long as the node runs.
    pub async fn tend_pods(self) {
        let mut mended = 0;
        loop {
            if let Some(stored) = self.stored().await {
                self.show(&stored).await;
                let servers = self.boards.all().iter().map(server).collect();
                if (Look { servers, ..Look::default() }).mends_tolerations() {
                    mended = self.store.mend_tolerations(mended).await.unwrap_or(mended);
                }
            }
            task_health::rest(&*self.node.env().clock, POD_INTERVAL).await;
        }
    }

    /// If the board shuts down, takes its pods out of their Services and releases its leases. For
    /// the stop of the server, which follows that of K3s.
    pub async fn farewell(&self) {
        let all = async {
            while let Some(look) = self.look().await {
                let actions = look.farewell();
                let releases = actions.iter().any(|it| matches!(it, Action::Release { .. }));
                for action in actions {
                    self.carry_out(action, &mut Verdict::default()).await;
                }
                // Its last renewal may have been on its way.
                if !releases {
                    return;
                }
                self.node.env().clock.sleep(SHORT_INTERVAL).await;
            }
        };
        if self.goes_down() && tokio::time::timeout(FAREWELL_MAX, all).await.is_err() {
            tracing::info!("the cluster was not told that this board shuts down");
        }
    }

    fn goes_down(&self) -> bool {
        self.directory.as_deref().is_some_and(runs::goes_down)
    }

    fn report(&self, off: BTreeSet<String>) {
        let terms = self.directory.as_deref().and_then(lease_policy::read);
        self.boards.publish(&Report { terms, off, goes_down: self.goes_down() });
    }

    async fn watch(&self) {
        let (mut verdict, clock) = (Verdict::default(), &*self.node.env().clock);
        // K3s starts once this server is ready: the leases of its last run are seen before that.
        while self.node.catch_up(self.store.deadline()).await.is_err() {
            task_health::rest(clock, SHORT_INTERVAL).await;
        }
        loop {
            if let Some(look) = self.look().await {
                let actions = verdict.decide(clock.now(), &look);
                self.report(verdict.found_off(clock.now()));
                for action in actions {
                    self.carry_out(action, &mut verdict).await;
                }
            }
            let is_in_suspense = verdict.is_in_suspense(clock.now());
            task_health::rest(clock, if is_in_suspense { SHORT_INTERVAL } else { INTERVAL }).await;
        }
    }

    async fn stored(&self) -> Option<Stored> {
        let own = self.node.status().node;
        self.store.read(move |view| stored(view, own)).await
    }

    async fn look(&self) -> Option<Look> {
        let Stored { leases, nodes, fence } = self.stored().await?;
        let run = self.directory.as_deref().map_or(Ok(String::new()), runs::current).ok()?;
        let boards = self.boards.all();
        let mut servers = join_all(boards.iter().map(|board| self.reached(server(board)))).await;
        let server_of =
            |servers: &[Server], node: &str| servers.iter().position(|it| it.node() == node);
        let door = |(node, kubelet): &(NodeObject, i64)| {
            let server = server_of(&servers, &node.metadata.name).map(|at| &servers[at]);
            let door =
                Door { address: node.address()?, kubelet: *kubelet, is_server: server.is_some() };
            server.is_none_or(|it| !it.was_heard).then(|| (node.metadata.name.clone(), door))
        };
        // Where this program configures no K3s, it has no business with boards.
        let knocks =
            servers.iter().any(|it| it.report.as_ref().is_some_and(|it| it.terms.is_some()));
        let knocked = self.knocks.at(nodes.iter().filter(|_| knocks).filter_map(door).collect());
        for server in servers.iter_mut().filter(|server| !server.was_heard) {
            server.reach = knocked.get(server.node()).copied().unwrap_or_default();
        }
        let workers = RolloutView::of(&boards).boards.into_iter().filter_map(|board| board.state);
        let leaving: Vec<_> =
            workers.filter(|it| it.goes_down).filter_map(|it| it.facts.node).collect();
        let signs = |(node, kubelet): &(NodeObject, i64)| {
            let name = node.metadata.name.clone();
            let (reach, goes_down) = match server_of(&servers, &name).map(|at| &servers[at]) {
                Some(server) => {
                    (server.reach, server.report.as_ref().is_some_and(|it| it.goes_down))
                }
                None => (
                    knocked.get(&name).copied().unwrap_or_default(),
                    leaving.iter().any(|it| it.as_str() == name),
                ),
            };
            (name, Signs { kubelet: *kubelet, mark: mark_of(node), reach, goes_down })
        };
        let (leads, nodes) =
            (self.node.status().role == Role::Leader, nodes.iter().map(signs).collect());
        Some(Look { leads, servers, nodes, leases, fence, run })
    }

    async fn reached(&self, server: Server) -> Server {
        let reach = match server.is_heard {
            true => Reach::Answers,
            false if server.was_heard && self.node.is_off(server.id).await => Reach::Off,
            false => Reach::Unknown,
        };
        Server { reach, ..server }
    }

    async fn carry_out(&self, action: Action, verdict: &mut Verdict) -> Option<()> {
        match action {
            Action::Release { board, leases, fence } => {
                self.store.release(&board, leases, fence).await
            }
            Action::Mark { node, kubelet, mark } => self.store.mark(&node, kubelet, mark).await,
            Action::Evict { node, kubelet } => {
                self.store.evict(&node, kubelet).await.map(|()| verdict.evicted(&node))
            }
            Action::Lift { fence } => self.store.lift_fence(fence).await,
        }
    }

    /// Publishes [`NodesSeen`].
    async fn show(&self, stored: &Stored) {
        let seen = |(node, _): &(NodeObject, i64)| {
            let is_ready = node.is_ready() && mark_of(node).is_none();
            (node.metadata.name.clone(), NodeSeen { is_ready, ..NodeSeen::default() })
        };
        let nodes = NodesSeen(stored.nodes.iter().map(seen).collect());
        if let Some(nodes) = self.store.read(move |view| with_waiting(view, nodes)).await {
            self.boards.publish(&nodes);
        }
    }
}

fn server(board: &ReportedBoard) -> Server {
    Server {
        id: board.member.id,
        name: board.member.name.clone(),
        is_own: board.is_own,
        is_voter: !board.member.learner,
        is_heard: board.was_heard && board.silent_for < silence::HEARD,
        was_heard: board.was_heard,
        reach: Reach::Unknown,
        report: board.section(),
    }
}

fn stored(view: &ReadTxn, own: NodeId) -> Result<Stored, StoreError> {
    let lease = |path: String| view.get(&schema::KubernetesLease::key(&path), None);
    let mut stored = Stored::default();
    for (_, name) in ELECTED {
        let Some(found) = lease(format!("{CONTROLLERS}{name}"))? else { continue };
        if let Some(schema::KubernetesLease { spec }) = schema::KubernetesLease::read(&found.value)
        {
            let lease =
                Lease { revision: found.mod_revision, holder: spec.holder, seconds: spec.seconds };
            stored.leases.insert(name.to_owned(), lease);
        }
    }
    let mut nodes = Vec::new();
    each_stored(view, NodeObject::PREFIX, 0, &mut |found| {
        nodes.extend(NodeObject::read(&found.value))
    })?;
    for node in nodes {
        let kubelet = lease(format!("{KUBELETS}{}", node.metadata.name))?;
        stored.nodes.push((node, kubelet.map_or(0, |lease| lease.mod_revision)));
    }
    stored.fence = view.get(&fence::key(own), None)?.map(|fence| fence.mod_revision);
    Ok(stored)
}

fn with_waiting(view: &ReadTxn, mut nodes: NodesSeen) -> Result<NodesSeen, StoreError> {
    if nodes.0.values().any(|node| !node.is_ready) {
        each_pod(view, 0, &mut |objects, pod, _| {
            let node = nodes.0.get_mut(&pod.spec.node_name).filter(|node| !node.is_ready);
            if let Some(NodeSeen { waiting: (names, count), .. }) =
                node.filter(|_| objects.waits(&pod))
            {
                *count += 1;
                names.extend((*count <= NAMES_MAX).then(|| pod.path_of(&pod.metadata.name)));
            }
        })?;
    }
    Ok(nodes)
}
