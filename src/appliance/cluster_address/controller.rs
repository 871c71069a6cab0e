//! The daemon's task around the [`Election`], and the ways to ask it for a handover.
//!
//! Before K3s stops, its unit runs [`hand_over`], which connects to a socket in the runtime
//! directory; the task closes the connection when the address has moved, or is to stay. Before the
//! daemon itself stops it calls [`AddressHandle::give_up`].

use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;

use super::election::{AddressReport, Election, ElectionView, Fitness, OtherServer};
use super::protocol::{Obstacle, UnitAnswer, UnitRequest};
use super::session::Session;
use super::setting;
use crate::boards::{Boards, K3sHealth, K3sState, ReportSection, ReportedBoard};
use k3s_server_base::announce;
use k3s_server_base::env::Clock;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::run_dir;
use k3s_server_base::task_health;
use k3s_server_raft::Node;

/// In the runtime directory.
const HANDOVER_SOCKET: &str = "hand-over-address";

/// Longest wait for another server to take the address.
const HANDOVER_MAX: Duration = Duration::from_secs(1);

/// A K3s that is about to stop does not count as ready for this long; then its probe knows.
const K3S_STOPPING: Duration = Duration::from_secs(5);

/// A unit that keeps failing is started no more often.
const RESTART_PAUSE: Duration = Duration::from_secs(5);

/// An obstacle is logged when it has lasted this long: at a boot, DHCP takes a while.
const OBSTACLE_PATIENCE: Duration = Duration::from_secs(10);

/// What this task reads of the section of rollouts.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Turn {
    is_leaving: bool,
}

impl ReportSection for Turn {
    const NAME: &'static str = "rollout";
}

/// What the rest of the daemon has of the address. It outlasts the instances of a node.
#[derive(Clone, Debug, Default)]
pub struct AddressHandle {
    address: watch::Sender<Option<IpAddr>>,
    /// The task has the only receiver, while the cluster has an address.
    stops: watch::Sender<bool>,
}

impl AddressHandle {
    /// The address, wherever it is held.
    pub fn watch(&self) -> watch::Receiver<Option<IpAddr>> {
        self.address.subscribe()
    }

    /// An instance begins, with the address that is on its card.
    pub fn begin(&self, stored: Option<Ipv4Addr>) {
        self.address.send_replace(stored.map(IpAddr::V4));
        self.stops.send_replace(false);
    }

    /// The instance ends. Returns when another server has the address, or none can take it.
    pub async fn give_up(&self) {
        self.stops.send_replace(true);
        let _in_time = tokio::time::timeout(HANDOVER_MAX, self.stops.closed()).await.is_ok();
    }
}

/// Tells the daemon with this runtime directory that K3s is about to stop, and waits for the move.
/// Where no daemon listens, there is no address to move.
pub fn hand_over(runtime_dir: &Path) {
    if let Ok(mut stream) =
        std::os::unix::net::UnixStream::connect(runtime_dir.join(HANDOVER_SOCKET))
        && stream.set_read_timeout(Some(HANDOVER_MAX)).is_ok()
    {
        drop(stream.read(&mut [0]));
    }
}

/// Runs the election of the cluster address, and carries out its result.
pub struct AddressController {
    /// This server.
    pub node: Node,
    /// All servers.
    pub boards: Boards,
    /// The rest of the daemon.
    pub handle: AddressHandle,
    /// `cluster-address`.
    pub written: Option<Ipv4Addr>,
}

impl AddressController {
    /// Follows the record, for as long as the node runs.
    pub fn follow(&self) -> impl Future<Output = ()> + use<> {
        setting::follow(self.node.clone(), self.written, self.handle.address.clone())
    }

