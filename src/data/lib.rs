//! Manages a server's data: its directory, repairs, imports, backups and restores.
//!
//! Each group of modules below builds on the earlier ones; see docs/internals/architecture.md.

pub mod data_dir;
pub mod etcd_file;

pub mod conversion;
pub mod recovery;

pub mod import;

pub mod backup;

pub mod essential_files;

pub mod restore;
