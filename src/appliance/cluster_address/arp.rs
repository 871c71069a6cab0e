//! Encodes, interprets, sends and receives ARP packets over Ethernet (RFC 826).

use std::io::{self, Read as _};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;

use nix::libc;
use nix::sys::socket::{LinkAddr, bind};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::UdpSocket;

use super::protocol::{ArpObservations, MacAddress};

const ETHER_TYPE: u16 = 0x0806;

/// The fixed bytes of a frame: the EtherType, the hardware type (Ethernet), the protocol type
/// (IPv4), the two address lengths, and the high byte of the operation.
const HEAD: [u8; 9] = [0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0];

/// The minimum length of an Ethernet frame.
const FRAME_BYTES: usize = 60;

const BROADCAST: MacAddress = MacAddress([0xff; 6]);
const UNKNOWN: MacAddress = MacAddress([0; 6]);

/// The target hardware address that marks a probe as an
/// [`ArpRequest::Demand`](super::protocol::ArpRequest::Demand). Other devices ignore this field.
const DEMAND: MacAddress = MacAddress(*b"\x02k3s\x00\x01");

/// The maximum number of claiming devices that one response lists.
const CLAIMS_MAX: usize = 8;

/// An ARP request, which is broadcast, or an ARP reply, which is sent to its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ArpPacket {
    is_reply: bool,
    pub(super) sender: (MacAddress, Ipv4Addr),
    target: (MacAddress, Ipv4Addr),
}

impl ArpPacket {
    /// Builds a request. It is an announcement if the sender's address is `wanted`, and a probe if
    /// the sender's address is unspecified.
    pub(super) const fn request(sender: (MacAddress, Ipv4Addr), wanted: Ipv4Addr) -> Self {
        Self { is_reply: false, sender, target: (UNKNOWN, wanted) }
    }

    pub(super) const fn demand(from: MacAddress, wanted: Ipv4Addr) -> Self {
        Self { is_reply: false, sender: (from, Ipv4Addr::UNSPECIFIED), target: (DEMAND, wanted) }
    }

    /// Returns the reply that `holder` should send, if this packet is a request for its address.
    pub(super) fn reply_from(&self, holder: (MacAddress, Ipv4Addr)) -> Option<Self> {
        let is_request = !self.is_reply && self.target.1 == holder.1 && self.sender.1 != holder.1;
        is_request.then_some(Self { is_reply: true, sender: holder, target: self.sender })
    }

    /// Records what this packet from another device shows about `address`. An ordinary request that
    /// is sent from the address is not a claim, because the kernel of a server that can no longer
    /// receive still sends those for its old connections.
    pub(super) fn note(&self, address: Ipv4Addr, observed: &mut ArpObservations) {
        let (mac, from) = self.sender;
        let is_claim = from == address && (self.is_reply || self.target.1 == address);
        if is_claim && !observed.claims.contains(&mac) && observed.claims.len() < CLAIMS_MAX {
            observed.claims.push(mac);
        }
        observed.demand |= *self == Self::demand(mac, address);
        observed.anything = true;
    }

    fn encode(&self) -> Vec<u8> {
        let to = if self.is_reply { self.target.0 } else { BROADCAST };
        let operation = if self.is_reply { 2 } else { 1 };
        let mut frame = [&to.0[..], &self.sender.0.0, &HEAD, &[operation]].concat();
        for (mac, address) in [self.sender, self.target] {
            frame.extend(mac.0.into_iter().chain(address.octets()));
        }
        frame.resize(FRAME_BYTES, 0);
        frame
    }

    fn decode(frame: &[u8]) -> Option<Self> {
        let (operation, parties) = frame.get(12..)?.strip_prefix(&HEAD)?.split_first()?;
        let party = |bytes: &[u8]| {
            let (mac, address) = bytes.split_first_chunk::<6>()?;
            Some((MacAddress(*mac), Ipv4Addr::from(*address.first_chunk::<4>()?)))
        };
        let sender = party(parties)?;
        let target = party(parties.get(10..)?)?;
        matches!(operation, 1 | 2).then_some(Self { is_reply: *operation == 2, sender, target })
    }
}

/// A packet socket on one interface. It is wrapped in tokio's UDP type, which works for any
/// datagram socket and avoids unsafe code.
pub(super) struct ArpSocket(UdpSocket);

impl ArpSocket {
    pub(super) fn open(interface: &LinkAddr) -> io::Result<Self> {
        let protocol = libc::c_int::from(ETHER_TYPE.to_be());
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol.into()))?;
        bind(socket.as_raw_fd(), interface)?;
        // Discard frames that arrived from other interfaces before the socket was bound.
        while (&socket).read(&mut [0]).is_ok() {}
        Ok(Self(UdpSocket::from_std(socket.into())?))
    }

    /// Sends a packet. Errors are treated like packet loss, because every packet is repeated.
    pub(super) fn send(&self, packet: &ArpPacket) {
        drop(SockRef::from(&self.0).send(&packet.encode()));
    }

    /// Receives one frame. Returns `None` if it is not IPv4 ARP, or if the interface goes down.
    pub(super) async fn receive(&self) -> Option<ArpPacket> {
        let mut frame = [0; FRAME_BYTES];
        let length = self.0.recv(&mut frame).await.ok()?;
        ArpPacket::decode(&frame[..length])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 50);
    const OTHER: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 7);
    const MAC: MacAddress = MacAddress([2, 0, 0, 0, 0, 7]);

    #[test]
    fn only_announcements_and_replies_claim_the_address() {
        let request = ArpPacket::request((UNKNOWN, OTHER), ADDRESS);
        for (packet, is_claim, is_demand, is_answered) in [
            (ArpPacket::request((MAC, ADDRESS), ADDRESS), true, false, false),
            (request.reply_from((MAC, ADDRESS)).unwrap(), true, false, false),
            (ArpPacket::request((MAC, ADDRESS), OTHER), false, false, false),
            (ArpPacket::request((MAC, Ipv4Addr::UNSPECIFIED), ADDRESS), false, false, true),
            (ArpPacket::demand(MAC, ADDRESS), false, true, true),
            (ArpPacket::demand(MAC, OTHER), false, false, false),
        ] {
            let packet = ArpPacket::decode(&packet.encode()).unwrap();
            let mut observed = ArpObservations::default();
            packet.note(ADDRESS, &mut observed);
            let found = (
                observed.claims == [MAC],
                observed.demand,
                packet.reply_from((MAC, ADDRESS)).is_some(),
            );
            assert_eq!(found, (is_claim, is_demand, is_answered), "{packet:?}");
        }
    }

    #[test]
    fn truncated_or_non_arp_frames_are_rejected() {
        let frame = ArpPacket::demand(MAC, ADDRESS).encode();
        assert!((0..42).all(|length| ArpPacket::decode(&frame[..length]).is_none()));
        assert!(ArpPacket::decode(&frame[..42]).is_some());
        for at in 12..22 {
            let mut other = frame.clone();
            other[at] ^= 0x40;
            assert_eq!(ArpPacket::decode(&other), None, "byte {at}");
        }
    }
}
