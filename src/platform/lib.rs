//! What a server has to do with its board: K3s, Kubernetes' Nodes, systemd, D-Bus and the journal.
//!
//! The groups of modules below build on each other in this order; see docs/architecture.md.

pub mod dbus;
pub mod requests;
pub mod supply;
pub mod systemctl;
pub mod telemetry;
pub mod web;

pub mod k3s;

pub mod doctor;
pub mod installer;
pub mod inventory;
pub mod nodes;
