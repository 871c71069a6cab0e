//! Keeps a reserve of memory out of the pods' reach. Runs as root in `k3s-server-memory.service`.
//!
//! When a board runs out of memory, Linux evicts the code of K3s and of the datastore again and
//! again before it kills anything. A limit on the cgroup of all pods confines that to the pods. The
//! limit follows the memory that the rest of the board uses; docs/internals/memory.md compares the
//! alternatives.
//!
//! # Structure
//!
//! Once a second, [`keeper`] reads the kernel's counters (`cgroup`), computes the limit
//! (`decision`), sets it, and publishes a [`report`] with the pods that the kernel has killed
//! (`kills`) and the pod that had grown most (`growth`). [`settings`] reads the size of the reserve
//! and the operator's kubelet settings.
//!
//! # Invariants
//!
//! - Only the kernel kills, and it chooses the victim.
//! - The limit is never lowered below what the pods need.
//! - The kubelet's configuration and the Node's allocatable memory stay as they are.
//! - A limit that the operator has set is never changed.

mod cgroup;
mod decision;
mod growth;
pub mod keeper;
mod kills;
pub mod report;
pub mod settings;

pub use cgroup::available_bytes;
