//! Sends single requests to other servers: to find members whose address has changed, and for the
//! commands `restore` and `resolve-split`.
//!
//! Two members that get new addresses at the same time know only each other's old ones. A third
//! member that both have contacted knows both new addresses.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;

use super::wire;
use k3s_server_base::proto::node::{HelloReply, HelloRequest, Order};
use k3s_server_base::types::{ClusterId, NodeId};
use k3s_server_raft::Member;
use k3s_server_raft::transport::{Method, Transport};

/// The timeout for one response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for an order, which the server writes to an SD card that may stall.
const ORDER_TIMEOUT: Duration = Duration::from_secs(20);

/// A client for single requests to other servers.
#[derive(Clone)]
pub struct ProbeClient {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The caller's node id.
    pub node: NodeId,
    /// The random number that identifies this run of the process.
    pub incarnation: u64,
    /// The transport to the other servers.
    pub transport: Arc<dyn Transport>,
}

impl ProbeClient {
    /// The number of requests that a server must miss to count as offline. A busy board may miss
    /// one.
    pub const ATTEMPTS: usize = 3;

    /// Returns the members that have contacted `via` since it started, with their current
    /// addresses.
    pub async fn members_seen_by(&self, via: &Member) -> Vec<Member> {
        let seen = self.probe(via).await.unwrap_or_default().seen;
        seen.iter().map(|member| wire::member(member, false)).collect()
    }

    /// Returns the ids of the members that respond under their own identity.
    pub async fn responding(&self, members: &[Member]) -> BTreeSet<NodeId> {
        self.responses(members).await.into_iter().map(|(id, _)| id).collect()
    }

    /// Returns the responses of the members that respond under their own identity.
    pub async fn responses(&self, members: &[Member]) -> Vec<(NodeId, HelloReply)> {
        let probes = members.iter().filter(|member| member.id != self.node);
        let probes = probes.map(|member| async { Some((member.id, self.probe(member).await?)) });
        futures_util::future::join_all(probes).await.into_iter().flatten().collect()
    }

    /// Notifies the server `to` that a backup is about to be restored on the server named `on`, and
    /// returns its response.
    pub async fn announce_restore(&self, to: &Member, on: &str) -> Option<HelloReply> {
        self.call(to, HelloRequest { restores: on.to_owned(), ..self.request() }, RESPONSE_TIMEOUT)
            .await
    }

    /// Sends an order to replace a server's data, and returns whether the server has accepted it. A
    /// server whose release predates orders instead joins the side with the id `side`, if it finds
    /// that side within a minute.
    pub async fn order(&self, to: &Member, order: Order, side: u64) -> bool {
        let target = order.target;
        let request = HelloRequest { order: Some(order), yield_to: side, ..self.request() };
        let reply = self.call(to, request, ORDER_TIMEOUT).await.unwrap_or_default();
        reply.ordered_to == target || reply.nonce == 0 && reply.yields
    }

    pub(super) async fn probe(&self, to: &Member) -> Option<HelloReply> {
        self.call(to, self.request(), RESPONSE_TIMEOUT).await
    }

    fn request(&self) -> HelloRequest {
        wire::probe_request(self.cluster, self.node, self.incarnation)
    }

    async fn call(
        &self,
        to: &Member,
        request: HelloRequest,
        timeout: Duration,
    ) -> Option<HelloReply> {
        let request = request.encode_to_vec().into();
        let result = self.transport.call(to, Method::Hello, request, timeout).await;
        HelloReply::decode(result.ok()?).ok()
    }
}
