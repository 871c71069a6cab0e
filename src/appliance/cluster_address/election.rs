//! Decides whether this server holds the address. Pure: time and all input are arguments.
//!
//! The servers' reports say who *should* hold it: the holder while no other server is fitter, else
//! the fittest with the lowest id. Raft has no part in that, because the address must outlast the
//! quorum. ARP says who *does* hold it, also between servers whose reports do not get through.
//!
//! # Invariants
//!
//! - A server takes the address only while no other device claims it on the wire.
//! - Of two holders of which at least one hears the other, one gives up within [`CONTEST`].
//! - A holder that is not [`Fitness::Ready`] gives way to a server that is, and to no other.
//! - A server that hears nothing takes nothing. If it holds the address it keeps it, but stops
//!   announcing it: it may be deaf, and must not keep the others from taking over.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::protocol::{
    ArpRequest, DesiredState, LIFETIME, Mac, NetworkLink, Obstacle, UnitAnswer, UnitRequest,
};
use crate::boards::ReportSection;
use k3s_server_base::types::NodeId;
use k3s_server_raft::majority;

/// Reports and announcements come each second. After this long without one their sender is gone.
pub const SILENCE: Duration = Duration::from_millis(2500);

/// A server takes the address only if it has heard something within this time. One that has gone
/// deaf misses the holder 1.5 s later at the earliest, when its other reports still count.
const FRESH: Duration = Duration::from_millis(1250);

/// How long the holder with the lower MAC waits for the other one to give up.
pub const CONTEST: Duration = Duration::from_secs(2);

/// Between two announcements, and between two questions to the gateway.
const REPEAT: Duration = Duration::from_millis(950);

/// Between two steps, and between two probes for an address that may be another device's.
const TICK: Duration = Duration::from_millis(500);

/// The same while the address has no holder. A new holder's first announcements come as quickly.
const QUICK: Duration = Duration::from_millis(100);

/// How long an address is probed that a server had until just now, and announced quickly.
const BURST: Duration = Duration::from_millis(300);

/// Between the holder's probes, which find a device that was given the address later.
const RECHECK: Duration = Duration::from_secs(5);

/// Devices whose claims are remembered.
const CLAIMS_MAX: usize = 16;

/// How well a server would do as the holder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fitness {
    /// It stops, or has an [`Obstacle`].
    #[default]
    Unfit,
    /// Apps and joining work there.
    Alive,
    /// Its K3s serves, too, and it hears a majority of the servers.
    Ready,
}

/// The section of a server's report on the address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AddressReport {
    /// The address as that server knows it.
    pub address: Option<Ipv4Addr>,
    /// How well it would do.
    pub fitness: Fitness,
    /// Its kernel has the address, or may still have it.
    pub holds: bool,
    /// By which its claims are known.
    pub macs: Vec<Mac>,
    /// Why it is unfit.
    pub obstacle: Option<Obstacle>,
    /// A device that is no server and keeps claiming the address.
    pub conflict: Option<Mac>,
}

impl ReportSection for AddressReport {
    const NAME: &'static str = "cluster-address";
}

/// Another member.
#[derive(Clone, Debug)]
pub struct OtherServer {
    /// Which.
    pub id: NodeId,
    /// Since its last report.
    pub silent_for: Duration,
    /// In that report; the default if it says nothing of this address.
    pub standing: AddressReport,
}

/// What a server knows apart from the wire.
#[derive(Clone, Debug)]
pub struct ElectionView {
    /// This server.
    pub own: NodeId,
    /// As far as its daemon and its K3s go.
    pub fitness: Fitness,
    /// All other members.
    pub others: Vec<OtherServer>,
}

impl ElectionView {
    /// Those whose reports arrive.
    pub fn near(&self) -> impl Iterator<Item = &OtherServer> {
        self.others.iter().filter(|other| other.silent_for < SILENCE)
    }

    fn has_majority(&self) -> bool {
        majority(self.others.len() + 1) <= self.near().count() + 1
    }

