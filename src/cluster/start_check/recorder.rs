//! Records the peers' votes and acknowledgements as they pass through the transport.
//!
//! # Invariants
//!
//! - Only promises that were durable before they were sent are recorded: granted votes and
//!   acknowledged entries. A refusal may name a vote that is not on the peer's card yet.
//! - A refusal with the reason "removed" counts only for requests that a node sends to its own
//!   leader, or while it has none. A quorum therefore keeps running when another server is reset to
//!   a separate cluster.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use prost::Message;

use super::peer_records::PeerRecords;
use super::wire;
use k3s_server_base::env::BoxFuture;
use k3s_server_base::proto::node::append_reply::Result as Appended;
use k3s_server_base::proto::node::{AppendReply, AppendRequest, VoteReply};
use k3s_server_base::types::{NodeId, Vote};
use k3s_server_raft::transport::{
    BoxStream, CallError, Method, Opening, Refused, StreamMethod, Transport,
};
use k3s_server_raft::{Member, RetirementReason};

/// A transport that records the votes and acknowledgements in the peers' replies.
pub struct RecordingTransport {
    transport: Arc<dyn Transport>,
    peer_records: Arc<PeerRecords>,
}

impl RecordingTransport {
    /// Wraps `transport`, and records the peers' votes and acknowledgements in `peer_records`.
    pub const fn new(transport: Arc<dyn Transport>, peer_records: Arc<PeerRecords>) -> Self {
        Self { transport, peer_records }
    }
}

/// Records the vote or acknowledgement in a reply. A malformed reply is ignored here, and the
/// caller reports it.
fn note(peer_records: &PeerRecords, node: NodeId, method: Method, request: &Bytes, reply: &Bytes) {
    match method {
        Method::Append => note_appended(peer_records, node, leader_of(request), reply),
        Method::Vote => {
            if let Ok(VoteReply { vote: Some(vote), granted: true, .. }) =
                VoteReply::decode(reply.clone())
            {
                peer_records.note_vote(node, wire::vote(&vote));
            }
        }
        Method::PreVote
        | Method::TransferLeader
        | Method::Following
        | Method::ReadIndex
        | Method::ChangeMembers
        | Method::Hello
        | Method::Admit
        | Method::Lease
        | Method::Ping
        | Method::Report => {}
    }
}

/// Returns whether a refusal of this method proves that the caller was removed.
const fn proves_removal(method: Method) -> bool {
    match method {
        Method::Vote
        | Method::PreVote
        | Method::ReadIndex
        | Method::ChangeMembers
        | Method::Lease => true,
        // Leaders send these to every member, or the reply itself carries the reason.
        Method::Append
        | Method::Following
        | Method::TransferLeader
        | Method::Hello
        | Method::Admit
        | Method::Ping
        | Method::Report => false,
    }
}

/// Handles a peer's report that this node was removed. If the reason is a reset on the peer's side,
/// the peer is only queried.
fn note_removal(peer_records: &PeerRecords, node: NodeId, reason: &str, proves_removal: bool) {
    if RetirementReason::was_reset(reason) {
        peer_records.queue_query(node);
    } else if proves_removal {
        peer_records.note_removed(reason.to_owned());
    }
}

/// Returns the vote of the leader that sends an append request.
fn leader_of(request: &Bytes) -> Option<Vote> {
    AppendRequest::decode(request.clone()).ok()?.vote.as_ref().map(wire::vote)
}

fn note_appended(peer_records: &PeerRecords, node: NodeId, leader: Option<Vote>, reply: &Bytes) {
    if let Ok(AppendReply { result: Some(Appended::Appended(appended)), .. }) =
        AppendReply::decode(reply.clone())
        && let Some(upto) = appended.upto
    {
        peer_records.note_acknowledged(node, wire::log_id(&upto), leader);
    }
}

/// Records a refusal of a stream of proposals that says that this node was removed.
fn listen_to_proposals(peer_records: Arc<PeerRecords>, node: NodeId, stream: Opening) -> Opening {
    Box::pin(async move {
        let opened = stream.await;
        if let Err(CallError::Refused(Refused::Removed(reason))) = &opened {
            note_removal(&peer_records, node, reason, true);
        }
        opened
    })
}

