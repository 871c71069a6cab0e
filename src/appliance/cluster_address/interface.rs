//! Adds the address to an interface of its own, and removes it, by netlink.
//!
//! The interface is an empty bridge, because every kernel that runs K3s has those, and it stays
//! down. The kernel accepts packets for its address on any interface all the same. K3s, flannel,
//! DHCP clients and mDNS look at other interfaces, and an address of link scope there is never
//! chosen as the source of a connection.

use std::io::{self, Read as _};
use std::net::Ipv4Addr;

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::address::{AddressAttribute, AddressMessage, AddressScope, CacheInfo};
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use nix::libc;
use nix::net::if_::if_nametoindex;
use socket2::{Socket, Type};

use super::protocol::LIFETIME;

/// Its name. The board package keeps NetworkManager and networkd off all that begin with `k3s-`.
pub const INTERFACE: &str = "k3s-address";

/// Makes the interface unless it is there. Returns its index.
pub(super) fn create() -> io::Result<u32> {
    if let Ok(index) = if_nametoindex(INTERFACE) {
        return Ok(index);
    }
    let mut link = named();
    link.attributes.push(LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Bridge)]));
    request(RouteNetlinkMessage::NewLink(link), NLM_F_CREATE)?;
    Ok(if_nametoindex(INTERFACE)?)
}

/// Deletes the interface if it is there.
pub(super) fn delete() -> io::Result<()> {
    unless_gone(request(RouteNetlinkMessage::DelLink(named()), 0))
}

/// Adds the address for its [`LIFETIME`], or renews it. It is deprecated from the start.
pub(super) fn renew(address: Ipv4Addr) -> io::Result<()> {
    let (mut message, mut life) = (on_interface(address, create()?), CacheInfo::default());
    life.ifa_valid = u32::try_from(LIFETIME.as_secs()).map_err(io::Error::other)?;
    message.attributes.push(AddressAttribute::CacheInfo(life));
    request(RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)
}

/// Removes the address if it is there.
pub(super) fn remove(address: Ipv4Addr) -> io::Result<()> {
    let Ok(index) = if_nametoindex(INTERFACE) else { return Ok(()) };
    unless_gone(request(RouteNetlinkMessage::DelAddress(on_interface(address, index)), 0))
}

fn named() -> LinkMessage {
    let mut link = LinkMessage::default();
    link.attributes.push(LinkAttribute::IfName(INTERFACE.to_owned()));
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

/// The kernel has carried a request out when `send` returns, so the answer is there.
fn request(message: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
    let mut message = NetlinkMessage::from(message);
    message.header.flags = NLM_F_REQUEST | NLM_F_ACK | flags;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    let mut socket =
        Socket::new(libc::AF_NETLINK.into(), Type::RAW, Some(libc::NETLINK_ROUTE.into()))?;
    socket.send(&bytes)?;
    let mut answer = [0; 1024];
    let length = socket.read(&mut answer)?;
    let answer = NetlinkMessage::<RouteNetlinkMessage>::deserialize(&answer[..length]);
    let NetlinkPayload::Error(answer) = answer.map_err(io::Error::other)?.payload else {
        return Err(io::Error::other("the kernel's answer is no acknowledgement"));
    };
    answer.code.map_or(Ok(()), |_| Err(answer.to_io()))
}
