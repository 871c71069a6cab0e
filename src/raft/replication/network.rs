//! Implements openraft's network traits on top of [`Transport`].
//!
//! [`Peers`] creates a separate [`Peer`] for each of openraft's purposes. Replication keeps an
//! append stream open (`pipeline`), each heartbeat and vote is a single call, and a snapshot has
//! its own stream (`snapshot`). A heartbeat therefore never waits behind entries or a snapshot.
//!
//! # Invariants
//!
//! - openraft's timeouts end no call, because it accepts late responses, and a slow link would
//!   deliver no other. Calls have [`PEER_TIMEOUT`].
//! - A heartbeat does not wait for the previous one. The followers then hear from their leader
//!   equally often on any link.
//! - A pre-vote without a response counts as not granted. With openraft's default, a partitioned
//!   node would assume that it has a quorum.
//! - A refused call is retried with exponential backoff, and an interrupted call is retried
//!   immediately.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Timeout};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RPCTypes,
};
use openraft::raft::SnapshotResponse;
use openraft::type_config::TypeConfigExt as _;
use openraft::type_config::alias::InstantOf;
use openraft::{OptionalSend, RaftNetworkFactory};

use super::check_quorum::CheckQuorum;
use super::delivery::Deliveries;
use super::notice::{self, FollowerActivity};
use super::pipeline;
use super::rpc_error::{RpcError, network_error, rpc_error, undecodable_response};
use super::snapshot::{self, Snapshot, SnapshotData};
use super::wire::{self, Append, AppendReply, Appended, RaftVoteRequest, Transfer, Transferred};
use crate::Member;
use crate::late_responses::LateResponses;
use crate::stats::Counters;
use crate::transport::{Method, Transport};
use crate::types::{Contact, RaftLogId, RaftVote, TypeConfig};
use k3s_server_base::limits::PEER_TIMEOUT;
use k3s_server_base::types::NodeId;

/// The size of a request that the narrowest supported link carries in a quarter of a second.
const SMALL_REQUEST_BYTES: usize = 64 << 10;

/// The minimum and maximum backoff before an unreachable peer is retried.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The factory of openraft's connections to peers.
#[derive(Clone)]
pub(crate) struct Peers {
    transport: Arc<dyn Transport>,
    id: NodeId,
    counters: Arc<Counters>,
    check_quorum: CheckQuorum,
    follower_activity: FollowerActivity,
    deliveries: Deliveries,
}

impl Peers {
    pub(crate) fn new(
        transport: Arc<dyn Transport>,
        id: NodeId,
        counters: Arc<Counters>,
        check_quorum: CheckQuorum,
    ) -> Self {
        Self {
            transport,
            id,
            counters,
            check_quorum,
            follower_activity: FollowerActivity::default(),
            deliveries: Deliveries::default(),
        }
    }

    /// Returns the tracker of the data in flight on these connections.
    pub(crate) fn deliveries(&self) -> Deliveries {
        self.deliveries.clone()
    }

    /// Returns the tracker of followers with active clients, whose commit notices are never
    /// delayed.
    pub(crate) fn follower_activity(&self) -> FollowerActivity {
        self.follower_activity.clone()
    }

    fn client(&self, target: u64, contact: &Contact, purpose: Purpose) -> Peer {
        let since = TypeConfig::now();
        let late_heartbeats = LateResponses::default();
        Peer {
            to: contact.voter(target),
            purpose,
            since,
            late_heartbeats,
            first_request: FirstRequest::NotSent,
            peers: self.clone(),
        }
    }
}

/// The purpose for which openraft requests a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Replication,
    /// Heartbeats, which are small, and must not queue behind entries.
    Heartbeat,
}

/// A connection to one peer.
pub(crate) struct Peer {
    to: Member,
    purpose: Purpose,
    /// The time at which this node became the leader, or the membership changed.
    since: InstantOf<TypeConfig>,
    late_heartbeats: LateResponses<Bytes>,
    first_request: FirstRequest,
    peers: Peers,
}

