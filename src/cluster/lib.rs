//! Connects servers into a cluster: peer connections, certificates, tokens and joining.
//!
//! Each group of modules below builds on the earlier ones; see docs/internals/architecture.md.

pub mod access;
pub mod identity;
pub mod known_resets;
pub mod pki;

pub mod client;
pub mod listen;

pub mod peers;
pub mod split_brain;
pub mod status;
pub mod token;

pub mod start_check;

pub mod join;
