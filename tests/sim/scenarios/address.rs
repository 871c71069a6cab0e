//! Tests of the election of the cluster address, with models of the kernel, the network unit and
//! the LAN.
//!
//! Each board runs the real [`AddressElection`] at the interval that it requests. The checks take the view
//! of a client on the switch: they inspect the kernels that the client can reach, and ignore the
//! state of the elections.

use std::mem;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use k3s_server::cluster_address::election::{
    AddressElection, AddressReport, ElectionView, HolderFitness, OtherServer,
};
use k3s_server::cluster_address::protocol::{
    AddressObstacle, ArpObservations, ArpRequest, DesiredState, LEASE, LIFETIME, MacAddress,
    NetworkLink, UnitRequest, UnitResponse,
};
use k3s_server::testkit::Random;
use k3s_server::types::NodeId;

use crate::world::{World, trace};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 50);
const FOREIGN: MacAddress = MacAddress([0x80; 6]);
const STEP: Duration = Duration::from_millis(25);
const SECOND: Duration = Duration::from_secs(1);

/// The longest time after the last change for which two reachable boards may both have the address.
const OVERLAP_MAX: Duration = Duration::from_secs(5);

/// The time after the last change within which the address must have a holder.
const SETTLES: Duration = Duration::from_secs(12);

/// A fault of one board.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Power,
    Cable,
    /// The daemon hangs.
    Hang,
    /// The daemon and its network unit hang, but the kernel keeps running.
    Freeze,
    /// The daemon is shutting down.
    Stop,
    K3sDown,
    /// Reports are blocked, but ARP and the client's traffic pass.
    Firewall,
    /// The board can send but not receive.
    Deaf,
    /// The board can receive but not send.
    Mute,
    /// The board is on another switch, separated from the client and the router.
    Apart,
}

use Fault::{Apart, Cable, Deaf, Firewall, Freeze, Hang, K3sDown, Mute, Power, Stop};
const FAULTS: [Fault; 10] =
    [Power, Cable, Hang, Freeze, Stop, K3sDown, Firewall, Deaf, Mute, Apart];

struct Board {
    mac: MacAddress,
    fault: Option<Fault>,
    election: AddressElection,
    due: Instant,
    next_report: Instant,
    published: AddressReport,
    /// The last report from each board, with the time of its arrival.
    reports: Vec<Option<(Instant, AddressReport)>>,
    /// The time of the last request to hold the address, or `None` if the kernel does not have the
    /// address.
    held: Option<Instant>,
    observed: ArpObservations,
}

impl Board {
    fn new(mac: MacAddress, count: usize, now: Instant) -> Self {
        Self {
            mac,
            fault: None,
            election: AddressElection::new(ADDRESS),
            due: now,
            next_report: now,
            published: AddressReport::default(),
            reports: vec![None; count],
            held: None,
            observed: ArpObservations::default(),
        }
    }

    fn is(&self, faults: &[Fault]) -> bool {
        self.fault.is_some_and(|fault| faults.contains(&fault))
    }

    fn runs(&self) -> bool {
        !self.is(&[Power, Hang, Freeze])
    }

    fn is_reached_by_client(&self) -> bool {
        !self.is(&[Power, Cable, Deaf, Mute, Apart])
    }

    fn receive_arp(&mut self, from: MacAddress, claims: bool, demands: bool) {
        self.observed.claims.extend(claims.then_some(from));
        (self.observed.demand, self.observed.anything) = (self.observed.demand || demands, true);
    }
}

struct Lan {
    now: Instant,
    boards: Vec<Board>,
    has_router: bool,
    /// Whether a foreign device has the address.
    is_taken: bool,
    /// The percentage of ARP packets that are lost.
    loss: u64,
    random: Random,
    /// The time since which two reachable boards have had the address.
    overlap: Option<Instant>,
    overlap_longest: Duration,
}

