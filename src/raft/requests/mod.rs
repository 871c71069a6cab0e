//! Writes and linearizable reads through any member.
//!
//! `forward` takes a command to the leader: `relay` is the follower's end of the stream, `relayed`
//! the leader's, and `outcome` what comes back. `read` confirms the index at which to read.

pub(crate) mod forward;
pub(crate) mod outcome;
pub(crate) mod read;
pub(crate) mod relay;
pub(crate) mod relayed;
