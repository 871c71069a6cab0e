//! Checks that this board's file systems can be written, and that K3s can load its local state.
//!
//! The checks run as root in `k3s-server-probe.service`. The daemon's sandbox is read-only, and a
//! thread that waits for a hung file system cannot be killed, so it would block a restart of the
//! daemon.
//!
//! # Structure
//!
//! The daemon names the directories, and reads the results (`files`). `service` assigns the
//! directories to their mounts (`mounts`), and checks each mount on its own thread (`file_system`).
//! Its loop also repeats a handover that has missed a change of K3s' files.
//! It starts failed `path_units` again, too.
//!
//! # Invariants
//!
//! - A file system without any of the named directories or input files, such as a backup disk, is
//!   never accessed.
//! - No check creates a visible file, changes an existing one, or writes to an idle disk of
//!   volumes.

mod file_system;
mod files;
mod input_files;
mod k3s_settings;
mod mounts;
mod path_units;
mod service;

pub use files::{
    FileSystemUse, LowFileSystem, ProbeResults, UnwritableFileSystem, VolumeDirectories,
    WriteFault, request,
};
pub use input_files::{FileQuery, MissingFiles};
pub use service::run;

/// The file in which the root unit lists the packages that apt kept back during the last upgrade.
/// Its date tells the probe when the board was last updated.
pub(crate) const KEPT_BACK: &str = "kept-back";
