//! Turns the store into the file that etcd's own tools restore from, and reads such files back.
//!
//! An owner must not be locked in: `etcdctl snapshot save` against us yields what it yields against
//! etcd, a bbolt file with etcd's buckets, so `etcdutl snapshot restore` and a plain etcd can take
//! over from a backup.
//!
//! # Shape
//!
//! [`bolt`] knows pages, trees and checksums and nothing of etcd. [`buckets`] knows which buckets
//! etcd keeps and how their keys and values are spelled, and feeds them to the writer from
//! iterators. [`database`] reads such a file, and [`snapshot`] opens a backup of one, packed or
//! not. [`origin`] adds which cluster it was, for a restore, and [`label`] reads that from the
//! ends of a file.
//!
//! # Not here
//!
//! The gRPC stream that carries the file (`etcd`), and the logical stream between our own nodes
//! (`raft`).

pub mod bolt;
pub mod buckets;
pub mod database;
pub mod label;
pub mod origin;
pub mod snapshot;
