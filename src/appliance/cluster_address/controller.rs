//! The daemon's task that drives the [`AddressElection`], and the two ways to ask it to hand the
//! address over.
//!
//! Before K3s stops, its unit calls [`hand_over`], which connects to a socket in the runtime
//! directory. The task closes that connection once the address has moved, or if it has to stay.
//! Before the daemon itself stops, it calls [`AddressHandle::give_up`].

use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;

use super::election::{AddressElection, AddressReport, ElectionView, HolderFitness, OtherServer};
use super::protocol::{AddressObstacle, UnitRequest, UnitResponse};
use super::session::UnitSession;
use super::setting;
use crate::boards::{K3sHealth, K3sState, ReportRegistry, ReportSection, ReportedBoard};
use k3s_server_base::announce;
use k3s_server_base::env::Clock;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::run_dir;
use k3s_server_base::task_health;
use k3s_server_raft::Node;

/// The name of the handover socket in the runtime directory.
const HANDOVER_SOCKET: &str = "hand-over-address";

/// The maximum time to wait for another server to take over the address.
const HANDOVER_MAX: Duration = Duration::from_secs(1);

/// The time for which a K3s that announced its stop counts as not ready. After that, its health
/// probe has noticed the stop.
const K3S_STOPPING: Duration = Duration::from_secs(5);

/// The minimum interval between starts of the address unit, in case it keeps failing.
const RESTART_BACKOFF: Duration = Duration::from_secs(5);

/// The time after which an obstacle is logged. DHCP takes a while during boot.
const OBSTACLE_LOG_DELAY: Duration = Duration::from_secs(10);

/// The part of the rollout report section that this task reads.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RolloutSection {
    is_leaving: bool,
}

impl ReportSection for RolloutSection {
    const NAME: &'static str = "rollout";
}

/// The daemon's handle to the cluster address. It outlives restarts of the node within the process.
#[derive(Clone, Debug, Default)]
pub struct AddressHandle {
    address: watch::Sender<Option<IpAddr>>,
    /// The signal that the node is stopping. The election task holds the only receiver, and only
    /// while the cluster has an address.
    stops: watch::Sender<bool>,
}

impl AddressHandle {
    /// Subscribes to the configured cluster address, regardless of which server holds it.
    pub fn watch(&self) -> watch::Receiver<Option<IpAddr>> {
        self.address.subscribe()
    }

    /// Resets the handle for a starting node, with the address from its store.
    pub fn begin(&self, stored: Option<Ipv4Addr>) {
        self.address.send_replace(stored.map(IpAddr::V4));
        self.stops.send_replace(false);
    }

    /// Releases the address because the node is stopping. Returns once another server has taken it
    /// or none can, or after a timeout.
    pub async fn give_up(&self) {
        self.stops.send_replace(true);
        let _in_time = tokio::time::timeout(HANDOVER_MAX, self.stops.closed()).await.is_ok();
    }
}

/// Notifies the daemon that owns `runtime_dir` that K3s is about to stop, and waits for the address
/// to move. Does nothing if no daemon is listening, since there is then no address to move.
pub fn hand_over(runtime_dir: &Path) {
    if let Ok(mut stream) =
        std::os::unix::net::UnixStream::connect(runtime_dir.join(HANDOVER_SOCKET))
        && stream.set_read_timeout(Some(HANDOVER_MAX)).is_ok()
    {
        drop(stream.read(&mut [0]));
    }
}

/// The task that runs the election for the cluster address and applies its result.
pub struct AddressController {
    pub node: Node,
    /// The reports of all servers.
    pub boards: ReportRegistry,
    /// The handle shared with the rest of the daemon.
    pub handle: AddressHandle,
    /// The value of `cluster-address` in the local configuration.
    pub written: Option<Ipv4Addr>,
}

impl AddressController {
    /// Watches the stored address setting, for as long as the node runs.
    pub fn follow(&self) -> impl Future<Output = ()> + use<> {
        setting::follow(self.node.clone(), self.written, self.handle.address.clone())
    }

    /// Holds the address whenever this server is elected, for as long as the node runs.
    pub async fn run(self) {
        let mut addresses = self.handle.watch();
        loop {
            let address = *addresses.borrow_and_update();
            let keeps = async {
                if let Some(IpAddr::V4(address)) = address {
                    AddressTask::new(&self, address).run().await;
                }
                task_health::idle(std::future::pending::<()>()).await;
            };
            tokio::select! {
                () = keeps => {}
                _ = addresses.changed() => self.boards.publish(&AddressReport::default()),
            }
        }
    }
}

/// The controller's state for one address. It is replaced when the cluster address changes.
struct AddressTask<'a> {
    boards: &'a ReportRegistry,
    clock: Arc<dyn Clock>,
    node: &'a Node,
    address: Ipv4Addr,
    election: AddressElection,
    stops: watch::Receiver<bool>,
    session: Option<UnitSession>,
    /// The time at which the address unit was last started, and its last error.
    started: Option<(Instant, String)>,
    k3s_stops: Option<Instant>,
    /// The time at which the current obstacle appeared, and whether it has been logged.
    obstacle_since: Option<(Instant, bool)>,
}

impl<'a> AddressTask<'a> {
    fn new(controller: &'a AddressController, address: Ipv4Addr) -> Self {
        Self {
            boards: &controller.boards,
            clock: Arc::clone(&controller.node.env().clock),
            node: &controller.node,
            address,
            election: AddressElection::new(address),
            stops: controller.handle.stops.subscribe(),
            session: None,
            started: None,
            k3s_stops: None,
            obstacle_since: None,
        }
    }

