//! The process of `k3s-server-cluster-address@.service`: carries out the orders of one connection.
//!
//! It reads no configuration and logs nothing while it runs, so no card can hold it up. Whatever
//! it is told, it takes no address outside the board's networks, nor the router's, and none for
//! longer than it is told to.

use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::time::Duration;
use std::{io, mem};

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep_until};

use super::arp::{ArpSocket, Packet};
use super::interface;
use super::link::{self, Port};
use super::protocol::{
    ArpObservations, ArpRequest, DesiredState, LEASE, LIFETIME, UnitAnswer, UnitRequest,
};

/// Each renewal wakes every program that follows the host's addresses.
const RENEWAL: Duration = Duration::from_millis(900);

/// Serves the connection that systemd has made the standard input, until it or the lease ends.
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
    wire: Option<(Port, ArpSocket)>,
    heard: ArpObservations,
    /// When the address was added or renewed, while it is held.
    renewed: Option<Instant>,
    /// When the last order came that was more than a look.
    ordered: Option<Instant>,
}

impl Unit {
    fn new(address: Ipv4Addr) -> Self {
        Self {
            address,
            wire: None,
            heard: ArpObservations::default(),
            renewed: None,
            ordered: None,
        }
    }

    async fn serve(&mut self, stream: BufReader<UnixStream>) -> io::Result<()> {
        let mut lines = stream.lines();
        loop {
            let lease = self.renewed.and(self.ordered).map(|ordered| ordered + LEASE);
            tokio::select! {
                biased;
                () = sleep_until(lease.unwrap_or_else(Instant::now)), if lease.is_some() => {
                    return Ok(());
                }
                line = lines.next_line() => {
                    // An order that has waited while this process was stopped is out of date.
                    let is_current = lease.is_none_or(|end| Instant::now() < end);
                    let Some(line) = line.ok().flatten().filter(|_| is_current) else {
                        return Ok(());
                    };
                    let seen = self.obey(&serde_json::from_str(&line)?)?;
                    let answer = serde_json::to_string(&seen)? + "\n";
                    if lines.get_mut().write_all(answer.as_bytes()).await.is_err() {
                        return Ok(());
                    }
                }
                packet = receive(self.wire.as_ref()) => {
                    packet.inspect(|packet| self.hear(packet));
                }
            }
        }
    }

    fn obey(&mut self, order: &UnitRequest) -> io::Result<UnitAnswer> {
        let found = link::find(self.address)?;
        self.wire = match (self.wire.take(), found.clone()) {
            (Some((known, socket)), Ok(port)) if known.hardware == port.hardware => {
                Some((port, socket))
            }
            (_, Ok(port)) => Some(ArpSocket::open(&port.hardware).map(|socket| (port, socket))?),
            (_, Err(_)) => None,
        };
        if order.want != DesiredState::Look {
            self.keep(order.want == DesiredState::Hold && self.wire.is_some())?;
        }
        order.send.iter().for_each(|request| self.send(*request));
        Ok(UnitAnswer { link: found.map(|port| port.link), heard: mem::take(&mut self.heard) })
    }

    fn keep(&mut self, holds: bool) -> io::Result<()> {
        let now = Instant::now();
        if self.ordered.replace(now).is_none() {
            // What can fail fails before this server is chosen. A unit that was killed has left
            // the address behind.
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
        let (mac, address) = (port.link.mac, self.address);
        let packet = match request {
            ArpRequest::Probe => Some(Packet::request((mac, Ipv4Addr::UNSPECIFIED), address)),
            ArpRequest::Demand => Some(Packet::demand(mac, address)),
            ArpRequest::Announcement => {
                self.renewed.map(|_| Packet::request((mac, address), address))
            }
            ArpRequest::Gateway => {
                port.gateway.map(|gateway| Packet::request((mac, port.own), gateway))
            }
        };
        packet.inspect(|packet| socket.send(packet));
    }

    fn hear(&mut self, packet: &Packet) {
        let Some((port, socket)) = &self.wire else { return };
        if port.own_macs.contains(&packet.sender.0) {
            return;
        }
        packet.note(self.address, &mut self.heard);
        // The kernel answers, too, but not with `arp_ignore`, which load balancers ask for.
        if let Some(answer) = self.renewed.and(packet.answer((port.link.mac, self.address))) {
            socket.send(&answer);
        }
    }

    /// After a longer stop of this process the kernel has removed the address, and the interface
    /// may be another unit's.
    fn clean_up(&self) -> io::Result<()> {
        if self.ordered.is_none_or(|ordered| LIFETIME < ordered.elapsed()) {
            return Ok(());
        }
        interface::remove(self.address)?;
        interface::delete()
    }
}

async fn receive(wire: Option<&(Port, ArpSocket)>) -> Option<Packet> {
    match wire {
        Some((_, socket)) => socket.receive().await,
        None => std::future::pending().await,
    }
}
