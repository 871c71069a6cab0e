//! The first words of the fixes for faults that a board's return does not end.
//!
//! These faults share their ids with the effects of a lost board, so only the fix tells them apart.

/// The start of the fix for a disk that is not mounted.
pub const CONNECT_DISK: &str = "connect the disk to";
pub(super) const UNCORDON: &str = "run `kubectl uncordon";
pub(super) const REMOVE_TAINT: &str = "run `kubectl taint node";

/// Returns whether a fix is one of these.
pub(crate) fn contains(fix: &str) -> bool {
    [CONNECT_DISK, UNCORDON, REMOVE_TAINT].iter().any(|start| fix.starts_with(start))
}
