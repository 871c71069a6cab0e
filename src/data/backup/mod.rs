//! Creates, lists, copies and deletes the backups of a running server, on a schedule or on request.
//!
//! The leader creates the scheduled backups, because a quorum can commit writes without its card.
//! No backup metadata is replicated: each file records which cluster made it and its position in
//! the sequence.
//!
//! # Invariants
//!
//! - A file is deleted only if it contains this cluster's id, or if this server recorded it as a
//!   copy that it made. Each deletion is logged with its reason.
//! - Only the rule in [`continuity`] and the operator's commands create a `retention::Deletable`.
//! - No file or S3 object is ever overwritten.
//! - A directory or bucket that fails or hangs affects only its own backups.
//!
//! # Structure
//!
//! | | decisions | I/O |
//! |---|---|---|
//! | identifying files | `name`, `catalog` | `directory`, `target_disk`, `copy_list`, [`lost_cluster`] |
//! | creating a backup | `retention` | `service`, [`source`], `write`, `archive` |
//! | deleting | `retention`, [`continuity`] | `catalog`, [`places`] |
//! | showing this server's files | | `own_files`, `own_files_check`, `without_node` |
//! | copies on other servers | `copies` | `peers` |
//! | S3 | `retention` | `upload`, `bucket`, [`s3`] |
//!
//! `schedule` calls these modules on a timer, and `requests` calls them for `etcd-snapshot`.

pub mod continuity;
pub mod lost_cluster;
pub mod on_server;
pub mod places;
pub mod s3;
pub mod source;

mod archive;
#[cfg(test)]
mod archive_tests;
mod bucket;
mod catalog;
mod copies;
mod copy_list;
mod directory;
mod name;
mod own_files;
mod own_files_check;
mod peers;
mod requests;
mod retention;
#[cfg(test)]
mod retention_tests;
mod schedule;
mod service;
mod target_disk;
mod upload;
mod without_node;
mod write;

pub use bucket::{fetch, open_in_bucket, open_remote};
pub use directory::directory;
pub use own_files::{BackupListing, last_listing, newest_own};
pub use own_files_check::run as run_own_files_check;
pub use schedule::run;
pub use service::BackupService;
pub use upload::run as run_upload;
pub use without_node::OfflineDirectory;

/// The time after which a backup iteration counts as stuck. Even a large backup on a slow card or
/// link takes less.
const ITERATION_MAX: std::time::Duration = std::time::Duration::from_hours(2);
