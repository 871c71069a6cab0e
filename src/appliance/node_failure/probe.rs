//! Probes boards that send no reports: workers, with or without k3s-server, and servers whose
//! reports are missing.
//!
//! A running kernel responds to a TCP connection attempt, if only by refusing it. A firewall may
//! drop the attempt, so several ports and all addresses of the Node are tried. A timeout counts as
//! evidence only for a board that has responded before, or that does not even respond to ARP.
//!
//! Neither counts once the kubelet has renewed its lease meanwhile. A firewall then drops the
//! probes, or the board is at another site that has the same private network as this one.
//!
//! In the second case, a phone may have the board's address at times. The failures of an address
//! are therefore ignored if renewals have refuted them repeatedly, or if it lies in this server's
//! network although its board has another router. That ends when a kubelet accepts a connection.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::decision::{CONFIRM_AFTER, Reachability};
use crate::boards::neighbours::ArpTable;
use k3s_server_base::env::Clock;
use k3s_server_base::limits::ROUND_TRIP_MAX;

const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The time for which a probe waits. It must end before the next one is due.
const PROBE_TIMEOUT: Duration = ROUND_TRIP_MAX.saturating_add(Duration::from_millis(400));

/// The time after which the other ports are tried too.
const FALLBACK_DELAY: Duration = Duration::from_millis(350);

/// The peer port is tried first. Nothing listens there on a worker, so the probe is not logged.
const FIRST_PORTS: [u16; 1] = [2380];

const KUBELET_PORT: u16 = 10250;

/// The ports of the kubelet and the API server, which a firewall for K3s leaves open.
const FALLBACK_PORTS: [u16; 2] = [KUBELET_PORT, 6443];

/// The most addresses that are probed because they have a worker's MAC address.
const ALIASES_MAX: usize = 4;

/// The longest time between two renewals of a kubelet's lease, including the wait for the card.
const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(12);

/// The number of failed ARP lookups that are ignored for an address that has never resolved. A
/// kubelet at another site then renews its lease before its board could be confirmed down.
const IGNORED_FIRST_LOOKUPS: u32 = 4;

const _: () = assert!(
    PROBE_INTERVAL.saturating_mul(IGNORED_FIRST_LOOKUPS).saturating_add(CONFIRM_AFTER).as_millis()
        > RENEWAL_INTERVAL_MAX.as_millis()
);

/// The number of refuted failures after which a kind of check no longer counts for an address. One
/// may be a fault that was repaired. Several mean that another device has the address at times.
const REFUTATIONS_MAX: u32 = 2;

/// A board to probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ProbeTarget {
    /// The addresses of the Node. Never empty; the first one is its primary address.
    pub(super) addresses: Vec<IpAddr>,
    /// The revision of the kubelet's lease.
    pub(super) kubelet: i64,
    /// Whether the board is a server, whose peer port is expected to be open.
    pub(super) is_server: bool,
    /// Whether the board has another router than this server, if both have reported theirs.
    pub(super) has_other_router: Option<bool>,
}

/// The history of one kind of check, which tells whether its failure shows that the board is down.
#[derive(Clone, Debug, Default)]
struct CheckHistory {
    failure: Option<CheckFailure>,
    /// The number of failures during which the kubelet went on renewing its lease.
    refutations: u32,
}

/// The failed checks since the last successful one.
#[derive(Clone, Copy, Debug)]
struct CheckFailure {
    checks: u32,
    /// The revision of the kubelet's lease at the last check.
    kubelet: i64,
    /// Whether the kubelet has renewed its lease since the first of these checks.
    has_renewal: bool,
    /// Whether this failure has been counted as refuted.
    is_refuted: bool,
}

impl CheckHistory {
    const fn record_success(&mut self) {
        self.failure = None;
    }

