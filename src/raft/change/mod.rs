//! Membership changes. A change can be requested on any member. The leader checks each change
//! before proposing it, and makes one change at a time.
//!
//! # Structure
//!
//! `plan` defines the changes, and derives the proposal from the current membership. `request`
//! sends a change to the leader. `execute` runs on the leader, and checks a change of voters
//! against the members that respond at that moment. `wire` converts the messages between the two.
//! If a leader dies in the middle of a change, the next leader completes it
//! (`leadership::leader_tasks`).
//!
//! # Invariants
//!
//! - No change leaves fewer responsive voters than a quorum, and the last voter is never removed.
//! - A learner is promoted only if it responds and has caught up with the leader's log.
//! - A change starts only from the membership that it was checked against. That membership is not
//!   joint, and its leader has committed an entry in its own term. Changes that two leaders make to
//!   the same membership therefore have a voter set in common, on which Raft and `requests::read`
//!   rely.
//! - A node that leaves is recorded as retired. Its id is never reused, and a node that an operator
//!   has removed does not rejoin by itself.

mod execute;
mod plan;
mod request;
mod wire;

pub(crate) use execute::{LAG_MAX, PROBE};
pub(crate) use plan::{Change, Roster};
pub use plan::{ChangeError, RetirementReason};
