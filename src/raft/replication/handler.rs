//! Handles the Raft requests that other nodes send through `network`.
//!
//! Forwarded reads, writes and membership changes are passed on to `requests` and `change`. The
//! server handles joining and leases outside this package.
//!
//! # Invariants
//!
//! - The vote in a request must belong to the node that the transport has authenticated.
//! - A response that acknowledges a vote or entries is sent only after [`Node::keep`] has checked
//!   that they are durable.
//! - A follower confirms its leader from memory, without waiting for its card.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use openraft::errors::{Fatal, RaftError};

use super::pipeline;
use super::snapshot;
use super::wire::{
    self, Append, AppendReply, Appended, RaftVoteRequest, RaftVoteResponse, ReceivedVote,
};
use crate::Node;
use crate::requests::relayed;
use crate::storage::promise::Promise;
use crate::transport::{BoxStream, CallError, Method, Refused, RequestHandler, StreamMethod};
use crate::types::{self, RaftVote, TypeConfig};
use k3s_server_base::env::BoxFuture;
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::types::NodeId;

/// The longest time that the response to a heartbeat waits for the card.
const HEARTBEAT_FSYNC_WAIT: Duration = Duration::from_millis(100);

impl RequestHandler for Node {
    fn handle_call(
        &self,
        from: NodeId,
        method: Method,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, Refused>> {
        let node = self.clone();
        Box::pin(async move {
            node.ready()?;
            match method {
                Method::Append => node.handle_append(from, request).await,
                Method::Vote => node.handle_vote(from, request).await,
                Method::PreVote => node.handle_pre_vote(from, request).await,
                Method::TransferLeader => node.handle_transfer(from, request).await,
                Method::Following => {
                    node.link_check().note_probe(node.env().clock.now());
                    node.handle_following(from, request).await
                }
                Method::ReadIndex => {
                    node.follower_activity().note(from);
                    node.handle_read_index().await
                }
                Method::ChangeMembers => node.handle_change_members(request).await,
                Method::Ping => Ok(Bytes::new()),
                Method::Hello | Method::Admit | Method::Lease | Method::Report => {
                    Err(Refused::NotReady(format!(
                        "the Raft service does not handle {method:?} requests"
                    )))
                }
            }
        })
    }

    fn handle_stream(
        &self,
        from: NodeId,
        method: StreamMethod,
        requests: BoxStream<Result<Bytes, CallError>>,
    ) -> BoxStream<Result<Bytes, Refused>> {
        if let Err(refused) = self.ready() {
            return Box::pin(stream::iter([Err(refused)]));
        }
        match method {
            StreamMethod::Append => self.handle_append_stream(from, requests),
            StreamMethod::Snapshot => snapshot::handle_stream(self.clone(), from, requests),
            StreamMethod::Propose => relayed::handle_stream(self.clone(), from, requests),
        }
    }
}

fn stopped(fatal: &Fatal<TypeConfig>) -> Refused {
    Refused::NotReady(fatal.to_string())
}

fn failed(error: RaftError<TypeConfig>) -> Refused {
    let RaftError::Fatal(fatal) = error;
    stopped(&fatal)
}

impl Node {
    /// Handles a single append request, which is usually a heartbeat.
    ///
    /// openraft responds only after all earlier entries are durable. A heartbeat does not need to
    /// wait for that if what it acknowledges is already durable, and a leader that gets no
    /// responses from a quorum suspends its heartbeats.
    async fn handle_append(&self, from: NodeId, request: Bytes) -> Result<Bytes, Refused> {
        let request = read_append(from, request)?;
        let vote = request.vote;
        let is_heartbeat = request.entries.is_empty();
        let promise = Promise { vote: Some(vote), upto: request.prev_log_id };

        let mut replies = Box::pin(self.raft().stream_append(stream::iter([request])));
        let reply = match tokio::time::timeout(HEARTBEAT_FSYNC_WAIT, replies.next()).await {
            Ok(reply) => reply,
            Err(_elapsed) if is_heartbeat && self.follows(&vote).await? && self.has(promise) => {
                Some(Ok(Ok(promise.upto)))
            }
            Err(_elapsed) => replies.next().await,
        };
        match reply {
            Some(Ok(appended)) => self.append_reply(vote, appended),
            Some(Err(fatal)) => Err(stopped(&fatal)),
            None => Err(Refused::NotReady("stopping".to_owned())),
        }
    }

    /// Builds the response to an append, which promises to follow the leader and to have its
    /// entries up to that point.
    fn append_reply(&self, vote: RaftVote, appended: Appended) -> Result<Bytes, Refused> {
        match appended {
            Ok(upto) => self.keep(Promise { vote: Some(vote), upto })?,
            Err(_) => self.ready()?,
        }
        Ok(wire::encode_append_reply(&AppendReply::Done(appended)))
    }

    async fn handle_vote(&self, from: NodeId, request: Bytes) -> Result<Bytes, Refused> {
        let ReceivedVote { mut request, is_transfer } = read_vote(from, request)?;
        let requested = request.vote;
        self.allows(&request)?;
        if is_transfer {
            // A transfer overrides the lease of whichever leader this node follows. That is safe,
            // because no read relies on a lease (`requests::read`).
            let followed = self.raft().with_raft_state(|state| *state.vote_ref()).await;
            request.leadership_transfer_from = Some(followed.map_err(|fatal| stopped(&fatal))?);
        }
        let reply = self.raft().vote(request).await.map_err(failed)?;
        // A candidate counts the response by the vote that it contains, regardless of
        // `vote_granted`.
        let granted = reply.vote_granted || reply.is_granted_to(&requested);
        let promise = Promise { vote: granted.then_some(requested), upto: None };
        self.keep(promise)?;
        Ok(wire::encode_vote_reply(&reply))
    }

