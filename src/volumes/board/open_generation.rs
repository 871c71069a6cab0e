//! Reads one path of a generation, as a restore of both its snapshots would leave that path.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::fetch::{self, Needs, NeedsCounter, Selection};
use super::restic::{ListingDepth, Restic};
use crate::board::instant::{FreeSpace, ListedNode, REMOVED};
use crate::model::failure::{Context as _, Result};
use crate::model::generations::{ResticSnapshot, StoredGeneration};
use crate::rules::restore::search::VolumePath;

/// A generation whose repository has a session.
pub(super) struct OpenGeneration<'a> {
    pub(super) restic: &'a Restic,
    pub(super) snapshots: &'a [ResticSnapshot],
    pub(super) stored: StoredGeneration,
}

impl OpenGeneration<'_> {
    /// Returns the paths of the base snapshot that are not part of the generation.
    fn removed_paths(&self) -> Result<BTreeSet<PathBuf>> {
        let list = self.restic.dump(&self.stored.changes, &format!("/{REMOVED}"))?;
        // restic's listing also replaces the bytes that are not UTF-8.
        let list = String::from_utf8_lossy(&list);
        Ok(list.split_terminator('\0').map(|path| Path::new("/").join(path)).collect())
    }

    /// Passes the node at a path and those below it to `each`. A directory that is in both
    /// snapshots is passed twice, and its second node is the valid one.
    pub(super) fn list(
        &self,
        path: &VolumePath,
        depth: ListingDepth,
        each: &mut dyn FnMut(ListedNode),
    ) -> Result<()> {
        let path = path.in_snapshot();

        // Each run of restic takes a second, and most generations of a search lack the path.
        let mut removed = None;
        self.restic.list_path(&self.stored.generation.id, &path, depth, &mut |node| {
            let removed = match &mut removed {
                Some(known) => known,
                unknown => unknown.insert(self.removed_paths()?),
            };
            if !Path::new(&node.path).ancestors().any(|path| removed.contains(path)) {
                each(node);
            }
            Ok(())
        })?;

        self.restic.list_path(&self.stored.changes, &path, depth, &mut |node| {
            each(node);
            Ok(())
        })
    }

    /// Returns what a restore of a path into a directory selects, and the most that it takes there.
    pub(super) fn select(&self, path: &VolumePath, directory: &Path) -> Result<(Selection, Needs)> {
        let changes = self.snapshots.iter().find(|snapshot| snapshot.id == self.stored.changes);
        let top = path.in_snapshot();
        let mut sparse = fetch::sparse_files(self.restic, &self.stored, changes)?;
        for file in &mut sparse {
            file.paths.retain(|link| Path::new(link).starts_with(&top));
        }
        sparse.retain(|file| !file.paths.is_empty());

        let block = FreeSpace::of(directory).cannot("read the free space")?.block;
        let mut counter = NeedsCounter::new(block);
        self.list(path, ListingDepth::All, &mut |node| counter.add(&node))?;

        // The listing does not show holes, but no part takes more than the whole volume did.
        let mut needs = counter.needs;
        if let Some(whole) = fetch::recorded_needs(changes) {
            needs.bytes = needs.bytes.min(whole.bytes);
        }
        let excludes = path.exclusion_of_others();
        Ok((Selection { excludes, sparse, devices: counter.devices }, needs))
    }
}
