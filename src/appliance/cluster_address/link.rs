//! Finds the interface that connects this host to the network of the cluster address.

use std::net::Ipv4Addr;
use std::{fs, io};

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::{LinkAddr, SockaddrStorage};

use super::interface::INTERFACE;
use super::protocol::{AddressObstacle, MacAddress, NetworkLink};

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
    let counts = |one: &InterfaceAddress| {
        one.interface_name != INTERFACE && !one.flags.contains(InterfaceFlags::IFF_LOOPBACK)
    };
    let all: Vec<InterfaceAddress> = getifaddrs()?.filter(counts).collect();
    let hardware = |one: &InterfaceAddress| one.address.as_ref()?.as_link_addr().copied();
    let hardware_of =
        |name: &str| all.iter().filter(|one| one.interface_name == name).find_map(hardware);
    let four = |address: Option<SockaddrStorage>| Some(address?.as_sockaddr_in()?.ip());
    let attachment = |one: &InterfaceAddress| {
        let (own, mask) = (four(one.address)?, four(one.netmask)?);
        // An address may have a label, such as `eth0:1`.
        let interface = one.interface_name.split(':').next()?.to_owned();
        let has_arp = |hardware: &LinkAddr| {
            hardware.hatype() == nix::libc::ARPHRD_ETHER
                && !one.flags.contains(InterfaceFlags::IFF_NOARP)
        };
        let mac = hardware_of(&interface).filter(has_arp).and_then(|at| at.addr()).map(MacAddress);
        let has_carrier = one.flags.contains(InterfaceFlags::IFF_RUNNING);
        Some(HostAddress { interface, own, mask, mac, has_carrier })
    };
    let attachments: Vec<HostAddress> = all.iter().filter_map(attachment).collect();
    let own_macs = all.iter().filter_map(|one| hardware(one)?.addr()).map(MacAddress).collect();
    Ok(choose(address, &attachments).and_then(|(chosen, link)| {
        let interface = &chosen.interface;
        let gateway = gateway(interface);
        if gateway == Some(address) {
            return Err(AddressObstacle::Gateway);
        }
        let hardware = hardware_of(interface).ok_or(AddressObstacle::NoArp(interface.clone()))?;
        Ok(ArpInterface { hardware, own: chosen.own, gateway, link, own_macs })
    }))
}

/// Returns a router that is reached through this interface.
fn gateway(interface: &str) -> Option<Ipv4Addr> {
    let of_route = |line: &str| {
        let mut columns = line.split_whitespace();
        columns.next().filter(|name| *name == interface)?;
        let gateway = u32::from_str_radix(columns.nth(1)?, 16).ok().filter(|bits| *bits != 0)?;
        Some(Ipv4Addr::from(gateway.to_ne_bytes()))
    };
    fs::read_to_string("/proc/net/route").ok()?.lines().find_map(of_route)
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
