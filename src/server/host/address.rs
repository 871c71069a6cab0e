//! Detects that this host's address has changed, and restarts the node at the new address.
//!
//! This applies only if `node-ip` is not set. The address is then detected as K3s detects it, from
//! `flannel-iface` or the default route, and can change when the router assigns a new one. A
//! configured address is always kept.
//!
//! # Structure
//!
//! [`AddressTracker`] decides from an observation every two seconds. A new instance in the same
//! process does the rest: it listens at the new address, issues certificates for it, informs its
//! peers in the startup check, and then updates its member record through the log. A leader
//! transfers leadership first.
//!
//! # Invariants
//!
//! - An address that the host still has is kept, whatever other addresses it gains. A second
//!   interface, or IPv6 addresses that change daily, do not move the server. The exception is that
//!   an IPv4 address replaces an IPv6 one, as it would at a start, because DHCP is slower than IPv6
//!   autoconfiguration at boot.
//! - A new address is used only after it has been stable for some time, which grows if addresses
//!   flap.
//! - If the host has no address, the server stays where it is, because the network may come back
//!   unchanged.

use std::fs;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;
use tokio::sync::watch;

use k3s_server_appliance::cluster_address;
use k3s_server_base::announce;
use k3s_server_base::env::Clock;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::timings::Timings;
use k3s_server_data::recovery::instance_end::{AfterInstance, stopped};
use k3s_server_settings::config::global_addresses;
use k3s_server_settings::config::{Config, Interfaces, address_of_interface};

/// The interval at which the host's addresses are checked.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The minimum time for which a new address must be stable.
const SETTLE: Duration = Duration::from_secs(5);

/// The time to wait for an address at boot. The watchdog allows twice as long.
const DHCP: Duration = Duration::from_secs(30);

/// One observation of the host's addresses.
#[derive(Clone, Debug, Default)]
struct HostAddresses {
    /// The address that a start would choose now.
    found: Option<IpAddr>,
    /// Whether an interface still has the address in use. This is checked only if `found` differs
    /// from it.
    keeps: bool,
}

/// Decides when this server should move to a new address.
#[derive(Debug)]
struct AddressTracker {
    current: Option<IpAddr>,
    settle: Duration,
    /// The candidate address, and the time at which it was first seen.
    instead: Option<(IpAddr, Instant)>,
}

impl AddressTracker {
    const fn new(current: Option<IpAddr>, settle: Duration) -> Self {
        Self { current, settle, instead: None }
    }

    /// Records an observation, and returns the new address once it has been stable for long enough.
    fn record_addresses(&mut self, now: Instant, seen: &HostAddresses) -> Option<IpAddr> {
        let is_better =
            |found: &IpAddr| found.is_ipv4() && self.current.is_some_and(|ip| ip.is_ipv6());
        let other = seen
            .found
            .filter(|found| Some(*found) != self.current && (!seen.keeps || is_better(found)));
        let Some(other) = other else {
            self.instead = None;
            return None;
        };
        let since = match self.instead {
            Some((known, since)) if known == other => since,
            Some(_) | None => {
                self.instead = Some((other, now));
                now
            }
        };
        (self.settle <= now.saturating_duration_since(since)).then_some(other)
    }
}

/// Returns the address that K3s would choose: the first address of the interface that has the
/// default route in the main table. VPN clients leave that route alone and use a separate table.
pub fn of_default_route() -> Option<IpAddr> {
    let table = |name| fs::read_to_string(Path::new("/proc/thread-self/net").join(name));
    let [four, six] = ["route", "ipv6_route"].map(|name| table(name).unwrap_or_default());
    by_default_route(&four, &six, &of_interfaces())
}

/// Picks the address from the kernel's route tables, which list routes to the same network in order
/// of their metric. An interface without an address is skipped, because a router advertisement
/// provides the route before the address.
fn by_default_route(four: &str, six: &str, interfaces: &Interfaces) -> Option<IpAddr> {
    let is_zero = |number: &str| number.bytes().all(|digit| digit == b'0');
    let first = |name, is_ipv4| {
        global_addresses(interfaces, name).into_iter().find(|one| one.is_ipv4() == is_ipv4)
    };
    let of_route = |line| match str::split_whitespace(line).collect::<Vec<_>>()[..] {
        [name, _, _, _, _, _, _, mask, _, _, _] if is_zero(mask) => first(name, true),
        [_, "00", _, _, gateway, _, _, _, _, name] if !is_zero(gateway) => first(name, false),
        _ => None,
    };
    four.lines().chain(six.lines()).find_map(of_route)
}

