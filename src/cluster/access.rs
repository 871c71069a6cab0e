//! Decides who may make each request on the peer port (2380) and on the volume store's port (2382).
//!
//! A handler identifies its caller as a [`Requester`], and calls [`Request::is_allowed_for`]. A new
//! request cannot be served without a rule: the matches here are exhaustive, and a port refuses
//! every path that is not listed here. docs/reference/security.md shows the table.
//!
//! This module does no I/O.

use k3s_server_base::proto::node::HelloRequest;
use k3s_server_raft::transport::{Method, StreamMethod};

/// A caller, classified by what it has proved in one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requester {
    /// A server of the cluster, with its certificate or its key for the volume store.
    Member,
    /// A server that was removed or replaced, or a command on its card, with any token.
    RemovedMember,
    /// Any other holder of a peer certificate, such as a server that is about to join.
    CertificateHolder,
    /// A command that has a peer certificate and has proved the current token.
    Operator,
    /// A board that has proved the current token in the join protocol.
    TokenHolder,
    /// A registered worker, with its key.
    Worker,
    /// A caller that has proved nothing. A previous token, an agent token and the key of a
    /// forgotten worker prove nothing.
    Anonymous,
}

/// A kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Raft's messages, forwarded reads and writes, and the servers' reports.
    Replication,
    /// The comparison of a server's data with its peers' records, which also reports a removal.
    StartupCheck,
    /// A server's request to become a member.
    Admission,
    /// A command's request for a description of this server's data, or for its reservation.
    OrderPreparation,
    /// An order to replace this server's data.
    Order,
    /// A request for the CA's certificate, or the start of a proof of the token.
    Introduction,
    /// A request for the CA's key, or a member's search for a reinstalled server.
    Credentials,
    /// A worker's request for a key.
    WorkerRegistration,
    /// A server's report that it cannot join or start.
    RefusalReport,
    /// A worker's report about itself, its `poweroff`, or the return of its key.
    WorkerReport,
    /// A request for a file of an upgrade, whose name cannot be guessed.
    UpgradeFile,
    /// A volume agent's request for a job or a session, or its result.
    VolumeJob,
    /// restic's access to the repository of a board's session.
    Repository,
}

/// The operations of a volume agent on port 2382.
pub const VOLUME_JOB_PATHS: [&str; 8] = [
    "/next-job",
    "/next-survey",
    "/progress",
    "/repositories",
    "/result",
    "/session",
    "/survey-finding",
    "/survey-result",
];

/// The prefix of restic's paths on port 2382.
pub const REPOSITORY_PATH: &str = "/repository/";

impl Request {
    /// Returns whether this caller may make the request.
    pub const fn is_allowed_for(self, requester: Requester) -> bool {
        use Requester::{CertificateHolder, Member, Operator, RemovedMember, TokenHolder, Worker};

        match self {
            Self::Introduction | Self::UpgradeFile => true,
            Self::StartupCheck => {
                matches!(requester, Member | RemovedMember | CertificateHolder | Operator)
            }
            Self::Admission | Self::OrderPreparation => {
                matches!(requester, Member | CertificateHolder | Operator)
            }
            Self::Replication => matches!(requester, Member),
            // A certificate is not enough, because a removed board and an old backup have the CA
            // key.
            Self::Order => matches!(requester, Operator),
            Self::Credentials | Self::WorkerRegistration | Self::RefusalReport => {
                matches!(requester, TokenHolder)
            }
            Self::WorkerReport => matches!(requester, Worker),
            Self::VolumeJob | Self::Repository => matches!(requester, Member | Worker),
        }
    }

    /// Classifies a call between servers. A `Hello` may contain more; see [`Self::of_hello`].
    pub const fn of_call(method: Method) -> Self {
        match method {
            Method::Hello => Self::StartupCheck,
            Method::Admit => Self::Admission,
            Method::Append
            | Method::Vote
            | Method::PreVote
            | Method::TransferLeader
            | Method::Following
            | Method::ReadIndex
            | Method::ChangeMembers
            | Method::Lease
            | Method::Ping
            | Method::Report => Self::Replication,
        }
    }

    /// Classifies a stream between servers.
    pub const fn of_stream(method: StreamMethod) -> Self {
        match method {
            StreamMethod::Append | StreamMethod::Snapshot | StreamMethod::Propose => {
                Self::Replication
            }
        }
    }

    /// Classifies a `Hello` by its most privileged part.
    pub fn of_hello(hello: &HelloRequest) -> Self {
        // Every field is named, so that a new one does not compile before it is classified.
        let HelloRequest {
            order,
            inventory,
            restores,
            reserves,
            releases,
            proof,
            cluster: _,
            epoch: _,
            incarnation: _,
            wire_version_min: _,
            wire_version_max: _,
            release: _,
            self_: _,
            vote: _,
            last: _,
            probe: _,
            format: _,
            ask_back: _,
        } = hello;

        let changes_reservation = !restores.is_empty() || *reserves || *releases;
        if order.is_some() {
            Self::Order
        } else if changes_reservation || inventory.is_some() || proof.is_some() {
            Self::OrderPreparation
        } else {
            Self::StartupCheck
        }
    }

    /// Returns the requests that an RPC of the join protocol can carry, or none for an unknown RPC.
    pub fn of_join_path(path: &str) -> &'static [Self] {
        match path {
            "/node.Join/Introduce" | "/node.Join/Begin" => &[Self::Introduction],
            "/node.Join/Finish" => &[Self::Credentials],
            "/node.Visits/Visit" => {
                &[Self::WorkerRegistration, Self::RefusalReport, Self::WorkerReport]
            }
            "/node.UpgradeFiles/Read" => &[Self::UpgradeFile],
            _ => &[],
        }
    }

    /// Classifies a path of the volume store.
    pub fn of_store_path(path: &str) -> Option<Self> {
        if path == "/authority" {
            Some(Self::Introduction)
        } else if path.starts_with(REPOSITORY_PATH) {
            Some(Self::Repository)
        } else if VOLUME_JOB_PATHS.contains(&path) {
            Some(Self::VolumeJob)
        } else {
            None
        }
    }
}
