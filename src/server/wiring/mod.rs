//! Implements the traits by which one module asks for the work of others, with the parts of a
//! running node: one trait to a file.

pub(super) mod defragment;
pub(super) mod dispatch;
pub(super) mod follow;
pub(super) mod health;
pub(super) mod leases;
pub(super) mod membership;
pub(super) mod metrics;
