//! Manages a server's data: its directory, repairs, imports, backups and restores.
//!
//! The groups of modules below build on each other in this order; see docs/internals/architecture.md.

pub mod data_dir;
pub mod etcd_file;

pub mod conversion;
pub mod recovery;

pub mod import;

pub mod backup;

pub mod restore;