/// The state of the first request on a replication connection.
///
/// A new leader first sends its newest entry, and a lagging follower responds with a hint that
/// describes its log. If that request is lost, as when the follower is off, openraft bisects the
/// log instead. Those probes mostly succeed, so they bring no hint either.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FirstRequest {
    NotSent,
    /// The request began with this entry.
    Unanswered(RaftLogId),
    Answered,
}

impl Peer {
    fn call(&self, method: Method, request: Bytes) -> BoxFuture<'static, Result<Bytes, RpcError>> {
        let call = self.peers.transport.call(&self.to, method, request, PEER_TIMEOUT);
        Box::pin(async move { call.await.map_err(rpc_error) })
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> RpcError {
        let id = self.peers.id.get();
        let target = self.to.id.get();
        RPCError::Timeout(Timeout { action, id, target, timeout })
    }

    /// Sends a heartbeat, and waits for a response until the next one is nearly due.
    ///
    /// openraft counts a late response as one to this heartbeat, which lengthens the leader's lease
    /// by a round trip. That is safe, because no read relies on the lease (`requests::read`).
    async fn heartbeat(&self, request: Append, wait: Duration) -> Result<Appended, RpcError> {
        if !self.peers.check_quorum.may_send_heartbeats(self.since) {
            return Err(network_error(
                "heartbeats are suspended, because no quorum responds to this leader",
            ));
        }

        let call = self.call(Method::Append, wire::encode_append(&request));
        let Some(reply) = self.late_heartbeats.wait_for(self.to.id, wait, call).await else {
            return Err(self.timed_out(RPCTypes::AppendEntries, wait));
        };
        match wire::decode_append_reply(reply?).map_err(undecodable_response)? {
            AppendReply::Done(appended) => Ok(appended),
            AppendReply::Working => {
                Err(network_error("the peer sent a keepalive in response to a single append call"))
            }
        }
    }

    /// Asks for the hint that the lost first request would have brought, if `request` searches the
    /// log before that one. Returns the follower's rejection, which replaces a step of the search.
    async fn ask_for_hint(&mut self, request: &Append) -> Result<Option<Appended>, RpcError> {
        let Some(probed) = request.entries.first().map(|entry| entry.log_id) else {
            return Ok(None);
        };
        let newest = match self.first_request {
            FirstRequest::Unanswered(newest) if probed < newest => newest,
            FirstRequest::NotSent => {
                self.first_request = FirstRequest::Unanswered(probed);
                return Ok(None);
            }
            FirstRequest::Unanswered(_) | FirstRequest::Answered => return Ok(None),
        };

        let question = Append {
            vote: request.vote,
            prev_log_id: Some(newest),
            entries: Vec::new(),
            leader_commit: None,
        };
        let reply = self.call(Method::Append, wire::encode_append(&question)).await?;
        self.first_request = FirstRequest::Answered;

        match wire::decode_append_reply(reply).map_err(undecodable_response)? {
            AppendReply::Done(Err(rejection)) => Ok(Some(Err(rejection))),
            // openraft must not take this for an acknowledgement of its own request.
            AppendReply::Done(Ok(_)) | AppendReply::Working => Ok(None),
        }
    }

