//! Adds the cluster address to a dedicated interface, and removes it, using netlink.
//!
//! The interface is an empty bridge, because every kernel that can run K3s supports bridges, and it
//! stays down. The kernel still accepts packets for its address on any interface. K3s, flannel,
//! DHCP clients and mDNS look only at other interfaces, and a link-scoped address on this one is
//! never chosen as the source address of a connection.

use std::io::{self, Read as _};
use std::net::Ipv4Addr;

use netlink_packet_core::{
    Emitable as _, NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkMessage,
    NetlinkPayload,
};
use netlink_packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressMessage, AddressScope,
};
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use nix::libc;
use nix::net::if_::if_nametoindex;
use socket2::{Socket, Type};

use super::protocol::LIFETIME;

/// The name of the interface. Calico takes the address of the newest interface for the Node's own,
/// unless its name begins with `dummy` or a few other words.
pub const INTERFACE: &str = "dummy-k3s";

/// Creates the interface unless it exists, and returns its index.
pub(super) fn create() -> io::Result<u32> {
    if let Ok(index) = if_nametoindex(INTERFACE) {
        return Ok(index);
    }

    let mut link = named(INTERFACE);
    link.attributes.push(LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Bridge)]));
    request(RouteNetlinkMessage::NewLink(link), NLM_F_CREATE)?;
    Ok(if_nametoindex(INTERFACE)?)
}

/// Deletes the interface if it exists.
pub(super) fn delete() -> io::Result<()> {
    unless_gone(request(RouteNetlinkMessage::DelLink(named(INTERFACE)), 0))
}

/// Adds or renews the address for its [`LIFETIME`]. The address is marked as deprecated from the
/// start.
pub(super) fn renew(address: Ipv4Addr) -> io::Result<()> {
    let mut message = on_interface(address, create()?);
    let mut life = AddressCacheInfo::default();
    life.ifa_valid = u32::try_from(LIFETIME.as_secs()).map_err(io::Error::other)?;
    message.attributes.push(AddressAttribute::CacheInfo(life));
    request(RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)
}

/// Removes the address if it is present.
pub(super) fn remove(address: Ipv4Addr) -> io::Result<()> {
    let Ok(index) = if_nametoindex(INTERFACE) else { return Ok(()) };
    unless_gone(request(RouteNetlinkMessage::DelAddress(on_interface(address, index)), 0))
}

fn named(name: &str) -> LinkMessage {
    let mut link = LinkMessage::default();
    link.attributes.push(LinkAttribute::IfName(name.to_owned()));
    link
}

fn on_interface(address: Ipv4Addr, index: u32) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = AddressFamily::Inet;
    message.header.prefix_len = 32;
    message.header.scope = AddressScope::Link;
    message.header.index = index;
    message.attributes.push(AddressAttribute::Local(address.into()));
    message
}

fn unless_gone(done: io::Result<()>) -> io::Result<()> {
    match done {
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::EADDRNOTAVAIL)) => {
            Ok(())
        }
        Ok(()) | Err(_) => done,
    }
}

/// Sends a netlink request and checks the acknowledgement. The kernel has processed the request
/// when `send` returns, so the read does not block.
fn request(message: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
    let mut message = NetlinkMessage::from(message);
    message.header.flags = NLM_F_REQUEST | NLM_F_ACK | flags;
    let mut bytes = Vec::new();
    message.emit(&mut bytes).map_err(io::Error::other)?;

    let mut socket =
        Socket::new(libc::AF_NETLINK.into(), Type::RAW, Some(libc::NETLINK_ROUTE.into()))?;
    socket.send(&bytes)?;

    let mut response = [0; 1024];
    let length = socket.read(&mut response)?;
    let response = NetlinkMessage::<RouteNetlinkMessage>::deserialize(&response[..length]);
    let NetlinkPayload::Error(response) = response.map_err(io::Error::other)?.payload else {
        return Err(io::Error::other("the kernel's netlink response is not an acknowledgement"));
    };
    if response.is_ack() { Ok(()) } else { Err(response.to_io()) }
}