    fn record_failure(&mut self, kubelet: i64) {
        let first = CheckFailure { checks: 0, kubelet, has_renewal: false, is_refuted: false };
        let failure = self.failure.get_or_insert(first);
        failure.checks = failure.checks.saturating_add(1);
        if failure.kubelet == kubelet {
            return;
        }

        failure.kubelet = kubelet;
        failure.has_renewal = true;
        // A renewal that the second check sees may have been under way when the board failed.
        if failure.checks > 2 && !failure.is_refuted {
            failure.is_refuted = true;
            self.refutations = self.refutations.saturating_add(1);
        }
    }

    /// Returns the number of failed checks in a row that show that the board is down.
    const fn conclusive_failures(&self) -> u32 {
        let Some(failure) = self.failure else { return 0 };
        let is_unreliable = self.refutations >= REFUTATIONS_MAX;
        if failure.has_renewal || is_unreliable { 0 } else { failure.checks }
    }
}

#[derive(Clone, Debug)]
struct ProbeState {
    target: ProbeTarget,
    /// Whether the board is known to respond while it runs, so that a timeout is evidence.
    responds_when_up: bool,
    connections: CheckHistory,
    /// The ARP lookups of the primary address.
    lookups: CheckHistory,
    /// The last known value of [`ProbeTarget::has_other_router`].
    has_other_router: bool,
    /// Whether the primary address has accepted a connection at the kubelet's port.
    has_reached_kubelet: bool,
    /// The MAC address that the primary address had when it last resolved.
    mac: Option<String>,
    /// Other IP addresses with that MAC address. A worker that gets a new address from DHCP appears
    /// here as soon as it contacts this server, before its Node is updated.
    aliases: Vec<IpAddr>,
    reachability: Reachability,
}

impl ProbeState {
    fn new(target: ProbeTarget) -> Self {
        Self {
            responds_when_up: target.is_server,
            target,
            connections: CheckHistory::default(),
            lookups: CheckHistory::default(),
            has_other_router: false,
            has_reached_kubelet: false,
            mac: None,
            aliases: Vec::new(),
            reachability: Reachability::Unknown,
        }
    }

    /// Returns whether a device in this server's network has had the primary address, while the
    /// board seems to be at another site.
    const fn may_be_of_another_device(&self) -> bool {
        self.mac.is_some() && self.has_other_router && !self.has_reached_kubelet
    }

    /// Returns whether the kubelet's port is to show that the responding device is the board. It is
    /// not tried without a reason, because the kubelet logs each such connection.
    fn needs_kubelet_check(&self) -> bool {
        let was_refuted = self.connections.refutations > 0 || self.lookups.refutations > 0;
        self.reachability == Reachability::Responding
            && (was_refuted || self.may_be_of_another_device())
    }

    /// Records that a kubelet has accepted a connection, so that failures count again.
    const fn record_kubelet(&mut self) {
        self.has_reached_kubelet = true;
        self.connections.refutations = 0;
        self.lookups.refutations = 0;
    }

    fn record(&mut self, has_responded: bool, arp: &ArpTable) {
        let ProbeTarget { addresses, kubelet, is_server, has_other_router } = &self.target;
        self.has_other_router = has_other_router.unwrap_or(self.has_other_router);

        // The kernel may have dropped the entry, which is neither a success nor a failure.
        let is_unresolved = arp.is_unresolved(addresses[0]);
        if let Some(mac) = arp.mac_of(addresses[0]) {
            self.mac = Some(mac);
            self.lookups.record_success();
        } else if is_unresolved {
            self.lookups.record_failure(*kubelet);
        }

        // The cluster address has the MAC address of a server for a while after that server failed.
        self.aliases = match &self.mac {
            Some(mac) if !is_server => arp
                .addresses_of(mac)
                .filter(|address| !addresses.contains(address))
                .take(ALIASES_MAX)
                .collect(),
            _ => Vec::new(),
        };

        if has_responded {
            self.responds_when_up = true;
            self.connections.record_success();
            self.reachability = Reachability::Responding;
            return;
        }

        self.connections.record_failure(*kubelet);

        let ignored_lookups = if self.mac.is_some() { 0 } else { IGNORED_FIRST_LOOKUPS };
        // A distant kubelet cannot refute failed lookups while the servers' K3s is starting.
        let is_at_another_site = self.has_other_router && self.mac.is_none();
        let has_left_network = is_unresolved
            && !is_at_another_site
            && self.lookups.conclusive_failures() > ignored_lookups;
        let has_stopped_responding =
            self.responds_when_up && self.connections.conclusive_failures() > 0;

        let is_down =
            (has_left_network || has_stopped_responding) && !self.may_be_of_another_device();
        self.reachability = if is_down {
            Reachability::Down
        } else if is_unresolved {
            Reachability::Unresolved
        } else {
            Reachability::Unknown
        };
    }
}

