//! Tells Kubernetes what the datastore knows: which board is gone, and which only waits for a card.
//!
//! K3s runs with times that outlast a pause of the cards
//! ([`k3s_server_platform::k3s::handover::lease_policy`]). Left alone it would need a minute to
//! miss a board. So the servers mark a lost board's Node and pods as not ready, and release the
//! leases of its controllers. docs/decisions.md has the argument why that is safe.
//!
//! # Shape
//!
//! `verdict` decides from one look a second. `edits` reads and changes Kubernetes' objects as they
//! are stored. [`NodeLifecycle`] looks, and proposes what was decided.
//!
//! # Invariants
//!
//! - A lease is released only if its holder has ended, or together with a fence for its board.
//! - Nothing is written if the lease that the decision rests on was renewed meanwhile.
//! - Nothing is deleted: Kubernetes evicts, by the pods' tolerations. A kubelet that is there
//!   corrects every mark.
//! - Without all of this Kubernetes comes to the same end, only later.

mod duty;
mod edits;
mod verdict;

pub use duty::NodeLifecycle;
