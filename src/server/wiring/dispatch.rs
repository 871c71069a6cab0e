//! Dispatches requests from other nodes to the modules that handle them.
//!
//! The startup check is served as soon as the log and the state are open, because the whole cluster
//! may be starting. All other requests are served once Raft is running.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::stream;
use prost::Message as _;

use super::leases;
use k3s_server_api::etcd::Api;
use k3s_server_appliance::boards::joins::JoinedBoard;
use k3s_server_appliance::boards::{self, ReportRegistry};
use k3s_server_base::env::BoxFuture;
use k3s_server_base::panics;
use k3s_server_base::proto::node::admit_reply::Result as AdmitResult;
use k3s_server_base::proto::node::{AdmitReply, AdmitRequest};
use k3s_server_base::types::NodeId;
use k3s_server_cluster::join::admission;
use k3s_server_cluster::peers::{CallingPeer, PeerStatus, PeerStatuses};
use k3s_server_cluster::start_check::{CheckResponder, PeerRecords};
use k3s_server_raft::transport::{
    BoxStream, CallError, Method, Refused, RequestHandler, StreamMethod,
};
use k3s_server_raft::{Node, RetirementReason};
use k3s_server_store::apply::KnownNodes;
use k3s_server_store::mvcc::Store;

/// The components of a running node that handle peer requests.
#[derive(Clone)]
pub(crate) struct RunningNode {
    pub(crate) node: Node,
    pub(crate) api: Api,
    pub(crate) boards: ReportRegistry,
}

/// Passes each request from another node to the module that handles it.
pub(crate) struct PeerDispatcher {
    responder: Arc<CheckResponder>,
    taking: OnceLock<RunningNode>,
    waiting: Arc<admission::PendingReplacements>,
}

fn starting() -> Refused {
    Refused::NotReady("starting".to_owned())
}

/// Handles a request for admission, and records a successful one for the operator's notification.
async fn admit(
    node: &Node,
    waiting: &admission::PendingReplacements,
    from: NodeId,
    request: Bytes,
) -> Result<Bytes, Refused> {
    // A request that is repeated after a lost response finds the node as a learner, and still
    // counts as a join. The record ignores a repetition within an hour.
    let was_voter = node.status().member(from).is_some_and(|member| !member.learner);
    let reply = admission::handle_request(node, waiting, from, request.clone()).await?;

    let is_admitted =
        AdmitReply::decode(reply.clone()).is_ok_and(|it| it.result() == AdmitResult::Admitted);
    if is_admitted
        && !was_voter
        && let Ok(AdmitRequest { member: Some(member), replaces, .. }) =
            AdmitRequest::decode(request)
    {
        let previous_id = Some(NodeId::new(replaces)).filter(|id| id.get() != 0);
        JoinedBoard { name: member.name, is_worker: false, previous_id }.record(node).await;
    }
    Ok(reply)
}

impl PeerDispatcher {
    /// Creates a dispatcher that serves only the startup check.
    pub(crate) fn new(responder: Arc<CheckResponder>) -> Self {
        Self { responder, taking: OnceLock::new(), waiting: Arc::default() }
    }

    /// Starts serving all requests.
    pub(crate) fn start_serving(&self, taking: RunningNode) {
        // A second call has no effect.
        drop(self.taking.set(taking));
    }
}

impl RequestHandler for PeerDispatcher {
    fn handle_call(
        &self,
        from: NodeId,
        method: Method,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, Refused>> {
        if method == Method::Hello {
            return self.responder.answer(from, &request);
        }
        if method != Method::Admit
            && let Err(refused) = self.responder.check_member_request(from, method, &request)
        {
            return Box::pin(async { Err(refused) });
        }
        let Some(RunningNode { node, api, boards }) = self.taking.get().cloned() else {
            return Box::pin(async { Err(starting()) });
        };
        match method {
            Method::Admit => {
                let waiting = Arc::clone(&self.waiting);
                Box::pin(async move { admit(&node, &waiting, from, request).await })
            }
            Method::Lease => Box::pin(async move { leases::handle_forwarded(&api, request).await }),
            Method::Report => Box::pin(async move {
                let exchange = async { boards::handle_exchange(&boards, from, &request) };
                let reply = panics::contain(exchange).await;
                reply.ok_or_else(|| Refused::Malformed(panics::DESCRIPTION.to_owned()))
            }),
            Method::Hello
            | Method::Ping
            | Method::Append
            | Method::Vote
            | Method::PreVote
            | Method::TransferLeader
            | Method::Following
            | Method::ReadIndex
            | Method::ChangeMembers => node.handle_call(from, method, request),
        }
    }

    fn handle_stream(
        &self,
        from: NodeId,
        method: StreamMethod,
        requests: BoxStream<Result<Bytes, CallError>>,
    ) -> BoxStream<Result<Bytes, Refused>> {
        if let Err(refused) = self.responder.has_met(from) {
            return Box::pin(stream::iter([Err(refused)]));
        }
        match self.taking.get() {
            Some(taking) => taking.node.handle_stream(from, method, requests),
            None => Box::pin(stream::iter([Err(starting())])),
        }
    }
}

/// Classifies a calling peer as a member, removed, unknown or a duplicate, from this node's
/// records.
pub(crate) struct PeerClassifier {
    nodes: KnownNodes,
    peer_records: Arc<PeerRecords>,
}

impl PeerClassifier {
    pub(crate) fn new(store: Store, peer_records: Arc<PeerRecords>) -> Self {
        Self { nodes: KnownNodes::new(store), peer_records }
    }
}

impl PeerStatuses for PeerClassifier {
    fn status_of(&self, visitor: &CallingPeer) -> PeerStatus {
        // A store read failure stops the node through the store's own failure channel.
        let record = self.nodes.node(visitor.node).ok().flatten();
        if let Some(record) = record.as_ref().filter(|record| record.retired) {
            return PeerStatus::Removed(record.retired_reason.clone());
        }
        // The caller runs from an old disk image: its start counter is lower than the recorded one.
        if record.is_some_and(|record| visitor.call_metadata.epoch < record.epoch) {
            self.peer_records.queue_query(visitor.node);
            return PeerStatus::NotAMember;
        }
        let known = self.peer_records.known(visitor.node);
        match known.incarnation {
            // A new start has a higher start counter. A copy of the card, or a process left over
            // from an earlier start, does not.
            Some(known_one)
                if known_one.number != visitor.call_metadata.incarnation
                    && visitor.call_metadata.epoch <= known.epoch =>
            {
                PeerStatus::Duplicate(known_one.member.peer_urls.join(", "))
            }
            Some(_) | None => PeerStatus::Member,
        }
    }

    fn request_refused(&self, visitor: &CallingPeer, why: &Refused) {
        if let Refused::Removed(reason) = why
            && RetirementReason::was_reset(reason)
        {
            self.peer_records.queue_query(visitor.node);
        }
    }
}
