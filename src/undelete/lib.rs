//! Brings a deleted app back as it was, with the data of its claims. The objects come from the
//! [`records`] of deletions, or from a backup that the operator names.
//!
//! # Structure
//!
//! | job | decisions | I/O |
//! |---|---|---|
//! | keeping what is deleted | `kinds` | [`records`] |
//! | what the records or a backup have | `contents` | `deletions`, [`backups`], `keys` |
//! | which deletion or backup is taken | | `sources`, `choice`, `terminating` |
//! | which objects come back, and in which order | `plan` | `cluster`, `releases`, [`search`] |
//! | which data each claim gets | `claims` | `cluster`, [`search`] |
//! | which existing objects differ | | `differences` |
//! | the preview | `undeletion`, [`preview`] | |
//! | creating and replacing the objects | `edits`, `pausing`, `failures` | [`run`], `charts`, `custom`, `replace` |
//! | the result | | `outcome`, `pods` |
//! | the command without a namespace, and `--forget` | `copies` | [`listing`], [`forget`] |
//!
//! # Invariants
//!
//! - The API server validates and admits every object. Without `--replace`, the only existing
//!   objects that are changed are those that did not exist at the preview, and a retained volume of
//!   a missing claim.
//! - A claim is created only after its volume has its data, and a workload only after all claims.
//!   So no pod can start early, even if its controller was never deleted.
//! - A HelmChart or HelmRelease is paused from its creation on, so that no controller upgrades or
//!   reinstalls the app.
//! - No progress is stored, because the cluster shows it. The field manager `contents::MANAGER`
//!   marks an object that lacks its owners, and a volume that lacks its data.
//! - Memory holds the names of the namespace's objects, but only a bounded part of their content.
//!   That content goes nowhere except to the API server and the datastore.

mod copies;
mod error;
mod keys;
mod kinds;
mod pausing;

mod claims;
pub mod records;

mod contents;

pub mod backups;
mod deletions;
mod edits;
mod plan;

mod cluster;
mod failures;

mod custom;
mod differences;
mod pods;
mod releases;

mod undeletion;

mod charts;
pub mod preview;
mod sources;

mod choice;
pub mod forget;
pub mod listing;
mod outcome;
mod terminating;

mod replace;
pub mod search;

pub mod run;

pub use cluster::Cluster;
pub use contents::Scope;
pub use error::UndeleteError;
pub use keys::EncryptionKeys;
pub use undeletion::{Request, SourceChoice, Undeletion};

#[cfg(test)]
mod released_tests;
#[cfg(test)]
mod tests;
