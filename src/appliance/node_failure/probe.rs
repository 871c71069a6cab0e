//! Probes boards that send no reports: workers, with or without k3s-server, and servers whose
//! reports are missing.
//!
//! A running kernel responds to a TCP connection attempt, if only by refusing it. A firewall may
//! drop the attempt, so several ports and all addresses of the Node are tried. A timeout counts as
//! evidence only for a board that has responded before, or that does not even respond to ARP.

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

#[derive(Clone, Debug)]
struct ProbeState {
    target: ProbeTarget,
    /// Whether the board is known to respond while it runs, so that a timeout is evidence.
    responds_when_up: bool,
    /// The revision of the kubelet's lease at the first of the current run of timeouts.
    kubelet_at_first_timeout: Option<i64>,
    /// The MAC address that the primary address had when it last resolved.
    mac: Option<String>,
    /// Other IP addresses with that MAC address. A worker that gets a new address from DHCP appears
    /// here as soon as it contacts this server, before its Node is updated.
    aliases: Vec<IpAddr>,
    reachability: Reachability,
}

impl ProbeState {
    const fn new(target: ProbeTarget) -> Self {
        Self {
            responds_when_up: target.is_server,
            target,
            kubelet_at_first_timeout: None,
            mac: None,
            aliases: Vec::new(),
            reachability: Reachability::Unknown,
        }
    }

    fn record(&mut self, has_responded: bool, arp: &ArpTable) {
        let ProbeTarget { addresses, kubelet, is_server } = &self.target;
        self.mac = arp.mac_of(addresses[0]).or_else(|| self.mac.take());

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
            self.kubelet_at_first_timeout = None;
            self.reachability = Reachability::Responding;
            return;
        }

        // If the kubelet renews its lease while the probes time out, a firewall is dropping them.
        let first_renewal = *self.kubelet_at_first_timeout.get_or_insert(*kubelet);
        if first_renewal != *kubelet {
            self.responds_when_up = false;
        }

        let is_down = self.responds_when_up || arp.is_unresolved(addresses[0]);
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
                let arp = std::fs::read_to_string("/proc/net/arp").unwrap_or_default();
                let arp = ArpTable::parse(&arp);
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

/// The kernel's IPv4 neighbours, each with its MAC address unless resolution has failed.
struct ArpTable(Vec<(IpAddr, Option<String>)>);

impl ArpTable {
    fn parse(text: &str) -> Self {
        let row = |line: &str| {
            let columns: Vec<_> = line.split_whitespace().collect();
            let [address, _, flags, mac, ..] = columns[..] else { return None };
            Some((address.parse().ok()?, (flags != "0x0").then(|| mac.to_owned())))
        };
        Self(text.lines().filter_map(row).collect())
    }

    fn mac_of(&self, address: IpAddr) -> Option<String> {
        self.0.iter().filter(|row| row.0 == address).find_map(|row| row.1.clone())
    }

    fn addresses_of(&self, mac: &str) -> impl Iterator<Item = IpAddr> {
        self.0.iter().filter(move |row| row.1.as_deref() == Some(mac)).map(|row| row.0)
    }

    /// Returns whether the kernel has sent ARP requests for the address and received no reply.
    fn is_unresolved(&self, address: IpAddr) -> bool {
        self.0.iter().any(|row| row.0 == address) && self.mac_of(address).is_none()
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
