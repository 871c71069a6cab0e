//! Decides whether this server holds the cluster address. It does no I/O, and takes the time as an
//! argument.
//!
//! The servers' reports determine which server *should* hold the address: the current holder while
//! no other server is fitter, and otherwise the fittest server with the lowest id. Raft is not
//! involved, because the address must keep working without a quorum. ARP shows which server *does*
//! hold it, even between servers that cannot exchange reports.
//!
//! # Invariants
//!
//! - A server takes the address only while no other device claims it on the network.
//! - If there are two holders and at least one receives the other's packets, one releases the
//!   address within [`CONTEST`].
//! - A holder that is not [`HolderFitness::Ready`] yields to a server that is, and to no other.
//! - A server that receives nothing never takes the address. If it already holds the address, it
//!   keeps it but stops announcing it: it may be able to send but not receive, and must not prevent
//!   the others from taking over.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::protocol::{
    AddressObstacle, ArpRequest, DesiredState, LIFETIME, MacAddress, NetworkLink, UnitRequest,
    UnitResponse,
};
use crate::boards::ReportSection;
use k3s_server_base::types::NodeId;
use k3s_server_raft::majority;

/// The time without a report or announcement after which the sender counts as gone. Both are sent
/// every second.
pub const SILENCE: Duration = Duration::from_millis(2500);

/// The time within which a server must have received something in order to take the address. A
/// server that stops receiving notices the holder's absence 1.5 s later at the earliest, when its
/// other reports have not yet expired.
const FRESH: Duration = Duration::from_millis(1250);

/// The time for which the holder with the lower MAC address waits for the other holder to release
/// the address.
pub const CONTEST: Duration = Duration::from_secs(2);

/// The interval between announcements, and between ARP requests for the gateway.
const REPEAT: Duration = Duration::from_millis(950);

/// The normal interval between election steps, and between probes for an address that another
/// device may be using.
const TICK: Duration = Duration::from_millis(500);

/// The step and probe interval while the address has no holder. A new holder's first announcements
/// use it too.
const QUICK: Duration = Duration::from_millis(100);

/// The time for which a recently held address is probed before it is taken, and for which a new
/// holder announces at the [`QUICK`] interval.
const BURST: Duration = Duration::from_millis(300);

/// The interval between the holder's probes, which detect a device that was assigned the address
/// later.
const RECHECK: Duration = Duration::from_secs(5);

/// The time after which a server reports that it receives none of the holder's announcements.
const ISOLATED_AFTER: Duration = Duration::from_secs(30);

/// The maximum number of claiming devices that are tracked.
const CLAIMS_MAX: usize = 16;

/// A server's suitability as the holder of the address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HolderFitness {
    /// The server is stopping, or has an [`AddressObstacle`].
    #[default]
    Unfit,
    /// The server can serve applications and joins.
    Alive,
    /// The server's K3s is ready too, and the server receives reports from a majority.
    Ready,
}

/// The report section with a server's state in the election.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AddressReport {
    /// The cluster address as this server knows it.
    pub address: Option<Ipv4Addr>,
    pub fitness: HolderFitness,
    /// Whether the server's kernel has the address, or may still have it.
    pub holds: bool,
    /// The MAC addresses by which the server's ARP claims are recognized.
    pub macs: Vec<MacAddress>,
    /// The reason why the server cannot hold the address.
    pub obstacle: Option<AddressObstacle>,
    /// The MAC address of a device that keeps claiming the address and is not a server.
    pub conflict: Option<MacAddress>,
    /// Whether the server could hold the address, and gets the holder's reports but none of its
    /// announcements. One of the two is then at another site, or a switch separates them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_isolated_from_holder: bool,
}

impl ReportSection for AddressReport {
    const NAME: &'static str = "cluster-address";
}

/// Another member, as seen by the election.
#[derive(Clone, Debug)]
pub struct OtherServer {
    pub id: NodeId,
    /// The time since the member's last report, or `Duration::MAX` if it has never reported.
    pub silent_for: Duration,
    /// The member's election state, or the default if its report does not cover this address.
    pub report: AddressReport,
}

