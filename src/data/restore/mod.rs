//! Restores a backup: this server goes on alone with the data of another time.
//!
//! # Shape
//!
//! `backup` finds the file, reads all of it and finds its token. `here` reads what this server has,
//! `others` asks the servers that answer. [`former`] gathers from all three what the restored data
//! must remember, `cluster` decides whose authority goes on, and `run` puts these steps in order;
//! `replace_files` replaces the files. [`unit`] stops and starts the service for
//! `k3s-server restore`. `from_quarantine` makes a backup of data that was set aside, and [`resolve_split`]
//! ends a split.
//!
//! # Invariants
//!
//! - A restore that is refused, or fails before the new state is whole, leaves the data directory
//!   as it was. On a new card it leaves none.
//! - The restored data has every reset and every former member on record that this server, the
//!   backup or a server that answers knows of. So no server with older data can displace it.
//! - The revision goes on far above everything that the replaced data can have reached, and what
//!   was before counts as compacted: caches and watches begin anew.

mod backup;
mod cluster;
mod error;
pub mod former;
mod from_quarantine;
mod here;
mod others;
pub mod replace_files;
pub mod resolve_split;
mod run;
pub mod unit;

#[cfg(test)]
mod tests;

pub use backup::{RestoreRequest, verify};
pub use error::RestoreError;
pub use run::{Reach, as_reset, preview, replace};
