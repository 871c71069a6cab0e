//! Chooses the address of a board that has no `node-ip`, for both the datastore and K3s.
//!
//! K3s takes the first address of `flannel-iface`, or of the first default route's interface.
//! That address may not last, so the choice here differs in five ways:
//!
//! - A temporary or deprecated IPv6 address comes last, because the kernel drops it within days.
//! - An address with a full-length prefix comes after one with a subnet. kube-vip and keepalived
//!   add their virtual addresses that way.
//! - A cable comes before Wi-Fi in the same subnet, whichever came up first.
//! - The subnet of the board's cluster comes before a better route (`interface_choice`).
//! - Among addresses that are equally good, the one that is in use stays.
//!
//! The methods that read are first, and the others decide.

use std::fs;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;

use super::interface_choice::{self, WorkingInterface};
use super::interface_kind::{is_cable, is_wireless};
use super::record::{Record, StoredRecord};
use super::subnet::{Subnet, bits};
use k3s_server_settings::config::{Interfaces, IpFamily, is_global};

/// The flags in `/proc/net/if_inet6` of an address that is temporary, duplicate or deprecated.
const SHORT_LIVED: u32 = 0x01 | 0x08 | 0x20;

/// One address of an interface that is up.
#[derive(Clone, Debug)]
struct HostAddress {
    interface: String,
    ip: IpAddr,
    prefix: u32,
    has_carrier: bool,
    is_short_lived: bool,
}

impl HostAddress {
    /// Returns how likely the board is to lose this address; lower is better.
    fn risk(&self) -> (bool, bool) {
        (self.is_short_lived, !self.has_subnet())
    }

    fn has_subnet(&self) -> bool {
        self.prefix < u32::from(IpFamily::of(self.ip).bits())
    }

    const fn subnet(&self) -> Subnet {
        Subnet { address: self.ip, prefix: self.prefix }
    }
}

/// The addresses and default routes of this host at one moment.
#[derive(Clone, Debug, Default)]
pub struct HostNetwork {
    /// The addresses, in the kernel's order.
    addresses: Vec<HostAddress>,
    /// The interface and family of each default route: IPv4 first, and then by metric.
    routes: Vec<(String, IpFamily)>,
    /// The interfaces that are up.
    links: Vec<HostLink>,
    stored: StoredRecord,
}

/// An interface that is up.
#[derive(Clone, Debug)]
struct HostLink {
    name: String,
    has_carrier: bool,
}

fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    let four = address.as_sockaddr_in().map(|four| IpAddr::V4(four.ip()));
    four.or_else(|| address.as_sockaddr_in6().map(|six| IpAddr::V6(six.ip())))
}

/// Returns the default routes in the kernel's main tables. VPN clients use a separate table.
fn default_routes(four: &str, six: &str) -> Vec<(String, IpFamily)> {
    let is_zero = |number: &str| number.bytes().all(|digit| digit == b'0');
    let route = |line| match str::split_whitespace(line).collect::<Vec<_>>()[..] {
        [name, _, _, _, _, _, _, mask, _, _, _] if is_zero(mask) => {
            Some((name.to_owned(), IpFamily::V4))
        }
        [_, "00", _, _, gateway, _, _, _, _, name] if !is_zero(gateway) => {
            Some((name.to_owned(), IpFamily::V6))
        }
        _ => None,
    };
    four.lines().chain(six.lines()).filter_map(route).collect()
}

/// Returns the short-lived addresses in the text of `/proc/net/if_inet6`.
fn short_lived(table: &str) -> Vec<IpAddr> {
    let address = |line: &str| {
        let mut fields = line.split_whitespace();
        let address = Ipv6Addr::from_bits(u128::from_str_radix(fields.next()?, 16).ok()?);
        let flags = u32::from_str_radix(fields.nth(3)?, 16).ok()?;
        (flags & SHORT_LIVED != 0).then_some(address.into())
    };
    table.lines().filter_map(address).collect()
}