/// The election's inputs other than ARP traffic.
#[derive(Clone, Debug)]
pub struct ElectionView {
    /// The local server's id.
    pub own: NodeId,
    /// The local fitness according to the daemon and K3s, before the network is considered.
    pub fitness: HolderFitness,
    /// All other members.
    pub others: Vec<OtherServer>,
}

impl ElectionView {
    /// Returns the members whose reports are currently arriving.
    pub fn near(&self) -> impl Iterator<Item = &OtherServer> {
        self.others.iter().filter(|other| other.silent_for < SILENCE)
    }

    fn has_majority(&self) -> bool {
        majority(self.others.len() + 1) <= self.near().count() + 1
    }

    fn is_alone(&self) -> bool {
        !self.others.is_empty() && self.near().next().is_none()
    }

    fn is_server(&self, mac: MacAddress) -> bool {
        self.others.iter().any(|other| other.report.macs.contains(&mac))
    }
}

/// The reason why a holder released the address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReleaseReason {
    /// The daemon is stopping.
    Stops,
    /// The server can no longer hold the address.
    Obstacle(AddressObstacle),
    /// A report or an ARP demand showed that another server is fitter.
    BetterCandidate,
    /// Another device claims the address too.
    Claimed(MacAddress),
}

impl fmt::Display for ReleaseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stops => f.write_str("this server is stopping"),
            Self::Obstacle(obstacle) => write!(f, "it {obstacle}"),
            Self::BetterCandidate => {
                f.write_str("another server has a ready K3s and reaches a majority of the servers")
            }
            Self::Claimed(mac) => write!(f, "the device {mac} is using it too"),
        }
    }
}

/// The times of a device's first and last claim to the address, with no gap of [`SILENCE`] in
/// between.
#[derive(Clone, Copy, Debug)]
struct Claim {
    first: Instant,
    last: Instant,
    /// The time since which the device has not been known as a server. A restarting server reports
    /// no MAC address at first.
    unknown_since: Instant,
}

impl Claim {
    fn length(self) -> Duration {
        self.last.duration_since(self.first)
    }
}

/// The local server's role in the election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Standby,
    /// The server is next to take the address, and has been probing since this time.
    Candidate(Instant),
    /// The server has held the address since this time.
    Holder(Instant),
}

/// The state machine that decides whether this server holds the cluster address. Each
/// [`AddressElection::step`] must be followed by an [`AddressElection::handle_response`].
#[derive(Debug)]
pub struct AddressElection {
    report: AddressReport,
    role: Role,
    /// The network link. `None` before the unit's first response, and while there is an obstacle.
    link: Option<NetworkLink>,
    release_reason: Option<ReleaseReason>,
    /// The time of the last request to hold the address, unless the unit has since confirmed a
    /// release.
    renewed: Option<Instant>,
    outranked_since: Option<Instant>,
    /// The reported holder whose announcements are missing, and the time since which they are.
    silent_holder: Option<(NodeId, Instant)>,
    claims: BTreeMap<MacAddress, Claim>,
    /// The last time at which a server was seen claiming the address. `released` is the time at
    /// which a report withdrew such a claim.
    served: Option<Instant>,
    released: Option<Instant>,
    demanded: Option<Instant>,
    observed: Option<Instant>,
    /// The last time at which this server was receiving nothing. Probes before that prove nothing.
    last_not_receiving: Option<Instant>,
    sent: BTreeMap<ArpRequest, Instant>,
}

fn is_within(now: Instant, at: Option<Instant>, time: Duration) -> bool {
    at.is_some_and(|at| now.duration_since(at) < time)
}

impl AddressElection {
    /// Creates the election state of a server that has just learned of `address`.
    pub fn new(address: Ipv4Addr) -> Self {
        Self {
            report: AddressReport { address: Some(address), ..AddressReport::default() },
            role: Role::Standby,
            link: None,
            release_reason: None,
            renewed: None,
            outranked_since: None,
            silent_holder: None,
            claims: BTreeMap::new(),
            served: None,
            released: None,
            demanded: None,
            observed: None,
            last_not_receiving: None,
            sent: BTreeMap::new(),
        }
    }

    /// Returns the report section to publish to the other servers.
    pub const fn report(&self) -> &AddressReport {
        &self.report
    }

