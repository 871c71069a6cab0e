//! Decides which snapshots of a repository are kept.

use crate::generations::{ResticSnapshot, complete};

/// Returns the ids of the snapshots to forget: all of ours, except those of the newest `keep`
/// generations and the base `spared`. Snapshots that the operator added are never forgotten.
pub fn obsolete(snapshots: &[ResticSnapshot], keep: u16, spared: Option<&str>) -> Vec<String> {
    let stored = complete(snapshots);
    let kept = stored.iter().rev().take(usize::from(keep.max(1)));
    let kept: Vec<&str> =
        kept.flat_map(|one| [&*one.generation.id, &one.changes]).chain(spared).collect();
    let ours = snapshots.iter().filter(|one| one.is_ours());
    let unused = ours.filter(|snapshot| !kept.iter().any(|id| snapshot.id.starts_with(id)));
    unused.map(|snapshot| snapshot.id.clone()).collect()
}
