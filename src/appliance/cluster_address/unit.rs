//! The process of `k3s-server-cluster-address@.service`, which carries out the requests of one
//! connection.
//!
//! It reads no configuration and logs nothing while it runs, so it never blocks on the card.
//! Regardless of the request, the unit never takes an address outside the host's networks or the
//! router's address, and it holds an address only while requests keep arriving.

use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::time::Duration;
use std::{io, mem};

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep_until};

use super::arp::{ArpPacket, ArpSocket};
use super::interface;
use super::link::{self, ArpInterface};
use super::protocol::{
    ArpObservations, ArpRequest, DesiredState, LEASE, LIFETIME, UnitRequest, UnitResponse,
};

/// The interval between renewals. Each renewal wakes every program that watches the host's
/// addresses.
const RENEWAL: Duration = Duration::from_millis(900);

/// Serves the connection that systemd passed as standard input, until it closes or the lease
/// expires.
pub async fn run() -> io::Result<()> {
    let stream = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    stream.set_nonblocking(true)?;
    let mut stream = BufReader::new(UnixStream::from_std(stream)?);
    let mut first = String::new();
    if stream.read_line(&mut first).await? == 0 {
        return Ok(());
    }
    let mut unit = Unit::new(serde_json::from_str(&first)?);
    let served = unit.serve(stream).await;
    served.and(unit.clean_up())
}

struct Unit {
    address: Ipv4Addr,
    wire: Option<(ArpInterface, ArpSocket)>,
    observed: ArpObservations,
    /// The time at which the address was last added or renewed, while it is held.
    renewed: Option<Instant>,
    /// The time of the last request to hold or release the address.
    last_request: Option<Instant>,
}

impl Unit {
    fn new(address: Ipv4Addr) -> Self {
        Self {
            address,
            wire: None,
            observed: ArpObservations::default(),
            renewed: None,
            last_request: None,
        }
    }

    async fn serve(&mut self, stream: BufReader<UnixStream>) -> io::Result<()> {
        let mut lines = stream.lines();
        loop {
            let lease =
                self.renewed.and(self.last_request).map(|last_request| last_request + LEASE);
            tokio::select! {
                biased;
                () = sleep_until(lease.unwrap_or_else(Instant::now)), if lease.is_some() => {
                    return Ok(());
                }
                line = lines.next_line() => {
                    let Ok(Some(line)) = line else { return Ok(()) };
                    // A request that was queued while this process was suspended is out of date.
                    if lease.is_some_and(|end| Instant::now() >= end) {
                        return Ok(());
                    }

                    let seen = self.handle_request(&serde_json::from_str(&line)?)?;
                    let response = serde_json::to_string(&seen)? + "\n";
                    if lines.get_mut().write_all(response.as_bytes()).await.is_err() {
                        return Ok(());
                    }
                }
                packet = receive(self.wire.as_ref()) => {
                    if let Some(packet) = packet {
                        self.handle_packet(&packet);
                    }
                }
            }
        }
    }

    fn handle_request(&mut self, request: &UnitRequest) -> io::Result<UnitResponse> {
        let found = link::find(self.address)?;
        self.wire = match (self.wire.take(), found.clone()) {
            (Some((known, socket)), Ok(port)) if known.hardware == port.hardware => {
                Some((port, socket))
            }
            (_, Ok(port)) => Some(ArpSocket::open(&port.hardware).map(|socket| (port, socket))?),
            (_, Err(_)) => None,
        };
        if request.want != DesiredState::Unchanged {
            self.keep(request.want == DesiredState::Hold && self.wire.is_some())?;
        }
        request.send.iter().for_each(|request| self.send(*request));
        Ok(UnitResponse {
            link: found.map(|port| port.link),
            observed: mem::take(&mut self.observed),
        })
    }

    fn keep(&mut self, holds: bool) -> io::Result<()> {
        let now = Instant::now();
        if self.last_request.replace(now).is_none() {
            // Do everything that can fail before this server is elected. Also remove an address
            // that a killed unit left behind.
            interface::create()?;
            interface::remove(self.address)?;
        }
        if holds && self.renewed.is_none_or(|renewed| renewed + RENEWAL <= now) {
            self.renewed = Some(now);
            interface::renew(self.address)?;
        } else if !holds && self.renewed.take().is_some() {
            interface::remove(self.address)?;
        }
        Ok(())
    }

    fn send(&self, request: ArpRequest) {
        let Some((port, socket)) = &self.wire else { return };
        let mac = port.link.mac;
        let address = self.address;
        let packet = match request {
            ArpRequest::Probe => Some(ArpPacket::request((mac, Ipv4Addr::UNSPECIFIED), address)),
            ArpRequest::Demand => Some(ArpPacket::demand(mac, address)),
            ArpRequest::Announcement => {
                self.renewed.map(|_| ArpPacket::request((mac, address), address))
            }
            ArpRequest::Gateway => {
                port.gateway.map(|gateway| ArpPacket::request((mac, port.own), gateway))
            }
        };
        packet.inspect(|packet| socket.send(packet));
    }

    fn handle_packet(&mut self, packet: &ArpPacket) {
        let Some((port, socket)) = &self.wire else { return };
        if port.own_macs.contains(&packet.sender.0) {
            return;
        }
        packet.note(self.address, &mut self.observed);
        // The kernel replies too, except when `arp_ignore` is set, as some load balancers require.
        if let Some(response) = self.renewed.and(packet.reply_from((port.link.mac, self.address))) {
            socket.send(&response);
        }
    }

    /// Removes the address and the interface. Does nothing if this process was suspended for longer
    /// than [`LIFETIME`]: the kernel has then removed the address, and another unit may own the
    /// interface.
    fn clean_up(&self) -> io::Result<()> {
        if self.last_request.is_none_or(|last_request| LIFETIME < last_request.elapsed()) {
            return Ok(());
        }
        interface::remove(self.address)?;
        interface::delete()
    }
}

async fn receive(wire: Option<&(ArpInterface, ArpSocket)>) -> Option<ArpPacket> {
    match wire {
        Some((_, socket)) => socket.receive().await,
        None => std::future::pending().await,
    }
}
