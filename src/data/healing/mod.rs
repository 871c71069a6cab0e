//! Decides that this server's data can no longer take part, and has the server start again
//! without it.
//!
//! [`damaged`] acts on damage found at a start, [`resync`] on damage found later. [`stale_image`]
//! notices an old image of the card, [`removal`] that the cluster has removed this node,
//! [`named_server`] a copied card, [`split`] two sides of a reset that both run. [`restored`]
//! follows a restore on another server. [`rejoin`] gives the node a new id, and [`ending`] says
//! what the process does next.

pub mod damaged;
pub mod ending;
pub mod named_server;
pub mod rejoin;
pub mod removal;
pub mod restored;
pub mod resync;
pub mod split;
pub mod stale_image;
