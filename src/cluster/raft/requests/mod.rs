//! Writes and linearizable reads through any member.
//!
//! `forward` takes a command to the leader: `relay` is the follower's end of the stream, `relayed`
//! the leader's, and `outcome` what comes back. `read` confirms the index at which to read.

pub(super) mod forward;
pub(super) mod outcome;
pub(super) mod read;
pub(super) mod relay;
pub(super) mod relayed;
