//! The join protocol, by which a server that only has the token becomes a member.
//!
//! - [`plan`] decides whether a start bootstraps, joins or continues.
//! - [`flags`] compares the server's critical flags with the cluster's.
//! - [`pake`] proves that both sides know the token, and [`attempts`] rate limits it.
//! - [`service`] is the member's side of the protocol, and [`enrol`] the joiner's side.
//! - [`server_list`] chooses between join and bootstrap if `cluster-servers` is set.
//! - [`adopt`](mod@adopt) stores the received credentials.
//! - [`admission`] requests that the leader add the node as a member.
//! - [`worker_session`] lets a worker send messages to a server without becoming a member.
//!
//! # Invariants
//!
//! - Ids are random numbers that are generated once. Addresses and host names never identify a
//!   node.
//! - Every step is idempotent. After a crash, the next start completes or rolls back the join.
//! - The token's password is never sent over the network.

pub mod stored_data;

pub mod flags;
pub mod plan;

pub mod pake;

pub mod attempts;

pub mod credentials;
pub mod dial;
pub mod enrol;
pub mod service;

pub mod adopt;
pub mod server_list;
pub mod worker_session;

pub mod admission;

#[cfg(test)]
mod join_tests;

pub use adopt::{AdoptError, adopt, contacts, has_others, store_contacts, undo_unfinished};
pub use dial::NetworkDialer;
pub use enrol::{Enrolled, Enrolment, JoinError};
pub use plan::{PlanError, StartPlan, remedy_of_removal, start_plan};
pub use service::{JoinGrant, JoinRefused, JoinService, JoinServiceState};
