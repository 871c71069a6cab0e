//! Speeds up Kubernetes' reaction to a board that has lost power or is shutting down.
//!
//! Kubernetes' own timeouts apply to every board that responds. When a board is confirmed down, the
//! servers act sooner: they take its pods out of their Services, release the leases of its
//! controllers, and delete the pods that can safely run elsewhere. docs/internals/decisions.md
//! explains why that is safe.
//!
//! # Structure
//!
//! [`NodeFailureController`] builds an observation every second, with reachability from `probe`.
//! `decision` turns it into actions on Nodes and leases, `pods` selects the pods to delete, and
//! `writes` proposes the changes. `readability` detects objects that cannot be decoded.
//!
//! # Invariants
//!
//! - Nothing is marked or deleted on a board that responds to any server on any probed port or
//!   address, unless the board has announced a shutdown.
//! - A lease is released only if its holder has exited, or together with a fence for its board.
//! - Nothing is written if the lease that the decision depends on was renewed in the meantime.
//! - A Node's conditions are never changed, so tolerations expire at the same time as without
//!   k3s-server.
//! - A mark is removed when the kubelet next renews its lease.

mod controller;
mod decision;
mod pods;
mod probe;
mod readability;
mod writes;

#[cfg(test)]
mod released_tests;

pub use controller::{NodeFailureController, NodeSeen, NodesSeen};
pub(crate) use pods::{CLAIMS_MAX, ObjectLookup};
pub use readability::UnreadableObjects;
