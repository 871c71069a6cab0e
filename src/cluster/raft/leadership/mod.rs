//! Elections, failover, and what a leader does besides replicating.
//!
//! `duties` decides about learners and formats, and `lead` acts on it. `failover` elects at once
//! when the leader's process or host is gone. `check_quorum` silences a leader that no quorum
//! answers; [`quorum_loss`] tells which voters are missing. `vote_guard` protects entries that a
//! former leader lost from its card.
//! `links` decides which links are broken although heartbeats pass, and `link_check` acts on it.

pub mod quorum_loss;

pub(super) mod check_quorum;
pub(super) mod duties;
pub(super) mod failover;
pub(super) mod lead;
pub(super) mod link_check;
pub(super) mod links;
pub(super) mod vote_guard;
