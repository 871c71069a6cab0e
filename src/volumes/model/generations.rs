//! Maps restic's snapshots to generations.
//!
//! A generation consists of two snapshots. The *base* is a pass over the live directory. The
//! *changes* hold the files that changed during that pass, as they were at one instant, and the
//! list of paths to remove from the base. The changes are written last and name their base in a
//! tag, so a generation is committed atomically, and a base alone never counts.
//!
//! The tags also name the claim, the volume, the node, the app and the ancestors, so a repository
//! can be understood without the datastore.

use serde::Deserialize;
use sha2::{Digest as _, Sha256};

use crate::model::records::Generation;

/// The tag of a base snapshot.
pub const BASE_TAG: &str = "k3s-server-base";

/// The tag of a snapshot of changes.
const CHANGES_TAG: &str = "k3s-server-changes";

/// Replaces [`CHANGES_TAG`] in an unverified generation, so that an agent which does not know the
/// mark never takes that generation for a consistent one.
const UNVERIFIED_TAG: &str = "k3s-server-unverified";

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
    /// Returns whether an agent made this snapshot, and not the operator.
    pub fn is_ours(&self) -> bool {
        self.has(BASE_TAG) || self.has(CHANGES_TAG) || self.has(UNVERIFIED_TAG)
    }

    fn has(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own == tag)
    }

    /// Returns the value of the tag `name=value`.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.tags.iter().find_map(|tag| tag.strip_prefix(name)?.strip_prefix('='))
    }

    fn generation(&self) -> Option<StoredGeneration> {
        let generation = Generation {
            number: self.value("generation")?.parse().ok()?,
            id: self.value("base").filter(|id| is_short_id(id))?.to_owned(),
            time: self.value("time")?.parse().ok()?,
            bytes: self.value("bytes")?.parse().ok()?,
            is_unverified: self.has(UNVERIFIED_TAG),
            node: self.value("board").unwrap_or_default().to_owned(),
            past: self.value("past").map(|ids| ids.split_terminator('.').map(From::from).collect()),
            app: self.value("app").map(str::to_owned),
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
        let Generation { number, id, time, bytes, is_unverified, node, past, app } =
            &self.generation;
        let mut tags = vec![
            if *is_unverified { UNVERIFIED_TAG } else { CHANGES_TAG }.to_owned(),
            format!("generation={number}"),
            format!("base={id}"),
            format!("time={time}"),
            format!("bytes={bytes}"),
        ];
        if !node.is_empty() {
            tags.push(format!("board={node}"));
        }
        tags.extend(past.as_ref().map(|past| format!("past={}", past.join("."))));
        tags.extend(app.as_ref().map(|app| format!("app={app}")));
        tags.extend(self.unverified.map(|(first, last)| format!("unverified={first}..{last}")));
        tags
    }
}

/// Returns the generations of which both snapshots exist, oldest first.
pub fn complete(snapshots: &[ResticSnapshot]) -> Vec<StoredGeneration> {
    let changes = snapshots.iter().filter(|it| it.has(CHANGES_TAG) || it.has(UNVERIFIED_TAG));
    let mut stored: Vec<_> = changes.filter_map(ResticSnapshot::generation).collect();
    stored.retain(|one| snapshots.iter().any(|base| base.id.starts_with(&one.generation.id)));
    stored.sort_by_key(|one| (one.generation.number, one.generation.time));
    stored
}

/// Returns the digest of a repository's snapshot ids; an empty text if it has no snapshot. A store
/// computes it from the names of the files, and so detects a change without the password.
pub fn listing<'a>(ids: impl Iterator<Item = &'a str>) -> String {
    let mut ids: Vec<_> = ids.map(|id| id.get(..8).unwrap_or(id)).collect();
    ids.sort_unstable();
    if ids.is_empty() { String::new() } else { hex::encode(&Sha256::digest(ids.concat())[..8]) }
}