/// The boards that are being probed, by Node name.
#[derive(Debug, Default)]
pub(super) struct Prober(Mutex<BTreeMap<String, ProbeState>>);

impl Prober {
    fn states(&self) -> MutexGuard<'_, BTreeMap<String, ProbeState>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the set of boards to probe, and returns the latest result for each.
    pub(super) fn set_targets(
        &self,
        targets: BTreeMap<String, ProbeTarget>,
    ) -> BTreeMap<String, Reachability> {
        let mut states = self.states();
        states.retain(|name, state| {
            targets.get(name).is_some_and(|target| target.addresses == state.target.addresses)
        });
        for (name, target) in targets {
            let state = states.entry(name).or_insert_with(|| ProbeState::new(target.clone()));
            state.target = target;
        }
        states.iter().map(|(name, state)| (name.clone(), state.reachability)).collect()
    }

    /// Probes all targets at a fixed interval. Never returns.
    pub(super) async fn run(&self, clock: &dyn Clock) {
        loop {
            let interval = clock.sleep(k3s_server_base::task_health::align_to_tick(PROBE_INTERVAL));
            let probed = self.states().clone();
            let results = join_all(probed.values().map(probe)).await;

            if !probed.is_empty() {
                let arp = ArpTable::read();
                let mut states = self.states();
                for ((name, old), result) in probed.iter().zip(results) {
                    if let Some(state) = states.get_mut(name)
                        && state.target.addresses == old.target.addresses
                    {
                        if result == ProbeResult::KubeletAccepted {
                            state.record_kubelet();
                        }
                        state.record(result != ProbeResult::NoResponse, &arp);
                    }
                }
            }

            interval.await;
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeResult {
    NoResponse,
    Responded,
    /// The board has responded, and its primary address has a kubelet.
    KubeletAccepted,
}

async fn probe(state: &ProbeState) -> ProbeResult {
    if !responds(&state.target.addresses).await && !responds(&state.aliases).await {
        return ProbeResult::NoResponse;
    }
    if !state.needs_kubelet_check() {
        return ProbeResult::Responded;
    }

    // A port that drops the attempt must not delay the next probe of the other boards.
    let connection = TcpStream::connect((state.target.addresses[0], KUBELET_PORT));
    match timeout(FALLBACK_DELAY, connection).await {
        Ok(Ok(_stream)) => ProbeResult::KubeletAccepted,
        Ok(Err(_)) | Err(_) => ProbeResult::Responded,
    }
}

/// Returns whether any of the addresses accepts or refuses a connection on any probed port.
async fn responds(addresses: &[IpAddr]) -> bool {
    let mut attempts = FuturesUnordered::new();
    for address in addresses {
        attempts.extend(FIRST_PORTS.map(|port| responds_at(*address, port, Duration::ZERO)));
        attempts.extend(FALLBACK_PORTS.map(|port| responds_at(*address, port, FALLBACK_DELAY)));
    }
    timeout(PROBE_TIMEOUT, attempts.any(std::future::ready)).await.unwrap_or(false)
}

async fn responds_at(address: IpAddr, port: u16, delay: Duration) -> bool {
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
    match TcpStream::connect((address, port)).await {
        Ok(_stream) => true,
        Err(error) => error.kind() == ErrorKind::ConnectionRefused,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "IP address HW type Flags HW address Mask Device\n";
    const RESOLVED: &str = "10.0.0.4 0x1 0x2 02:00:00:00:00:04 * eth0\n";
    const UNRESOLVED: &str = "10.0.0.4 0x1 0x0 00:00:00:00:00:00 * eth0\n";
    const MOVED: &str = "10.0.0.40 0x1 0x2 02:00:00:00:00:04 * eth0\n";
    const OTHER: &str = "10.0.0.5 0x1 0x2 02:00:00:00:00:05 * eth0\n";

    fn board(is_server: bool) -> ProbeState {
        ProbeState::new(ProbeTarget {
            addresses: vec![[10, 0, 0, 4].into()],
            kubelet: 1,
            is_server,
            has_other_router: None,
        })
    }

    #[test]
    fn timeout_counts_only_if_no_firewall_explains_it() {
        let mut worker = board(false);
        for (has_responded, arp, kubelet, expected) in [
            // The board has never responded.
            (false, RESOLVED, 1, Reachability::Unknown),
            (false, OTHER, 1, Reachability::Unknown),
            (false, UNRESOLVED, 1, Reachability::Down),
            (true, RESOLVED, 2, Reachability::Responding),
            (false, RESOLVED, 3, Reachability::Down),
            // The kubelet has renewed its lease during the timeouts.
            (false, RESOLVED, 4, Reachability::Unknown),
        ] {
            worker.target.kubelet = kubelet;
            worker.record(has_responded, &ArpTable::parse(&[HEADER, arp].concat()));
            assert_eq!(worker.reachability, expected, "{has_responded} {arp} {kubelet}");
        }
    }

    /// Records the probes of one interval of the kubelet, and returns how many of them conclude
    /// that the board is down.
    fn probe_for_ten_seconds(board: &mut ProbeState, has_responded: bool, arp: &str) -> usize {
        let arp = ArpTable::parse(&[HEADER, arp].concat());
        let mut down = 0;
        for _ in 0..5 {
            board.record(has_responded, &arp);
            if board.reachability == Reachability::Down {
                down += 1;
            }
        }
        down
    }

    /// Works like [`probe_for_ten_seconds`] for half a minute in which the kubelet renews its
    /// lease.
    fn probe_during_renewals(board: &mut ProbeState, has_responded: bool, arp: &str) -> [usize; 3] {
        [(); 3].map(|()| {
            board.target.kubelet += 1;
            probe_for_ten_seconds(board, has_responded, arp)
        })
    }

    #[test]
    fn failed_lookups_no_longer_count_once_the_kubelet_has_renewed_its_lease() {
        let mut worker = board(false);

        // One probe is too few for a confirmation.
        assert_eq!(probe_during_renewals(&mut worker, false, UNRESOLVED), [1, 0, 0]);
        // The kernel drops the entry, and then the kubelet is late.
        assert_eq!(probe_for_ten_seconds(&mut worker, false, OTHER), 0);
        assert_eq!(probe_for_ten_seconds(&mut worker, false, UNRESOLVED), 0);
        assert_eq!(worker.reachability, Reachability::Unresolved);
    }

    #[test]
    fn distant_worker_that_has_responded_at_its_second_address_is_down_when_that_ends() {
        let mut worker = board(false);
        worker.target.has_other_router = Some(true);
        probe_during_renewals(&mut worker, true, UNRESOLVED);

        assert_eq!(probe_for_ten_seconds(&mut worker, false, UNRESOLVED), 5);
    }

    #[test]
    fn worker_behind_another_router_is_not_down_although_its_kubelet_cannot_renew() {
        let mut worker = board(false);
        worker.target.has_other_router = Some(true);
        for _ in 0..3 {
            assert_eq!(probe_for_ten_seconds(&mut worker, false, UNRESOLVED), 0);
        }
    }

    #[test]
    fn worker_that_was_off_from_the_start_stays_down() {
        let mut worker = board(false);
        assert_eq!(probe_for_ten_seconds(&mut worker, false, UNRESOLVED), 1);
        assert_eq!(probe_for_ten_seconds(&mut worker, false, UNRESOLVED), 5);
    }

    #[test]
    fn worker_behind_a_firewall_is_down_as_soon_as_its_address_no_longer_resolves() {
        let mut worker = board(false);
        assert_eq!(probe_during_renewals(&mut worker, false, RESOLVED), [0, 0, 0]);
        assert_eq!(probe_for_ten_seconds(&mut worker, false, UNRESOLVED), 5);
    }

    #[test]
    fn worker_that_has_responded_after_one_refuted_failure_is_down_at_once() {
        let mut worker = board(false);
        probe_during_renewals(&mut worker, false, UNRESOLVED);
        probe_during_renewals(&mut worker, true, RESOLVED);
        assert_eq!(probe_for_ten_seconds(&mut worker, false, UNRESOLVED), 5);
    }

    #[test]
    fn phone_that_has_the_address_of_a_distant_worker_at_times_misleads_only_once() {
        let mut worker = board(false);
        probe_during_renewals(&mut worker, false, UNRESOLVED);

        for expected in [[5, 0, 0], [0, 0, 0], [0, 0, 0]] {
            probe_during_renewals(&mut worker, true, RESOLVED);
            assert_eq!(probe_during_renewals(&mut worker, false, UNRESOLVED), expected);
        }
    }

    #[test]
    fn short_absences_of_a_phone_are_learned_too() {
        let mut worker = board(false);
        let resolved = ArpTable::parse(&[HEADER, RESOLVED].concat());

        for expected in [5, 5, 0, 0] {
            worker.record(true, &resolved);
            assert_eq!(probe_for_ten_seconds(&mut worker, false, RESOLVED), expected);
            worker.target.kubelet += 1;
            worker.record(false, &resolved);
        }
    }

    #[test]
    fn phone_never_misleads_about_a_worker_that_has_reported_another_router() {
        let mut worker = board(false);
        worker.target.has_other_router = Some(true);
        probe_during_renewals(&mut worker, true, RESOLVED);

        // The worker's reports may be missing too.
        worker.target.has_other_router = None;
        assert_eq!(probe_for_ten_seconds(&mut worker, false, RESOLVED), 0);
        assert_eq!(probe_for_ten_seconds(&mut worker, false, UNRESOLVED), 0);
    }

    #[test]
    fn timeouts_count_for_a_worker_behind_another_router_that_has_a_routed_address() {
        let mut worker = board(false);
        worker.target.has_other_router = Some(true);
        probe_during_renewals(&mut worker, true, OTHER);

        assert!(!worker.needs_kubelet_check());
        assert_eq!(probe_for_ten_seconds(&mut worker, false, OTHER), 5);
    }

    #[test]
    fn failures_count_again_once_a_kubelet_has_accepted_a_connection() {
        let mut worker = board(false);
        worker.target.has_other_router = Some(true);
        for _ in 0..REFUTATIONS_MAX {
            probe_during_renewals(&mut worker, false, UNRESOLVED);
            probe_during_renewals(&mut worker, true, RESOLVED);
        }

        assert!(worker.needs_kubelet_check());
        worker.record_kubelet();

        assert!(!worker.needs_kubelet_check());
        assert_eq!(probe_for_ten_seconds(&mut worker, false, UNRESOLVED), 5);
    }

    #[test]
    fn new_address_of_a_worker_is_found_by_its_mac_address() {
        for (is_server, expected) in [(false, &[IpAddr::from([10, 0, 0, 40])][..]), (true, &[])] {
            let mut board = board(is_server);
            board.record(true, &ArpTable::parse(&[HEADER, RESOLVED, OTHER].concat()));
            assert!(board.aliases.is_empty());
            board.record(false, &ArpTable::parse(&[HEADER, UNRESOLVED, MOVED, OTHER].concat()));
            assert_eq!(board.aliases, expected);
        }
    }
}
