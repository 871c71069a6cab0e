//! Consensus: a Raft node through which the rest of the program proposes commands, confirms reads
//! and observes the cluster.
//!
//! Only this package depends on openraft, and openraft's types do not appear in its interface.
//! Everything that is written to the card or sent to peers uses our own encodings.
//!
//! # Structure
//!
//! - [`node`] assembles openraft, the log and the store behind the handle [`Node`].
//! - [`storage`] contains the log adapter, the state machine and checkpoints.
//! - `replication` exchanges Raft's messages over a [`transport`].
//! - [`leadership`] contains failover and the leader's periodic tasks.
//! - `requests` serves writes and linearizable reads.
//! - [`change`] changes the membership, and [`reset`] recovers from a permanent loss of the quorum.
//! - [`fence`] keeps the writes of one member's Kubernetes API server out of the log.
//!
//! # Invariants
//!
//! - A leader that restarts must be elected again. openraft's `enable_leader_restore` is always
//!   off.
//! - A proposal is retried only with proof that it is not in the committed log and never will be
//!   (`own_proposals`).
//! - Every proposal passes the check in `log_command`, and one that fails is an error for its
//!   caller.
//! - The log is purged only up to a durable checkpoint.
//! - No response acknowledges anything that a power cut could undo (`storage::promise`).

pub mod change;
pub mod fence;
pub mod leadership;
pub mod node;
pub mod reset;
pub mod storage;

pub mod transport;

mod late_responses;
mod log_command;
mod own_proposals;
mod quorum;
mod replication;
mod requests;
pub mod runtime;
mod stats;
mod types;
mod write_slots;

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

pub use change::{ChangeError, RetirementReason};
pub use leadership::links::{BrokenLink, Link, LinkFault};
pub use leadership::quorum_loss::QuorumLoss;
pub use node::{Node, NodeOptions, NodeParts, StartError, StopError};
pub use quorum::{QuorumNumbers, majority};
pub use stats::{InterruptedProposals, NodeStats, SnapshotProgress};
pub use storage::reconcile::reconcile;
pub use types::{member_from_wire, wire_member};
pub use write_slots::{SMALL_WRITES_MAX, WriteSlot};

/// The reason why a proposal has no outcome. After `TimedOut`, `LeaderChanged` and `Stopped`, the
/// command may still be applied. After the others it never will be.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ProposeError {
    /// The client's deadline passed; the command may or may not be applied later.
    #[error("request timed out")]
    TimedOut,
    /// No leader took the command before the deadline.
    #[error("no leader")]
    NoLeader,
    /// The leader's response was lost, and this node cannot learn the outcome, for example because
    /// a snapshot has replaced its log.
    #[error("leader changed")]
    LeaderChanged,
    /// Too many entries are committed but not yet applied.
    #[error("too many requests")]
    TooManyRequests,
    /// This node is stopping.
    #[error("stopped")]
    Stopped,
    /// The command does not fit into the log.
    #[error("the write has {found} bytes, expected at most {expected}")]
    TooLarge { found: usize, expected: usize },
    /// No member could decode the command, for example because it is nested too deeply.
    #[error("the write cannot be decoded: {0}")]
    Undecodable(String),
}

/// The reason why a linearizable read cannot be served.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ReadError {
    /// No quorum confirmed the read before the deadline.
    #[error("request timed out")]
    TimedOut,
    /// No leader was found before the deadline.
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

/// A member of the cluster, as recorded in the membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    pub id: NodeId,
    /// The member's name, as shown to operators.
    pub name: String,
    /// The URLs at which peers reach the member.
    pub peer_urls: Vec<String>,
    /// The URLs at which clients reach the member.
    pub client_urls: Vec<String>,
    /// Whether the member is a learner, which does not vote.
    pub learner: bool,
    /// The member that this one replaces once it has caught up. That is the previous node id of the
    /// same server, whose data is lost. After a restore or a reset, the previous node is no longer
    /// a member.
    pub replaces: Option<NodeId>,
}

/// A node's current Raft role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// The node orders and commits proposals.
    Leader,
    /// The node is a voter that follows a leader or is waiting for one.
    #[default]
    Follower,
    /// The node is requesting votes in an election.
    Candidate,
    /// The node receives the log but does not vote.
    Learner,
}

impl Role {
    /// Returns the role's lowercase name, as shown in command output and over D-Bus.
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
    /// The id of this node.
    pub node: NodeId,
    pub role: Role,
    /// The newest term that this node knows of.
    pub term: Term,
    /// The current leader, if this node knows one.
    pub leader: Option<NodeId>,
    /// The index of the last entry in this node's log.
    pub last_index: LogIndex,
    /// The index of the last entry that this node knows to be committed.
    pub committed: LogIndex,
    /// The index of the last entry that was applied to the store.
    pub applied: LogIndex,
    /// All members. The list is shared, because many requests clone the status.
    pub members: Arc<[Member]>,
    /// Whether the membership is committed. If it is not, a new leader may revert it.
    pub settled: bool,
}

impl Status {
    /// Returns whether the two statuses are equal except for their log indexes.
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

    /// Returns whether `id` is a member of a committed membership, which no new leader can revert.
    pub fn has_admitted(&self, id: NodeId) -> bool {
        self.settled && self.member(id).is_some()
    }

    /// Returns the member with this id.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns a member's name, or its id if no name is known.
    pub fn name_of(&self, id: NodeId) -> String {
        self.member(id).map_or_else(|| id.to_string(), |member| member.name.clone())
    }

    /// Returns the leader's name, if a leader is known.
    pub fn leader_name(&self) -> Option<String> {
        self.leader.map(|leader| self.name_of(leader))
    }

    /// Returns the number of voters.
    pub fn voters(&self) -> usize {
        self.members.iter().filter(|member| !member.learner).count()
    }

    /// Returns whether the number of voters is even. Such a cluster tolerates no more failures than
    /// it would with one voter fewer, and has one more card that can fail.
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
    /// The events of each new revision, in ascending order.
    pub events: Vec<Arc<RevisionEvents>>,
    /// The changes to leases, in the order in which they were applied.
    pub leases: Vec<LeaseChange>,
    /// The store's revision after the batch.
    pub revision: Revision,
    /// Whether the batch contained a compaction.
    pub compacted: bool,
}

/// An observer of changes to the store, such as the watch hub or the lessor. Its methods are called
/// while entries are applied, so they must not block.
pub trait StoreObserver: Send + Sync + 'static {
    /// Reports a batch of entries that are applied and readable.
    fn applied(&self, batch: &AppliedBatch);
    /// Reports that a snapshot has replaced the store, so that the observer must reload its state.
    fn restored(&self, revision: Revision);
}
