//! Warns if a server with data is not in the cluster of the servers in `cluster-servers`. This
//! happens to a card that is left over from an earlier cluster, or that is a copy of another card.
//!
//! The list is the same on all boards, so it does not show whose data the operator wants. The
//! server therefore changes nothing by itself.

use std::time::Duration;

use super::configured_server::{ServerRelation, closest_relation};
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields, trouble};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join::NetworkDialer;
use k3s_server_cluster::pki::CertificateOwner;
use k3s_server_settings::config::Config;

/// The interval between queries. After a restore, the other servers rejoin within this time.
const INTERVAL: Duration = Duration::from_secs(30);

/// Queries the listed servers until one of them is in this server's cluster.
pub async fn watch(env: Env, config: Config, identity: Identity) {
    if config.cluster_servers.is_empty() {
        return;
    }
    let own = CertificateOwner { cluster: identity.cluster, node: identity.node };
    let mut has_warned = false;
    loop {
        env.clock.sleep(Timings::of_process().pause(INTERVAL)).await;
        let found = match closest_relation(&config, own, &NetworkDialer).await {
            Some((_, ServerRelation::SameCluster)) if has_warned => return trouble::notice(None),
            Some((_, ServerRelation::SameCluster)) => return,
            Some((url, ServerRelation::Copy)) => {
                format!("{} has a copy of this card", url.listed())
            }
            Some((url, ServerRelation::OtherCluster(_))) => {
                format!("{} belongs to another cluster", url.listed())
            }
            None => continue,
        };
        if !has_warned {
            let text = format!(
                "no other server in cluster-servers is in this cluster, and {found}: run \
                 `k3s-server join` on the server whose data you do not need"
            );
            announce!(EventId::LoneCluster, { fields::CLUSTER } = %own.cluster, "{text}");
            trouble::notice(Some(text));
            has_warned = true;
        }
    }
}
