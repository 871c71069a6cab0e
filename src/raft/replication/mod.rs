//! The exchange of entries, votes and snapshots between nodes.
//!
//! - `network` sends openraft's requests, and `handler` handles them on the receiving node.
//! - `wire` encodes the messages, and `rpc_error` converts the errors.
//! - `pipeline` streams entries, and `snapshot` streams the whole state.
//! - `notice` omits commit notices that the next entries make redundant.
//! - `delivery` tracks whether entries arrive.
//! - `check_quorum` suspends the heartbeats of a leader that has lost its quorum.

pub(crate) mod check_quorum;
pub(crate) mod delivery;
pub(crate) mod handler;
pub(crate) mod network;
pub(crate) mod notice;
pub(crate) mod pipeline;
pub(crate) mod rpc_error;
pub(crate) mod snapshot;
pub(crate) mod wire;
