//! Checks with the peers that a node's data is as new as they remember, and responds to their
//! checks. The request is called `Hello` on the wire.
//!
//! # Decisions, without I/O
//!
//! - [`decision`] decides whether a starting node may take part.
//! - [`history`] decides whose data is older, from the nodes that each side knows.
//! - [`lost_quorum`] detects that too many servers have lost data to elect a leader.
//!
//! # Requests and responses
//!
//! - [`requester`] runs the check of a starting node, and [`running_check`] that of a running one.
//! - [`responder`] responds from the log and the state, so that a whole cluster can start in any
//!   order.
//! - [`find`] sends single requests, such as the search for members with new addresses.
//! - `command_proof` authenticates the commands that send orders.
//!
//! # Records
//!
//! - [`peer_records`] holds what this node remembers of its peers, and [`recorder`] fills it.
//!
//! The package `data` acts on the decisions, in its module `recovery`.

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

mod command_proof;
mod successor;
mod wire;

#[cfg(test)]
mod tests;

pub use command_proof::CommandCredentials;
pub use decision::{LocalState, LostState, Restored, StartupDecision};
pub use find::{OrderResult, Presence, ProbeClient};
pub use history::Voters;
pub use peer_records::{LackOfSpace, PeerRecords};
pub use recorder::RecordingTransport;
pub use requester::{StartupCheck, StartupCheckParts};
pub use responder::CheckResponder;
pub use running_check::{DataProblem, OutdatedData, RunningCheck};
pub use wire::{log_id, members, others, wire_log_id};
