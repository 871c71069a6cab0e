//! The features that let the cluster run unattended: reports, the cluster address, node failure
//! handling, rollouts, conditions and notifications.
//!
//! Each group of modules below builds on the earlier ones; see docs/internals/architecture.md.

pub mod boards;
pub mod doctor;

pub mod feature_client;
pub mod k3s_history;
pub mod k3s_version;

pub mod cluster_address;
pub mod rollout;

pub mod workers;

pub mod node_failure;

pub mod conditions;
pub mod poweroff;

pub mod notify;
pub mod reconfigure;
pub mod status_page;
pub mod upgrade;

#[cfg(test)]
mod released_tests;
#[cfg(test)]
mod simulation_tests;
