//! Handles a server whose data can no longer be used in the cluster.
//!
//! # Detection
//!
//! [`damaged`] acts on damage found at a start, and [`resync`] on damage found later.
//! [`stale_image`] detects an old image of the card, [`removal`] that the cluster has removed this
//! node, [`named_server`] a copied card, and [`split`] a split brain. [`restored`] resyncs from a
//! restored server. [`configured_server`] finds out how the server in the configuration relates to
//! this one, and [`former_cluster`] lets a first server with a new card find its previous cluster.
//!
//! # Actions
//!
//! [`quarantine`] moves a node's log and state out of use, and [`rejoin`] gives the node a new id.
//! [`depart`] leaves the cluster for another one, which [`command`] requests. [`reset_flag`] keeps
//! `cluster-reset` from running twice. [`ending`] describes what the process does next.
//!
//! # Quarantined data
//!
//! [`aside`] lists the quarantine directories, and [`diverged_writes`] finds the writes that only
//! one of them holds.
//!
//! # Invariants
//!
//! - Data is quarantined, not deleted.
//! - Every step can be repeated: the next start finishes or undoes what a crash has interrupted.

pub mod aside;
pub mod command;
pub mod configured_server;
pub mod damaged;
pub mod depart;
pub mod diverged_writes;
pub mod ending;
pub mod former_cluster;
pub mod named_server;
pub mod quarantine;
pub mod rejoin;
pub mod removal;
pub mod reset_flag;
pub mod restored;
pub mod resync;
pub mod split;
pub mod stale_image;
