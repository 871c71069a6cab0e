//! Changes of the membership: asked of any member, made by the leader, one at a time, checked
//! before they are proposed.
//!
//! # Shape
//!
//! `plan` says what is wanted, and decides from the members what to propose. `ask`: any member
//! brings a change to the leader. `carry_out`: the leader makes it; a change of voters is held
//! against the members that answer *now*. `wire`: what the two say to each other. What is half done
//! when a leader dies is finished by the next one (`duties`).
//!
//! # Invariants
//!
//! - No change leaves fewer living voters than a quorum; the last voter is never removed.
//! - A learner gets its vote only when it has what the leader has, and answers.
//! - A change starts from a membership that is uniform, that is the one it was checked against, and
//!   whose leader has committed in its own term. Two leaders' changes of one membership then have a
//!   set of voters in common, on which `read` and Raft rely.
//! - A node that leaves is retired: ids are never given again, and one that was removed stays out.

mod ask;
mod carry_out;
mod plan;
mod wire;

pub(crate) use carry_out::{LAG_MAX, PROBE};
pub(crate) use plan::{Change, Roster};
pub use plan::{ChangeError, Leaving};
