//! Records in the book the votes and acknowledgements of other nodes, as they pass through the
//! transport.
//!
//! # Invariants
//!
//! - Only promises that are durable before they are given count: a granted vote, and entries
//!   acknowledged as kept. A node that refuses names a vote that may not be on its card yet.
//! - To be told that it was removed counts for this node only when it asks for something that a
//!   node with a leader of its own does not ask a third one for. A quorum that goes on while
//!   another server is reset to a cluster of its own is none of that one's.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use prost::Message;

use super::peer_records::PeerRecords;
use super::wire;
use k3s_server_base::env::BoxFuture;
use k3s_server_base::proto::node::append_reply::Result as Appended;
use k3s_server_base::proto::node::{AppendReply, VoteReply};
use k3s_server_base::types::NodeId;
use k3s_server_raft::transport::{
    BoxStream, CallError, Method, Opening, Refused, StreamMethod, Transport,
};
use k3s_server_raft::{Leaving, Member};

/// A transport that also remembers.
pub struct RecordingTransport {
    transport: Arc<dyn Transport>,
    book: Arc<PeerRecords>,
}

impl RecordingTransport {
    /// Everything goes through `transport`; promises go into `book`.
    pub const fn new(transport: Arc<dyn Transport>, book: Arc<PeerRecords>) -> Self {
        Self { transport, book }
    }
}

/// A reply that cannot be read proves nothing; the caller reports it.
fn note(book: &PeerRecords, node: NodeId, method: Method, reply: &Bytes) {
    match method {
        Method::Append => note_appended(book, node, reply),
        Method::Vote => {
            if let Ok(VoteReply { vote: Some(vote), granted: true, .. }) =
                VoteReply::decode(reply.clone())
            {
                book.note_vote(node, wire::vote(&vote));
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

/// Whether a refusal of this says something of the node that asked.
const fn tells_of_us(method: Method) -> bool {
    match method {
        Method::Vote
        | Method::PreVote
        | Method::ReadIndex
        | Method::ChangeMembers
        | Method::Lease => true,
        // Asked by leaders, of every member; or answered in words.
        Method::Append
        | Method::Following
        | Method::TransferLeader
        | Method::Hello
        | Method::Admit
        | Method::Ping
        | Method::Report => false,
    }
}

/// Another node says that this one is out. A reset over there is not obeyed: asking shows what
/// follows from it.
fn note_out(book: &PeerRecords, node: NodeId, reason: &str, tells_of_us: bool) {
    if Leaving::was_reset(reason) {
        book.note_caller(node);
    } else if tells_of_us {
        book.note_removed(reason.to_owned());
    }
}

fn note_appended(book: &PeerRecords, node: NodeId, reply: &Bytes) {
    if let Ok(AppendReply { result: Some(Appended::Appended(appended)) }) =
        AppendReply::decode(reply.clone())
        && let Some(upto) = appended.upto
    {
        book.note_kept(node, wire::log_id(&upto));
    }
}

impl RecordingTransport {
    /// Takes note of what `node` answers in a stream.
    fn listen(&self, node: NodeId, method: StreamMethod, stream: Opening) -> Opening {
        let book = Arc::clone(&self.book);
        match method {
            StreamMethod::Snapshot => stream,
            StreamMethod::Propose => Box::pin(async move {
                let opened = stream.await;
                if let Err(CallError::Refused(Refused::Removed(reason))) = &opened {
                    note_out(&book, node, reason, true);
                }
                opened
            }),
            StreamMethod::Append => Box::pin(async move {
                let opened = stream.await;
                match &opened {
                    Err(CallError::Refused(Refused::NotAMember)) => book.note_caller(node),
                    Err(CallError::Refused(Refused::Removed(reason))) => {
                        note_out(&book, node, reason, false);
                    }
                    Ok(_) | Err(_) => {}
                }
                let replies = opened?.inspect(move |reply| {
                    if let Ok(reply) = reply {
                        note_appended(&book, node, reply);
                    }
                });
                let replies: BoxStream<Result<Bytes, CallError>> = Box::pin(replies);
                Ok(replies)
            }),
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
        let (call, node) = (self.transport.call(to, method, request, timeout), to.id);
        let book = Arc::clone(&self.book);
        Box::pin(async move {
            let reply = call.await;
            match &reply {
                Ok(reply) => note(&book, node, method, reply),
                Err(CallError::Refused(Refused::Removed(reason))) => {
                    note_out(&book, node, reason, tells_of_us(method));
                }
                Err(CallError::Refused(Refused::NotAMember)) => book.note_caller(node),
                Err(_) => {}
            }
            reply
        })
    }

    fn stream(&self, to: &Member, method: StreamMethod, requests: BoxStream<Bytes>) -> Opening {
        self.listen(to.id, method, self.transport.stream(to, method, requests))
    }

    fn lasting_stream(
        &self,
        to: &Member,
        method: StreamMethod,
        requests: BoxStream<Bytes>,
    ) -> Opening {
        self.listen(to.id, method, self.transport.lasting_stream(to, method, requests))
    }

    fn greetings(&self) -> BoxStream<NodeId> {
        self.transport.greetings()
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

    fn strangers(&self) -> Vec<NodeId> {
        self.transport.strangers()
    }

    fn hang_up(&self, node: NodeId) {
        self.transport.hang_up(node);
    }
}