/// Returns the addresses of each interface that is up, or nothing if they cannot be listed.
pub fn of_interfaces() -> Interfaces {
    let mut interfaces = Interfaces::new();
    for one in
        getifaddrs().into_iter().flatten().filter(|one| one.flags.contains(InterfaceFlags::IFF_UP))
    {
        interfaces.entry(one.interface_name).or_default().extend(one.address.as_ref().and_then(ip));
    }
    interfaces
}

/// Returns the addresses of all interfaces except the cluster address, or `None` if they cannot be
/// listed.
pub fn of_host() -> Option<Vec<IpAddr>> {
    let own = getifaddrs().ok()?.filter(|one| one.interface_name != cluster_address::INTERFACE);
    Some(own.filter_map(|one| ip(&one.address?)).collect())
}

fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    let four = address.as_sockaddr_in().map(|four| IpAddr::V4(four.ip()));
    four.or_else(|| address.as_sockaddr_in6().map(|six| IpAddr::V6(six.ip())))
}

/// Returns the address that a server without `node-ip` would use now.
pub(crate) fn find(config: &Config) -> Option<IpAddr> {
    match config.text("flannel-iface") {
        "" => of_default_route(),
        name => address_of_interface(&of_interfaces(), name),
    }
}

/// Waits at boot for the host to get an address. Starting without one would only cause an immediate
/// restart.
pub(crate) async fn await_dhcp(config: &Config, clock: &dyn Clock) -> Option<IpAddr> {
    let began = clock.now();
    loop {
        let found = find(config);
        // If only an IPv6 address has arrived, the network may have no IPv4, so wait less.
        let timeout = Timings::of_process().pause(if found.is_some() { DHCP / 3 } else { DHCP });
        if found.is_some_and(|found| found.is_ipv4()) || began + timeout <= clock.now() {
            return found;
        }
        clock.sleep(POLL_INTERVAL / 8).await;
    }
}

fn observe(found: Option<IpAddr>, current: Option<IpAddr>) -> HostAddresses {
    HostAddresses {
        found,
        keeps: current.filter(|current| found != Some(*current)).is_some_and(is_here),
    }
}

/// Returns whether an interface of this host has the address. Returns true if the interfaces cannot
/// be listed.
pub fn is_here(wanted: IpAddr) -> bool {
    wanted.is_loopback() || of_host().is_none_or(|all| all.contains(&wanted))
}

/// Logs a warning for each configured `node-ip` that this host does not have yet.
pub(crate) fn warn_of_absent_addresses(config: &Config) {
    let written = config.node_ips.iter().filter(|_| !is_found(config));
    for absent in written.filter(|address| !is_here(**address)) {
        announce!(
            EventId::ConfigurationWarning,
            { fields::ADDRESS } = %absent,
            { fields::PATH } = %config.origin("node-ip"),
            "{}: node-ip is {absent}, but no network interface has this address yet; other \
             servers cannot reach this one until then\n  fix: correct `node-ip`, or check \
             `ip address` and the router",
            config.origin("node-ip")
        );
    }
}

/// Returns whether this server's address is detected rather than configured.
pub(crate) fn is_found(config: &Config) -> bool {
    config.settings().items("node-ip").is_empty()
}

/// Watches the host's address on behalf of one node instance.
#[derive(Clone)]
pub(crate) struct AddressWatcher {
    pub(crate) config: Config,
    pub(crate) clock: Arc<dyn Clock>,
    /// The minimum time for which a new address must be stable, from the restart backoff.
    pub(crate) pause: Duration,
    pub(crate) stopping: watch::Receiver<bool>,
}

impl AddressWatcher {
    /// Runs until the host's address changes or the server stops.
    pub(crate) async fn run(self) -> AfterInstance {
        let Self { config, clock, pause, stopping } = self;
        let stopped = stopped(stopping);
        tokio::pin!(stopped);
        let current = config.node_ips.first().copied();
        let mut follow = AddressTracker::new(current, SETTLE.max(pause));
        loop {
            tokio::select! {
                () = &mut stopped => return AfterInstance::Stop,
                () = clock.sleep(POLL_INTERVAL) => {}
            }
            if !is_found(&config) {
                continue;
            }
            if let Some(to) = follow.record_addresses(clock.now(), &observe(find(&config), current))
            {
                let before = current.map_or_else(|| "none".to_owned(), |before| before.to_string());
                announce!(
                    EventId::MembersChanged,
                    { fields::ADDRESS } = %to,
                    "this host's address changed from {before} to {to}; restarting at the new \
                     address"
                );
                return AfterInstance::MoveTo(to);
            }
        }
    }

