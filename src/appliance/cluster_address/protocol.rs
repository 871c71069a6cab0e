//! What the daemon and the network unit tell each other: lines of JSON on a Unix socket.
//!
//! The first line is the address. After that each [`UnitRequest`] is answered by a [`UnitAnswer`]. Both
//! ends are the same program, and the unit ends with the connection.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use k3s_server_base::events::EventId;

/// Where systemd starts a unit for each connection.
pub const SOCKET: &str = "/run/k3s-server-cluster-address.sock";

/// The unit removes the address and ends when no order has come for this long.
pub const LEASE: Duration = Duration::from_secs(2);

/// The kernel removes the address this long after its last renewal, or half a second later.
pub const LIFETIME: Duration = Duration::from_secs(3);

/// A hardware address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Mac(pub [u8; 6]);

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// What becomes of the address on this board.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DesiredState {
    /// It is here.
    Hold,
    /// It is not here, whichever process has added it.
    Release,
    /// It is left alone: for a command that only probes.
    Look,
}

/// An ARP request to all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ArpRequest {
    /// Asks whether a device has the address (RFC 5227).
    Probe,
    /// A probe with a mark: the sender's K3s is ready, and it reaches a majority of the servers.
    Demand,
    /// Tells that the address is here.
    Announcement,
    /// Asks for the gateway, whose answer shows that this board still receives.
    Gateway,
}

/// What the unit is to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitRequest {
    /// First this.
    pub want: DesiredState,
    /// Then these are sent.
    pub send: Vec<ArpRequest>,
}

/// How this board is attached to the network of the address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkLink {
    /// Of the interface that is used.
    pub mac: Mac,
    /// Of all its interfaces in that network: the kernel answers on each.
    pub macs: Vec<Mac>,
}

/// Why a board cannot hold the address. Reads as a sentence after the address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum Obstacle {
    /// With the networks that the board is in.
    #[error("is outside the board's networks ({})", listed(.0))]
    Outside(Vec<String>),
    /// An interface has it already.
    #[error("is the board's own address on {0}")]
    Own(String),
    /// The first or last one of this network.
    #[error("is the network or broadcast address of {0}")]
    Reserved(String),
    /// The way to the internet, which is never taken, even while it does not answer.
    #[error("is the board's router")]
    Gateway,
    /// A tunnel.
    #[error("is in the network of {0}, which has no ARP")]
    NoArp(String),
    /// The cable.
    #[error("is in the network of {0}, which has no link")]
    NoCarrier(String),
    /// The unit does not answer.
    #[error("needs k3s-server-cluster-address.socket: {0}")]
    Unit(String),
}

impl Obstacle {
    /// What the operator can do.
    pub fn remedy(&self) -> &'static str {
        if matches!(self, Self::Unit(_)) {
            return "as root, run `systemctl start k3s-server-cluster-address.socket`";
        }
        EventId::ClusterAddressUnusable.remedy().unwrap_or_default()
    }
}

fn listed(networks: &[String]) -> String {
    if networks.is_empty() { "it has none".to_owned() } else { networks.join(", ") }
}

/// What was heard from other devices since the last answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArpObservations {
    /// These have announced the address, or answered for it.
    pub claims: Vec<Mac>,
    /// A [`ArpRequest::Demand`].
    pub demand: bool,
    /// Any ARP packet.
    pub anything: bool,
}

/// The unit's answer. The order has been carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitAnswer {
    /// With an obstacle the address is not here.
    pub link: Result<NetworkLink, Obstacle>,
    /// On that link.
    pub heard: ArpObservations,
}
