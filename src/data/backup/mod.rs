//! Backups of a running server: made on a schedule or on request, listed, copied, deleted.
//!
//! The leader makes the scheduled ones, because a quorum can do without its card. Nothing about
//! backups is replicated: each file says which cluster has made it, and in which order.
//!
//! # Invariants
//!
//! - A file is deleted only if it has this cluster's id in it, or if this server has noted it as
//!   a copy of its own making. The journal has a line for each, with the reason.
//! - No file and no object is overwritten.
//!
//! # Shape
//!
//! | | decides | does |
//! |---|---|---|
//! | what a file is | `name`, `catalog` | `directory`, `ledger` |
//! | making one | `retention` | `service`, [`source`], `write`, `archive` |
//! | on other servers | `copies` | `peers` |
//! | in S3 | `retention` | `upload`, [`s3`] |
//!
//! `schedule` and `requests` call these: by the clock, and for `etcd-snapshot`.

pub mod s3;
pub mod source;

mod archive;
mod catalog;
mod copies;
mod directory;
mod ledger;
mod name;
mod peers;
mod requests;
mod retention;
mod schedule;
mod service;
mod upload;
mod write;

pub use directory::directory;
pub use schedule::run;
pub use service::BackupService;
pub use upload::{fetch, run as run_upload};

/// A large backup on a slow card, or through a slow line, takes less.
const ROUND_MAX: std::time::Duration = std::time::Duration::from_hours(2);