    /// Returns whether the last request to the unit was to hold the address.
    pub const fn is_holder(&self) -> bool {
        matches!(self.role, Role::Holder(_))
    }

    /// Returns the reason why the address was last released.
    pub const fn release_reason(&self) -> Option<&ReleaseReason> {
        self.release_reason.as_ref()
    }

    /// Advances the election, and returns the request to send to the address unit.
    pub fn step(&mut self, now: Instant, view: &ElectionView) -> UnitRequest {
        self.report.fitness = match self.link {
            None => HolderFitness::Unfit,
            Some(_) if view.has_majority() => view.fitness,
            Some(_) => view.fitness.min(HolderFitness::Alive),
        };
        self.review_claims(now, view);
        self.review_announcements(now, view);
        if !self.has_received(now, view, FRESH) {
            self.last_not_receiving = Some(now);
        }
        if !self.is_holder() {
            self.role = self.next_role(now, view);
        } else if let Some(reason) = self.reason_to_give_up(now, view) {
            self.role = Role::Standby;
            self.release_reason = Some(reason);
            self.outranked_since = None;
        }
        let want = if self.is_holder() { DesiredState::Hold } else { DesiredState::Release };
        if want == DesiredState::Hold {
            self.renewed = Some(now);
        }
        self.report.holds = is_within(now, self.renewed, LIFETIME + Duration::from_secs(1));
        UnitRequest { want, send: self.requests(now, view) }
    }

    /// Processes the unit's response to the last request, or the error that prevented one.
    pub fn handle_response(&mut self, now: Instant, response: Result<UnitResponse, String>) {
        // Unless this server is the holder, it has requested a release. Any response confirms that
        // release, even one that reports an obstacle.
        if response.is_ok() && !self.is_holder() {
            self.renewed = None;
            self.report.holds = false;
        }

        let (link, observed) = match response {
            Ok(UnitResponse { link, observed }) => (link, observed),
            Err(failure) => (Err(AddressObstacle::Unit(failure)), <_>::default()),
        };
        match &link {
            Ok(link) => self.report.macs.clone_from(&link.macs),
            // The address is this host's own, so its ARP replies count like those of any other
            // conflicting device.
            Err(AddressObstacle::Own(_)) => self.report.macs.clear(),
            Err(_) => {}
        }
        self.link = link.clone().ok();
        self.report.obstacle = link.err();

        for mac in observed.claims {
            if self.claims.len() < CLAIMS_MAX || self.claims.contains_key(&mac) {
                let new = Claim { first: now, last: now, unknown_since: now };
                self.claims.entry(mac).or_insert(new).last = now;
            }
        }

        if observed.demand {
            self.demanded = Some(now);
        }
        if observed.anything {
            self.observed = Some(now);
        }
    }

    /// Returns the time to wait before the next step, unless a report changes first.
    pub fn pause(&self, now: Instant) -> Duration {
        let is_urgent = match self.role {
            Role::Holder(since) => is_within(now, Some(since), BURST) || !self.claims.is_empty(),
            Role::Candidate(_) => self.report.conflict.is_none(),
            // Step quickly if the holder's announcement is overdue.
            Role::Standby => {
                let last = self.claims.values().map(|claim| claim.last).max();
                is_within(now, self.served, SILENCE) && !is_within(now, last, REPEAT + TICK)
            }
        };
        if is_urgent { QUICK } else { TICK }
    }

    /// Drops expired and withdrawn claims, and detects a claim by a device that is not a server.
    fn review_claims(&mut self, now: Instant, view: &ElectionView) {
        let count = self.claims.len();
        let is_withdrawn = |mac: &MacAddress| {
            view.near().any(|other| !other.report.holds && other.report.macs.contains(mac))
        };
        self.claims.retain(|mac, _| !is_withdrawn(mac));
        if self.claims.len() < count {
            self.released = Some(now);
        }

        self.claims.retain(|_, claim| is_within(now, Some(claim.last), SILENCE));
        for (_, claim) in self.claims.iter_mut().filter(|(mac, _)| view.is_server(**mac)) {
            self.served = Some(now);
            self.released = None;
            claim.unknown_since = claim.last;
        }

        // A server's first claim may arrive before its first report, especially after startup.
        let knows_all = view.others.iter().all(|other| other.silent_for < Duration::MAX);
        let grace_period = if knows_all { REPEAT } else { 4 * SILENCE };
        let foreign = self
            .claims
            .iter()
            .find(|(_, claim)| claim.last.duration_since(claim.unknown_since) >= grace_period);
        self.report.conflict = foreign.map(|(mac, _)| *mac);
    }

