//! Writes and linearizable reads through any member.
//!
//! `forward` sends a command to the leader that `locator` chooses. `relay` is the follower's end of
//! the stream that carries commands, `relayed` is the leader's end, and `outcome` encodes the
//! results. `lost_response` finds the result without the leader's response, for which the leader
//! keeps a `stream_order`. `backpressure` delays commands for the leader's card. `read` confirms
//! the index at which a read is linearizable. `leader_call` sends any other request to the leader.

mod backpressure;
pub(crate) mod forward;
mod leader_call;
pub(crate) mod locator;
mod lost_response;
pub(crate) mod outcome;
pub(crate) mod read;
pub(crate) mod relay;
pub(crate) mod relayed;
pub(crate) mod stream_order;
