//! Reads the kernel's tables of IPv4 neighbours and routes, which are in memory.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};

/// The kernel's IPv4 neighbours, each with its MAC address unless resolution has failed.
pub(crate) struct ArpTable(Vec<(IpAddr, Option<String>)>);

impl ArpTable {
    /// Reads the table. If that fails, no address is resolved or unresolved.
    pub(crate) fn read() -> Self {
        Self::parse(&fs::read_to_string("/proc/net/arp").unwrap_or_default())
    }

    pub(crate) fn parse(text: &str) -> Self {
        let row = |line: &str| {
            let columns: Vec<_> = line.split_whitespace().collect();
            let [address, _, flags, mac, ..] = columns[..] else { return None };
            Some((address.parse().ok()?, (flags != "0x0").then(|| mac.to_owned())))
        };
        Self(text.lines().filter_map(row).collect())
    }

    pub(crate) fn mac_of(&self, address: IpAddr) -> Option<String> {
        self.0.iter().filter(|row| row.0 == address).find_map(|row| row.1.clone())
    }

    pub(crate) fn addresses_of(&self, mac: &str) -> impl Iterator<Item = IpAddr> {
        self.0.iter().filter(move |row| row.1.as_deref() == Some(mac)).map(|row| row.0)
    }

    /// Returns whether the kernel has sent ARP requests for the address and received no reply.
    pub(crate) fn is_unresolved(&self, address: IpAddr) -> bool {
        self.0.iter().any(|row| row.0 == address) && self.mac_of(address).is_none()
    }
}

/// A route of the main table that leads through a gateway.
struct Route {
    interface: String,
    gateway: Ipv4Addr,
    is_default: bool,
}

impl Route {
    fn parse(line: &str) -> Option<Self> {
        let columns: Vec<_> = line.split_whitespace().collect();
        let [interface, _, gateway, _, _, _, _, mask, ..] = columns[..] else { return None };
        let gateway = u32::from_str_radix(gateway, 16).ok().filter(|bits| *bits != 0)?;

        Some(Self {
            interface: interface.to_owned(),
            gateway: Ipv4Addr::from(gateway.to_ne_bytes()),
            is_default: mask == "00000000",
        })
    }
}

/// Returns the first wanted route. The kernel lists routes to one destination by their metric.
fn find_route(is_wanted: impl Fn(&Route) -> bool) -> Option<Route> {
    let table = fs::read_to_string("/proc/net/route").ok()?;
    table.lines().filter_map(Route::parse).find(is_wanted)
}

/// Returns the address of the router on an interface.
pub(crate) fn gateway(interface: &str) -> Option<Ipv4Addr> {
    Some(find_route(|route| route.interface == interface)?.gateway)
}

/// Returns the MAC address of the default route's router, if the kernel knows it. Two homes often
/// have the same private network, but their routers differ in this.
pub(crate) fn router_mac() -> Option<String> {
    let route = find_route(|route| route.is_default)?;
    ArpTable::read().mac_of(route.gateway.into())
}