    /// Detects a holder whose announcements do not arrive. This server still yields to it, because
    /// a switch with port isolation would otherwise get two holders in one network.
    fn review_announcements(&mut self, now: Instant, view: &ElectionView) {
        let lacks_claims = self.report.fitness != HolderFitness::Unfit && self.claims.is_empty();
        let holder = if lacks_claims { view.near().find(|other| other.report.holds) } else { None };
        let Some(holder) = holder else {
            self.silent_holder = None;
            self.report.is_isolated_from_holder = false;
            return;
        };

        let since = match self.silent_holder {
            Some((id, since)) if id == holder.id => since,
            Some(_) | None => now,
        };
        self.silent_holder = Some((holder.id, since));
        self.report.is_isolated_from_holder = now >= since + ISOLATED_AFTER;
    }

    fn has_better_candidate(&self, now: Instant) -> bool {
        self.report.fitness < HolderFitness::Ready && is_within(now, self.demanded, SILENCE)
    }

    /// Returns whether a report or any ARP packet has arrived within `time`.
    fn has_received(&self, now: Instant, view: &ElectionView, time: Duration) -> bool {
        let has_report = view.others.iter().any(|other| other.silent_for < time);
        view.others.is_empty() || has_report || is_within(now, self.observed, time)
    }

    fn reason_to_give_up(&mut self, now: Instant, view: &ElectionView) -> Option<ReleaseReason> {
        let fitness = self.report.fitness;
        let local_mac = match &self.link {
            Some(link) if fitness != HolderFitness::Unfit => link.mac,
            _ => {
                let obstacle = self.report.obstacle.clone();
                return Some(obstacle.map_or(ReleaseReason::Stops, ReleaseReason::Obstacle));
            }
        };

        let is_outranked = view.near().any(|other| other.report.fitness > fitness);
        if is_outranked {
            self.outranked_since.get_or_insert(now);
        } else {
            self.outranked_since = None;
        }

        // Servers notice the loss of the majority at different moments.
        let is_early =
            view.fitness == HolderFitness::Ready && is_within(now, self.outranked_since, SILENCE);
        if (is_outranked && !is_early) || self.has_better_candidate(now) {
            return Some(ReleaseReason::BetterCandidate);
        }

        self.winning_claimant(local_mac, view).map(ReleaseReason::Claimed)
    }

    /// Returns a device that has claimed the address for long enough to take it from this server.
    fn winning_claimant(&self, local_mac: MacAddress, view: &ElectionView) -> Option<MacAddress> {
        for (&mac, claim) in &self.claims {
            let grace_period = if mac >= local_mac {
                CONTEST
            } else if view.is_server(mac) {
                Duration::ZERO
            } else {
                // A single packet from another device, such as a Wi-Fi repeater's proxy ARP reply,
                // must not move the address.
                REPEAT
            };

            if claim.length() >= grace_period {
                return Some(mac);
            }
        }
        None
    }

    /// Returns the next role of a server that is not the holder.
    fn next_role(&self, now: Instant, view: &ElectionView) -> Role {
        let rank = (self.report.fitness, Reverse(view.own));
        let goes_first = |other: &OtherServer| {
            other.report.holds || rank < (other.report.fitness, Reverse(other.id))
        };
        if self.report.fitness == HolderFitness::Unfit || view.near().any(goes_first) {
            return Role::Standby;
        }
        let since = if let Role::Candidate(since) = self.role { since } else { now };
        let probing = if is_within(now, self.released, SILENCE) {
            Duration::ZERO
        } else if is_within(now, self.served, SILENCE) {
            BURST
        } else {
            SILENCE
        };
        let is_free = self.claims.is_empty() && probing <= now.duration_since(since);
        if is_free
            && !is_within(now, self.last_not_receiving, REPEAT)
            && !self.has_better_candidate(now)
        {
            Role::Holder(now)
        } else {
            Role::Candidate(since)
        }
    }

