//! What one module asks of the others, answered with the parts of a running node: one trait or
//! question a file.

pub(super) mod defragment;
pub(super) mod dispatch;
pub(super) mod follow;
pub(super) mod health;
pub(super) mod leases;
pub(super) mod membership;
pub(super) mod metrics;