    /// Holds the address whenever that is this server's part, for as long as the node runs.
    pub async fn run(self) {
        let mut addresses = self.handle.watch();
        loop {
            let address = *addresses.borrow_and_update();
            let keeps = async {
                if let Some(IpAddr::V4(address)) = address {
                    Term::new(&self, address).run().await;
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

/// The time in which the cluster has one address.
struct Term<'a> {
    boards: &'a Boards,
    clock: Arc<dyn Clock>,
    node: &'a Node,
    address: Ipv4Addr,
    election: Election,
    stops: watch::Receiver<bool>,
    session: Option<Session>,
    /// When a unit was started last, and how that failed.
    started: Option<(Instant, String)>,
    k3s_stops: Option<Instant>,
    /// Since when there is an obstacle, and whether it was logged.
    hindered: Option<(Instant, bool)>,
}

impl<'a> Term<'a> {
    fn new(keeper: &'a AddressController, address: Ipv4Addr) -> Self {
        Self {
            boards: &keeper.boards,
            clock: Arc::clone(&keeper.node.env().clock),
            node: &keeper.node,
            address,
            election: Election::new(address),
            stops: keeper.handle.stops.subscribe(),
            session: None,
            started: None,
            k3s_stops: None,
            hindered: None,
        }
    }

    /// Ends when the daemon stops and the address has gone.
    async fn run(mut self) {
        let (listener, mut waiting) = (listen(), Vec::new());
        let mut changes = self.boards.changes();
        loop {
            let view = self.view();
            self.step(&view).await;
            let is_taken = view.near().any(|other| other.standing.holds);
            let is_wanted = view.near().any(|other| other.standing.fitness != Fitness::Unfit);
            if self.election.is_holder() || is_taken || !is_wanted {
                if view.fitness == Fitness::Unfit {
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
        let (now, boards, own) = (self.clock.now(), self.boards, self.node.status().node);
        let is_ready = boards.own::<K3sHealth>().is_some_and(|k3s| k3s.state == K3sState::Ready)
            && !self.node.is_fenced(own)
            && self.k3s_stops.is_none_or(|told| told + K3S_STOPPING < now)
            && !boards.own::<Turn>().is_some_and(|turn| turn.is_leaving);
        let fitness = match (*self.stops.borrow(), is_ready) {
            (true, _) => Fitness::Unfit,
            (false, false) => Fitness::Alive,
            (false, true) => Fitness::Ready,
        };
        let other = |board: ReportedBoard| {
            let standing = board.section::<AddressReport>();
            OtherServer {
                id: board.member.id,
                silent_for: if board.was_heard { board.silent_for } else { Duration::MAX },
                standing: standing
                    .filter(|it| it.address == Some(self.address))
                    .unwrap_or_default(),
            }
        };
        let others = boards.all().into_iter().filter(|board| !board.is_own).map(other).collect();
        ElectionView { own, fitness, others }
    }

    async fn step(&mut self, view: &ElectionView) {
        let (was_holder, before) = (self.election.is_holder(), self.election.standing().conflict);
        let order = self.election.step(self.clock.now(), view);
        if self.election.is_holder() {
            // Before the first announcement, so that no server takes that for a withdrawn claim.
            self.boards.publish(self.election.standing());
        }
        let answer = self.ask(&order).await;
        self.election.see(self.clock.now(), answer);
        self.boards.publish(self.election.standing());
        if was_holder != self.election.is_holder() {
            self.tell_move();
        }
        let (address, conflict) = (self.address, self.election.standing().conflict);
        if let Some(mac) = conflict.filter(|_| conflict != before) {
            announce!(
                EventId::ClusterAddressConflict,
                { fields::ADDRESS } = %address,
                "the device {mac} answers for the cluster address {address}"
            );
        }
        self.tell_obstacle();
    }

    async fn ask(&mut self, order: &UnitRequest) -> Result<UnitAnswer, String> {
        let now = self.clock.now();
        let session = match (self.session.take(), &self.started) {
            (Some(session), _) => Ok(session),
            (None, Some((at, failure))) if now < *at + RESTART_PAUSE => return Err(failure.clone()),
            (None, _) => {
                self.started = Some((now, String::new()));
                Session::open(self.address).await
            }
        };
        let asked = async {
            let mut session = session?;
            let seen = session.ask(order).await?;
            self.session = Some(session);
            Ok::<_, std::io::Error>(seen)
        };
        let answer = asked.await.map_err(|error| error.to_string());
        if let (Err(error), Some((_, failure))) = (&answer, &mut self.started) {
            failure.clone_from(error);
        }
        answer
    }

    fn tell_move(&self) {
        let address = self.address;
        let text = match self.election.gave_up().filter(|_| !self.election.is_holder()) {
            Some(reason) => format!("gave up the cluster address {address}: {reason}"),
            None => format!("this server holds the cluster address {address}"),
        };
        announce!(EventId::ClusterAddressChanged, { fields::ADDRESS } = %address, "{text}");
    }

    fn tell_obstacle(&mut self) {
        let (now, address) = (self.clock.now(), self.address);
        let obstacle = self.election.standing().obstacle.as_ref();
        // Without a link there is more wrong than the address, and other lines say so.
        let Some(obstacle) = obstacle.filter(|it| !matches!(it, Obstacle::NoCarrier(_))) else {
            self.hindered = None;
            return;
        };
        let (since, was_told) = self.hindered.get_or_insert((now, false));
        if *since + OBSTACLE_PATIENCE <= now && !std::mem::replace(was_told, true) {
            announce!(
                EventId::ClusterAddressUnusable,
                fix: obstacle.remedy(),
                { fields::ADDRESS } = %address,
                "this server cannot hold the cluster address: {address} {obstacle}"
            );
        }
    }
}

/// Only under systemd, which also stops K3s. The directory is in memory.
fn listen() -> Option<UnixListener> {
    let path = run_dir::own()?.join(HANDOVER_SOCKET);
    drop(std::fs::remove_file(&path));
    let tell = |error| tracing::warn!("{}: {error}", path.display());
    UnixListener::bind(&path).map_err(tell).ok()
}

async fn accept(listener: Option<&UnixListener>) -> Option<UnixStream> {
    Some(listener?.accept().await.ok()?.0)
}
