//! Serves etcd's v3 API on this node, so that clients cannot distinguish it from etcd.
//!
//! # Structure
//!
//! - The server provides the components in [`ApiParts`]. [`Api`] holds what the services share:
//!   deadlines, read barriers, headers and proposals.
//! - Each service has one module: `kv` (with `range_stream` and `counts`), `watch`, `lease`,
//!   `cluster`, `maintenance`, `auth`, `lock`, `election`, and `admin` for k3s-server's own
//!   commands.
//! - `validate` and `error` check requests and convert errors, without a node.
//! - [`serve`] runs the services on connections, behind `gate`, which passes requests other than
//!   gRPC to the server's HTTP endpoints.
//! - `budget` limits the memory of responses, and `response_body` ties each reservation to the
//!   response's bytes. `large_response` sends what does not fit into memory.
//! - [`Leases`] runs the lease timers. The apply path must update it, like
//!   [`k3s_server_store::watch::Hub`].
//!
//! Sockets and TLS are in `listen`, and the metrics, `/livez` and `/readyz` are in `telemetry`.
//!
//! # Invariants
//!
//! - A write is acknowledged only with an outcome from the node, which means that it is durable on
//!   a quorum and applied.
//! - A linearizable read is served only with a [`k3s_server_raft::ReadBarrier`].
//! - A response of more than a few bytes is built only after memory has been reserved for it.
//! - Individual requests are never logged above the DEBUG level.

pub mod error;
pub mod validate;

mod admin;
mod api;
mod auth;
mod budget;
mod cluster;
mod compaction;
mod concurrency;
mod connection;
mod counts;
mod election;
mod expiry;
mod gate;
mod intake;
mod kv;
mod large_response;
mod lease;
mod list;
mod lock;
mod maintenance;
mod quota;
mod range_stream;
mod response_body;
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
pub use quota::resume_writes;
pub use retention::{Retention, keep as keep_history};
pub use server::{ServeError, serve};

/// The etcd version that this server reports and is compatible with. Clients depend on it:
/// Kubernetes requests progress notifications only from version 3.5.13 or later.
pub const VERSION: &str = "3.6.14";
/// The cluster version that corresponds to [`VERSION`].
pub const CLUSTER_VERSION: &str = "3.6.0";

/// The API's settings, under etcd's names (`etcd-arg`) where etcd has one.
#[derive(Clone, Copy, Debug)]
pub struct ApiSettings {
    /// The maximum size of a write request (`max-request-bytes`).
    pub request_bytes_max: usize,
    /// The maximum number of operations in a transaction (`max-txn-ops`).
    pub txn_ops_max: usize,
    /// The maximum number of concurrent streams on one connection (`max-concurrent-streams`).
    pub concurrent_streams_max: u32,
    /// The interval between progress notifications to idle watchers
    /// (`watch-progress-notify-interval`).
    pub progress_interval: Duration,
    /// The maximum number of bytes in use in the store (`quota-backend-bytes`). `None` means no
    /// quota, which is a negative value in etcd.
    pub quota_bytes: Option<u64>,
    /// The election timeout (`election-timeout`). A value above 5 s also extends the request
    /// timeout.
    pub election_timeout: Duration,
}

