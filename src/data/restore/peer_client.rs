//! Calls the other servers of a cluster from a command, with the cluster's CA.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::join_all;
use k3s_server_base::env::Env;
use k3s_server_base::proto::node::{Credentials, HelloReply, Order};
use k3s_server_base::types::{ClusterId, NodeId};
use k3s_server_cluster::peers::address::Location;
use k3s_server_cluster::peers::{CallMetadata, Peers};
use k3s_server_cluster::pki::{CertificateOwner, Names, Pki, PkiError};
use k3s_server_cluster::start_check::ProbeClient;
use k3s_server_raft::{self as raft, Member};

use super::error::RestoreError;
use super::replaced_history::ReplacedHistory;

/// The responses, by node.
pub(super) type PeerResponses = BTreeMap<NodeId, HelloReply>;

/// A server and its response.
pub(super) type RespondingPeer = (Member, HelloReply);

/// The id of a side, as `sides::id` returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SideId(pub(super) u64);

/// The data that an order tells a server to take.
#[derive(Clone, Copy, Debug)]
pub(super) enum OrderTarget {
    /// Any data that has gone through the restore `id`, which begins the side `side`.
    Restore { id: u64, side: SideId },
    /// The data of this side.
    Side(SideId),
}

/// Returns the names and addresses of servers, for the operator.
pub(super) fn names<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let name = |one: &Member| format!("{} ({})", one.name, one.peer_urls.join(", "));
    members.into_iter().map(name).collect::<Vec<_>>().join(", ")
}

/// A command's connections to the other servers.
pub(super) struct PeerClient {
    finder: ProbeClient,
    peers: Peers,
}

impl Drop for PeerClient {
    fn drop(&mut self) {
        self.peers.close();
    }
}

impl PeerClient {
    /// Prepares calls as `node`, with certificates that are issued into `scratch`.
    pub(super) async fn new(
        env: &Env,
        scratch: &Path,
        node: NodeId,
        authority: &Credentials,
    ) -> Result<Self, PkiError> {
        let cluster = ClusterId::new(authority.cluster);
        let tls = scratch.join(format!("tls-{cluster}"));
        Pki::adopt(env, &tls, cluster, &authority.authority_pem, &authority.authority_key_pem)
            .await?;
        let (pki, _issued) =
            Pki::establish(env, &tls, CertificateOwner { cluster, node }, &Names::loopback())
                .await?;
        let metadata = CallMetadata::new(cluster, 0, &*env.entropy);
        let (incarnation, own) = (metadata.incarnation, Member { id: node, ..Member::default() });
        let peers = Peers::new(pki, metadata, &own, Arc::clone(&env.entropy));
        let finder = ProbeClient { cluster, node, incarnation, transport: Arc::new(peers.clone()) };
        Ok(Self { finder, peers })
    }

    /// Adds addresses at which to look for `node`.
    pub(super) fn add_addresses(&self, node: NodeId, addresses: Vec<SocketAddr>) {
        self.peers.learn(node, addresses.into_iter().map(Location::Address));
    }

    /// Queries the members in `history` and those that their responses name, and adds the responses
    /// to `history`.
    pub(super) async fn query(&self, history: &mut ReplacedHistory) -> PeerResponses {
        let Self { finder, .. } = self;
        let (mut queried, mut responses) = (vec![finder.node], PeerResponses::new());
        loop {
            let mut next: Vec<Member> = history.members().cloned().collect();
            // A board whose card was replaced responds at the old address under a new id.
            let strangers = finder.transport.unexpected_peers().into_iter();
            let strangers = strangers.filter(|id| next.iter().all(|member| member.id != *id));
            let strangers: Vec<_> =
                strangers.map(|id| Member { id, ..Member::default() }).collect();
            next.extend(strangers);
            next.retain(|member| !queried.contains(&member.id));
            if next.is_empty() {
                return responses;
            }
            queried.extend(next.iter().map(|member| member.id));
            for _ in 0..ProbeClient::ATTEMPTS {
                for (who, reply) in finder.responses(&next).await {
                    history.add_response(finder.node, who, &reply);
                    responses.insert(who, reply);
                }
                next.retain(|member| !responses.contains_key(&member.id));
            }
        }
    }

    /// Reserves the servers for a restore on the server `on`. Every command asks in the same order,
    /// so the first server decides which of two concurrent restores goes ahead.
    pub(super) async fn reserve(
        &self,
        on: &str,
        servers: &[RespondingPeer],
    ) -> Result<(), RestoreError> {
        for (server, _) in servers {
            let reply = self.finder.announce_restore(server, on).await;
            let holder = reply.unwrap_or_default().expects_restore;
            if !holder.is_empty() && holder != on {
                return Err(RestoreError::Another(holder));
            }
        }
        Ok(())
    }

    /// Orders each recipient to take the data `target` from `sources`.
    /// Returns the servers that have not accepted the order.
    pub(super) async fn order(
        &self,
        recipients: &[RespondingPeer],
        target: OrderTarget,
        sources: &[Member],
    ) -> Vec<Member> {
        let (target, SideId(side)) = match target {
            OrderTarget::Restore { id, side } => (id, side),
            OrderTarget::Side(side) => (side.0, side),
        };
        let send = async |(server, reply): &RespondingPeer| {
            let servers = sources.iter().map(raft::wire_member).collect();
            let order = Order { node: server.id.get(), nonce: reply.nonce, target, servers };
            (!self.finder.order(server, order, side).await).then(|| server.clone())
        };
        join_all(recipients.iter().map(send)).await.into_iter().flatten().collect()
    }
}
