//! Notices that this host has another address, and has the server start over there.
//!
//! Only where `node-ip` is not written: then the address was found on the host as K3s finds it, on
//! `flannel-iface` or by the default route, and another one is found when a router gives another
//! one. A written address is what the operator wants, and is kept.
//!
//! # Shape
//!
//! [`Follow`] decides, from what is seen every two seconds. Another instance in the same process
//! does the rest: it listens there, has certificates with the new address, tells the others by its
//! hello and its greetings, and then the cluster, through its log. A leader hands over before.
//!
//! # Invariants
//!
//! - An address that the host still has is kept, whatever others it gets: a second interface, or
//!   IPv6 addresses that change daily, do not move the server. Only an IPv6 address gives way to
//!   an IPv4 one, which a start would take, too: at a boot, DHCP is the slower of the two.
//! - Nothing is done for an address that is not there for a while, and the while grows if addresses
//!   flap.
//! - Without any address the server stays where it is: the network may come back as it was.

use std::net::{IpAddr, UdpSocket};
use std::ops::ControlFlow;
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
use k3s_server_data::healing::ending::{Next, stopped};
use k3s_server_settings::config::{Config, Interfaces, address_of_interface, needs_scope};

/// How often the host is looked at.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// An address must be there for so long.
const SETTLE: Duration = Duration::from_secs(5);

/// What the host has.
#[derive(Clone, Debug, Default)]
struct HostAddresses {
    /// The address that a start would take now.
    found: Option<IpAddr>,
    /// Whether some interface still has the address in use. Only looked up when another one is
    /// found.
    keeps: bool,
}

/// The decision. See the module documentation.
#[derive(Debug)]
struct Follow {
    current: Option<IpAddr>,
    settle: Duration,
    /// The address that is there instead, and since when.
    instead: Option<(IpAddr, Instant)>,
}

impl Follow {
    const fn new(current: Option<IpAddr>, settle: Duration) -> Self {
        Self { current, settle, instead: None }
    }

    /// Where to go on, if it is time to.
    fn see(&mut self, now: Instant, seen: &HostAddresses) -> Option<IpAddr> {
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

/// The address from which the default route starts. Asking the kernel for a route to an address set
/// aside for documentation sends nothing.
pub fn of_default_route() -> Option<IpAddr> {
    let from = |local: &str, remote: &str| {
        let socket = UdpSocket::bind(local).ok()?;
        socket.connect(remote).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    // A router's advertisement gives a route before it gives an address.
    let six = || from("[::]:0", "[2001:db8::1]:9").filter(|address| !needs_scope(address));
    from("0.0.0.0:0", "192.0.2.1:9").or_else(six)
}

/// The addresses of each interface that is up. What cannot be found out is not known.
pub fn of_interfaces() -> Interfaces {
    let mut interfaces = Interfaces::new();
    for one in
        getifaddrs().into_iter().flatten().filter(|one| one.flags.contains(InterfaceFlags::IFF_UP))
    {
        interfaces.entry(one.interface_name).or_default().extend(one.address.as_ref().and_then(ip));
    }
    interfaces
}

/// The addresses of all interfaces, if they can be found out; without the cluster address.
pub fn of_host() -> Option<Vec<IpAddr>> {
    let own = getifaddrs().ok()?.filter(|one| one.interface_name != cluster_address::INTERFACE);
    Some(own.filter_map(|one| ip(&one.address?)).collect())
}

fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    let four = address.as_sockaddr_in().map(|four| IpAddr::V4(four.ip()));
    four.or_else(|| address.as_sockaddr_in6().map(|six| IpAddr::V6(six.ip())))
}

/// The address that a server without `node-ip` has on this host now.
pub(crate) fn find(config: &Config) -> Option<IpAddr> {
    match config.text("flannel-iface") {
        "" => of_default_route(),
        name => address_of_interface(&of_interfaces(), name),
    }
}

fn look(found: Option<IpAddr>, current: Option<IpAddr>) -> HostAddresses {
    HostAddresses {
        found,
        keeps: current.filter(|current| found != Some(*current)).is_some_and(is_here),
    }
}

/// Whether some interface of this host has the address. What cannot be asked for counts as there.
pub fn is_here(wanted: IpAddr) -> bool {
    wanted.is_loopback() || of_host().is_none_or(|all| all.contains(&wanted))
}

/// Says which written addresses this host does not have: the server cannot be reached there before
/// it has them.
pub(crate) fn tell_absent(config: &Config) {
    let written = config.node_ips.iter().filter(|_| !is_found(config));
    for absent in written.filter(|address| !is_here(**address)) {
        announce!(
            EventId::ConfigurationWarning,
            { fields::ADDRESS } = %absent,
            { fields::PATH } = %config.origin("node-ip"),
            "{}: node-ip is {absent}, and no network interface has this address yet; other servers reach this one when one has\n  fix: correct `node-ip`, or look at `ip address` and at the router",
            config.origin("node-ip")
        );
    }
}

/// Whether this server's address is found, not written.
pub(crate) fn is_found(config: &Config) -> bool {
    config.settings().items("node-ip").is_empty()
}

/// Follows the host for one instance of a server.
#[derive(Clone)]
pub(crate) struct Follower {
    pub(crate) config: Config,
    pub(crate) clock: Arc<dyn Clock>,
    /// How long another address must be there at least.
    pub(crate) pause: Duration,
    pub(crate) stopping: watch::Receiver<bool>,
}

impl Follower {
    /// Ends when the host has another address, or the server stops.
    pub(crate) async fn run(self) -> Next {
        let Self { config, clock, pause, stopping } = self;
        let stopped = stopped(stopping);
        tokio::pin!(stopped);
        let current = config.node_ips.first().copied();
        let mut follow = Follow::new(current, SETTLE.max(pause));
        loop {
            tokio::select! {
                () = &mut stopped => return Next::Stop,
                () = clock.sleep(LOOK_EVERY) => {}
            }
            if !is_found(&config) {
                continue;
            }
            if let Some(to) = follow.see(clock.now(), &look(find(&config), current)) {
                let before = current.map_or_else(|| "none".to_owned(), |before| before.to_string());
                announce!(
                    EventId::MembersChanged,
                    { fields::ADDRESS } = %to,
                    "this host has another address: {to}, before {before}; going on there"
                );
                return Next::MoveTo(to);
            }
        }
    }

    /// Waits for something, perhaps for hours, but not at an address that this host has lost: then
    /// the wait starts over elsewhere.
    pub(crate) async fn unless_moved<T>(
        &self,
        waits: impl Future<Output = T>,
    ) -> ControlFlow<Next, T> {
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
            let mut follow = Follow::new(current, SETTLE);
            seen.iter().find_map(|(second, seen)| follow.see(secs(*second), seen))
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
        assert!(look(None, "127.0.0.1".parse().ok()).keeps);
        assert!(!look(None, "203.0.113.77".parse().ok()).keeps);
    }
}
