//! Turns a backup of live directories into their state at one instant.
//!
//! 1. [`TreeScan::take`] records the stamp (type, inode, size, ctime) of every entry, and
//!    [`TreeScan::settle`] makes sure that any later change gets another ctime.
//! 2. restic reads the directory into the *base* snapshot.
//! 3. [`TreeScan::compare`] checks restic's listing of the base against the scan. An entry with the
//!    same stamp in both is *cold*; all others are *hot*.
//! 4. A [`Capture`] copies the hot entries to a staging directory on the card. A cold entry whose
//!    stamp changes becomes hot.
//! 5. [`find_instant`] repeats step 4 until a scan finds no change. If the files keep changing, it
//!    freezes the app's pods for one more round, or looks for two equal readings if it may not.
//!
//! The result is what the app would find after all its processes were killed at that instant.
//! docs/internals/volume-copies.md has the reasoning and the assumptions.

mod block_hash;
mod capture;
mod excludes;
mod file_system;
mod idle;
mod inventory;
mod pause;
mod scan;
mod search;
mod stage;

pub use capture::{Capture, StagedChanges};
pub use excludes::Excludes;
pub use file_system::{
    FreeSpace, check_file_system, in_sysfs, mount_identity, mount_of, remove_tree,
};
pub use inventory::{Inventory, RESTORED_ATTRIBUTES, SparseFile};
pub use pause::Pods;
pub use scan::{BaseReuse, ListedNode, TreeScan};
pub use search::find_instant;
pub use stage::{remove_abandoned_stages, stage_directory};

/// The file in the snapshot of changes that lists the paths to remove, each ended by a NUL byte.
pub const REMOVED: &str = "removed";

/// The file in the snapshot of changes that has the [`SparseFile`]s as JSON, if there are any.
pub const SPARSE: &str = "sparse";

#[cfg(test)]
mod tests;
