//! What becomes of a server's data when it can no longer take part with it.
//!
//! [`quarantine`] sets aside a node that has forgotten a promise, and [`diverged_writes`] lists
//! what only its data had. [`configured_server`] tells how the server in the configuration relates
//! to this one; [`depart`] leaves the cluster for that one's, which [`command`] asks for.
//! [`former_cluster`] lets a first server with a new card find the cluster that it had.
//! [`reset_flag`] keeps `cluster-reset` from running twice, and [`known_resets`] has the resets
//! that the data has gone through.
//!
//! # Invariants
//!
//! - Data is set aside, not deleted.
//! - Every step may be repeated: the next start finishes or undoes what a crash interrupts.

pub mod command;
pub mod configured_server;
pub mod depart;
pub mod diverged_writes;
pub mod former_cluster;
pub mod known_resets;
pub mod quarantine;
pub mod reset_flag;
