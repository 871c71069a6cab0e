//! Converts the store to the file format that etcd's tools restore from, and reads such files.
//!
//! Users must not be locked in. `etcdctl snapshot save` produces the same kind of file as it does
//! with etcd, a bbolt file with etcd's buckets, so `etcdutl snapshot restore` and a stock etcd can
//! take over from a backup.
//!
//! # Structure
//!
//! [`bolt`] handles pages, trees and checksums, and knows nothing about etcd. [`buckets`] defines
//! etcd's buckets and their encoding, and feeds them to the writer. [`database`] reads such a file,
//! and [`snapshot`] opens a backup of one, through its `encryption` and compression (`inflate`).
//! [`origin`] adds the cluster's identity for restores, and [`label`] reads that from the two ends
//! of a file.
//!
//! # Out of scope
//!
//! The gRPC stream that carries the file (`etcd`), and the snapshot stream between our own nodes
//! (`raft`).

pub mod bolt;
pub mod buckets;
pub mod database;
pub mod label;
pub mod origin;
pub mod snapshot;

pub(crate) mod blocks;
pub(crate) mod encryption;
mod inflate;
pub(crate) mod range_reader;
mod read_only;
