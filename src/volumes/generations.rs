//! Maps restic's snapshots to generations, and decides which snapshots are kept.
//!
//! A generation consists of two snapshots. The *base* is a pass over the live directory. The
//! *changes* hold the files that changed during that pass, as they were at one instant, and the
//! list of paths to remove from the base. The changes are written last and name their base in a
//! tag, so a generation is committed atomically, and a base alone never counts.

use serde::Deserialize;

use crate::records::Generation;

/// The tag of a base snapshot.
pub const BASE_TAG: &str = "k3s-server-base";

/// The tag of a snapshot of changes.
const CHANGES_TAG: &str = "k3s-server-changes";

/// One element of the output of `restic snapshots --json`.
#[derive(Clone, Debug, Deserialize)]
pub struct ResticSnapshot {
    /// The id, which may be shortened.
    pub id: String,
    /// The tags.
    #[serde(default)]
    pub tags: Vec<String>,
}

/// A generation with the facts that only its repository stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredGeneration {
    /// The part that the cluster records.
    pub generation: Generation,
    /// The id of the snapshot of changes.
    pub changes: String,
    /// The range of the ctimes of those files in the base whose content is not verified.
    pub unverified: Option<(i64, i64)>,
}

impl ResticSnapshot {
    fn has(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own == tag)
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.tags.iter().find_map(|tag| tag.strip_prefix(name)?.strip_prefix('='))
    }

    fn generation(&self) -> Option<StoredGeneration> {
        let generation = Generation {
            number: self.value("generation")?.parse().ok()?,
            id: self.value("base").filter(|id| is_short_id(id))?.to_owned(),
            time: self.value("time")?.parse().ok()?,
            bytes: self.value("bytes")?.parse().ok()?,
        };
        let unverified = match self.value("unverified").map(|range| range.split_once("..")) {
            Some(range) => Some((range?.0.parse().ok()?, range?.1.parse().ok()?)),
            None => None,
        };
        Some(StoredGeneration { generation, changes: self.id.clone(), unverified })
    }
}

fn is_short_id(id: &str) -> bool {
    id.len() == 8 && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl StoredGeneration {
    /// Returns the tags that commit this generation.
    pub fn tags(&self) -> Vec<String> {
        let Generation { number, id, time, bytes } = &self.generation;
        let mut tags = vec![
            CHANGES_TAG.to_owned(),
            format!("generation={number}"),
            format!("base={id}"),
            format!("time={time}"),
            format!("bytes={bytes}"),
        ];
        tags.extend(self.unverified.map(|(first, last)| format!("unverified={first}..{last}")));
        tags
    }
}

/// Returns the generations of which both snapshots exist, oldest first.
pub fn complete(snapshots: &[ResticSnapshot]) -> Vec<StoredGeneration> {
    let changes = snapshots.iter().filter(|snapshot| snapshot.has(CHANGES_TAG));
    let mut stored: Vec<_> = changes.filter_map(ResticSnapshot::generation).collect();
    stored.retain(|one| snapshots.iter().any(|base| base.id.starts_with(&one.generation.id)));
    stored.sort_by_key(|one| one.generation.number);
    stored
}

/// Returns the ids of the snapshots to forget: all of ours, except those of the newest `keep`
/// generations and the base `spared`. Snapshots that the operator added are never forgotten.
pub fn obsolete(snapshots: &[ResticSnapshot], keep: u16, spared: Option<&str>) -> Vec<String> {
    let stored = complete(snapshots);
    let kept = stored.iter().rev().take(usize::from(keep.max(1)));
    let kept: Vec<&str> =
        kept.flat_map(|one| [&*one.generation.id, &one.changes]).chain(spared).collect();
    let ours = snapshots.iter().filter(|one| one.has(BASE_TAG) || one.has(CHANGES_TAG));
    let unused = ours.filter(|snapshot| !kept.iter().any(|id| snapshot.id.starts_with(id)));
    unused.map(|snapshot| snapshot.id.clone()).collect()
}