    /// Awaits a future that may take hours, but gives up if the host's address changes, so that the
    /// wait can restart at the new address.
    pub(crate) async fn unless_moved<T>(
        &self,
        waits: impl Future<Output = T>,
    ) -> ControlFlow<AfterInstance, T> {
        tokio::select! {
            biased;
            done = waits => ControlFlow::Continue(done),
            next = self.clone().run() => ControlFlow::Break(next),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_that_of_the_default_route_and_not_of_a_tunnel() {
        let route =
            |name, mask| format!("{name}\t00000000\t0101A8C0\t0003\t0\t0\t0\t{mask}\t0\t0\t0\n");
        let six = |name, gateway: &str| format!("0 00 0 00 {gateway:0<32} 400 1 0 3 {name}\n");
        let all = [
            ("eth0", "fd00::5"),
            ("eth0", "192.168.1.5"),
            ("eth0", "192.168.1.6"),
            ("eth1", "169.254.0.1"),
            ("vpn", "10.64.0.7"),
            ("vpn", "fd64::7"),
        ];
        let mut interfaces = Interfaces::new();
        for (name, address) in all {
            interfaces.entry(name.to_owned()).or_default().push(address.parse().unwrap());
        }
        let found = |four: &[String], six: &[String]| {
            by_default_route(&four.concat(), &six.concat(), &interfaces).map(|it| it.to_string())
        };
        let four = [route("vpn", "00000080"), route("eth1", "00000000"), route("eth0", "00000000")];
        let six = [six("vpn", "0"), six("eth0", "fe80")];
        assert_eq!(found(&four, &six).as_deref(), Some("192.168.1.5"));
        assert_eq!(found(&four[..2], &six).as_deref(), Some("fd00::5"));
        assert_eq!(found(&[], &six[..1]), None);
    }

    fn ip(last: u8) -> IpAddr {
        IpAddr::from([192, 168, 1, last])
    }

    fn at(last: u8) -> HostAddresses {
        HostAddresses { found: Some(ip(last)), keeps: false }
    }

    #[test]
    fn another_address_is_followed_when_the_old_one_is_gone_and_the_new_one_stays() {
        let start = Instant::now();
        let secs = |secs| start + Duration::from_secs(secs);
        let keeps = |last| HostAddresses { keeps: true, ..at(last) };
        let nothing = HostAddresses::default;
        let moves = |seen: &[(u64, HostAddresses)], current: Option<IpAddr>| {
            let mut follow = AddressTracker::new(current, SETTLE);
            seen.iter().find_map(|(second, seen)| follow.record_addresses(secs(*second), seen))
        };
        let here = Some(ip(1));
        let six = "2001:db8::5".parse().ok();
        let only_six = || HostAddresses { found: six, keeps: true };
        for (what, seen, current, expected) in [
            ("it stays", vec![(0, at(1)), (60, at(1))], here, None),
            ("it moves", vec![(0, at(2)), (4, at(2)), (5, at(2))], here, Some(ip(2))),
            ("not long enough", vec![(0, at(2)), (4, at(2))], here, None),
            ("there and back", vec![(0, at(2)), (4, at(1)), (5, at(2)), (9, at(2))], here, None),
            ("another one each time", vec![(0, at(2)), (4, at(3)), (8, at(2))], here, None),
            ("a second interface", vec![(0, keeps(2)), (60, keeps(2))], here, None),
            ("IPv4 comes after IPv6", vec![(0, keeps(2)), (5, keeps(2))], six, Some(ip(2))),
            ("not the other way", vec![(0, only_six()), (60, only_six())], here, None),
            ("no network", vec![(0, nothing()), (600, nothing())], here, None),
            ("lost in between", vec![(0, at(2)), (3, nothing()), (5, at(2))], here, None),
            ("the first one comes late", vec![(0, at(2)), (5, at(2))], None, Some(ip(2))),
        ] {
            assert_eq!(moves(&seen, current), expected, "{what}");
        }
    }

    #[test]
    fn an_address_that_some_interface_has_is_kept_and_one_that_none_has_is_not() {
        assert!(observe(None, "127.0.0.1".parse().ok()).keeps);
        assert!(!observe(None, "203.0.113.77".parse().ok()).keeps);
    }
}
