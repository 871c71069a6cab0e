//! Keeps the objects that were deleted, as they were before their deletion began.
//!
//! # Structure
//!
//! | job | decisions | I/O |
//! |---|---|---|
//! | the keys and their values | `format` | |
//! | finding deleted objects in the history | `backlog` | `history` |
//! | which deletion an object belongs to, and how much is kept of it | `assignment` | |
//! | which deletions belong to one app | `groups` | |
//! | which deletions are erased | `retention` | |
//! | what a server writes next | `steps`, `write_limit` | [`recorder`] |
//! | access from a command | | [`client`] |
//!
//! # Invariants
//!
//! - No request of Kubernetes waits for a record. The recorder reads the history afterwards.
//! - One transaction writes records and moves the cursor past their deletions, so each deletion is
//!   recorded once, whichever server does it.
//! - Every write fits into a client's request. An object that cannot is named in the journal, and
//!   the work goes on.
//! - A record has the bytes that Kubernetes stored, so an encrypted Secret stays encrypted.
//! - A deletion is erased as a whole, and one that lacks an object says so.

mod assignment;
mod backlog;
pub mod client;
pub(super) mod format;
pub(super) mod groups;
mod history;
pub mod recorder;
mod retention;
mod steps;
mod write_limit;

#[cfg(test)]
mod tests;
