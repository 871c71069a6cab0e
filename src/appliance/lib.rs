//! What surrounds a node on its board: data directory, backups, import, K3s, D-Bus and telemetry.
//!
//! The groups of modules below build on each other in this order; see docs/architecture.md.

pub mod data_dir;
pub mod dbus;
pub mod etcd_file;
pub mod supply;
pub mod telemetry;

pub mod boards;

pub mod cluster_address;
pub mod healing;
pub mod k3s;

pub mod failover;
pub mod import;
pub mod nodes;

pub mod backup;
pub mod doctor;
pub mod installer;

pub mod upgrade_plan;

pub mod restore;
pub mod rollout;

pub mod conditions;

pub mod notify;
pub mod reconfigure;
pub mod status_page;
pub mod upgrade;