impl HostNetwork {
    /// Reads the current state. What cannot be read counts as absent.
    pub fn read() -> Self {
        let table = |name| {
            fs::read_to_string(Path::new("/proc/thread-self/net").join(name)).unwrap_or_default()
        };
        let short_lived = short_lived(&table("if_inet6"));
        let routes = default_routes(&table("route"), &table("ipv6_route"));
        let mut network = Self { routes, ..Self::default() };
        let is_up = |one: &InterfaceAddress| one.flags.contains(InterfaceFlags::IFF_UP);
        for one in getifaddrs().into_iter().flatten().filter(is_up) {
            let has_carrier = one.flags.contains(InterfaceFlags::IFF_RUNNING);
            if network.links.iter().all(|link| link.name != one.interface_name) {
                network.links.push(HostLink { name: one.interface_name.clone(), has_carrier });
            }
            let Some(address) = one.address.as_ref().and_then(ip) else { continue };
            network.addresses.push(HostAddress {
                interface: one.interface_name,
                ip: address,
                prefix: one.netmask.as_ref().and_then(ip).map_or(0, |it| bits(it).count_ones()),
                has_carrier,
                is_short_lived: short_lived.contains(&address),
            });
        }
        network
    }

    /// Reads the current state, and the record of the board with this data directory.
    pub fn of_board(db_dir: &Path) -> Self {
        let mut network = Self::read();
        // Most boards have no choice, and they call this every few seconds.
        if network.may_have_choice() {
            network.stored = StoredRecord::read(db_dir);
        }
        network
    }

    /// An interface that has lost its route counts too, because the board may still be on it.
    fn may_have_choice(&self) -> bool {
        let is_link = |name: &str| is_cable(name) || is_wireless(name);
        let ipv4 = self.addresses.iter().filter(|it| it.ip.is_ipv4() && is_link(&it.interface));
        ipv4.count() > 1 || self.routes.windows(2).any(|pair| pair[0].0 != pair[1].0)
    }

    /// Works like [`Self::of_board`], but reads the record even if there is no choice.
    pub fn with_record(db_dir: &Path) -> Self {
        Self { stored: StoredRecord::read(db_dir), ..Self::read() }
    }

    /// Returns the interface and the subnet of one of the board's addresses.
    pub(super) fn record_of(&self, ip: IpAddr) -> Option<Record> {
        let own = self.addresses.iter().find(|it| it.ip == ip)?;
        Some(Record { interface: own.interface.clone(), subnet: own.subnet() })
    }

    /// Returns the record that applies to a board that has used `in_use` so far.
    fn record(&self, in_use: Option<IpAddr>) -> Option<Record> {
        match &self.stored {
            StoredRecord::Missing => None,
            StoredRecord::Unusable => self.record_of(in_use?),
            StoredRecord::Found(record) => Some(record.clone()),
        }
    }

    /// Returns the next record of a board that uses this address, or `None` if the board does not
    /// belong there, or has only fallen back to it.
    pub(super) fn record_after_use_of(&self, ip: IpAddr) -> Option<Record> {
        let working = self.working(IpFamily::of(ip));
        let home = match self.record(Some(ip)) {
            Some(record) => interface_choice::by_record(&working, &record)?,
            None => interface_choice::choose(&working, None)?,
        };
        self.record_of(ip).filter(|next| next.interface == home)
    }

    /// Returns whether `next` has a new subnet, while a cable may still lead to the cluster's.
    pub(super) fn should_await_cable(&self, next: &Record) -> bool {
        let record = self.record(Some(next.subnet.address));
        record.is_none_or(|it| !it.subnet.is_same_as(next.subnet))
            && self.has_cable_without_address()
    }

    fn has_cable_without_address(&self) -> bool {
        let mut plugged = self.links.iter().filter(|link| is_cable(&link.name) && link.has_carrier);
        plugged.any(|link| self.candidates(&link.name, IpFamily::V4).is_empty())
    }

    /// Returns the addresses of each interface that is up, with those that will last first.
    pub fn interfaces(&self) -> Interfaces {
        let mut all: Interfaces =
            self.links.iter().map(|link| (link.name.clone(), Vec::new())).collect();
        let mut addresses: Vec<_> = self.addresses.iter().collect();
        addresses.sort_by_key(|address| address.risk());
        for address in addresses {
            all.entry(address.interface.clone()).or_default().push(address.ip);
        }
        all
    }

    /// Returns the addresses of one family that K3s would consider, in K3s' order. `interface` is
    /// the value of `flannel-iface`, which may be empty.
    fn candidates(&self, interface: &str, family: IpFamily) -> Vec<&HostAddress> {
        let routed = self.routes.iter().filter(|(_, of_route)| *of_route == family);
        let names: Vec<&str> = match interface {
            "" => routed.map(|(name, _)| name.as_str()).collect(),
            name => vec![name],
        };
        let usable = self.addresses.iter().filter(|it| IpFamily::of(it.ip) == family);
        let usable: Vec<_> = usable.filter(|it| is_global(&it.ip)).collect();
        let of_interface = |name| usable.iter().copied().filter(move |it| it.interface == name);
        names.into_iter().flat_map(of_interface).collect()
    }