    fn is_alone(&self) -> bool {
        !self.others.is_empty() && self.near().next().is_none()
    }

    fn is_server(&self, mac: Mac) -> bool {
        self.others.iter().any(|other| other.standing.macs.contains(&mac))
    }
}

/// Why a holder gave the address up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReleaseReason {
    /// Its daemon stops.
    Stops,
    /// It cannot hold it.
    Obstacle(Obstacle),
    /// By a report or a demand.
    Fitter,
    /// Another holder.
    Claimed(Mac),
}

impl fmt::Display for ReleaseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stops => f.write_str("this server stops"),
            Self::Obstacle(obstacle) => write!(f, "it {obstacle}"),
            Self::Fitter => f.write_str("another server has a ready K3s and a majority"),
            Self::Claimed(mac) => write!(f, "{mac} answers for it, too"),
        }
    }
}

/// When a device claimed the address first and last, without a [`SILENCE`] in between.
#[derive(Clone, Copy, Debug)]
struct Claim {
    first: Instant,
    last: Instant,
    /// Since when the device is not known as a server. One that restarts reports no MAC at first.
    unknown_since: Instant,
}

impl Claim {
    fn length(self) -> Duration {
        self.last.duration_since(self.first)
    }
}

/// What this server is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Standby,
    /// It is the one to take the address, and has probed since then.
    Candidate(Instant),
    /// Since then.
    Holder(Instant),
}

/// One server's decision whether it holds the cluster address. Each [`Election::step`] is followed
/// by an [`Election::see`].
#[derive(Debug)]
pub struct Election {
    standing: AddressReport,
    role: Role,
    /// `None` before the unit's first answer, and with an obstacle.
    link: Option<NetworkLink>,
    gave_up: Option<ReleaseReason>,
    /// When the unit was last told to hold the address, unless it has confirmed a release since.
    renewed: Option<Instant>,
    outranked_since: Option<Instant>,
    claims: BTreeMap<Mac, Claim>,
    /// When a server's claim was last known, and when one was withdrawn by its report.
    served: Option<Instant>,
    released: Option<Instant>,
    demanded: Option<Instant>,
    heard: Option<Instant>,
    /// When it last heard nothing. Probes from before that prove nothing.
    deaf: Option<Instant>,
    sent: BTreeMap<ArpRequest, Instant>,
}

fn is_within(now: Instant, at: Option<Instant>, time: Duration) -> bool {
    at.is_some_and(|at| now.duration_since(at) < time)
}

impl Election {
    /// For a server that has just learned of this address.
    pub fn new(address: Ipv4Addr) -> Self {
        Self {
            standing: AddressReport { address: Some(address), ..AddressReport::default() },
            role: Role::Standby,
            link: None,
            gave_up: None,
            renewed: None,
            outranked_since: None,
            claims: BTreeMap::new(),
            served: None,
            released: None,
            demanded: None,
            heard: None,
            deaf: None,
            sent: BTreeMap::new(),
        }
    }

    /// What the other servers are to be told.
    pub const fn standing(&self) -> &AddressReport {
        &self.standing
    }

    /// Whether the last order was to hold the address.
    pub const fn is_holder(&self) -> bool {
        matches!(self.role, Role::Holder(_))
    }

    /// Why it gave the address up last.
    pub const fn gave_up(&self) -> Option<&ReleaseReason> {
        self.gave_up.as_ref()
    }

    /// Decides.
    pub fn step(&mut self, now: Instant, view: &ElectionView) -> UnitRequest {
        self.standing.fitness = match self.link {
            None => Fitness::Unfit,
            Some(_) if view.has_majority() => view.fitness,
            Some(_) => view.fitness.min(Fitness::Alive),
        };
        self.review_claims(now, view);
        if !self.hears(now, view, FRESH) {
            self.deaf = Some(now);
        }
        if !self.is_holder() {
            self.role = self.stand(now, view);
        } else if let Some(reason) = self.reason_to_give_up(now, view) {
            (self.role, self.gave_up, self.outranked_since) = (Role::Standby, Some(reason), None);
        }
        let want = if self.is_holder() { DesiredState::Hold } else { DesiredState::Release };
        if want == DesiredState::Hold {
            self.renewed = Some(now);
        }
        self.standing.holds = is_within(now, self.renewed, LIFETIME + Duration::from_secs(1));
        UnitRequest { want, send: self.requests(now, view) }
    }

