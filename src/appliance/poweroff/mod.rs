//! Powers the whole cluster off: first the apps, then the workers, then the servers.
//!
//! # Structure
//!
//! The [`command`] writes a request that names the current boot of every board. The daemons pass it
//! on in their reports ([`relay`] on a server), which need no quorum. On each board, the [`runner`]
//! carries it out as root. `boards::poweroff_request` has the request and its decisions, and
//! `boards::poweroff_files` the files between these processes.
//!
//! # Invariants
//!
//! - A request starts only in a file that root owns, and travels only between authenticated boards.
//!   No client of the datastore can make one.
//! - A request is never stored on a card or in the datastore, and root accepts it only if it names
//!   the board's current boot. It therefore cannot affect a board after its next boot.
//! - A board that has accepted a request powers off by the deadline, even if it loses contact with
//!   all other boards or its own daemon, and even if dpkg has not finished.

pub mod command;
mod dpkg_lock;
pub mod relay;
pub mod runner;
