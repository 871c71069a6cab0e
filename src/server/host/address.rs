//! Detects that this host's address has changed, and restarts the node at the new address.
//!
//! This applies only if `node-ip` is not set. The address is then chosen by [`HostNetwork`], from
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
//!   interface, or IPv6 addresses that change daily, do not move the server. There are two
//!   exceptions: IPv4 replaces IPv6, which may have come first at boot, and the server leaves an
//!   address that is [superseded](HostNetwork::is_superseded).
//! - A new address is used only after it has been stable for some time, which grows if addresses
//!   flap.
//! - If the host has no address, the server stays where it is, because the network may come back
//!   unchanged.

use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;
use tokio::sync::watch;

use k3s_server_appliance::cluster_address;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join;
use k3s_server_data::recovery::instance_end::{AfterInstance, stopped};
use k3s_server_k3s::network::address_choice::HostNetwork;
use k3s_server_k3s::network::recorder::SubnetRecorder;
use k3s_server_settings::config::{Config, Interfaces};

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
    /// Whether an interface still has the address in use, and it is not superseded. This is checked
    /// only if `found` differs from it.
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
        let previous_candidate = self.instead.take();
        let found = seen.found?;

        let replaces_ipv6 = found.is_ipv4() && self.current.is_some_and(|ip| ip.is_ipv6());
        if self.current == Some(found) || (seen.keeps && !replaces_ipv6) {
            return None;
        }

        let since = match previous_candidate {
            Some((candidate, since)) if candidate == found => since,
            _ => now,
        };
        self.instead = Some((found, since));

        let is_stable = now.saturating_duration_since(since) >= self.settle;
        if is_stable { Some(found) } else { None }
    }
}

/// Returns the address that a new board without `node-ip` and `flannel-iface` would choose.
pub fn of_default_route() -> Option<IpAddr> {
    HostNetwork::read().default_address()
}

/// Returns the addresses of each interface that is up, or nothing if they cannot be listed.
pub fn of_interfaces() -> Interfaces {
    HostNetwork::read().interfaces()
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
    let in_use = config.node_ips.first().copied();
    HostNetwork::of_board(&config.db_dir).choose(config.text("flannel-iface"), in_use)
}

/// Returns the address at which the cluster last listed this server.
fn recorded(config: &Config, env: &Env) -> Option<IpAddr> {
    let own = Identity::load(env, &config.db_dir).ok()??.node.get();
    let members = join::contacts(env, &config.db_dir).ok()??.membership?.members;
    let url = members.into_iter().find(|member| member.id == own)?.peer_urls.into_iter().next()?;
    Some(url.strip_prefix("https://")?.parse::<SocketAddr>().ok()?.ip())
}

/// Returns the configuration for a start, with the server's previous address if it still applies.
pub(crate) fn resume(config: &Config, env: &Env) -> Config {
    let Some(previous) = recorded(config, env) else { return config.clone() };
    let network = HostNetwork::of_board(&config.db_dir);
    config.at_address(network.choose(config.text("flannel-iface"), Some(previous)))
}

/// Waits at boot for the host to get an address. Starting without one would only cause an immediate
/// restart.
pub(crate) async fn await_dhcp(config: &Config, env: &Env) -> Option<IpAddr> {
    let began = env.clock.now();
    let previous = recorded(config, env);
    loop {
        let network = HostNetwork::with_record(&config.db_dir);
        let found = network.choose(config.text("flannel-iface"), previous);
        // If IPv6 or another interface has arrived, there may be nothing better, so wait less.
        let timeout = Timings::of_process().pause(if found.is_some() { DHCP / 3 } else { DHCP });
        let is_final = found.is_some_and(|found| found.is_ipv4() && !network.awaits_cable(found));
        if is_final || began + timeout <= env.clock.now() {
            return found;
        }
        env.clock.sleep(POLL_INTERVAL / 8).await;
    }
}

fn observe(network: &HostNetwork, interface: &str, current: Option<IpAddr>) -> HostAddresses {
    let found = network.choose(interface, current);
    let stays = |current| is_here(current) && !network.is_superseded(interface, current);
    HostAddresses { found, keeps: current.filter(|it| found != Some(*it)).is_some_and(stays) }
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
    pub(crate) env: Env,
    /// The minimum time for which a new address must be stable, from the restart backoff.
    pub(crate) pause: Duration,
    pub(crate) stopping: watch::Receiver<bool>,
}

impl AddressWatcher {
    /// Runs until the host's address changes or the server stops.
    pub(crate) async fn run(self) -> AfterInstance {
        let Self { config, env, pause, stopping } = self;
        let clock = &env.clock;
        let stopped = stopped(stopping);
        tokio::pin!(stopped);
        let current = config.node_ips.first().copied();
        let mut follow = AddressTracker::new(current, SETTLE.max(pause));
        let mut recorder = current.map(|address| SubnetRecorder::new(address, clock.now()));
        loop {
            tokio::select! {
                () = &mut stopped => return AfterInstance::Stop,
                () = clock.sleep(POLL_INTERVAL) => {}
            }
            if !is_found(&config) {
                continue;
            }
            let network = HostNetwork::of_board(&config.db_dir);
            if let Some(recorder) = &mut recorder {
                let is_listed = || recorded(&config, &env) == current;
                recorder.update(&config.db_dir, &network, clock.now(), is_listed).await;
            }
            let seen = observe(&network, config.text("flannel-iface"), current);
            if let Some(to) = follow.record_addresses(clock.now(), &seen) {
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
        assert!(observe(&HostNetwork::read(), "absent", "127.0.0.1".parse().ok()).keeps);
        assert!(!observe(&HostNetwork::read(), "absent", "203.0.113.77".parse().ok()).keeps);
    }
}
