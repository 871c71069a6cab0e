//! An etcd-compatible, Raft-replicated datastore for highly available K3s on SD cards.
//!
//! This package assembles the layers in the folders beside it into a program. It passes their
//! modules on, so that tests, benchmarks and fuzz targets need one dependency. Start reading at
//! docs/internals/architecture.md.

pub use k3s_server_api::*;
pub use k3s_server_appliance::*;
pub use k3s_server_base::*;
pub use k3s_server_cluster::*;
pub use k3s_server_data::*;
pub use k3s_server_host::*;
pub use k3s_server_k3s as k3s;
pub use k3s_server_raft as raft;
pub use k3s_server_settings::*;
pub use k3s_server_store::*;
pub use k3s_server_undelete as undelete;
pub use k3s_server_volumes as volumes;

pub mod features;

pub mod server;

pub mod cli;
