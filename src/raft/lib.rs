//! The node as the rest of the program sees it: propose, read, ask for its state.
//!
//! Only this module knows openraft. Its types stay inside; what crosses the edge are the types
//! below, and what goes to the card or to peers is written by our own code.
//!
//! # Shape
//!
//! - [`Node`]: the handle. [`node`] puts openraft, the log and the store together.
//! - [`storage`]: log, state machine and checkpoints. `replication`: messages between nodes, over a
//!   [`transport`]. [`leadership`]: elections and a leader's duties. `requests`: writes and reads.
//! - [`change`]: the membership. [`reset`]: the way back when the quorum is lost for good.
//! - [`fence`]: keeps the writes of one member's Kubernetes out of the log.
//!
//! # Invariants
//!
//! - A leader that restarts is elected again (`enable_leader_restore` off), a constant.
//! - A proposal that may have entered the log is never offered again.
//! - The log is purged only up to a checkpoint that is durable.
//! - No answer promises what a power cut would undo (`promise`).

pub mod change;
pub mod fence;
pub mod leadership;
pub mod node;
pub mod reset;
pub mod storage;

pub mod transport;

mod quorum;
mod replication;
mod requests;
pub mod runtime;
mod stats;
mod types;

#[cfg(any(test, feature = "testkit"))]
pub mod test_network;

#[cfg(test)]
mod serving_tests;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use thiserror::Error;

use k3s_server_base::types::{ClusterId, LogId, LogIndex, NodeId, Revision, Term};
use k3s_server_store::apply::LeaseChange;
use k3s_server_store::mvcc::RevisionEvents;

pub use change::{ChangeError, Leaving};
pub use leadership::links::{BrokenLink, Link, LinkFault};
pub use leadership::quorum_loss::QuorumLoss;
pub use node::{Node, NodeOptions, NodeParts, StartError, StopError};
pub use quorum::{QuorumNumbers, majority};
pub use stats::{NodeStats, SnapshotProgress};
pub use storage::reconcile::reconcile;
pub use types::{member_from_wire, wire_member};

/// The reason why a proposal has no outcome. Only `NoLeader` and `TooManyRequests` guarantee that
/// the command was not applied, because they occur before it enters the log.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ProposeError {
    /// The client's deadline passed; the command may or may not be applied later.
    #[error("request timed out")]
    TimedOut,
    /// No leader within the deadline; the command did not enter the log.
    #[error("no leader")]
    NoLeader,
    /// Leadership changed while it was under way; the outcome is unknown.
    #[error("leader changed")]
    LeaderChanged,
    /// Too much is committed and not yet applied.
    #[error("too many requests")]
    TooManyRequests,
    /// This node is stopping.
    #[error("stopped")]
    Stopped,
}

/// The reason why a linearizable read cannot be served.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ReadError {
    /// No quorum confirmed in time.
    #[error("request timed out")]
    TimedOut,
    /// No leader within the deadline.
    #[error("no leader")]
    NoLeader,
    /// This node is stopping.
    #[error("stopped")]
    Stopped,
}

/// Proof that a linearizable read may be served from the local store now.
#[must_use]
#[derive(Debug)]
pub struct ReadBarrier(());

/// One member as the cluster knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    pub id: NodeId,
    /// The member's name, as shown to operators.
    pub name: String,
    /// The URLs at which peers reach the member.
    pub peer_urls: Vec<String>,
    /// The URLs at which clients reach the member.
    pub client_urls: Vec<String>,
    /// No vote yet.
    pub learner: bool,
    /// The member whose vote it takes over when it has caught up: its own former self, whose
    /// promises are lost. After a restore or reset that one is no member any more.
    pub replaces: Option<NodeId>,
}

/// A node's current Raft role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// Answers proposals.
    Leader,
    /// Follows a leader, or looks for one.
    #[default]
    Follower,
    /// Asks for votes.
    Candidate,
    /// Follows, without a vote.
    Learner,
}

impl Role {
    /// One word, for people and for D-Bus.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
        }
    }
}

/// A node's state at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    pub cluster: ClusterId,
    /// Itself.
    pub node: NodeId,
    pub role: Role,
    /// The newest term it knows.
    pub term: Term,
    /// The leader it follows.
    pub leader: Option<NodeId>,
    /// End of its log.
    pub last_index: LogIndex,
    /// Known to be on a quorum.
    pub committed: LogIndex,
    /// The index of the last entry that was applied to the store.
    pub applied: LogIndex,
    /// All members. Shared, because a status is copied for many a request.
    pub members: Arc<[Member]>,
    /// Whether the membership is committed. Else another leader may take it back.
    pub settled: bool,
}

impl Status {
    /// Whether nothing lies between the two but entries.
    pub(crate) fn differs_by_progress_only(&self, other: &Self) -> bool {
        let Self { cluster, node, role, term, leader, members, settled, .. } = self;
        (cluster, node, role, term, leader, settled)
            == (
                &other.cluster,
                &other.node,
                &other.role,
                &other.term,
                &other.leader,
                &other.settled,
            )
            && (Arc::ptr_eq(members, &other.members) || members == &other.members)
    }

    /// Whether `id` is a member, and that cannot be taken back.
    pub fn has_admitted(&self, id: NodeId) -> bool {
        self.settled && self.member(id).is_some()
    }

    /// A member by its id.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns a member's name, or its id if no name is known.
    pub fn name_of(&self, id: NodeId) -> String {
        self.member(id).map_or_else(|| id.to_string(), |member| member.name.clone())
    }

    /// The name of the leader.
    pub fn leader_name(&self) -> Option<String> {
        self.leader.map(|leader| self.name_of(leader))
    }

    /// Returns the number of voters.
    pub fn voters(&self) -> usize {
        self.members.iter().filter(|member| !member.learner).count()
    }

    /// Whether an even number votes: it bears the loss of no more than one fewer would, and has one
    /// more card to lose.
    pub fn has_even_voters(&self) -> bool {
        let voters = self.voters();
        0 < voters && voters.is_multiple_of(2)
    }
}

/// The effects of a batch of applied entries, as passed to the store's observers.
#[derive(Clone, Debug, Default)]
pub struct AppliedBatch {
    /// The last entry of the batch.
    pub applied: LogId,
    /// Events, a revision each, ascending.
    pub events: Vec<Arc<RevisionEvents>>,
    /// Changes of leases, in order.
    pub leases: Vec<LeaseChange>,
    /// Newest revision after the batch.
    pub revision: Revision,
    /// History was compacted.
    pub compacted: bool,
}

/// Follows the store: the watch hub and the lessor. Called on the apply path, so it must not block.
pub trait Follow: Send + Sync + 'static {
    /// Reports a batch of entries that are applied and readable.
    fn applied(&self, batch: &AppliedBatch);
    /// The store was replaced by a snapshot: read it again.
    fn restored(&self, revision: Revision);
}
