//! Elections, failover, and the leader's work other than replication.
//!
//! - `leader_tasks` decides about learners, leadership transfers and data formats, and `lead`
//!   performs those tasks.
//! - `failover` starts an election as soon as the leader's process or host is gone.
//! - [`quorum_loss`] reports which voters are missing.
//! - `vote_guard` protects entries that a former leader's card has lost.
//! - `links` decides which links are broken although heartbeats get through, and `link_check` acts
//!   on that decision.

pub mod quorum_loss;

pub(crate) mod failover;
pub(crate) mod lead;
pub(crate) mod leader_tasks;
pub(crate) mod link_check;
pub(crate) mod links;
pub(crate) mod vote_guard;
