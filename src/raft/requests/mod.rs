//! Writes and linearizable reads through any member.
//!
//! `forward` sends a command to the leader. `relay` is the follower's end of the stream that
//! carries commands, `relayed` is the leader's end, and `outcome` encodes the results.
//! `backpressure` delays commands for the leader's card. `read` confirms the index at which a read
//! is linearizable.

mod backpressure;
pub(crate) mod forward;
pub(crate) mod outcome;
pub(crate) mod read;
pub(crate) mod relay;
pub(crate) mod relayed;
