//! How a start becomes a node that takes part: from the ports to the cluster's record of it.
//!
//! [`bootstrap_or_join`] finds out this node's identity and proves it to the others; [`admission`] takes the steps
//! that need a running node; [`ready`] is the last of them. [`early`] refuses before anything is
//! touched, [`bootstrap_checks`] has what stands before a new cluster, and [`missing_peers`] says for which peers
//! a server waits.

pub(super) mod admission;
pub(super) mod bootstrap_or_join;
pub(super) mod ready;

mod bootstrap_checks;
mod early;
mod member;
mod missing_peers;
