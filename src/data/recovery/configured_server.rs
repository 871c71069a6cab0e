//! Finds out how the server named in `server:` relates to this one, which already has a datastore.
//!
//! Like K3s, k3s-server does not join in that case. But the setting shows where a server belongs if
//! its card was copied, if it was started alone by mistake, or if it is left over from an earlier
//! cluster.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use k3s_server_base::limits::PEER_TIMEOUT;
use k3s_server_base::types::{ClusterId, NodeId};
use k3s_server_cluster::join::enrol::{Dial, is_own};
use k3s_server_cluster::pki;
use k3s_server_settings::config::{Config, ServerUrl};

/// The relation of the configured server to this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerRelation {
    /// Another member of the same cluster, or this one at the cluster address.
    SameCluster,
    /// Another process with this node's id. One of the two cards is a copy of the other.
    Copy,
    /// A server of another cluster.
    OtherCluster(ClusterId),
}

/// A query to the server that the configuration names.
#[derive(Clone, Debug)]
pub struct RelationQuery {
    /// The configured server.
    pub server: ServerUrl,
    /// This node's cluster and id.
    pub own: pki::CertificateOwner,
    listens: Vec<SocketAddr>,
    local: Vec<IpAddr>,
}

impl RelationQuery {
    /// Returns the query, or `None` if the configuration names no server.
    pub fn of(config: &Config, own: pki::CertificateOwner) -> Option<Self> {
        Some(Self::to(config.server()?, config, own))
    }

    /// Returns the query to one server.
    fn to(server: ServerUrl, config: &Config, own: pki::CertificateOwner) -> Self {
        let listens = config.peer_listen.addresses(&config.node_ips);
        Self { server, own, listens, local: config.node_ips.clone() }
    }

    /// Returns the relation, or `None` if no other server responds at that address.
    pub async fn send(&self, dial: &dyn Dial) -> Option<ServerRelation> {
        let host = self.server.host();
        let port = self.server.join_port();
        let addresses = tokio::time::timeout(PEER_TIMEOUT, dial.resolve(host, port)).await;
        for address in addresses.ok()?.ok()? {
            if is_own(address, &self.listens, &self.local) {
                continue;
            }
            let was_here = self.is_here(address);
            let response = tokio::time::timeout(PEER_TIMEOUT, dial.connect(address)).await;
            let Ok(Ok(unknown_peer)) = response else { continue };
            if let Some(Ok(shown)) = unknown_peer.chain.first().map(pki::CertificateIdentity::of)
                && shown.cluster != pki::NO_CLUSTER
            {
                let named = classify(self.own, shown.cluster, shown.node);
                let is_itself =
                    named == ServerRelation::Copy && (was_here || self.is_here(address));
                return Some(if is_itself { ServerRelation::SameCluster } else { named });
            }
        }
        None
    }

    /// Returns whether `address` is this server's own port at another address of its host, such as
    /// the cluster address. The kernel uses a local address as the source for connections to
    /// itself.
    fn is_here(&self, address: SocketAddr) -> bool {
        let source = || {
            let socket = UdpSocket::bind((std::net::Ipv4Addr::UNSPECIFIED, 0)).ok()?;
            socket.connect(address).ok()?;
            Some(socket.local_addr().ok()?.ip())
        };
        !address.ip().is_loopback()
            && self.listens.iter().any(|own| own.port() == address.port())
            && source() == Some(address.ip())
    }
}

/// Queries all servers that the configuration names. Returns one of this server's cluster if there
/// is one, and else another one that has a cluster.
pub async fn closest_relation(
    config: &Config,
    own: pki::CertificateOwner,
    dial: &dyn Dial,
) -> Option<(ServerUrl, ServerRelation)> {
    let mut found = None;
    for server in config.named_servers() {
        match RelationQuery::to(server.clone(), config, own).send(dial).await {
            Some(ServerRelation::SameCluster) => {
                return Some((server, ServerRelation::SameCluster));
            }
            Some(relation) => found = Some((server, relation)),
            None => {}
        }
    }
    found
}

fn classify(own: pki::CertificateOwner, cluster: ClusterId, node: NodeId) -> ServerRelation {
    if cluster != own.cluster {
        ServerRelation::OtherCluster(cluster)
    } else if node == own.node {
        ServerRelation::Copy
    } else {
        ServerRelation::SameCluster
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_determines_the_relation_to_the_named_server() {
        let own = pki::CertificateOwner { cluster: ClusterId::new(1), node: NodeId::new(7) };
        let relation = |cluster, node| classify(own, ClusterId::new(cluster), NodeId::new(node));
        assert_eq!(relation(1, 8), ServerRelation::SameCluster);
        assert_eq!(relation(1, 7), ServerRelation::Copy);
        assert_eq!(relation(2, 7), ServerRelation::OtherCluster(ClusterId::new(2)));
    }
}
