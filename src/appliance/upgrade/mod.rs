//! Upgrades the packages and K3s on all nodes, as a rollout.
//!
//! # Structure
//!
//! A command, or the `auto-upgrade` window (`schedule`), requests an
//! [`Upgrade`](crate::rollout::record::upgrade::Upgrade). [`begin`] prepares it with the checks
//! against each server's [`InstalledSoftware`], the backup, and the hold on the data format. In
//! each node's step, the root unit runs the `handler`, which uses [`apt`] or `k3s`. [`files`]
//! downloads a file from the server that it was uploaded to, and [`keys`] determines whose
//! signatures a node accepts. [`cluster_version`] keeps the K3s of new boards in step.
//!
//! # Invariants
//!
//! - No upgrade starts without a backup. A board that catches up later needs no second one.
//! - The data format is pinned from before the first package is installed until a package upgrade
//!   has succeeded.

pub mod apt;
pub mod begin;
pub mod cluster_version;
pub mod files;
mod handler;
mod hold;
mod installed;
pub(crate) mod k3s;
pub mod keys;
mod repositories;
mod schedule;
mod space;
mod start_version;
pub mod window;

#[cfg(test)]
mod released_tests;

pub use self::installed::InstalledSoftware;

pub use hold::release_format;
pub use schedule::UpgradeScheduler;
