//! The transport that Raft needs: calls and streams to other nodes.
//!
//! What a message says is encoded and decoded here (`wire`), so every carrier carries the same
//! bytes: `peers` over mutual TLS, the simulator in memory. A carrier knows addresses and
//! connections, and nothing of Raft.
//!
//! # Invariants
//!
//! - A carrier proves the caller's identity: `from` in [`Answer`] comes from the caller's
//!   certificate, not from the message.
//! - `Unreachable` means that the callee did not see the message. A carrier that is not sure says
//!   `Interrupted`.
//! - Messages of one stream arrive in order, each at most once, or the stream ends.

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use thiserror::Error;

use super::Member;
use k3s_server_base::env::BoxFuture;
use k3s_server_base::types::NodeId;

/// A stream that is owned and sent between tasks.
pub type BoxStream<T> = Pin<Box<dyn Stream<Item = T> + Send>>;

/// A stream that is being opened: it comes to the replies.
pub type Opening = BoxFuture<'static, Result<BoxStream<Result<Bytes, CallError>>, CallError>>;

/// Largest message, either way: a chunk of a snapshot.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;

macro_rules! numbered {
    ($(#[$doc:meta])* $type:ident { $($(#[$variant_doc:meta])* $name:ident = $number:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum $type {
            $($(#[$variant_doc])* $name,)+
        }

        impl $type {
            /// All of them.
            pub const ALL: &'static [Self] = &[$(Self::$name),+];

            /// The number on the wire, for ever.
            pub const fn number(self) -> u32 {
                match self { $(Self::$name => $number,)+ }
            }

            /// The one with this number.
            pub fn of_number(number: u32) -> Option<Self> {
                Self::ALL.iter().copied().find(|one| one.number() == number)
            }
        }
    };
}

numbered! {
    /// A method with one request and one response.
    Method {
        /// Entries or a heartbeat, outside a stream: `AppendRequest`.
        Append = 1,
        /// `VoteRequest`.
        Vote = 2,
        /// `VoteRequest`: would you?
        PreVote = 3,
        /// `TransferLeaderRequest`.
        TransferLeader = 4,
        /// `FollowingRequest`: the quorum check of a linearizable read.
        Following = 5,
        /// Nothing in; `ReadIndexReply`: a follower's linearizable read.
        ReadIndex = 6,
        /// `ChangeMembersRequest`: a follower's client wants other members.
        ChangeMembers = 7,
        /// `HelloRequest`: a node that starts asks what others remember of it.
        Hello = 8,
        /// `AdmitRequest`: a node that has the credentials wants to be a member.
        Admit = 9,
        /// `LeaseRequest`: a follower's client asks about a lease.
        Lease = 10,
        /// Nothing in, nothing out: a follower checks that it reaches its leader.
        Ping = 11,
        /// The caller's report of its board in, the callee's out.
        Report = 12,
    }
}

numbered! {
    /// A streaming method.
    StreamMethod {
        /// `AppendRequest`s in, `AppendReply`s out in the same order.
        Append = 100,
        /// `SnapshotHeader`, then the state in chunks; one `SnapshotReply`.
        Snapshot = 101,
        /// `ProposeRequest`s in, `ProposeReply`s out: a follower's clients want writes.
        Propose = 102,
    }
}

/// The reason why a peer refused a request.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum Refused {
    /// The peer is starting or stopping.
    #[error("not ready: {0}")]
    NotReady(String),
    /// The caller is not a member, as far as the callee knows.
    #[error("the caller is not a member")]
    NotAMember,
    /// The caller was removed, for ever.
    #[error("the caller was removed from the cluster: {0}")]
    Removed(String),
    /// The callee belongs to another cluster.
    #[error("another cluster: {0}")]
    WrongCluster(String),
    /// The callee speaks other versions.
    #[error("incompatible versions: {0}")]
    Incompatible(String),
    /// The callee cannot read the request.
    #[error("malformed request: {0}")]
    Malformed(String),
    /// The callee has too much to do.
    #[error("busy")]
    Busy,
    /// The callee does not lead.
    #[error("not the leader")]
    NotLeader(Option<NodeId>),
    /// Another incarnation of the caller is alive.
    #[error("another incarnation of the caller is alive: {0}")]
    Duplicate(String),
}

/// An error calling a peer.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum CallError {
    /// The callee did not get the message.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The callee may or may not have got and done it: the connection ended, or time ran out.
    #[error("interrupted: {0}")]
    Interrupted(String),
    /// The callee said no, and did nothing.
    #[error(transparent)]
    Refused(#[from] Refused),
}

/// Carries messages to other nodes.
pub trait Transport: Send + Sync + 'static {
    /// Asks one question. `to` carries the addresses as the cluster knows them; the carrier may
    /// know newer ones.
    fn call(
        &self,
        to: &Member,
        method: Method,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>>;

    /// Opens a stream. It ends when either side drops its end; how long it may be silent is the
    /// caller's business.
    fn stream(&self, to: &Member, method: StreamMethod, requests: BoxStream<Bytes>) -> Opening;

    /// Opens a long-lived, high-volume stream. It may take a second longer to open than other
    /// streams, and may only send requests while the caller polls for a reply.
    fn lasting_stream(
        &self,
        to: &Member,
        method: StreamMethod,
        requests: BoxStream<Bytes>,
    ) -> Opening {
        self.stream(to, method, requests)
    }

    /// Nodes that say that they are there, each time: they may have been away.
    fn greetings(&self) -> BoxStream<NodeId> {
        Box::pin(stream::pending())
    }

    /// Completes when the process of that node has ended. Never, if that cannot be told: silence is
    /// no proof, nor is a connection that broke. In odd networks it may be wrong: that may cost an
    /// election, and nothing else may hang on it.
    fn gone(&self, _node: NodeId) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    /// Whether the host of that node answers nothing at all, not even with a refusal: it is off, or
    /// nothing gets through. Asks more than once, so it takes a moment. It may be wrong, like
    /// [`Self::gone`].
    fn is_off(&self, _node: NodeId) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Whether this run of that node's process answers, at one of the member's addresses or where
    /// the node was found before. More than one process may say that it is the node: a card was
    /// copied. Then [`Self::call`] reaches any.
    fn runs(&self, _member: &Member, _incarnation: u64) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Ends the connections to that node: calls that wait for its answers hear at once that there
    /// will be none.
    fn hang_up(&self, _node: NodeId) {}

    /// Nodes of this cluster that have answered where another one was expected. [`Self::call`]
    /// reaches them by their ids.
    fn strangers(&self) -> Vec<NodeId> {
        Vec::new()
    }
}

/// Answers other nodes. [`super::Node`] answers its own methods; the assembly adds the rest.
pub trait Answer: Send + Sync + 'static {
    /// Answers one question of a caller whose certificate says that it is `from`.
    fn answer(
        &self,
        from: NodeId,
        method: Method,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, Refused>>;

    /// Answers a stream. An `Err` in `requests` says that the caller is gone and ends it.
    fn answer_stream(
        &self,
        from: NodeId,
        method: StreamMethod,
        requests: BoxStream<Result<Bytes, CallError>>,
    ) -> BoxStream<Result<Bytes, Refused>>;
}

/// A transport without a peer at the other end: a cluster of one, before others join.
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
