//! How entries, votes and snapshots travel between nodes.
//!
//! `network` makes openraft's calls, and `answer` is their other end; `wire` has the messages and
//! `rpc_error` their failures. `pipeline` streams entries, `snapshot` whole states. `notice` leaves
//! out the messages that the next entries make needless.
//! `delivery` knows whether entries arrive.

pub(crate) mod answer;
pub(crate) mod delivery;
pub(crate) mod network;
pub(crate) mod notice;
pub(crate) mod pipeline;
pub(crate) mod rpc_error;
pub(crate) mod snapshot;
pub(crate) mod wire;