    /// Returns the interfaces that work for one family, with the best route first.
    fn working(&self, family: IpFamily) -> Vec<WorkingInterface<'_>> {
        let mut working: Vec<WorkingInterface<'_>> = Vec::new();
        for address in self.candidates("", family) {
            if address.has_carrier && working.iter().all(|known| known.name != address.interface) {
                working.push(self.as_working(&address.interface));
            }
        }
        working
    }

    fn as_working<'a>(&self, name: &'a str) -> WorkingInterface<'a> {
        let addresses = self.addresses.iter().filter(|it| it.interface == name);
        let in_subnets = addresses.filter(|it| is_global(&it.ip) && it.has_subnet());
        WorkingInterface { name, subnets: in_subnets.map(HostAddress::subnet).collect() }
    }

    /// Returns whether the board should leave an address although it still has it: for the
    /// interface on which it belongs, or for an address of the same interface that will last.
    /// `interface` is the value of `flannel-iface`.
    pub fn is_superseded(&self, interface: &str, ip: IpAddr) -> bool {
        let Some(own) = self.addresses.iter().find(|it| it.ip == ip) else { return false };
        let of_same_interface = self.candidates(&own.interface, IpFamily::of(ip));

        of_same_interface.iter().any(|other| other.risk() < own.risk())
            || (interface.is_empty() && self.belongs_elsewhere(own))
    }

    /// Returns whether the board belongs on another interface than that of `own`.
    fn belongs_elsewhere(&self, own: &HostAddress) -> bool {
        let record = self.record(Some(own.ip));
        let mut working = self.working(IpFamily::of(own.ip));

        // The loss of a route or a carrier alone is no reason to leave, because the router or the
        // switch may be restarting. A board that has only fallen back to a dead port does return.
        let is_down = working.iter().all(|it| it.name != own.interface);
        let can_return = record.as_ref().is_some_and(|record| {
            record.interface != own.interface
                && interface_choice::by_record(&working, record).is_some()
        });
        if is_down && !can_return {
            working.insert(0, self.as_working(&own.interface));
        }

        interface_choice::choose(&working, record.as_ref()) != Some(&own.interface)
    }

    /// Returns whether a booting board should wait before it takes an address, because its record
    /// leads to no interface yet, or because the address is on Wi-Fi and a plugged cable has none.
    pub fn awaits_cable(&self, ip: IpAddr) -> bool {
        let working = self.working(IpFamily::of(ip));
        let own = self.record_of(ip).map(|own| own.interface);
        // The interface of `flannel-iface` may never get a default route.
        let lacks_recorded = |record: Record| {
            own.as_ref() != Some(&record.interface)
                && interface_choice::by_record(&working, &record).is_none()
        };
        let is_on_wifi = own.as_deref().is_some_and(is_wireless);

        self.record(Some(ip)).is_some_and(lacks_recorded)
            || (is_on_wifi && self.has_cable_without_address())
    }

    fn best(&self, interface: &str, family: IpFamily, in_use: Option<IpAddr>) -> Option<IpAddr> {
        let record = self.record(in_use);
        let all =
            match (interface, interface_choice::choose(&self.working(family), record.as_ref())) {
                ("", Some(home)) => self.candidates(home, family),
                (named, _) => self.candidates(named, family),
            };

        // If no interface has a carrier, the best route decides. A tunnel or a rented server may
        // have only an address with a full-length prefix.
        let first = all.first()?;
        let of_interface = all.iter().filter(|it| it.interface == first.interface);
        let best = of_interface.min_by_key(|address| {
            let is_recorded = record.as_ref().is_some_and(|it| it.subnet.contains(address.ip));
            (address.risk(), Some(address.ip) != in_use, !is_recorded)
        })?;
        Some(best.ip)
    }

    /// Returns the board's address, which is IPv4 if there is one. `interface` is the value of
    /// `flannel-iface`, and `in_use` the address that the board has used so far.
    pub fn choose(&self, interface: &str, in_use: Option<IpAddr>) -> Option<IpAddr> {
        let best = |family| self.best(interface, family, in_use);
        best(IpFamily::V4).or_else(|| best(IpFamily::V6))
    }

    /// Returns the address of a board that has neither `flannel-iface` nor an address in use.
    pub fn default_address(&self) -> Option<IpAddr> {
        self.choose("", None)
    }

    /// Returns the `node-ip` that makes K3s use the chosen addresses, or nothing if K3s finds them
    /// by itself. `families` are those of the cluster's networks, in their order.
    pub fn node_ips_for_k3s(
        &self,
        interface: &str,
        in_use: Option<IpAddr>,
        families: &[IpFamily],
    ) -> Vec<IpAddr> {
        let both = [IpFamily::V4, IpFamily::V6].map(|family| self.best(interface, family, in_use));
        let mut chosen: Vec<IpAddr> = both.into_iter().flatten().collect();
        let differs = |(index, ip): (usize, &IpAddr)| {
            let all = self.candidates(interface, IpFamily::of(*ip));
            // K3s exits if `flannel-iface` has several IPv4 addresses.
            let is_ambiguous = !interface.is_empty() && ip.is_ipv4() && 1 < all.len();
            let is_used = index == 0 || families.contains(&IpFamily::of(*ip));
            is_used && (is_ambiguous || all.first().is_some_and(|first| first.ip != *ip))
        };
        if !chosen.iter().enumerate().any(differs) {
            return Vec::new();
        }
        // The API server advertises the first address, which must be of the first family.
        chosen.sort_by_key(|ip| Some(&IpFamily::of(*ip)) != families.first());
        chosen
    }
}

