//! The startup sequence of a node, from binding its ports to recording the start in the cluster.
//!
//! [`before_raft`] runs the steps that precede Raft. Among them, [`bootstrap_or_join`] establishes
//! the node's identity, and [`peer_links`] confirms its state with the other members.
//! [`admission`] has the steps that need a running Raft node, and [`ready`] is the last of them.
//! [`early_flags_check`] rejects mismatched flags before anything is written, [`bootstrap_checks`]
//! guards the creation of a new cluster, and [`missing_peers`] reports which peers the server is
//! waiting for.

pub(super) mod admission;
pub(super) mod before_raft;
pub(super) mod early_flags_check;
pub(super) mod ready;

mod bootstrap_checks;
mod bootstrap_or_join;
mod join_addresses;
mod listed_servers;
mod member;
mod missing_peers;
mod peer_links;
mod renamed_copy;
