//! Detects and repairs damage to the state that containerd and the kubelet keep on a board.
//!
//! Both can rebuild that state from the cluster, but neither starts with a file that a power cut
//! has damaged. The repair is the operator's decision, because the board then needs its images
//! again.
//!
//! # Invariants
//!
//! - Damage is reported only if containerd or the kubelet has itself failed on it.
//! - A repair renames files and deletes none. It never enters the kubelet's `pods` directory, where
//!   the volumes are mounted.

mod damage;
mod directories;
pub mod quarantine;

pub use damage::{DamagedState, find_damage};
pub use directories::StateDirectories;