    /// Takes the unit's answer to the last order, or why there is none.
    pub fn see(&mut self, now: Instant, answer: Result<UnitAnswer, String>) {
        if answer.is_ok() && !self.is_holder() {
            (self.renewed, self.standing.holds) = (None, false);
        }
        let (link, heard) = match answer {
            Ok(UnitAnswer { link, heard }) => (link, heard),
            Err(failure) => (Err(Obstacle::Unit(failure)), <_>::default()),
        };
        match &link {
            Ok(link) => self.standing.macs.clone_from(&link.macs),
            // Its answers for the address are then those of any other device that has it.
            Err(Obstacle::Own(_)) => self.standing.macs.clear(),
            Err(_) => {}
        }
        (self.link, self.standing.obstacle) = (link.clone().ok(), link.err());
        for mac in heard.claims {
            if self.claims.len() < CLAIMS_MAX || self.claims.contains_key(&mac) {
                let new = Claim { first: now, last: now, unknown_since: now };
                self.claims.entry(mac).or_insert(new).last = now;
            }
        }
        self.demanded = heard.demand.then_some(now).or(self.demanded);
        self.heard = heard.anything.then_some(now).or(self.heard);
    }

    /// How long the next step may wait, unless a report changes.
    pub fn pause(&self, now: Instant) -> Duration {
        let is_urgent = match self.role {
            Role::Holder(since) => is_within(now, Some(since), BURST) || !self.claims.is_empty(),
            Role::Candidate(_) => self.standing.conflict.is_none(),
            // An announcement is overdue.
            Role::Standby => {
                let last = self.claims.values().map(|claim| claim.last).max();
                is_within(now, self.served, SILENCE) && !is_within(now, last, REPEAT + TICK)
            }
        };
        if is_urgent { QUICK } else { TICK }
    }

    /// Forgets claims that have ended, and finds the one of a foreign device.
    fn review_claims(&mut self, now: Instant, view: &ElectionView) {
        let count = self.claims.len();
        let is_withdrawn = |mac: &Mac| {
            view.near().any(|other| !other.standing.holds && other.standing.macs.contains(mac))
        };
        self.claims.retain(|mac, _| !is_withdrawn(mac));
        if self.claims.len() < count {
            self.released = Some(now);
        }
        self.claims.retain(|_, claim| is_within(now, Some(claim.last), SILENCE));
        for (_, claim) in self.claims.iter_mut().filter(|(mac, _)| view.is_server(**mac)) {
            (self.served, self.released, claim.unknown_since) = (Some(now), None, claim.last);
        }
        // A server's first claim may overtake its first report, most of all after a start.
        let knows_all = view.others.iter().all(|other| other.silent_for < Duration::MAX);
        let patience = if knows_all { REPEAT } else { 4 * SILENCE };
        let is_foreign = |(_, claim): &(&Mac, &Claim)| {
            patience <= claim.last.duration_since(claim.unknown_since)
        };
        self.standing.conflict = self.claims.iter().find(is_foreign).map(|(mac, _)| *mac);
    }

    fn is_outbid(&self, now: Instant) -> bool {
        self.standing.fitness < Fitness::Ready && is_within(now, self.demanded, SILENCE)
    }

    /// Whether a report or any ARP packet has arrived within this time.
    fn hears(&self, now: Instant, view: &ElectionView, time: Duration) -> bool {
        let has_report = view.others.iter().any(|other| other.silent_for < time);
        view.others.is_empty() || has_report || is_within(now, self.heard, time)
    }