    fn allows(&self, request: &RaftVoteRequest) -> Result<(), Refused> {
        self.vote_guard().allows(request.last_log_id.as_ref().map(types::log_id))
    }

    async fn handle_pre_vote(&self, from: NodeId, request: Bytes) -> Result<Bytes, Refused> {
        let ReceivedVote { request, is_transfer } = read_vote(from, request)?;
        self.allows(&request)?;
        if is_transfer {
            return self.handle_failover_pre_vote(&request).await;
        }
        let reply: RaftVoteResponse = self.raft().pre_vote(request).await.map_err(failed)?;
        Ok(wire::encode_vote_reply(&reply))
    }

    async fn handle_transfer(&self, from: NodeId, request: Bytes) -> Result<Bytes, Refused> {
        let request = wire::decode_transfer(request)?;
        wire::caller(from, request.from_leader())?;
        // The target of a transfer starts an election immediately, so the vote guard applies.
        self.vote_guard().allows(self.end())?;
        let done = self.raft().handle_transfer_leader(request).await;
        done.map(|reply| wire::encode_transfer_reply(&reply)).map_err(|fatal| stopped(&fatal))
    }

    fn handle_append_stream(
        &self,
        from: NodeId,
        requests: BoxStream<Result<Bytes, CallError>>,
    ) -> BoxStream<Result<Bytes, Refused>> {
        let pending = PendingResponses::default();
        let input = accepted_requests(from, requests, pending.clone());
        let replies = Box::pin(self.raft().stream_append(input));
        let open = (self.clone(), pending, replies);
        Box::pin(stream::unfold(Some(open), move |open| async move {
            let (node, pending, mut replies) = open?;
            match node.next_append_reply(from, &pending, &mut replies).await? {
                Ok(reply) => Some((Ok(reply), Some((node, pending, replies)))),
                Err(refused) => Some((Err(refused), None)),
            }
        }))
    }

    /// Returns the next response of an append stream, or `None` at the end of the stream.
    async fn next_append_reply(
        &self,
        from: NodeId,
        pending: &PendingResponses,
        replies: &mut (impl Stream<Item = Result<Appended, Fatal<TypeConfig>>> + Unpin),
    ) -> Option<Result<Bytes, Refused>> {
        loop {
            match tokio::time::timeout(pipeline::KEEPALIVE_INTERVAL, replies.next()).await {
                Ok(Some(Ok(appended))) => {
                    let Some(vote) = pending.lock().votes.pop_front() else {
                        unreachable!("openraft responded to an append that it was not sent")
                    };
                    return Some(self.append_reply(vote, appended));
                }
                Ok(Some(Err(fatal))) => return Some(Err(stopped(&fatal))),
                Ok(None) => return pending.lock().refused.take().map(Err),
                Err(_elapsed) if pending.lock().votes.is_empty() && !self.is_receiving(from) => {}
                Err(_elapsed) => return Some(Ok(wire::encode_append_reply(&AppendReply::Working))),
            }
        }
    }

    /// Returns whether a part of a large request has arrived since the last keepalive was due.
    fn is_receiving(&self, from: NodeId) -> bool {
        let since_last_part = self.transport().since_partial_message(from);
        since_last_part.is_some_and(|elapsed| elapsed <= pipeline::KEEPALIVE_INTERVAL)
    }
}

/// The pending responses of an append stream.
#[derive(Clone, Debug, Default)]
struct PendingResponses(Arc<Mutex<PendingState>>);

#[derive(Debug, Default)]
struct PendingState {
    /// The votes of the pending requests, oldest first.
    votes: VecDeque<RaftVote>,
    /// The refusal of the request that follows the pending ones. It is the stream's last response.
    refused: Option<Refused>,
}

impl PendingResponses {
    fn lock(&self) -> MutexGuard<'_, PendingState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Decodes the requests of an append stream for openraft. The stream ends at the first invalid
/// request.
fn accepted_requests(
    from: NodeId,
    requests: BoxStream<Result<Bytes, CallError>>,
    pending: PendingResponses,
) -> BoxStream<Append> {
    Box::pin(stream::unfold((requests, pending), move |(mut requests, pending)| async move {
        // A caller that has disconnected needs no response.
        let message = requests.next().await?.ok()?;
        match read_append(from, message) {
            Ok(request) => {
                pending.lock().votes.push_back(request.vote);
                Some((request, (requests, pending)))
            }
            Err(refused) => {
                pending.lock().refused = Some(refused);
                None
            }
        }
    }))
}

fn read_append(from: NodeId, message: Bytes) -> Result<Append, Refused> {
    let mut request = wire::decode_append(message)?;
    if is_planted(Mutant::CommittedEarly) {
        let last = request.entries.last().map(|entry| entry.log_id);
        request.leader_commit = last.max(request.leader_commit);
    }
    wire::caller(from, &request.vote)?;
    Ok(request)
}

fn read_vote(from: NodeId, message: Bytes) -> Result<ReceivedVote, Refused> {
    let ReceivedVote { mut request, is_transfer } = wire::decode_vote(message)?;
    if is_planted(Mutant::VoteForShorterLog) {
        request.last_log_id = Some(types::raft_log_id(k3s_server_base::types::LogId {
            term: k3s_server_base::types::Term::new(u64::MAX),
            ..k3s_server_base::types::LogId::default()
        }));
    }
    wire::caller(from, &request.vote)?;
    Ok(ReceivedVote { request, is_transfer })
}
