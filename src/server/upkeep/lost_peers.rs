//! Disconnects removed members, and looks for members that were reinstalled or have changed their
//! address.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::join::NetworkDialer;
use k3s_server_cluster::join::enrol::Dial;
use k3s_server_cluster::peers::Peers;
use k3s_server_cluster::peers::address::Location;
use k3s_server_cluster::start_check::ProbeClient;
use k3s_server_cluster::start_check::discovery_request::DiscoveryRequest;
use k3s_server_cluster::token;
use k3s_server_cluster::token::rotation::Current;
use k3s_server_data::recovery::former_cluster;
use k3s_server_raft::Node;

/// The interval at which the peers are queried for the addresses of unreachable members.
const FIND_INTERVAL: Duration = Duration::from_secs(2);

/// Closes the connections to removed members. A node whose admission was rolled back never was a
/// member, and may return with the same id.
pub(crate) async fn forget_removed(node: Node, peers: Peers) {
    let mut status = node.watch_status();
    let mut known = BTreeSet::new();
    loop {
        let now = status.borrow_and_update().clone();
        if now.settled {
            let now: BTreeSet<NodeId> = now.members.iter().map(|member| member.id).collect();
            for gone in known.difference(&now) {
                peers.forget(*gone);
            }
            known = now;
        }
        if status.changed().await.is_err() {
            return;
        }
    }
}

/// Contacts members that no longer respond under their old identity, so that one with a new card
/// joins this cluster instead of bootstrapping a second one. Its configuration may have a token
/// from before a rotation, so the current and previous tokens are tried in turn.
pub(crate) async fn contact_lost_members(
    node: Node,
    peers: Peers,
    password: Current,
    dir: PathBuf,
) {
    let dial: Arc<dyn Dial> = Arc::new(NetworkDialer);
    for round in 0..=usize::MAX {
        task_health::rest(
            &*node.env().clock,
            Timings::of_process().pause(former_cluster::CALL_EVERY),
        )
        .await;
        let status = node.status();
        let (own, others): (Vec<_>, Vec<_>) =
            status.members.iter().partition(|member| member.id == status.node);
        let urls = own.iter().flat_map(|member| member.peer_urls.clone()).collect();
        let discovery = DiscoveryRequest { cluster: status.cluster, urls };
        for lost in others.into_iter().filter(|member| peers.is_lost(member.id)) {
            let previous = token::former(node.env(), &dir);
            let passwords: Vec<_> = [password.password()].into_iter().chain(previous).collect();
            let password = &passwords[round % passwords.len()];
            former_cluster::call(node.env(), &dial, &discovery, password, lost).await;
        }
    }
}

/// Queries the reachable peers for the addresses of members that this node cannot reach.
pub(crate) async fn find_lost(node: Node, peers: Peers, finder: ProbeClient) {
    loop {
        task_health::rest(&*node.env().clock, Timings::of_process().pause(FIND_INTERVAL)).await;
        let status = node.status();
        let others = status.members.iter().filter(|member| member.id != status.node);
        let (lost, there): (Vec<_>, Vec<_>) = others.partition(|member| peers.is_lost(member.id));
        if lost.is_empty() {
            continue;
        }
        for via in &there {
            for seen in finder.members_seen_by(via).await {
                if lost.iter().any(|member| member.id == seen.id) {
                    let urls = seen.peer_urls.iter();
                    peers.learn(seen.id, urls.filter_map(|url| Location::of_url(url)));
                }
            }
        }
    }
}