impl Lan {
    fn new(count: usize, mut random: Random) -> Self {
        let now = Instant::now();
        let mac = |_| MacAddress(random.noise(6).try_into().unwrap_or_default());
        let macs: Vec<MacAddress> = (0..count).map(mac).collect();
        Self {
            now,
            boards: macs.into_iter().map(|mac| Board::new(mac, count, now)).collect(),
            has_router: true,
            is_taken: false,
            loss: 0,
            random,
            overlap: None,
            overlap_longest: Duration::ZERO,
        }
    }

    fn set(&mut self, at: usize, fault: Option<Fault>) {
        let count = self.boards.len();
        let board = &mut self.boards[at];
        if board.is(&[Power, Stop]) || fault == Some(Power) {
            *board = Board::new(board.mac, count, self.now);
        }
        if !board.runs() {
            // The board's network unit has exited meanwhile.
            board.observed = ArpObservations::default();
            board.election.handle_response(self.now, Err("ended".to_owned()));
        }
        (board.fault, board.due) = (fault, self.now);
        self.overlap = None;
    }

    /// Returns whether a frame gets from one board to another.
    fn passes(&self, from: usize, to: usize) -> bool {
        let (sender, receiver) = (&self.boards[from], &self.boards[to]);
        from != to
            && !sender.is(&[Power, Cable, Mute])
            && !receiver.is(&[Power, Cable, Deaf])
            && sender.is(&[Apart]) == receiver.is(&[Apart])
    }

