//! Sends single requests to other servers: to find members whose address has changed, and for the
//! commands `restore` and `resolve-split`.
//!
//! Two members that get new addresses at the same time know only each other's old ones. A third
//! member that both have contacted knows both new addresses.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::time::Instant;

use super::command_proof::CommandCredentials;
use super::wire;
use k3s_server_base::limits::PEER_TIMEOUT;
use k3s_server_base::proto::node::{
    HelloReply, HelloRequest, Inventory, InventoryRequest, Order, OrderDenial,
};
use k3s_server_base::types::{ClusterId, NodeId};
use k3s_server_raft::Member;
use k3s_server_raft::transport::{CallError, Method, Refused, Transport};

/// The timeout for an order, which the server writes to an SD card that may stall.
const ORDER_TIMEOUT: Duration = Duration::from_mins(1);

/// The timeout for an inventory, for which the server may read the logs of all its quarantined
/// data.
const INVENTORY_TIMEOUT: Duration = Duration::from_mins(2);

/// The pause before a command repeats a request, in which a closed connection is opened again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The result of sending an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrderResult {
    /// The server has stored the order.
    Accepted,
    /// The server has not stored the order, and will not.
    NotAccepted,
    /// The server may have received the order, but has not responded.
    Unknown,
}

/// What one probe shows about a server.
#[derive(Debug)]
pub enum Presence {
    /// The server has responded under its own identity.
    Responds(Box<HelloReply>),
    /// The server runs, but its release cannot work with this one.
    OtherRelease,
    /// The server has not responded.
    Silent,
}

/// The failure of every attempt to send a request.
struct NoResponse {
    may_have_arrived: bool,
}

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
        seen.iter().map(wire::voter).collect()
    }

    /// Returns the ids of the members that respond under their own identity.
    pub async fn responding(&self, members: &[Member]) -> BTreeSet<NodeId> {
        self.responses(members).await.into_iter().map(|(id, _)| id).collect()
    }

    /// Returns the ids of the members that run, whatever their release.
    pub async fn running(&self, members: &[Member]) -> BTreeSet<NodeId> {
        let others = members.iter().filter(|member| member.id != self.node);
        let probes = others.map(|member| async {
            match self.presence(member).await {
                Presence::Responds(_) | Presence::OtherRelease => Some(member.id),
                Presence::Silent => None,
            }
        });
        futures_util::future::join_all(probes).await.into_iter().flatten().collect()
    }

    /// Probes the server `to` once.
    pub async fn presence(&self, to: &Member) -> Presence {
        match self.send(to, &self.request(), PEER_TIMEOUT).await {
            Ok(Some(reply)) => Presence::Responds(Box::new(reply)),
            Err(CallError::Refused(Refused::Incompatible(_))) => Presence::OtherRelease,
            Ok(None) | Err(_) => Presence::Silent,
        }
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
        self.call(to, HelloRequest { restores: on.to_owned(), ..self.request() }, PEER_TIMEOUT)
            .await
    }

    /// Reserves the server `to` for this process's `resolve-split`, and returns its response.
    pub async fn reserve_for_split(&self, to: &Member) -> Option<HelloReply> {
        let request = HelloRequest { reserves: true, ..self.request() };
        self.call_with_retries(to, &request, PEER_TIMEOUT).await.ok()
    }

    /// Ends the reservation of [`ProbeClient::reserve_for_split`]. If this fails, it expires.
    pub async fn release(&self, to: &Member) {
        self.call(to, HelloRequest { releases: true, ..self.request() }, PEER_TIMEOUT).await;
    }

    /// Returns the server's inventory, or `None` if it does not respond or refuses.
    pub async fn inventory(&self, to: &Member, wanted: InventoryRequest) -> Option<Inventory> {
        let timeout = if wanted.quarantined { INVENTORY_TIMEOUT } else { PEER_TIMEOUT };
        let request = HelloRequest { inventory: Some(wanted), ..self.request() };
        self.call_with_retries(to, &request, timeout).await.ok()?.inventory
    }

    /// Returns the reason why the server `to` would refuse this command's order. A server that does
    /// not respond gives none, and checks the order itself when it arrives.
    pub async fn order_denial(&self, to: &Member, credentials: &CommandCredentials) -> OrderDenial {
        let proof = Some(credentials.proof(self.node, to.id));
        let request = HelloRequest { proof, ..self.request() };
        match self.call_with_retries(to, &request, PEER_TIMEOUT).await {
            Ok(reply) => reply.order_denial(),
            Err(NoResponse { .. }) => OrderDenial::None,
        }
    }

    /// Sends an order to replace a server's data.
    pub async fn order(
        &self,
        to: &Member,
        order: Order,
        credentials: &CommandCredentials,
    ) -> OrderResult {
        let target = order.target;
        let proof = Some(credentials.proof(self.node, to.id));
        let request = HelloRequest { order: Some(order), proof, ..self.request() };
        // A repeated order changes nothing, and its response shows the result of the first one.
        match self.call_with_retries(to, &request, ORDER_TIMEOUT).await {
            Ok(reply) if reply.ordered_to == target => OrderResult::Accepted,
            Ok(_) | Err(NoResponse { may_have_arrived: false }) => OrderResult::NotAccepted,
            Err(NoResponse { may_have_arrived: true }) => OrderResult::Unknown,
        }
    }

    /// Sends a request that may be repeated. The servers close the connections of a command that
    /// has been busy for ten seconds, so the first attempt may fail although the server runs.
    async fn call_with_retries(
        &self,
        to: &Member,
        request: &HelloRequest,
        timeout: Duration,
    ) -> Result<HelloReply, NoResponse> {
        let deadline = Instant::now() + timeout;
        let mut may_have_arrived = false;
        for attempt in 0..Self::ATTEMPTS {
            if 0 < attempt {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            match self.send(to, request, left).await {
                Ok(Some(reply)) => return Ok(reply),
                Err(CallError::Unreachable(_)) => {}
                // A server that cannot read its state refuses after it has stored an order.
                Ok(None) | Err(CallError::Interrupted(_) | CallError::Refused(_)) => {
                    may_have_arrived = true;
                }
            }
        }
        Err(NoResponse { may_have_arrived })
    }

    pub(super) async fn probe(&self, to: &Member) -> Option<HelloReply> {
        self.call(to, self.request(), PEER_TIMEOUT).await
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
        self.send(to, &request, timeout).await.ok()?
    }

    /// Sends a request once. Returns `None` for a response that cannot be decoded.
    async fn send(
        &self,
        to: &Member,
        request: &HelloRequest,
        timeout: Duration,
    ) -> Result<Option<HelloReply>, CallError> {
        let request = request.encode_to_vec().into();
        let response = self.transport.call(to, Method::Hello, request, timeout).await?;
        Ok(HelloReply::decode(response).ok())
    }
}

#[cfg(test)]
#[path = "find_tests.rs"]
mod tests;