    /// Returns the ARP requests that are due, and records them as sent.
    fn requests(&mut self, now: Instant, view: &ElectionView) -> Vec<ArpRequest> {
        let pace = |since, later| if is_within(now, Some(since), BURST) { QUICK } else { later };
        let mut wanted = match self.role {
            Role::Standby => vec![],
            Role::Candidate(since) if self.report.fitness == HolderFitness::Ready => {
                vec![(ArpRequest::Demand, pace(since, TICK))]
            }
            Role::Candidate(since) => vec![(ArpRequest::Probe, pace(since, TICK))],
            Role::Holder(_) if !self.has_received(now, view, SILENCE) => vec![],
            Role::Holder(since) => vec![
                (
                    ArpRequest::Announcement,
                    if since == now { <_>::default() } else { pace(since, REPEAT) },
                ),
                (ArpRequest::Probe, if self.claims.is_empty() { RECHECK } else { TICK }),
            ],
        };
        if view.is_alone() {
            wanted.push((ArpRequest::Gateway, REPEAT));
        }
        wanted.retain(|(request, pause)| !is_within(now, self.sent.get(request).copied(), *pause));
        self.sent.extend(wanted.iter().map(|(request, _)| (*request, now)));
        wanted.into_iter().map(|(request, _)| request).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::protocol::ArpObservations;
    use super::*;

    const HOLDER: MacAddress = MacAddress([2, 0, 0, 0, 0, 2]);

    #[test]
    fn claim_by_a_server_that_stops_reporting_its_mac_is_a_conflict_only_if_it_continues() {
        let mut election = AddressElection::new([10, 0, 0, 50].into());
        let start = Instant::now();
        let mut conflict = |second, macs: &[MacAddress], claims: &[MacAddress]| {
            let now = start + Duration::from_secs(second);
            let report =
                AddressReport { holds: true, macs: macs.to_vec(), ..AddressReport::default() };
            let others =
                vec![OtherServer { id: NodeId::new(2), silent_for: Duration::ZERO, report }];
            let observed =
                ArpObservations { claims: claims.to_vec(), ..ArpObservations::default() };
            election.handle_response(
                now,
                Ok(UnitResponse { link: Err(AddressObstacle::Unit(String::new())), observed }),
            );
            election.step(
                now,
                &ElectionView { own: NodeId::new(1), fitness: HolderFitness::Ready, others },
            );
            election.report().conflict
        };
        assert!((0..5).all(|second| conflict(second, &[HOLDER], &[HOLDER]).is_none()));
        assert_eq!(conflict(5, &[], &[]), None);
        assert_eq!(conflict(6, &[], &[HOLDER]), Some(HOLDER));
    }

    #[test]
    fn server_without_the_holders_announcements_reports_that_and_does_not_take_the_address() {
        let mac = MacAddress([2, 0, 0, 0, 0, 1]);
        let link = Ok(NetworkLink { mac, macs: vec![mac] });
        let outside = Err(AddressObstacle::Outside(Vec::new()));
        let report = AddressReport { holds: true, macs: vec![HOLDER], ..AddressReport::default() };
        let others = vec![OtherServer { id: NodeId::new(2), silent_for: Duration::ZERO, report }];
        let view = ElectionView { own: NodeId::new(1), fitness: HolderFitness::Ready, others };
        let mut election = AddressElection::new([10, 0, 0, 50].into());
        let mut now = Instant::now();

        for (seconds, link, claims, is_isolated) in [
            (60, &link, vec![HOLDER], false),
            (25, &link, vec![], false),
            (10, &link, vec![], true),
            (1, &link, vec![HOLDER], false),
            (60, &outside, vec![], false),
        ] {
            for _ in 0..seconds {
                now += Duration::from_secs(1);
                let observed = ArpObservations { claims: claims.clone(), ..<_>::default() };
                election.handle_response(now, Ok(UnitResponse { link: link.clone(), observed }));
                assert_eq!(election.step(now, &view).want, DesiredState::Release);
            }
            assert_eq!(election.report().is_isolated_from_holder, is_isolated, "{seconds} s");
        }
    }
}
