//! Turns a backup of a live directory into the state of one instant, without pausing the app.
//!
//! # Method
//!
//! 1. [`TreeScan::take`] records the stamp (type, inode, size, ctime) of every entry, and then
//!    makes sure that any later change gets another ctime.
//! 2. restic reads the directory into the *base* snapshot.
//! 3. [`TreeScan::compare`] checks restic's listing of the base against the scan. An entry with the
//!    same stamp in both is *cold*; all others are *hot*.
//! 4. [`capture`] reads the hot entries into memory, and then reads them all a second time. If none
//!    has changed, they all had this content at the instant between the two readings.
//! 5. It then checks the stamps of the cold entries. If none has changed since step 1, the base has
//!    their content at that instant too. One that has changed becomes hot, and step 4 is repeated.
//!
//! The result is what the app would find after all its processes were killed at that instant, which
//! includes everything that a power cut would have left.
//!
//! # Assumptions
//!
//! - The file system updates the ctime before it changes a file. [`check_file_system`] accepts only
//!   those that do so for memory mappings as well.
//! - A hot file does not change through a mapping and change back between the two readings.
//! - No `O_DIRECT` write stays in flight from before the scan until restic reads its file.

mod capture;
mod scan;
mod sqlite;

pub use capture::{CapturedChanges, capture};
pub use scan::{BaseReuse, ListedNode, TreeScan, check_file_system, exclude_pattern};
pub use sqlite::ReaderLocks;

/// The most bytes of changed files that are held in memory.
pub const MEMORY_BUDGET: u64 = 64 << 20;

/// The name of the volume's directory in both snapshots of a generation.
pub const VOLUME: &str = "volume";

/// The file in the snapshot of changes that lists the paths to remove, each ended by a NUL byte.
pub const REMOVED: &str = "removed";

#[cfg(test)]
mod tests;
