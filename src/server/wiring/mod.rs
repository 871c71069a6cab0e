//! Implements the traits through which modules call each other, using the components of a running
//! node. Each file implements one trait.

pub(super) mod applied_entries;
pub(super) mod defragment;
pub(super) mod dispatch;
pub(super) mod health;
pub(super) mod leases;
pub(super) mod membership;
pub(super) mod metrics;
