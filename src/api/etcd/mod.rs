//! Speaks etcd's v3 API for this node, so that its clients cannot tell the difference.
//!
//! # Shape
//!
//! [`ApiParts`] is what the assembly provides; [`Api`] is what the services share: deadlines,
//! fsyncs, headers, the way to propose. One file a service: `kv` (with `range_stream` and
//! `counts`), `watch`, `lease`, `cluster`, `maintenance`, `auth`, `lock`, `election`, and `admin`
//! for our own commands. `validate` and `error` hold what is decided about requests and answers
//! without a node. [`serve`] puts them on connections, behind `gate`, which passes what is not gRPC
//! to the pages that the assembly provides. `budget` bounds the memory of answers, and `answer`
//! carries it with their bytes. [`Leases`] runs the lease clocks and must be fed by the apply path,
//! as [`k3s_server_store::watch::Hub`] must.
//!
//! # Invariants
//!
//! - A reply to a write is sent only for an outcome that the node returned: durable on a quorum and
//!   applied.
//! - A linearizable read is served only with a [`k3s_server_raft::ReadBarrier`] in hand.
//! - An answer of more than a few bytes is not made before there is room for it.
//! - Nothing is logged per request above DEBUG.
//!
//! # Not here
//!
//! Sockets and TLS: `listen`. Metrics, `/livez`, `/readyz`: `telemetry`.

pub mod error;
pub mod validate;

mod admin;
mod answer;
mod api;
mod auth;
mod budget;
mod cluster;
mod compaction;
mod concurrency;
mod counts;
mod election;
mod expiry;
mod gate;
mod intake;
mod kv;
mod lease;
mod list;
mod lock;
mod maintenance;
mod range_stream;
mod retention;
mod server;
mod timeout;
mod watch;

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tonic::Status;

use k3s_server_base::env::{BoxFuture, Env};
use k3s_server_base::limits;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::node;
use k3s_server_base::proto::node::{TestMessagesReply, TestMessagesRequest};
use k3s_server_base::types::{LeaseId, NodeId};
use k3s_server_raft::{Member, Node};
use k3s_server_settings::critical_flags::CriticalFlags;
use k3s_server_store::watch::Hub;

pub use api::Api;
pub use compaction::COMPACTION_STEP;
pub use expiry::{LeaseStatistics, Leases};
pub use retention::{Retention, keep as keep_history};
pub use server::{ServeError, serve};

/// The etcd release whose answers we give. Clients read it: Kubernetes asks for progress
/// notifications only from servers that say 3.5.13 or later.
pub const VERSION: &str = "3.6.14";
/// The cluster version that belongs to it.
pub const CLUSTER_VERSION: &str = "3.6.0";

/// The API's settings, under etcd's names (`etcd-arg`) where etcd has one.
#[derive(Clone, Copy, Debug)]
pub struct ApiSettings {
    /// `max-request-bytes`.
    pub request_bytes_max: usize,
    /// `max-txn-ops`.
    pub txn_ops_max: usize,
    /// `max-concurrent-streams`, per connection.
    pub concurrent_streams_max: u32,
    /// `watch-progress-notify-interval`.
    pub progress_interval: Duration,
    /// `quota-backend-bytes`; `None` is no quota (a negative value in etcd).
    pub quota_bytes: Option<u64>,
    /// `election-timeout`. Above 5 s it also lets requests wait longer.
    pub election_timeout: Duration,
}

impl Default for ApiSettings {
    fn default() -> Self {
        Self {
            request_bytes_max: usize_from(limits::REQUEST_BYTES_MAX),
            txn_ops_max: limits::TXN_OPS_MAX,
            concurrent_streams_max: limits::CONCURRENT_STREAMS_MAX,
            progress_interval: Duration::from_secs(600),
            quota_bytes: Some(limits::QUOTA_BACKEND_BYTES),
            election_timeout: Duration::from_secs(1),
        }
    }
}

impl ApiSettings {
    /// Returns the request timeout of K3s' etcd: 5 s plus two elections of 5 s. Elections here are
    /// shorter, but cards stall just as long.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout.max(Duration::from_secs(5))
    }

    /// Largest gRPC message that is read.
    pub fn message_bytes_max(&self) -> usize {
        self.request_bytes_max.saturating_add(usize_from(limits::GRPC_OVERHEAD_BYTES))
    }
}