    /// Opens a stream that sends each append request without waiting for earlier responses.
    async fn pipelined<S>(
        &mut self,
        input: S,
    ) -> Result<BoxStream<'static, Result<Appended, RpcError>>, RpcError>
    where
        S: Stream<Item = Append> + OptionalSend + Unpin + 'static,
    {
        // After a failure, openraft backs off before its first request, but not before it opens the
        // stream. Wait for that request, or a stream that the peer refuses would be reopened in a
        // busy loop.
        let mut input = Box::pin(input.peekable());
        let Some(first) = input.next().await else { return Ok(Box::pin(stream::empty())) };
        if let Some(rejection) = self.ask_for_hint(&first).await? {
            return Ok(Box::pin(stream::iter([Ok(rejection)])));
        }

        // While openraft searches for the end of a follower's log, each stream has only one
        // request. A large one must not share the connection of the heartbeats.
        let is_lasting = !matches!(input.as_mut().peek().now_or_never(), Some(None))
            || wire::encode_append(&first).len() > SMALL_REQUEST_BYTES;
        let input = notice::thinned(input, self.to.id, self.peers.follower_activity());
        let input = Box::pin(stream::once(std::future::ready(first)).chain(input));

        let transport = &*self.peers.transport;
        let delivery = self.peers.deliveries.stream(self.to.id);
        let open = pipeline::open(transport, &self.to, input, delivery, is_lasting);
        open.await.map_err(rpc_error)
    }
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &Contact) -> Peer {
        self.client(target, node, Purpose::Replication)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Contact) -> Peer {
        self.client(target, node, Purpose::Heartbeat)
    }
}

impl NetBackoff<TypeConfig> for Peer {
    fn backoff(&self) -> Option<Backoff> {
        let delays =
            std::iter::successors(Some(BACKOFF_MIN), |delay| Some(BACKOFF_MAX.min(*delay * 2)));
        Some(Backoff::new(delays))
    }
}

impl NetStreamAppend<TypeConfig> for Peer {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<Appended, RpcError>>, RpcError>>
    where
        S: Stream<Item = Append> + OptionalSend + Unpin + 'static,
    {
        match self.purpose {
            Purpose::Heartbeat => {
                let peer = &*self;
                let wait = option.soft_ttl();
                let replies: BoxStream<'s, _> =
                    Box::pin(input.then(move |request| peer.heartbeat(request, wait)));
                Box::pin(async move { Ok(replies) })
            }
            Purpose::Replication => Box::pin(async move {
                let replies = self.pipelined(input).await?;
                let replies: BoxStream<'s, _> = Box::pin(replies.inspect(|reply| {
                    if reply.is_ok() {
                        self.first_request = FirstRequest::Answered;
                    }
                }));
                Ok(replies)
            }),
        }
    }
}

impl NetVote<TypeConfig> for Peer {
    async fn vote(
        &mut self,
        request: RaftVoteRequest,
        _option: RPCOption,
    ) -> Result<wire::RaftVoteResponse, RpcError> {
        let message = wire::encode_vote(&request);
        let reply = self.call(Method::Vote, message).await?;
        wire::decode_vote_reply(reply).map_err(undecodable_response)
    }

    async fn pre_vote(
        &mut self,
        request: RaftVoteRequest,
        _option: RPCOption,
    ) -> Result<wire::RaftVoteResponse, RpcError> {
        let message = wire::encode_vote(&request);
        let reply = self.call(Method::PreVote, message).await?;
        wire::decode_vote_reply(reply).map_err(undecodable_response)
    }
}

impl NetTransferLeader<TypeConfig> for Peer {
    async fn transfer_leader(
        &mut self,
        request: Transfer,
        _option: RPCOption,
    ) -> Result<Transferred, RpcError> {
        let message = wire::encode_transfer(&request);
        let reply = self.call(Method::TransferLeader, message).await?;
        wire::decode_transfer_reply(reply, &request).map_err(undecodable_response)
    }
}

impl NetSnapshot<TypeConfig> for Peer {
    type SnapshotData = SnapshotData;

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        // A transfer has no overall timeout. `send` detects a transfer that is idle.
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        self.peers.deliveries.snapshot_begins(self.to.id);
        let sent = {
            let Peers { transport, counters, .. } = &self.peers;
            snapshot::send(&**transport, &self.to, vote, snapshot, cancel, counters).await
        };
        let vote = sent.map_err(|error| match error {
            snapshot::SendError::Silent(timeout) => {
                self.timed_out(RPCTypes::InstallSnapshot, timeout).into()
            }
            snapshot::SendError::Streaming(error) => error,
        })?;
        self.peers.deliveries.snapshot_arrived(self.to.id);
        Ok(SnapshotResponse::new(vote))
    }
}
