//! Elections, failover, and what a leader does besides replicating.
//!
//! `leader_tasks` decides about learners and formats, and `lead` acts on it. `failover` elects at
//! once when the leader's process or host is gone. `check_quorum` silences a leader that no quorum
//! answers; [`quorum_loss`] tells which voters are missing. `vote_guard` protects entries that a
//! former leader lost from its card. `links` decides which links are broken although heartbeats
//! pass, and `link_check` acts on it.

pub mod quorum_loss;

pub(crate) mod check_quorum;
pub(crate) mod failover;
pub(crate) mod lead;
pub(crate) mod leader_tasks;
pub(crate) mod link_check;
pub(crate) mod links;
pub(crate) mod vote_guard;
