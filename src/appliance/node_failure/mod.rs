//! Tells Kubernetes what the datastore knows: which board is off, which shuts down, and which only
//! waits for a card.
//!
//! Kubernetes' own times hold for every board that answers. For one that is found off the servers
//! act sooner: they take its pods out of their Services, release the leases of its controllers, and
//! delete the pods that will run elsewhere. docs/decisions.md has the argument why that is safe.
//!
//! # Shape
//!
//! `decision` decides about boards and leases from one look a second, and `pods` about single pods.
//! `probe` finds out whether a board is there. [`NodeFailureController`] looks, and `writes` proposes what
//! was decided.
//!
//! # Invariants
//!
//! - Nothing is marked or deleted on a board that answers any server, unless it says that it shuts
//!   down.
//! - A lease is released only if its holder has ended, or together with a fence for its board.
//! - Nothing is written if the lease that the decision rests on was renewed meanwhile.
//! - A Node's conditions are Kubernetes' own, so its tolerations run out when they would anyway.
//! - A mark ends with the kubelet's next report.

mod controller;
mod decision;
mod pods;
mod probe;
mod writes;

pub use controller::{NodeFailureController, NodeSeen, NodesSeen};
