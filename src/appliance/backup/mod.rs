//! Backups of a running server: made on a schedule or on request, listed, copied, removed.
//!
//! One server of the cluster makes the scheduled ones: the leader, whose card is the one that a
//! quorum can do without. Another one that leads at the next time goes on from what they all
//! have. Nothing about backups is replicated: their names say everything ([`retention`]).
//!
//! # Shape
//!
//! [`BackupService`] does what it is asked for; `schedule` decides when a backup is due and which
//! server makes it, `copies` which one copies it. [`source`] lays the store out as etcd's file,
//! `write` brings it to the card, packed by [`archive`], and `upload` to [`s3`].

pub mod archive;
pub mod retention;
pub mod s3;
pub mod source;

mod copies;
mod schedule;
mod service;
mod upload;
mod write;

pub use schedule::run;
pub use service::{BackupService, directory};
pub use upload::{fetch, run as run_upload};
