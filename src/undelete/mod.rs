//! Brings the deleted objects of one namespace back from a backup, with the data of their claims.
//!
//! # Structure
//!
//! | job | decisions | I/O |
//! |---|---|---|
//! | what a backup has | `contents` | [`backups`] |
//! | which objects come back, and in which order | `plan` | `cluster`, [`search`] |
//! | which data each claim gets | `claims` | `cluster`, [`search`] |
//! | the preview | [`preview`] | |
//! | creating the objects, and the result | `edits` | [`run`], `outcome` |
//!
//! # Invariants
//!
//! - Every object is created through the API server. The only existing objects that are changed are
//!   those that this command has created, and a retained volume of a missing claim.
//! - A claim is created only after its volume has its data, and a workload only after all claims.
//!   So no pod can start early, even if its controller was never deleted.
//! - No progress is stored, because the cluster shows it. The field manager `contents::MANAGER`
//!   marks an object that lacks its owners, and a volume that lacks its data.
//! - Memory holds the names of the namespace's objects, but only a bounded part of their content.
//!   That content goes nowhere except to the API server.

pub mod backups;
mod claims;
mod cluster;
mod contents;
mod edits;
mod error;
mod outcome;
mod plan;
pub mod preview;
pub mod run;
pub mod search;

pub use cluster::Cluster;
pub use contents::Scope;
pub use error::UndeleteError;
pub use outcome::describe_pods;

#[cfg(test)]
mod tests;
