//! How a server that has nothing but the token becomes a member.
//!
//! # Shape
//!
//! - [`plan`]: what a start does at all. [`flags`]: whether its settings are the cluster's.
//! - [`pake`]: the proof that both sides know the token. [`attempts`]: how often a source may try.
//! - [`service`]: the member's side of joining. [`enrol`]: the joiner's side; [`adopt`](mod@adopt):
//!   what it keeps. [`admission`]: how the leader makes it a member.
//! - [`worker_session`]: how a worker talks to a server, without becoming a member.
//!
//! # Invariants
//!
//! - Ids are random numbers made once. Addresses and host names are attributes, never identity.
//! - Every step may be repeated: a crash anywhere in between is finished or undone by the next
//!   start.
//! - The token's password never travels.

pub mod flags;
pub mod plan;

pub mod pake;

pub mod attempts;

pub mod credentials;
pub mod dial;
pub mod enrol;
pub mod service;

pub mod adopt;
pub mod worker_session;

pub mod admission;

#[cfg(test)]
mod join_tests;

pub use adopt::{AdoptError, adopt, contacts, has_others, keep_contacts, undo_unfinished};
pub use dial::NetworkDialer;
pub use enrol::{Enrolled, Enrolment, JoinError};
pub use plan::{PlanError, StartPlan, remedy_of_removal, start_plan};
pub use service::{JoinGrant, JoinRefused, JoinService, JoinServiceState};
