//! Handles a server whose data can no longer be used in the cluster.
//!
//! # Detection
//!
//! [`damaged`] acts on damage found at a start, and [`resync`] on damage found later.
//! [`stale_image`] detects an old image of the card, [`removal`] that the cluster has removed this
//! node, [`copied_card`] a copied card, and [`split_brain`] a split brain. [`restored`] resyncs
//! from a restored server. [`configured_server`] finds out how the server in the configuration
//! relates to this one, and [`former_cluster`] lets a first server with a new card find its
//! previous cluster.
//!
//! # Actions
//!
//! [`quarantine`] moves a node's log and state out of use, and [`rejoin`] gives the node a new id.
//! [`leave_cluster`] leaves the cluster for another one, which [`join_command`] requests.
//! [`reset_flag`] keeps `cluster-reset` from running twice. [`instance_end`] describes what the
//! process does next.
//!
//! # Quarantined data
//!
//! [`quarantined`] lists the quarantine directories, and [`diverged_writes`] finds the writes that
//! only one of them holds. [`inventory`] describes where their data ends, and [`last_write`] when
//! it was written. `replayed` reads such data through `copy_on_write`, without changing it.
//!
//! # Invariants
//!
//! - Data is quarantined, not deleted.
//! - Every step can be repeated: the next start finishes or undoes what a crash has interrupted.

pub mod configured_server;
pub mod copied_card;
mod copy_on_write;
pub mod damaged;
pub mod diverged_writes;
pub mod former_cluster;
pub mod instance_end;
pub mod inventory;
pub mod join_command;
pub mod last_write;
pub mod leave_cluster;
pub mod listed_cluster;
pub mod quarantine;
pub mod quarantined;
pub mod rejoin;
pub mod removal;
pub(crate) mod replayed;
pub mod reset_flag;
pub mod restored;
pub mod resync;
pub mod split_brain;
pub mod stale_image;
