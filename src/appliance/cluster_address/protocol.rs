//! The protocol between the daemon and the privileged address unit: lines of JSON on a Unix socket.
//!
//! The first line is the address. After that, the unit responds to each [`UnitRequest`] with a
//! [`UnitResponse`]. Both ends are the same binary, and the unit exits when the connection closes.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use k3s_server_base::events::EventId;

/// The socket on which systemd starts one unit per connection.
pub const SOCKET: &str = "/run/k3s-server-cluster-address.sock";

/// The time without a request after which the unit removes the address and exits.
pub const LEASE: Duration = Duration::from_secs(2);

/// The time after the last renewal at which the kernel removes the address, with up to half a
/// second of delay.
pub const LIFETIME: Duration = Duration::from_secs(3);

/// An Ethernet hardware address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MacAddress(pub [u8; 6]);

impl fmt::Display for MacAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// The desired state of the address on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DesiredState {
    /// Add or renew the address.
    Hold,
    /// Remove the address, whichever process added it.
    Release,
    /// Leave the address unchanged. Used by commands that only probe.
    #[serde(rename = "Look")]
    Unchanged,
}

/// A kind of broadcast ARP request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ArpRequest {
    /// A query whether any device has the address (RFC 5227).
    Probe,
    /// A specially marked probe, which means that the sender's K3s is ready and that the sender
    /// reaches a majority of the servers.
    Demand,
    /// Announces that this host has the address.
    Announcement,
    /// A query for the gateway, whose reply shows that this host can still receive.
    Gateway,
}

/// A request from the daemon to the address unit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitRequest {
    /// The state to put the address in.
    pub want: DesiredState,
    /// The ARP requests to send afterwards.
    pub send: Vec<ArpRequest>,
}

/// The host's link to the network of the address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkLink {
    /// The MAC address of the interface in use.
    pub mac: MacAddress,
    /// The MAC addresses of all local interfaces in that network. The kernel replies to ARP on each
    /// of them.
    pub macs: Vec<MacAddress>,
}

/// The reason why a host cannot hold the address. Its message continues a sentence that begins with
/// the address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum AddressObstacle {
    /// The address is in none of the host's networks, which are listed.
    #[error("is outside this host's networks ({})", listed(.0))]
    Outside(Vec<String>),
    /// The named interface already has the address.
    #[error("is this host's own address on {0}")]
    Own(String),
    /// The address is the first or last one of the named network.
    #[error("is the network or broadcast address of {0}")]
    Reserved(String),
    /// The address is the router's. It is never taken, even while the router does not respond.
    #[error("is the address of this host's router")]
    Gateway,
    /// The interface does not use ARP, for example because it is a tunnel.
    #[error("is in the network of {0}, which has no ARP")]
    NoArp(String),
    /// The interface has no carrier, for example because its cable is unplugged.
    #[error("is in the network of {0}, which has no link")]
    NoCarrier(String),
    /// The address unit does not respond.
    #[error("needs k3s-server-cluster-address.socket, which failed: {0}")]
    Unit(String),
}

impl AddressObstacle {
    /// Returns the suggested fix.
    pub fn fix(&self) -> &'static str {
        if matches!(self, Self::Unit(_)) {
            return "as root, run `systemctl start k3s-server-cluster-address.socket`";
        }
        EventId::ClusterAddressUnusable.fix().unwrap_or_default()
    }
}

fn listed(networks: &[String]) -> String {
    if networks.is_empty() { "it has none".to_owned() } else { networks.join(", ") }
}

/// The ARP traffic received from other devices since the unit's last response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArpObservations {
    /// The devices that announced the address or replied for it.
    pub claims: Vec<MacAddress>,
    /// Whether an [`ArpRequest::Demand`] arrived.
    pub demand: bool,
    /// Whether any ARP packet arrived.
    pub anything: bool,
}

/// The unit's response, sent after it has carried out the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitResponse {
    /// The network link, or an obstacle, in which case the address is not held.
    pub link: Result<NetworkLink, AddressObstacle>,
    /// The ARP traffic received on that link.
    #[serde(rename = "heard")]
    pub observed: ArpObservations,
}