    fn reason_to_give_up(&mut self, now: Instant, view: &ElectionView) -> Option<ReleaseReason> {
        let fitness = self.standing.fitness;
        let Some(link) = self.link.as_ref().filter(|_| fitness != Fitness::Unfit) else {
            return Some(
                self.standing
                    .obstacle
                    .clone()
                    .map_or(ReleaseReason::Stops, ReleaseReason::Obstacle),
            );
        };
        let is_outranked = view.near().any(|other| fitness < other.standing.fitness);
        self.outranked_since = is_outranked.then(|| self.outranked_since.unwrap_or(now));
        // Servers notice the loss of the majority at different moments.
        let is_early =
            view.fitness == Fitness::Ready && is_within(now, self.outranked_since, SILENCE);
        if is_outranked && !is_early || self.is_outbid(now) {
            return Some(ReleaseReason::Fitter);
        }
        // A single packet of another device, such as a repeater's proxy answer, moves nothing.
        let patience = |mac: Mac| match (mac < link.mac, view.is_server(mac)) {
            (true, true) => Duration::ZERO,
            (true, false) => REPEAT,
            (false, _) => CONTEST,
        };
        let wins = |(mac, claim): &(&Mac, &Claim)| patience(**mac) <= claim.length();
        self.claims.iter().find(wins).map(|(mac, _)| ReleaseReason::Claimed(*mac))
    }

    /// The next role of a server that is not the holder.
    fn stand(&self, now: Instant, view: &ElectionView) -> Role {
        let rank = (self.standing.fitness, Reverse(view.own));
        let goes_first = |other: &OtherServer| {
            other.standing.holds || rank < (other.standing.fitness, Reverse(other.id))
        };
        if self.standing.fitness == Fitness::Unfit || view.near().any(goes_first) {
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
        if is_free && !is_within(now, self.deaf, REPEAT) && !self.is_outbid(now) {
            Role::Holder(now)
        } else {
            Role::Candidate(since)
        }
    }

    /// What is due to be sent.
    fn requests(&mut self, now: Instant, view: &ElectionView) -> Vec<ArpRequest> {
        let pace = |since, later| if is_within(now, Some(since), BURST) { QUICK } else { later };
        let mut wanted = match self.role {
            Role::Standby => vec![],
            Role::Candidate(since) if self.standing.fitness == Fitness::Ready => {
                vec![(ArpRequest::Demand, pace(since, TICK))]
            }
            Role::Candidate(since) => vec![(ArpRequest::Probe, pace(since, TICK))],
            Role::Holder(_) if !self.hears(now, view, SILENCE) => vec![],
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

    const HOLDER: Mac = Mac([2, 0, 0, 0, 0, 2]);

    #[test]
    fn claim_of_a_server_that_reports_no_mac_any_more_is_a_conflict_only_if_it_goes_on() {
        let (mut election, start) = (Election::new([10, 0, 0, 50].into()), Instant::now());
        let mut conflict = |second, macs: &[Mac], claims: &[Mac]| {
            let now = start + Duration::from_secs(second);
            let standing =
                AddressReport { holds: true, macs: macs.to_vec(), ..AddressReport::default() };
            let others =
                vec![OtherServer { id: NodeId::new(2), silent_for: Duration::ZERO, standing }];
            let heard = ArpObservations { claims: claims.to_vec(), ..ArpObservations::default() };
            election.see(now, Ok(UnitAnswer { link: Err(Obstacle::Unit(String::new())), heard }));
            election
                .step(now, &ElectionView { own: NodeId::new(1), fitness: Fitness::Ready, others });
            election.standing().conflict
        };
        assert!((0..5).all(|second| conflict(second, &[HOLDER], &[HOLDER]).is_none()));
        assert_eq!(conflict(5, &[], &[]), None);
        assert_eq!(conflict(6, &[], &[HOLDER]), Some(HOLDER));
    }
}