    fn holders(&self) -> Vec<usize> {
        let holds = |board: &Board| board.held.is_some() && board.is_reached_by_client();
        (0..self.boards.len()).filter(|at| holds(&self.boards[*at])).collect()
    }

    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += STEP;
            for at in 0..self.boards.len() {
                let board = &mut self.boards[at];
                let lasts = if board.is(&[Freeze]) { LIFETIME + SECOND / 2 } else { LEASE };
                board.held.take_if(|held| *held + lasts < self.now);
                if board.runs() && board.due <= self.now {
                    self.decide(at);
                }
            }
            // Reports take longer than ARP, so boards can decide without knowing each other's
            // decisions.
            (0..self.boards.len()).for_each(|at| self.report(at));
            self.overlap = (1 < self.holders().len()).then(|| self.overlap.unwrap_or(self.now));
            let overlap = self.overlap.map_or(Duration::ZERO, |since| self.now + STEP - since);
            self.overlap_longest = self.overlap_longest.max(overlap);
        }
    }

    fn view(&self, at: usize) -> ElectionView {
        let (board, id) = (&self.boards[at], |at: usize| NodeId::new(at as u64 + 1));
        let other = |(other, report): (usize, &Option<(Instant, AddressReport)>)| OtherServer {
            id: id(other),
            silent_for: report.as_ref().map_or(Duration::MAX, |(observed, _)| self.now - *observed),
            report: report.clone().map(|(_, address_report)| address_report).unwrap_or_default(),
        };
        let others = board.reports.iter().enumerate().filter(|(other, _)| *other != at);
        let fitness = match (board.is(&[Stop]), board.is(&[K3sDown])) {
            (true, _) => HolderFitness::Unfit,
            (_, true) => HolderFitness::Alive,
            _ => HolderFitness::Ready,
        };
        ElectionView { own: id(at), fitness, others: others.map(other).collect() }
    }

    fn decide(&mut self, at: usize) {
        let (now, view) = (self.now, self.view(at));
        let board = &mut self.boards[at];
        let UnitRequest { want, send } = board.election.step(now, &view);
        let link = Some(NetworkLink { mac: board.mac, macs: vec![board.mac] });
        let link =
            link.filter(|_| !board.is(&[Cable])).ok_or(AddressObstacle::NoCarrier(String::new()));
        board.held = (want == DesiredState::Hold && link.is_ok()).then_some(now);
        let observed = mem::take(&mut board.observed);
        board.election.handle_response(now, Ok(UnitResponse { link, observed }));
        board.due = now + board.election.pause(now);
        send.into_iter().for_each(|request| self.send(at, request));
    }

    fn send(&mut self, from: usize, request: ArpRequest) {
        let (mac, is_query) =
            (self.boards[from].mac, matches!(request, ArpRequest::Probe | ArpRequest::Demand));
        for to in 0..self.boards.len() {
            if !self.passes(from, to) || self.random.percent(self.loss) {
                continue;
            }
            self.boards[to].receive_arp(
                mac,
                request == ArpRequest::Announcement,
                request == ArpRequest::Demand,
            );
            if is_query && self.boards[to].held.is_some() && self.passes(to, from) {
                let holder = self.boards[to].mac;
                self.boards[from].receive_arp(holder, true, false);
            }
        }
        let gets_reply =
            is_query && self.is_taken || request == ArpRequest::Gateway && self.has_router;
        if gets_reply && self.boards[from].is_reached_by_client() {
            self.boards[from].receive_arp(FOREIGN, is_query, false);
        }
    }

    /// Sends a board's report once a second, and immediately after a change.
    fn report(&mut self, from: usize) {
        let (now, board) = (self.now, &mut self.boards[from]);
        let is_news = board.published != *board.election.report();
        if !board.runs() || !is_news && now < board.next_report {
            return;
        }
        let address_report = board.election.report().clone();
        (board.published, board.next_report) = (address_report.clone(), now + SECOND);
        board.due = if is_news { now } else { board.due };
        for to in 0..self.boards.len() {
            let is_open = |at: usize| self.boards[at].runs() && !self.boards[at].is(&[Firewall]);
            if self.passes(from, to) && self.passes(to, from) && is_open(from) && is_open(to) {
                let receiver = &mut self.boards[to];
                let before = receiver.reports[from].replace((now, address_report.clone()));
                if before.is_none_or(|(_, before)| before != address_report) {
                    receiver.due = now;
                }
            }
        }
    }

    /// Waits for the election to settle and returns the holder. Fails unless there is exactly one.
    fn settle(&mut self) -> Result<usize, String> {
        self.pass(SETTLES);
        match self.holders()[..] {
            [holder] => Ok(holder),
            ref holders => Err(format!(
                "expected one holder, found {holders:?} with the faults {:?}",
                self.faults()
            )),
        }
    }

    fn faults(&self) -> Vec<Option<Fault>> {
        self.boards.iter().map(|board| board.fault).collect()
    }

    /// Returns whether this board remains the only holder throughout [`SETTLES`].
    fn stays_with(&mut self, holder: usize) -> bool {
        (0..SETTLES.as_millis() / STEP.as_millis()).all(|_| {
            self.pass(STEP);
            self.holders() == [holder]
        })
    }
}

/// Injects one fault at a time, at eight points between two heartbeats.
pub(super) fn single_faults(world: &World) -> Result<(), String> {
    for (count, moment) in [3, 5].into_iter().flat_map(|count| (0..8).map(move |at| (count, at))) {
        let mut lan = Lan::new(count, world.random());
        for (fault, seconds) in FAULTS.into_iter().zip([4., 4., 6., 8., 0.5, 0.5, 8., 7., 4., 4.]) {
            let holder = lan.settle()?;
            let other = (holder + 1) % count;
            lan.set(other, Some(fault));
            let stayed = lan.stays_with(holder);
            lan.set(other, None);
            if !(stayed && (fault == Apart || lan.stays_with(holder))) {
                return Err(format!(
                    "the address moved after {fault:?} on one of {count} boards that was not \
                     the holder"
                ));
            }
            let holder = lan.settle()?;
            lan.pass(SECOND / 8 * moment);
            lan.overlap_longest = Duration::ZERO;
            lan.set(holder, Some(fault));
            lan.pass(Duration::from_secs_f64(seconds));
            let holders = lan.holders();
            if holders.len() != 1 || holders == [holder] || !lan.overlap_longest.is_zero() {
                return Err(format!(
                    "{seconds} s after {fault:?} on the holder {holder}, the holders are \
                     {holders:?}"
                ));
            }
            lan.set(holder, None);
        }
        without_a_quorum(&mut lan, moment.is_multiple_of(2))?;
        with_a_foreign_device(&mut lan)?;
    }
    Ok(())
}