    /// Runs the election until the daemon is stopping and the address has been released.
    async fn run(mut self) {
        let listener = listen();
        let mut waiting = Vec::new();
        let mut changes = self.boards.changes();
        loop {
            let view = self.view();
            self.step(&view).await;
            let is_taken = view.near().any(|other| other.report.holds);
            let is_wanted = view.near().any(|other| other.report.fitness != HolderFitness::Unfit);
            if self.election.is_holder() || is_taken || !is_wanted {
                if view.fitness == HolderFitness::Unfit {
                    return;
                }
                waiting.clear();
            }
            tokio::select! {
                () = task_health::idle(self.clock.sleep(self.election.pause(self.clock.now()))) => {}
                () = changes.changed() => {}
                Ok(()) = self.stops.changed() => {}
                Some(caller) = accept(listener.as_ref()) => {
                    self.k3s_stops = Some(self.clock.now());
                    waiting = vec![caller];
                }
            }
        }
    }

    fn view(&self) -> ElectionView {
        let now = self.clock.now();
        let boards = self.boards;
        let own = self.node.status().node;

        let is_ready = boards.own::<K3sHealth>().is_some_and(|k3s| k3s.state == K3sState::Ready)
            && !self.node.is_fenced(own)
            && self.k3s_stops.is_none_or(|announced| announced + K3S_STOPPING < now)
            && !boards.own::<RolloutSection>().is_some_and(|section| section.is_leaving);
        let fitness = if *self.stops.borrow() {
            HolderFitness::Unfit
        } else if is_ready {
            HolderFitness::Ready
        } else {
            HolderFitness::Alive
        };

        let others = boards
            .all()
            .iter()
            .filter(|board| !board.is_own)
            .map(|board| self.other_server(board))
            .collect();
        ElectionView { own, fitness, others }
    }

    fn other_server(&self, board: &ReportedBoard) -> OtherServer {
        let report = board.section::<AddressReport>();
        OtherServer {
            id: board.member.id,
            silent_for: if board.has_reported { board.silent_for } else { Duration::MAX },
            report: report.filter(|it| it.address == Some(self.address)).unwrap_or_default(),
        }
    }

    async fn step(&mut self, view: &ElectionView) {
        let was_holder = self.election.is_holder();
        let previous_conflict = self.election.report().conflict;

        let request = self.election.step(self.clock.now(), view);
        if self.election.is_holder() {
            // Publish before the first announcement, so that no server takes the announcement for a
            // withdrawn claim.
            self.boards.publish(self.election.report());
        }

        let response = self.send_request(&request).await;
        self.election.handle_response(self.clock.now(), response);
        self.boards.publish(self.election.report());

        if was_holder != self.election.is_holder() {
            self.log_move();
        }
        if let Some(mac) = self.election.report().conflict
            && previous_conflict != Some(mac)
        {
            let address = self.address;
            announce!(
                EventId::ClusterAddressConflict,
                { fields::ADDRESS } = %address,
                "another device ({mac}) is using the cluster address {address}"
            );
        }
        self.log_obstacle();
    }

    async fn send_request(&mut self, order: &UnitRequest) -> Result<UnitResponse, String> {
        let now = self.clock.now();
        let session = match (self.session.take(), &self.started) {
            (Some(session), _) => Ok(session),
            (None, Some((at, failure))) if now < *at + RESTART_BACKOFF => {
                return Err(failure.clone());
            }
            (None, _) => {
                self.started = Some((now, String::new()));
                UnitSession::open(self.address).await
            }
        };

        let call = async {
            let mut session = session?;
            let seen = session.send_request(order).await?;
            self.session = Some(session);
            Ok::<_, std::io::Error>(seen)
        };
        let response = call.await.map_err(|error| error.to_string());

        if let (Err(error), Some((_, failure))) = (&response, &mut self.started) {
            failure.clone_from(error);
        }
        response
    }

    fn log_move(&self) {
        let address = self.address;
        let text = match self.election.release_reason().filter(|_| !self.election.is_holder()) {
            Some(reason) => format!("released the cluster address {address}: {reason}"),
            None => format!("this server holds the cluster address {address}"),
        };
        announce!(EventId::ClusterAddressChanged, { fields::ADDRESS } = %address, "{text}");
    }

    fn log_obstacle(&mut self) {
        let now = self.clock.now();
        let address = self.address;
        let obstacle = self.election.report().obstacle.as_ref();
        // A missing network link affects more than the address, and is logged elsewhere.
        let Some(obstacle) = obstacle.filter(|it| !matches!(it, AddressObstacle::NoCarrier(_)))
        else {
            self.obstacle_since = None;
            return;
        };
        let (since, was_logged) = self.obstacle_since.get_or_insert((now, false));
        if *since + OBSTACLE_LOG_DELAY <= now && !std::mem::replace(was_logged, true) {
            announce!(
                EventId::ClusterAddressUnusable,
                fix: obstacle.fix(),
                { fields::ADDRESS } = %address,
                "this server cannot hold the cluster address: {address} {obstacle}"
            );
        }
    }
}

/// Opens the handover socket. It exists only under systemd, which is also what stops K3s. The
/// runtime directory is in memory, so this does not block on the card.
fn listen() -> Option<UnixListener> {
    let path = run_dir::own()?.join(HANDOVER_SOCKET);
    drop(std::fs::remove_file(&path));
    let warn = |error| tracing::warn!("{}: {error}", path.display());
    UnixListener::bind(&path).map_err(warn).ok()
}

async fn accept(listener: Option<&UnixListener>) -> Option<UnixStream> {
    Some(listener?.accept().await.ok()?.0)
}
