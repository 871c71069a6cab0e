//! Before a node takes part, asks its peers whether its data is as new as they remember (the
//! *hello*); and answers that question for them.
//!
//! # Shape
//!
//! - [`verdict`]: what the answers mean. Pure.
//! - [`ask`]: gathers answers until there is a verdict.
//! - [`history`]: whose data is older, by which nodes each has heard of. Pure.
//! - [`sides`]: on which side of a reset or restore another node is. Pure.
//! - [`splits`]: the other sides that this node hears.
//! - [`find`]: asks for members that have moved.
//! - [`inquire`]: asks on behalf of a node that runs.
//! - [`book`]: what this node remembers of the others. [`witness`] fills it from what they promise.
//! - [`answer`]: answers, from the card, also while this node is asking itself: a whole cluster
//!   that lost power comes back in any order.
//!
//! # Not here
//!
//! What follows from a verdict: `quarantine` for a node that has forgotten, the assembly for the
//! rest.

pub mod answer;
pub mod ask;
pub mod book;
pub mod find;
pub mod history;
pub mod inquire;
pub mod lost_quorum;
pub mod seeker;
pub mod sides;
pub mod splits;
pub mod verdict;
pub mod witness;

mod standpoint;
mod successor;
mod wire;

#[cfg(test)]
mod tests;

pub use answer::CheckResponder;
pub use ask::{StartupCheck, StartupCheckParts};
pub use book::{LackOfSpace, PeerRecords};
pub use find::Finder;
pub use history::Voters;
pub use inquire::{DataProblem, OutdatedData, RunningCheck};
pub use verdict::{LocalState, LostState, Restored, StartupDecision};
pub use wire::{log_id, members, others, wire_log_id};
pub use witness::RecordingTransport;
