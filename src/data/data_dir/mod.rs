//! Opens, checks, inspects and repairs a node's data directory. No other module does.
//!
//! # Structure
//!
//! - `open` opens the files of [`k3s_server_base::layout`] in a crash-safe order. `consistency`
//!   checks that the log, state and identity belong together. `tuning` derives timings from the
//!   storage medium.
//! - `start_over` decides when a single voter may replace a damaged log. `repair` is the command
//!   for the cases that startup rejects.
//! - `scrub` finds damage before the data is needed. `stamp` stores when that was last done.
//! - `replaced` detects that the directory of a running server was moved.
//! - `inspect` implements `wal verify`, `wal dump` and the reads of `check`.
//!
//! # Out of scope
//!
//! The formats of the log and the state (`wal`, `mvcc`), and the node that runs on them (`server`).

mod consistency;
pub mod damage_record;
mod inspect;
mod open;
mod repair;
pub mod replaced;
pub mod scrub;
pub(crate) mod stamp;
mod start_over;
mod tuning;

pub use inspect::{ToolError, dump, recorded_flags, stored_data, verify};
pub(crate) use open::READ_ONLY_REMEDY;
pub use open::{DataDir, DataDirError, DataDirLock, LockedDataDir};
pub use repair::{RepairError, repair};
pub use start_over::NoStartOver;
pub use tuning::{BatchTuning, DetectedMedium, medium_of, tuning};