/// Checks that the holder keeps the address when it loses the quorum and then its K3s, and that
/// another server takes over when the holder loses power.
fn without_a_quorum(lan: &mut Lan, has_router: bool) -> Result<(), String> {
    let (holder, count) = (lan.settle()?, lan.boards.len());
    let last = (holder + 1) % count;
    lan.has_router = has_router;
    let gone = (0..count).filter(|at| *at != holder && (*at != last || count == 3));
    gone.for_each(|at| lan.set(at, Some(Power)));
    let stayed = lan.stays_with(holder);
    lan.set(holder, Some(K3sDown));
    if !(stayed && lan.stays_with(holder)) {
        return Err(format!(
            "the address left a running holder, with the faults {:?}",
            lan.faults()
        ));
    }
    lan.has_router = true;
    lan.set(last, None);
    lan.settle()?;
    lan.set(holder, Some(Power));
    lan.settle()?;
    (0..count).for_each(|at| lan.set(at, None));
    Ok(())
}

fn with_a_foreign_device(lan: &mut Lan) -> Result<(), String> {
    lan.settle()?;
    lan.is_taken = true;
    lan.pass(SETTLES + SETTLES);
    let reports_conflict = |board: &Board| board.published.conflict == Some(FOREIGN);
    if !lan.holders().is_empty() || !lan.boards.iter().any(reports_conflict) {
        return Err(format!(
            "the conflict with a foreign device was not handled; the holders are {:?}",
            lan.holders()
        ));
    }
    lan.is_taken = false;
    lan.settle().map(drop)
}

/// Injects random faults on any number of boards, with packet loss.
pub(super) fn random_faults(world: &World) -> Result<(), String> {
    let mut random = world.random();
    for run in 0..60 {
        let count = 1 + run % 5;
        let mut lan = Lan::new(count, world.random());
        for _ in 0..30 {
            lan.loss = if random.percent(30) { 10 } else { 0 };
            for _ in 0..=random.below(3) {
                let fault = FAULTS[random.index(FAULTS.len())];
                let fault = random.percent(45).then_some(fault);
                lan.set(random.index(count), fault);
                lan.pass(Duration::from_millis(random.below(4_000)));
            }
            lan.loss = 0;
            lan.pass(SETTLES);
            trace!(world, "{run}: {:?} held by {:?}", lan.faults(), lan.holders());
            check(&lan)
                .map_err(|message| format!("run {run}: {message} with {:?}", lan.faults()))?;
        }
    }
    Ok(())
}

fn check(lan: &Lan) -> Result<(), String> {
    if OVERLAP_MAX < lan.overlap_longest {
        return Err(format!("the address had two holders for {:?}", lan.overlap_longest));
    }
    let count = |is: &dyn Fn(&Board) -> bool| lan.boards.iter().filter(|board| is(board)).count();
    let can_hold = count(&|board| board.fault.is_none() || board.is(&[K3sDown, Firewall]));
    let holders = lan.holders();
    if holders.len() != can_hold.min(1) {
        return Err(format!("wrong number of holders: {holders:?}"));
    }
    let in_touch = count(&|board| board.fault.is_none() || board.is(&[K3sDown, Stop]));
    let one_is_ready = lan.boards.len() < 2 * in_touch && 0 < count(&|board| board.fault.is_none());
    if one_is_ready && holders.iter().any(|at| lan.boards[*at].fault.is_some()) {
        return Err(format!(
            "the faulty board {holders:?} holds the address, although another server is ready"
        ));
    }
    Ok(())
}
