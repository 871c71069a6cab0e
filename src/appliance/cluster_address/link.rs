//! Finds the interface that connects this host to the network of the cluster address.

use std::io;
use std::net::Ipv4Addr;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::{LinkAddr, SockaddrStorage};

use super::interface::INTERFACE;
use super::protocol::{AddressObstacle, MacAddress, NetworkLink};
use crate::boards::neighbours::gateway;

/// One IPv4 address of this host, with its interface.
#[derive(Clone, Debug, PartialEq, Eq)]
struct HostAddress {
    interface: String,
    own: Ipv4Addr,
    mask: Ipv4Addr,
    mac: Option<MacAddress>,
    has_carrier: bool,
}

impl HostAddress {
    fn network(&self) -> String {
        format!("{}/{}", self.own & self.mask, self.mask.to_bits().count_ones())
    }
}

/// The interface on which ARP packets for the cluster address are sent and received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ArpInterface {
    /// The link-layer address to bind a packet socket to.
    pub(super) hardware: LinkAddr,
    /// The host's own address on this interface.
    pub(super) own: Ipv4Addr,
    /// The router on this interface.
    pub(super) gateway: Option<Ipv4Addr>,
    pub(super) link: NetworkLink,
    /// The MAC addresses of all local interfaces, used to ignore this host's own packets.
    pub(super) own_macs: Vec<MacAddress>,
}

/// Chooses the first working interface in the network of `address`. On a Pi, Ethernet comes before
/// Wi-Fi.
fn choose(
    address: Ipv4Addr,
    all: &[HostAddress],
) -> Result<(&HostAddress, NetworkLink), AddressObstacle> {
    if let Some(own) = all.iter().find(|one| one.own == address) {
        return Err(AddressObstacle::Own(own.interface.clone()));
    }
    let inside = || all.iter().filter(|one| one.own & one.mask == address & one.mask);
    let Some(best) = inside().min_by_key(|one| (one.mac.is_none(), !one.has_carrier)) else {
        return Err(AddressObstacle::Outside(all.iter().map(HostAddress::network).collect()));
    };
    let Some(mac) = best.mac else { return Err(AddressObstacle::NoArp(best.interface.clone())) };
    if address == address & best.mask || address == address | !best.mask {
        return Err(AddressObstacle::Reserved(best.network()));
    }
    if !best.has_carrier {
        return Err(AddressObstacle::NoCarrier(best.interface.clone()));
    }
    Ok((best, NetworkLink { mac, macs: inside().filter_map(|one| one.mac).collect() }))
}

/// Inspects the current interfaces, and returns the one to use for `address` or the reason why
/// there is none.
pub(super) fn find(address: Ipv4Addr) -> io::Result<Result<ArpInterface, AddressObstacle>> {
    let entries: Vec<InterfaceAddress> = getifaddrs()?.filter(is_candidate).collect();
    Ok(find_among(address, &entries))
}

/// Returns whether `entry` is neither of loopback nor of the cluster address's own interface.
fn is_candidate(entry: &InterfaceAddress) -> bool {
    entry.interface_name != INTERFACE && !entry.flags.contains(InterfaceFlags::IFF_LOOPBACK)
}

/// Chooses among the `entries` of getifaddrs(3), which has one for each IP or hardware address.
fn find_among(
    address: Ipv4Addr,
    entries: &[InterfaceAddress],
) -> Result<ArpInterface, AddressObstacle> {
    let host_addresses: Vec<_> =
        entries.iter().filter_map(|entry| host_address(entry, entries)).collect();
    let (chosen, link) = choose(address, &host_addresses)?;

    let gateway = gateway(&chosen.interface);
    if gateway == Some(address) {
        return Err(AddressObstacle::Gateway);
    }

    let Some(hardware) = hardware_of(&chosen.interface, entries) else {
        return Err(AddressObstacle::NoArp(chosen.interface.clone()));
    };
    let own_macs =
        entries.iter().filter_map(|entry| as_hardware(entry)?.addr()).map(MacAddress).collect();
    Ok(ArpInterface { hardware, own: chosen.own, gateway, link, own_macs })
}

/// Describes `entry` if it is an IPv4 address.
fn host_address(entry: &InterfaceAddress, entries: &[InterfaceAddress]) -> Option<HostAddress> {
    let own = as_ipv4(entry.address?)?;
    let mask = as_ipv4(entry.netmask?)?;
    // An address may have a label, such as `eth0:1`.
    let interface = entry.interface_name.split(':').next()?.to_owned();

    let uses_arp = !entry.flags.contains(InterfaceFlags::IFF_NOARP);
    let mac = match hardware_of(&interface, entries) {
        Some(hardware) if uses_arp && hardware.hatype() == nix::libc::ARPHRD_ETHER => {
            hardware.addr().map(MacAddress)
        }
        _ => None,
    };

    let has_carrier = entry.flags.contains(InterfaceFlags::IFF_RUNNING);
    Some(HostAddress { interface, own, mask, mac, has_carrier })
}

fn hardware_of(interface: &str, entries: &[InterfaceAddress]) -> Option<LinkAddr> {
    entries.iter().filter(|entry| entry.interface_name == interface).find_map(as_hardware)
}

fn as_hardware(entry: &InterfaceAddress) -> Option<LinkAddr> {
    entry.address?.as_link_addr().copied()
}

fn as_ipv4(address: SockaddrStorage) -> Option<Ipv4Addr> {
    Some(address.as_sockaddr_in()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_needs_a_working_interface_with_arp_in_its_network() {
        let one = |interface: &str, own: &str, mac: Option<u8>, has_carrier| HostAddress {
            interface: interface.to_owned(),
            own: own.parse().unwrap(),
            mask: Ipv4Addr::new(255, 255, 255, 0),
            mac: mac.map(|byte| MacAddress([byte; 6])),
            has_carrier,
        };
        let all = [
            one("eth0", "10.0.0.1", Some(1), false),
            one("wlan0", "10.0.0.2", Some(2), true),
            one("eth1", "10.0.1.1", Some(3), false),
            one("wg0", "10.0.2.1", None, true),
        ];
        for (address, expected) in [
            ("10.0.0.50", "wlan0, one of 2"),
            ("10.0.0.1", "is this host's own address on eth0"),
            ("10.0.0.0", "is the network or broadcast address of 10.0.0.0/24"),
            ("10.0.0.255", "is the network or broadcast address of 10.0.0.0/24"),
            ("10.0.1.50", "is in the network of eth1, which has no link"),
            ("10.0.2.50", "is in the network of wg0, which has no ARP"),
            ("10.0.3.50", "is outside this host's networks (10.0.0.0/24, "),
        ] {
            let chosen = choose(address.parse().unwrap(), &all).map_or_else(
                |obstacle| obstacle.to_string(),
                |(one, link)| format!("{}, one of {}", one.interface, link.macs.len()),
            );
            assert!(chosen.starts_with(expected), "{address}: {chosen}");
        }
    }
}