impl Default for ApiSettings {
    fn default() -> Self {
        Self {
            request_bytes_max: usize_from(limits::REQUEST_BYTES_MAX),
            txn_ops_max: limits::TXN_OPS_MAX,
            concurrent_streams_max: limits::CONCURRENT_STREAMS_MAX,
            progress_interval: Duration::from_mins(10),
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

    /// Returns the maximum size of a gRPC message that the server accepts.
    pub fn message_bytes_max(&self) -> usize {
        self.request_bytes_max.saturating_add(usize_from(limits::GRPC_OVERHEAD_BYTES))
    }
}

/// Converts a size limit to `usize`. The limits are small enough for every supported platform.
fn usize_from(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// The interface through which the Cluster service changes the membership. The service has already
/// validated each request against the member list.
pub trait Membership: Send + Sync + 'static {
    /// Adds a member with these peer URLs, and returns it.
    fn add(
        &self,
        peer_urls: Vec<String>,
        learner: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Member, MembershipError>>;
    /// Removes a member permanently.
    fn remove(&self, id: NodeId, deadline: Instant) -> BoxFuture<'_, Result<(), MembershipError>>;
    /// Promotes a learner to a voter.
    fn promote(&self, id: NodeId, deadline: Instant) -> BoxFuture<'_, Result<(), MembershipError>>;
    /// Replaces a member's peer URLs.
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
    /// The names and URLs of all members would be too large.
    TooLarge,
    /// Another member has one of the URLs.
    PeerUrlExists,
    /// Too few running voters would remain for a quorum.
    NotEnoughStarted,
    /// A voter cannot be added through the API, because servers become voters by joining.
    JoinsByItself,
    /// Some members cannot be reached.
    Unhealthy,
    /// No leader was found before the deadline.
    NoLeader,
    /// The request timed out, so the change may or may not have been made.
    TimedOut,
    /// The process is stopping.
    Stopped,
}

/// The interface through which a follower forwards lease requests to the leader. Renewals are not
/// written to the log, so only the leader can serve them.
pub trait LeaderLeases: Send + Sync + 'static {
    /// Renews a lease on the leader. Returns its TTL in seconds, or 0 if the lease does not exist.
    fn renew(
        &self,
        leader: NodeId,
        id: LeaseId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<i64, Status>>;
    /// Requests the remaining time of a lease from the leader.
    fn time_to_live(
        &self,
        leader: NodeId,
        request: pb::LeaseTimeToLiveRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<pb::LeaseTimeToLiveResponse, Status>>;
}

/// Makes, lists and removes the backups that are stored on this server.
pub trait BackupManagement: Send + Sync + 'static {
    /// Executes a backup request. An operation that has started is completed even if the caller
    /// stops waiting.
    fn execute(
        &self,
        request: node::BackupsRequest,
    ) -> BoxFuture<'_, Result<node::BackupsReply, Status>>;
}

/// A backup in the format of etcd's tools, which is produced while it is read.
pub struct BackupStream {
    /// The exact number of bytes that `reader` returns.
    pub bytes: u64,
    /// The bytes of a bbolt file.
    pub reader: Box<dyn io::Read + Send>,
}

/// A function that starts a backup of the store's current state. It may block.
pub type BackupSource = Arc<dyn Fn() -> io::Result<BackupStream> + Send + Sync>;

/// A function that returns the unused space of the store's file to the file system. It may block.
pub type Defragment = Arc<dyn Fn() -> io::Result<()> + Send + Sync>;

/// A function that sends a test notification to each of this server's notification URLs.
pub type TestMessages = Arc<
    dyn Fn(TestMessagesRequest) -> k3s_server_base::env::BoxFuture<'static, TestMessagesReply>
        + Send
        + Sync,
>;

/// A function that returns the latest report from every member. It gets the request's metadata, in
/// which a caller may name the versions that it already has.
pub type BoardReports = Arc<
    dyn Fn(
            tonic::metadata::MetadataMap,
        ) -> BoxFuture<'static, k3s_server_base::proto::node::BoardsReply>
        + Send
        + Sync,
>;

/// The components from which the etcd services are built.
#[derive(Clone)]
pub struct ApiParts {
    /// The Raft node that replicates writes and confirms reads.
    pub node: Node,
    /// The hub that serves watchers.
    pub hub: Hub,
    /// The lease timers.
    pub leases: Arc<Leases>,
    /// The access to the clock and to randomness.
    pub env: Env,
    /// The handler of membership changes.
    pub membership: Arc<dyn Membership>,
    /// Forwards lease requests to the leader. It is `None` if the cluster can have only one member.
    pub leader_leases: Option<Arc<dyn LeaderLeases>>,
    /// The source of backups for `etcdctl snapshot save`.
    pub backup: BackupSource,
    /// The handler of `k3s-server etcd-snapshot`.
    pub backups: Arc<dyn BackupManagement>,
    /// The source of the reports of all boards, for `k3s-server status`.
    pub boards: BoardReports,
    /// The handler of `k3s-server notify test`.
    pub test_messages: TestMessages,
    /// The handler of `etcdctl defrag`.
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
