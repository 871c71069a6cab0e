//! Builds this node's member record: its name, and the URLs at which peers and clients reach it.

use std::net::{IpAddr, SocketAddr};

use k3s_server_cluster::identity::Identity;
use k3s_server_raft::Member;
use k3s_server_settings::config::Config;

/// Returns the member record for a node with these listen addresses.
pub(crate) fn of(
    config: &Config,
    identity: Identity,
    clients: &[SocketAddr],
    peers: &[SocketAddr],
) -> Member {
    let urls = |scheme: &str, listens: &[SocketAddr]| {
        let reached = reachable(listens, &config.node_ips);
        reached.iter().map(|address| format!("{scheme}://{address}")).collect()
    };
    Member {
        id: identity.node,
        name: config.node_name.clone(),
        peer_urls: urls("https", peers),
        client_urls: urls(if config.insecure_http { "http" } else { "https" }, clients),
        learner: false,
        replaces: None,
    }
}

/// Returns the addresses at which other hosts reach these listeners. A wildcard listener is reached
/// at the node's addresses. Loopback is included only if there is nothing else.
fn reachable(listens: &[SocketAddr], node_ips: &[IpAddr]) -> Vec<SocketAddr> {
    let mut all = Vec::with_capacity(listens.len());
    for listen in listens {
        // A listener on `[::]` also accepts IPv4.
        let own = node_ips.iter().filter(|ip| listen.is_ipv6() || ip.is_ipv4());
        let own: Vec<_> = own.map(|ip| SocketAddr::new(*ip, listen.port())).collect();
        if listen.ip().is_unspecified() && !own.is_empty() {
            all.extend(own);
        } else {
            all.push(*listen);
        }
    }
    let outside: Vec<_> = all.iter().copied().filter(|one| !one.ip().is_loopback()).collect();
    let mut reached = if outside.is_empty() { all } else { outside };
    let mut seen = std::collections::BTreeSet::new();
    reached.retain(|address| seen.insert(*address));
    reached
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_urls_are_reachable_from_other_hosts() {
        for (listens, node, reached) in [
            ("127.0.0.1:2379 10.0.0.1:2379", "10.0.0.1", "10.0.0.1:2379"),
            ("127.0.0.1:2379", "10.0.0.1", "127.0.0.1:2379"),
            ("0.0.0.0:2379", "10.0.0.1", "10.0.0.1:2379"),
            ("0.0.0.0:2379", "10.0.0.1 fd00::1", "10.0.0.1:2379"),
            ("[::]:2379", "10.0.0.1 fd00::1", "10.0.0.1:2379 [fd00::1]:2379"),
            ("0.0.0.0:2379 [::]:2379", "10.0.0.1", "10.0.0.1:2379"),
            ("0.0.0.0:2379", "", "0.0.0.0:2379"),
        ] {
            let listens: Vec<_> = listens.split(' ').map(|one| one.parse().unwrap()).collect();
            let node: Vec<_> = node.split_terminator(' ').map(|one| one.parse().unwrap()).collect();
            let advertised: Vec<_> =
                reachable(&listens, &node).iter().map(ToString::to_string).collect();
            assert_eq!(advertised.join(" "), reached, "{listens:?} of {node:?}");
        }
    }
}