#[cfg(test)]
#[path = "situation_tests.rs"]
mod situation_tests;

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a network from the interfaces with default routes, and from lines such as
    /// `eth0 10.0.0.5/24`, which may end in `temporary` or `unplugged`.
    pub(super) fn network(routes: &[&str], lines: &[&str]) -> HostNetwork {
        let address = |line: &&str| {
            let words: Vec<_> = line.split([' ', '/']).collect();
            HostAddress {
                interface: words[0].to_owned(),
                ip: words[1].parse().unwrap(),
                prefix: words[2].parse().unwrap(),
                has_carrier: !words.contains(&"unplugged"),
                is_short_lived: words.contains(&"temporary"),
            }
        };
        let of_family = |family| routes.iter().map(move |name| ((*name).to_owned(), family));
        HostNetwork {
            addresses: lines.iter().map(address).collect(),
            routes: of_family(IpFamily::V4).chain(of_family(IpFamily::V6)).collect(),
            links: Vec::new(),
            stored: StoredRecord::Missing,
        }
    }

    pub(super) fn link(name: &str, has_carrier: bool) -> HostLink {
        HostLink { name: name.to_owned(), has_carrier }
    }

    const CABLE: &str = "eth0 10.0.0.5/24";
    const WIFI: &str = "wlan0 10.0.0.6/24";
    const VIRTUAL: &str = "eth0 10.0.0.200/32";
    const TEMPORARY: &str = "eth0 fd00::77/64 temporary";
    const STABLE: &str = "eth0 fd00::5/64";

    #[test]
    fn address_that_will_last_is_chosen() {
        let (wifi_first, cable_first) = (&["wlan0", "eth0"][..], &["eth0", "wlan0"][..]);
        for (routes, lines, in_use, expected) in [
            (&["eth0"][..], &[STABLE, CABLE, "eth0 10.0.0.7/24"][..], "", "10.0.0.5"),
            (&["eth0"], &["eth0 10.0.0.7/24", CABLE], "10.0.0.5", "10.0.0.5"),
            (&["eth0"], &[CABLE], "10.0.0.9", "10.0.0.5"),
            (&["eth0"], &[CABLE, "tailscale0 100.64.0.1/32"], "100.64.0.1", "10.0.0.5"),
            (&["eth1", "eth0"], &["eth1 169.254.0.1/16", CABLE], "", "10.0.0.5"),
            (&["eth0"], &[VIRTUAL, CABLE], "", "10.0.0.5"),
            (&["eth0"], &[VIRTUAL, CABLE], "10.0.0.200", "10.0.0.5"),
            (&["eth0", "eth1"], &[VIRTUAL, "eth1 10.1.0.5/24"], "", "10.0.0.200"),
            (&["eth0"], &[TEMPORARY, STABLE], "fd00::77", "fd00::5"),
            (wifi_first, &[WIFI, CABLE], "10.0.0.6", "10.0.0.5"),
            (cable_first, &[WIFI, "eth0 10.0.0.5/24 unplugged"], "10.0.0.5", "10.0.0.6"),
            (wifi_first, &[WIFI, "eth0 10.9.0.1/24"], "", "10.0.0.6"),
            (cable_first, &[WIFI, "eth0 10.9.0.1/24"], "10.0.0.6", "10.9.0.1"),
            (&["wlan0"], &[WIFI, "eth0 10.9.0.1/24"], "", "10.0.0.6"),
            (&[], &[CABLE], "", ""),
        ] {
            let chosen = network(routes, lines).choose("", in_use.parse().ok());
            assert_eq!(chosen, expected.parse().ok(), "{routes:?} {lines:?} {in_use}");
        }
        let named = network(wifi_first, &[WIFI, CABLE]).choose("wlan0", None);
        assert_eq!(named, "10.0.0.6".parse().ok());
    }

    #[test]
    fn no_cable_supersedes_the_address_of_flannel_iface() {
        let network = network(&["eth0", "wlan0"], &[CABLE, WIFI]);
        assert!(!network.is_superseded("wlan0", [10, 0, 0, 6].into()));
    }

    #[test]
    fn k3s_gets_node_ip_only_if_it_would_choose_another_address() {
        use IpFamily::{V4, V6};
        for (interface, lines, families, expected) in [
            ("", &[CABLE, VIRTUAL, TEMPORARY, STABLE][..], &[V4][..], ""),
            ("", &[VIRTUAL, CABLE], &[V4], "10.0.0.5"),
            ("", &[WIFI, CABLE, STABLE], &[V4], "10.0.0.5 fd00::5"),
            ("", &[CABLE, TEMPORARY, STABLE], &[V6, V4], "fd00::5 10.0.0.5"),
            ("eth0", &[CABLE, VIRTUAL], &[V4], "10.0.0.5"),
            ("wlan0", &[WIFI, CABLE], &[V4], ""),
        ] {
            let given =
                network(&["wlan0", "eth0"], lines).node_ips_for_k3s(interface, None, families);
            let given: Vec<_> = given.iter().map(ToString::to_string).collect();
            assert_eq!(given.join(" "), expected, "{lines:?}");
        }
    }

    #[test]
    fn only_an_address_that_will_not_last_is_left_while_the_board_has_it() {
        let lines = [VIRTUAL, CABLE, "eth0 10.0.0.7/24", WIFI, TEMPORARY, STABLE];
        let network = network(&["eth0", "wlan0"], &lines);
        let left = network.addresses.iter().filter(|it| network.is_superseded("", it.ip));
        let left: Vec<_> = left.map(|it| it.ip.to_string()).collect();
        assert_eq!(left, ["10.0.0.200", "10.0.0.6", "fd00::77"]);
    }

    #[test]
    fn cable_is_awaited_only_while_it_is_plugged_in_and_has_no_address() {
        let awaits = |lines: &[&str], is_plugged| {
            let links = vec![link("eth0", is_plugged)];
            HostNetwork { links, ..network(&["wlan0"], lines) }.awaits_cable([10, 0, 0, 6].into())
        };
        assert!(awaits(&[WIFI], true));
        assert!(!awaits(&[WIFI], false) && !awaits(&[WIFI, CABLE], true));
    }

    #[test]
    fn recorded_interface_is_not_awaited_while_it_has_the_chosen_address() {
        let (routed, unrouted) = ([10, 0, 0, 5].into(), [10, 9, 0, 5].into());
        let mut network = network(&["eth0"], &[CABLE, "eth1 10.9.0.5/24"]);
        network.stored = StoredRecord::Found(network.record_of(unrouted).unwrap());

        assert!(!network.awaits_cable(unrouted));
        assert!(network.awaits_cable(routed));
    }

    #[test]
    fn kernel_tables_yield_default_routes_and_short_lived_addresses() {
        let four =
            |name, mask| format!("{name}\t00000000\t0101A8C0\t0003\t0\t0\t0\t{mask}\t0\t0\t0\n");
        let six = |name, gateway: &str| format!("0 00 0 00 {gateway:0<32} 400 1 0 3 {name}\n");
        let routes = default_routes(
            &(four("vpn", "00000080") + &four("eth0", "00000000")),
            &(six("vpn", "0") + &six("eth1", "fe80")),
        );
        assert_eq!(routes, [("eth0".to_owned(), IpFamily::V4), ("eth1".to_owned(), IpFamily::V6)]);
        let table = "fd000000000000000000000000000077 02 40 00 01     eth0\n\
                     fd000000000000000000000000000005 02 40 00 80     eth0\n";
        assert_eq!(short_lived(table), ["fd00::77".parse::<IpAddr>().unwrap()]);
    }
}