/// Bounds of ours fit any machine's addresses.
fn usize_from(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Changes the membership. The caller has checked what can be seen in the member list.
pub trait Membership: Send + Sync + 'static {
    /// Makes a new member with these peer URLs and returns it.
    fn add(
        &self,
        peer_urls: Vec<String>,
        learner: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Member, MembershipError>>;
    /// Removes a member for good.
    fn remove(&self, id: NodeId, deadline: Instant) -> BoxFuture<'_, Result<(), MembershipError>>;
    /// Gives a learner its vote.
    fn promote(&self, id: NodeId, deadline: Instant) -> BoxFuture<'_, Result<(), MembershipError>>;
    /// Changes where a member is reached.
    fn update(
        &self,
        id: NodeId,
        peer_urls: Vec<String>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), MembershipError>>;
}

/// The reason why a membership change was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipError {
    /// There is no such member, or it was removed.
    NotFound,
    /// The member is already a voter.
    NotLearner,
    /// The learner is too far behind to be promoted.
    LearnerNotReady,
    /// The cluster already has the maximum number of learners.
    TooManyLearners,
    /// Another member has one of the URLs.
    PeerUrlExists,
    /// Too few members would remain that run.
    NotEnoughStarted,
    /// A server becomes a voter by joining, not by being announced.
    JoinsByItself,
    /// Some members cannot be reached.
    Unhealthy,
    /// No leader within the deadline.
    NoLeader,
    /// The outcome is unknown.
    TimedOut,
    /// The process is stopping.
    Stopped,
}

/// Asks the leader about leases when it is another node: renewals are not written to the log.
pub trait LeaderLeases: Send + Sync + 'static {
    /// Renews on the leader; the seconds it now has, 0 if the lease is gone.
    fn renew(
        &self,
        leader: NodeId,
        id: LeaseId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<i64, Status>>;
    /// Asks the leader how long a lease still has.
    fn time_to_live(
        &self,
        leader: NodeId,
        request: pb::LeaseTimeToLiveRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<pb::LeaseTimeToLiveResponse, Status>>;
}

/// Makes, lists and removes the backups that are stored on this server.
pub trait BackupManagement: Send + Sync + 'static {
    /// Does what is asked for. What was begun is finished if the caller no longer waits.
    fn carry_out(
        &self,
        request: node::BackupsRequest,
    ) -> BoxFuture<'_, Result<node::BackupsReply, Status>>;
}

/// A backup as etcd's tools read it, being made.
pub struct BackupStream {
    /// Exactly how many bytes `reader` returns.
    pub bytes: u64,
    /// The bytes of a bbolt file.
    pub reader: Box<dyn io::Read + Send>,
}

/// Starts a backup of the store as it is now. May block.
pub type BackupSource = Arc<dyn Fn() -> io::Result<BackupStream> + Send + Sync>;

/// Gives back the space of the store's file that holds nothing. May block.
pub type Defragment = Arc<dyn Fn() -> io::Result<()> + Send + Sync>;

/// Has this server try its URLs.
pub type TestMessages = Arc<
    dyn Fn(TestMessagesRequest) -> k3s_server_base::env::BoxFuture<'static, TestMessagesReply>
        + Send
        + Sync,
>;

/// A function that returns the latest report from every member.
pub type BoardReports = Arc<dyn Fn() -> k3s_server_base::proto::node::BoardsReply + Send + Sync>;

/// The components from which the etcd services are built.
#[derive(Clone)]
pub struct ApiParts {
    /// The node.
    pub node: Node,
    /// The hub that serves watchers.
    pub hub: Hub,
    /// The lease timers.
    pub leases: Arc<Leases>,
    /// Time and randomness.
    pub env: Env,
    /// Changes of members.
    pub membership: Arc<dyn Membership>,
    /// The way to the leader; `None` where there is only one member.
    pub leader_leases: Option<Arc<dyn LeaderLeases>>,
    /// `etcdctl snapshot save`.
    pub backup: BackupSource,
    /// `k3s-server etcd-snapshot`.
    pub backups: Arc<dyn BackupManagement>,
    /// `k3s-server status`, for all boards.
    pub boards: BoardReports,
    /// `k3s-server notify test`.
    pub test_messages: TestMessages,
    /// `etcdctl defrag`.
    pub defragment: Defragment,
    pub settings: ApiSettings,
    /// This server's critical flags.
    pub flags: Arc<CriticalFlags>,
}

impl fmt::Debug for ApiParts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Parts").field("settings", &self.settings).finish_non_exhaustive()
    }
}
