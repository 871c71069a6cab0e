//! Probes boards that send no reports: workers, with or without k3s-server, and servers whose
//! reports are missing.
//!
//! A running kernel responds to a TCP connection attempt, if only by refusing it. A firewall may
//! drop the attempt, so several ports and all addresses of the Node are tried. A timeout counts as
//! evidence only for a board that has responded before, or that does not even respond to ARP.
//!
//! Neither counts once the kubelet has renewed its lease meanwhile. A firewall then drops the
//! probes, or the board is at another site that has the same private network as this one.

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

use super::decision::Reachability;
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

/// The ports of the kubelet and the API server, which a firewall for K3s leaves open.
const FALLBACK_PORTS: [u16; 2] = [10250, 6443];

/// The most addresses that are probed because they have a worker's MAC address.
const ALIASES_MAX: usize = 4;

/// The number of failed ARP lookups that are ignored for an address that has never resolved. The
/// failure is then confirmed only after the next renewal of a kubelet at another site.
const IGNORED_FIRST_LOOKUPS: u32 = 4;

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
    /// The number of times that this revision has changed.
    renewals: u32,
}

impl CheckHistory {
    const fn record_success(&mut self) {
        self.failure = None;
    }

    fn record_failure(&mut self, kubelet: i64) {
        let failure = self.failure.get_or_insert(CheckFailure { checks: 0, kubelet, renewals: 0 });
        failure.checks = failure.checks.saturating_add(1);
        if failure.kubelet == kubelet {
            return;
        }

        failure.kubelet = kubelet;
        failure.renewals = failure.renewals.saturating_add(1);
        // A single renewal may have been under way when the board failed, or when it returned.
        if failure.renewals == 2 {
            self.refutations = self.refutations.saturating_add(1);
        }
    }

    /// Returns the number of failed checks in a row that show that the board is down.
    const fn conclusive_failures(&self) -> u32 {
        match self.failure {
            Some(CheckFailure { checks, renewals: 0, .. })
                if self.refutations < REFUTATIONS_MAX =>
            {
                checks
            }
            Some(_) | None => 0,
        }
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
            mac: None,
            aliases: Vec::new(),
            reachability: Reachability::Unknown,
        }
    }

    fn record(&mut self, has_responded: bool, arp: &ArpTable) {
        let ProbeTarget { addresses, kubelet, is_server } = &self.target;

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
        let has_left_network =
            is_unresolved && self.lookups.conclusive_failures() > ignored_lookups;
        let has_stopped_responding =
            self.responds_when_up && self.connections.conclusive_failures() > 0;

        let is_down = has_left_network || has_stopped_responding;
        self.reachability = if is_down { Reachability::Down } else { Reachability::Unknown };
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
            let results = join_all(probed.values().map(|state| async {
                responds(&state.target.addresses).await || responds(&state.aliases).await
            }))
            .await;

            if !probed.is_empty() {
                let arp = ArpTable::read();
                let mut states = self.states();
                for ((name, old), has_responded) in probed.iter().zip(results) {
                    if let Some(state) = states.get_mut(name)
                        && state.target.addresses == old.target.addresses
                    {
                        state.record(has_responded, &arp);
                    }
                }
            }

            interval.await;
        }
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
    fn worker_at_another_site_with_the_same_network_is_never_confirmed_down() {
        let mut worker = board(false);

        // One probe is too few for a confirmation.
        assert_eq!(probe_during_renewals(&mut worker, false, UNRESOLVED), [1, 0, 0]);
        // The kernel drops the entry, and then the kubelet is late.
        assert_eq!(probe_for_ten_seconds(&mut worker, false, OTHER), 0);
        assert_eq!(probe_for_ten_seconds(&mut worker, false, UNRESOLVED), 0);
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