/// Records the refusal of an append stream, or its acknowledgements.
fn listen_to_appends(
    peer_records: Arc<PeerRecords>,
    node: NodeId,
    leader: Arc<OnceLock<Option<Vote>>>,
    stream: Opening,
) -> Opening {
    Box::pin(async move {
        let opened = stream.await;
        match &opened {
            Err(CallError::Refused(Refused::NotAMember)) => peer_records.queue_query(node),
            Err(CallError::Refused(Refused::Removed(reason))) => {
                note_removal(&peer_records, node, reason, false);
            }
            Ok(_) | Err(_) => {}
        }

        let replies = opened?.inspect(move |reply| {
            if let Ok(reply) = reply {
                note_appended(&peer_records, node, leader.get().copied().flatten(), reply);
            }
        });
        let replies: BoxStream<Result<Bytes, CallError>> = Box::pin(replies);
        Ok(replies)
    })
}

impl RecordingTransport {
    /// Opens a stream with `open`, and records the replies of `node` in it.
    fn listen(
        &self,
        node: NodeId,
        method: StreamMethod,
        requests: BoxStream<Bytes>,
        open: impl FnOnce(BoxStream<Bytes>) -> Opening,
    ) -> Opening {
        let peer_records = Arc::clone(&self.peer_records);
        match method {
            StreamMethod::Snapshot => open(requests),
            StreamMethod::Propose => listen_to_proposals(peer_records, node, open(requests)),
            StreamMethod::Append => {
                // All requests of one stream have the same vote, so only the first is decoded.
                let leader = Arc::new(OnceLock::new());
                let first_leader = Arc::clone(&leader);
                let requests = requests.inspect(move |request| {
                    first_leader.get_or_init(|| leader_of(request));
                });
                listen_to_appends(peer_records, node, leader, open(Box::pin(requests)))
            }
        }
    }
}

impl Transport for RecordingTransport {
    fn call(
        &self,
        to: &Member,
        method: Method,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let call = self.transport.call(to, method, request.clone(), timeout);
        let node = to.id;
        let peer_records = Arc::clone(&self.peer_records);
        Box::pin(async move {
            let reply = call.await;
            match &reply {
                Ok(reply) => note(&peer_records, node, method, &request, reply),
                Err(CallError::Refused(Refused::Removed(reason))) => {
                    note_removal(&peer_records, node, reason, proves_removal(method));
                }
                Err(CallError::Refused(Refused::NotAMember)) => peer_records.queue_query(node),
                Err(_) => {}
            }
            reply
        })
    }

    fn stream(&self, to: &Member, method: StreamMethod, requests: BoxStream<Bytes>) -> Opening {
        self.listen(to.id, method, requests, |requests| self.transport.stream(to, method, requests))
    }

    fn lasting_stream(
        &self,
        to: &Member,
        method: StreamMethod,
        requests: BoxStream<Bytes>,
    ) -> Opening {
        self.listen(to.id, method, requests, |requests| {
            self.transport.lasting_stream(to, method, requests)
        })
    }

    fn since_partial_message(&self, from: NodeId) -> Option<Duration> {
        self.transport.since_partial_message(from)
    }

    fn peer_announcements(&self) -> BoxStream<NodeId> {
        self.transport.peer_announcements()
    }

    fn gone(&self, node: NodeId) -> BoxFuture<'static, ()> {
        self.transport.gone(node)
    }

    fn is_off(&self, node: NodeId) -> BoxFuture<'static, bool> {
        self.transport.is_off(node)
    }

    fn runs(&self, member: &Member, incarnation: u64) -> BoxFuture<'static, bool> {
        self.transport.runs(member, incarnation)
    }

    fn unexpected_peers(&self) -> Vec<NodeId> {
        self.transport.unexpected_peers()
    }

    fn disconnect(&self, node: NodeId) {
        self.transport.disconnect(node);
    }
}
