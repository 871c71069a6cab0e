//! How entries, votes and snapshots travel between nodes.
//!
//! `network` makes openraft's calls, and `answer` is their other end; `wire` has the messages and
//! `rpc_error` their failures. `pipeline` streams entries, `snapshot` whole states. `notice` leaves
//! out the messages that the next entries make needless.
//! `delivery` knows whether entries arrive.

pub(super) mod answer;
pub(super) mod delivery;
pub(super) mod network;
pub(super) mod notice;
pub(super) mod pipeline;
pub(super) mod rpc_error;
pub(super) mod snapshot;
pub(super) mod wire;
