//! Before a node takes part, asks its peers whether its data is as new as they remember (the
//! *hello*); and answers that question for them.
//!
//! # Shape
//!
//! - [`decision`]: what the answers mean. Pure.
//! - [`requester`]: gathers answers until there is a verdict.
//! - [`history`]: whose data is older, by which nodes each has heard of. Pure.
//! - [`sides`]: on which side of a reset or restore another node is. Pure.
//! - [`splits`]: the other sides that this node hears.
//! - [`find`]: asks for members that have moved.
//! - [`running_check`]: asks on behalf of a node that runs.
//! - [`peer_records`]: what this node remembers of the others. [`recorder`] fills it from what they promise.
//! - [`responder`]: answers, from the card, also while this node is asking itself: a whole cluster
//!   that lost power comes back in any order.
//!
//! # Not here
//!
//! What follows from a verdict: `quarantine` for a node that has forgotten, the assembly for the
//! rest.

pub mod decision;
pub mod discovery_request;
pub mod find;
pub mod history;
pub mod lost_quorum;
pub mod peer_records;
pub mod recorder;
pub mod requester;
pub mod responder;
pub mod running_check;
pub mod sides;
pub mod splits;

mod standpoint;
mod successor;
mod wire;

#[cfg(test)]
mod tests;

pub use decision::{LocalState, LostState, Restored, StartupDecision};
pub use find::Finder;
pub use history::Voters;
pub use peer_records::{LackOfSpace, PeerRecords};
pub use recorder::RecordingTransport;
pub use requester::{StartupCheck, StartupCheckParts};
pub use responder::CheckResponder;
pub use running_check::{DataProblem, OutdatedData, RunningCheck};
pub use wire::{log_id, members, others, wire_log_id};
