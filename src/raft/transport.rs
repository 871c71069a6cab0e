//! The interface through which Raft makes calls and opens streams to other nodes.
//!
//! This package encodes and decodes the messages (`replication::wire`), so every transport carries
//! the same bytes: `peers` over mutual TLS, and the simulator in memory. A transport manages
//! addresses and connections, and knows nothing about Raft.
//!
//! # Invariants
//!
//! - A transport authenticates the caller. The `from` argument of [`RequestHandler`] comes from the
//!   caller's certificate and not from the message.
//! - `Unreachable` guarantees that the peer did not receive the message. If that is uncertain, the
//!   transport returns `Interrupted`.
//! - The messages of a stream arrive in order, each at most once, until the stream ends.

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use thiserror::Error;

use super::Member;
use k3s_server_base::env::BoxFuture;
use k3s_server_base::types::NodeId;

/// An owned stream that can be sent between tasks.
pub type BoxStream<T> = Pin<Box<dyn Stream<Item = T> + Send>>;

/// A future that opens a stream and resolves to the stream's responses.
pub type Opening = BoxFuture<'static, Result<BoxStream<Result<Bytes, CallError>>, CallError>>;

/// The maximum size of a request or a response. The largest messages are the chunks of a snapshot.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;

macro_rules! numbered {
    ($(#[$doc:meta])* $type:ident { $($(#[$variant_doc:meta])* $name:ident = $number:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum $type {
            $($(#[$variant_doc])* $name,)+
        }

        impl $type {
            /// All methods of this kind.
            pub const ALL: &'static [Self] = &[$(Self::$name),+];

            /// Returns the method's number on the wire, which must never change.
            pub const fn number(self) -> u32 {
                match self { $(Self::$name => $number,)+ }
            }

            /// Returns the method with this number, or `None` if the number is unknown.
            pub fn of_number(number: u32) -> Option<Self> {
                Self::ALL.iter().copied().find(|one| one.number() == number)
            }
        }
    };
}

numbered! {
    /// A method with one request and one response.
    Method {
        /// Sends entries or a heartbeat outside a stream (`AppendRequest`).
        Append = 1,
        /// Requests a vote in an election (`VoteRequest`).
        Vote = 2,
        /// Checks whether the peer would grant a vote, without changing its term (`VoteRequest`).
        PreVote = 3,
        /// Announces a leadership transfer (`TransferLeaderRequest`).
        TransferLeader = 4,
        /// Checks that the peer still follows this leader, for linearizable reads and health probes
        /// (`FollowingRequest`).
        Following = 5,
        /// Requests the index for a follower's linearizable read. The request is empty, and the
        /// response is a `ReadIndexReply`.
        ReadIndex = 6,
        /// Forwards a membership change to the leader (`ChangeMembersRequest`).
        ChangeMembers = 7,
        /// Performs the startup check, in which a starting node fetches its peers' records of it
        /// (`HelloRequest`).
        Hello = 8,
        /// Requests membership for a node that has the cluster's credentials (`AdmitRequest`).
        Admit = 9,
        /// Forwards a client's lease request to the leader (`LeaseRequest`).
        Lease = 10,
        /// Checks that a follower can reach its leader. The request and the response are empty.
        Ping = 11,
        /// Exchanges the board reports of the caller and the peer.
        Report = 12,
    }
}

numbered! {
    /// A streaming method.
    StreamMethod {
        /// Replicates entries. Each `AppendRequest` gets an `AppendReply`, in the same order.
        Append = 100,
        /// Sends a `SnapshotHeader` and then the state in chunks. The responses are `SnapshotReply`
        /// messages.
        Snapshot = 101,
        /// Forwards the writes of a follower's clients to the leader (`ProposeRequest` and
        /// `ProposeReply`).
        Propose = 102,
    }
}

/// The reason why a peer refused a request.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum Refused {
    /// The peer is starting or stopping.
    #[error("not ready: {0}")]
    NotReady(String),
    /// The caller is not a member, according to the peer's membership.
    #[error("the caller is not a member")]
    NotAMember,
    /// The caller was permanently removed from the cluster, for the given reason.
    #[error("the caller was removed from the cluster: {0}")]
    Removed(String),
    /// The peer belongs to another cluster.
    #[error("another cluster: {0}")]
    WrongCluster(String),
    /// The peer supports none of the caller's protocol or data format versions.
    #[error("incompatible versions: {0}")]
    Incompatible(String),
    /// The peer cannot decode the request, or the request is invalid.
    #[error("malformed request: {0}")]
    Malformed(String),
    /// The peer is too busy to handle the request.
    #[error("busy")]
    Busy,
    /// The peer is not the leader. Holds the leader's id if the peer knows it.
    #[error("not the leader")]
    NotLeader(Option<NodeId>),
    /// Another process is running with the caller's node id.
    #[error("another process is running with the caller's node id: {0}")]
    Duplicate(String),
}

/// An error calling a peer.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum CallError {
    /// The peer did not receive the request.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The connection ended or the call timed out. The peer may or may not have executed the
    /// request.
    #[error("interrupted: {0}")]
    Interrupted(String),
    /// The peer refused the request and did not execute it.
    #[error(transparent)]
    Refused(#[from] Refused),
}

/// Carries messages to other nodes.
pub trait Transport: Send + Sync + 'static {
    /// Sends one request, and returns the response. `to` contains the addresses from the
    /// membership, but the transport may know newer ones.
    fn call(
        &self,
        to: &Member,
        method: Method,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>>;

    /// Opens a stream, which ends when either side drops its end. The caller is responsible for any
    /// idle timeout.
    fn stream(&self, to: &Member, method: StreamMethod, requests: BoxStream<Bytes>) -> Opening;

    /// Opens a long-lived, high-volume stream. It may take two round trips longer to open than
    /// other streams, and may only send requests while the caller polls for a reply.
    fn lasting_stream(
        &self,
        to: &Member,
        method: StreamMethod,
        requests: BoxStream<Bytes>,
    ) -> Opening {
        self.stream(to, method, requests)
    }

    /// Returns the time since a part of an incomplete message last arrived on a lasting stream from
    /// the node. On a narrow link, that is the only sign of progress for seconds.
    fn since_partial_message(&self, _from: NodeId) -> Option<Duration> {
        None
    }

    /// Returns a stream that yields a peer's id each time the peer announces itself, for example
    /// after it was unreachable.
    fn peer_announcements(&self) -> BoxStream<NodeId> {
        Box::pin(stream::pending())
    }

    /// Completes when the node's process has exited, and never if that cannot be determined.
    /// Neither silence nor a broken connection is proof of an exit. The result can be wrong on
    /// unusual networks, so it may trigger an election but nothing else may depend on it.
    fn gone(&self, _node: NodeId) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    /// Returns whether the node's host does not respond at all, not even by refusing a connection,
    /// because it is down or unreachable. The host is probed several times, which takes a moment.
    /// The result can be wrong, like that of [`Self::gone`].
    fn is_off(&self, _node: NodeId) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Returns whether the process with this incarnation number responds, at one of the member's
    /// addresses or at the node's last known address. If a card was cloned, several processes may
    /// claim the same node id, and [`Self::call`] may reach any of them.
    fn runs(&self, _member: &Member, _incarnation: u64) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Closes the connections to a node, so that pending calls to it fail immediately.
    fn disconnect(&self, _node: NodeId) {}

    /// Returns the nodes of this cluster that responded at an address where another node was
    /// expected. [`Self::call`] can reach them by their ids.
    fn unexpected_peers(&self) -> Vec<NodeId> {
        Vec::new()
    }
}

/// A handler for requests from other nodes. [`super::Node`] handles Raft's methods, and the server
/// adds the others.
pub trait RequestHandler: Send + Sync + 'static {
    /// Handles one request from the node `from`, which is identified by its certificate.
    fn handle_call(
        &self,
        from: NodeId,
        method: Method,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, Refused>>;

    /// Handles a stream of requests. An `Err` in `requests` means that the caller has disconnected,
    /// and is the last item.
    fn handle_stream(
        &self,
        from: NodeId,
        method: StreamMethod,
        requests: BoxStream<Result<Bytes, CallError>>,
    ) -> BoxStream<Result<Bytes, Refused>>;
}

/// A transport on which every peer is unreachable, for a cluster with a single node.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoPeers;

impl Transport for NoPeers {
    fn call(
        &self,
        to: &Member,
        _method: Method,
        _request: Bytes,
        _timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let error = CallError::Unreachable(format!("no route to node {}", to.id));
        Box::pin(async move { Err(error) })
    }

    fn stream(&self, to: &Member, _method: StreamMethod, _requests: BoxStream<Bytes>) -> Opening {
        let error = CallError::Unreachable(format!("no route to node {}", to.id));
        Box::pin(async move { Err(error) })
    }
}
