//! A node's data directory: it is opened, checked, inspected and repaired here, and nowhere else.
//!
//! # Shape
//!
//! - `open`: the one order in which the files of [`k3s_server_base::layout`] are opened.
//!   `consistency`: whether log, state and identity belong together. `tuning`: what follows from
//!   the medium.
//! - `start_over`: when a lone node may start a damaged log over. `repair`: the command for what a
//!   start refuses.
//! - `scrub`: finds damage before its data is needed. `stamp`: when it was last checked.
//! - `inspect`: `wal verify`, `wal dump` and what `check` reads.
//!
//! # Not here
//!
//! The formats of log and state (`wal`, `mvcc`), and the node that runs on them (`server`).

mod consistency;
mod inspect;
mod open;
mod repair;
pub mod scrub;
pub mod served;
pub(crate) mod stamp;
mod start_over;
mod tuning;

pub use inspect::{ToolError, dump, recorded_flags, verify};
pub use open::{DataDir, DataDirError, DataDirLock, LockedDataDir};
pub use repair::{RepairError, repair};
pub use start_over::NoStartOver;
pub use tuning::{DetectedMedium, Tuning, medium_of, tuning};
