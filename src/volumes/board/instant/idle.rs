//! Keeps the idle entries of a large volume out of a pause.
//!
//! A cold entry that still has its stamp after a pause had that stamp during the pause. So a pause
//! has to look only at the entries that may change, and the others are checked when the app runs
//! again. If one of those has changed after all, the pause does not count.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::thread;

use super::scan::{EntryKind, Stamp, Stamps, TICK, VolumeRoot};
use super::stage::FileId;
use crate::model::failure::Result;

/// The number of cold directories, and of other cold entries, that a pause looks at.
pub(super) const WATCHED: usize = 1_500;

/// The number of names that takes longer to list again than a wait of one tick does.
const LARGE_DIRECTORY: usize = 10_000;

/// A watched directory that contains idle entries.
struct Parent {
    id: FileId,
    idle: HashSet<OsString>,
    /// Its other names, with a stamp that proves them.
    listed: Option<(Stamp, Vec<OsString>)>,
}

/// The entries that the scans of a pause skip. Everything in an idle directory is idle.
#[derive(Default)]
pub(super) struct IdleEntries {
    pub(super) stamps: Stamps,
    parents: HashMap<PathBuf, Parent>,
}

impl IdleEntries {
    /// Takes the cold entries out of a tree, except the `count` directories and files that changed
    /// last. `is_proven` says whether a hot entry's stamp had settled before the tree was scanned.
    pub(super) fn split_off(
        tree: &mut Stamps,
        cold: &mut Stamps,
        count: usize,
        is_proven: impl Fn(&Path, &Stamp) -> bool,
    ) -> Self {
        let watched = last_changed(cold, count);
        let stamps: Stamps = cold.extract_if(.., |path, _| !watched.contains(&**path)).collect();
        tree.retain(|path, _| !stamps.contains_key(path));

        let mut parents = HashMap::new();
        for (path, name) in stamps.keys().filter_map(|it| it.parent().zip(it.file_name())) {
            let Some(stamp) = tree.get(path) else { continue };
            let parent = parents.entry(path.to_owned()).or_insert_with(|| {
                let are_names_proven = cold.contains_key(path) || is_proven(path, stamp);
                let listed = if are_names_proven { Some((*stamp, Vec::new())) } else { None };
                Parent { id: stamp.id, idle: HashSet::new(), listed }
            });
            parent.idle.insert(name.to_owned());
        }

        for (path, name) in tree.keys().filter_map(|it| it.parent().zip(it.file_name())) {
            if let Some((_, names)) = parents.get_mut(path).and_then(|it| it.listed.as_mut()) {
                names.push(name.to_owned());
            }
        }
        Self { stamps, parents }
    }

    /// Returns the names in a directory with this stamp, without those of the idle entries.
    pub(super) fn names(
        &mut self,
        root: &VolumeRoot,
        path: &Path,
        stamp: Stamp,
    ) -> io::Result<Vec<OsString>> {
        let Some(parent) = self.parents.get_mut(path) else {
            return root.names(path, &HashSet::new());
        };
        if let Some((_, names)) = parent.listed.as_ref().filter(|listed| listed.0 == stamp) {
            return Ok(names.clone());
        } else if parent.idle.len() < LARGE_DIRECTORY {
            return root.names(path, &parent.idle);
        }
        // After a tick, each change gives the directory another stamp.
        thread::sleep(TICK);
        Ok(parent.listed.insert((stamp, root.names(path, &parent.idle)?)).1.clone())
    }

    /// Returns an entry that may not have been in its place, and unchanged, when `tree` was
    /// scanned.
    pub(super) fn changed(&self, root: &VolumeRoot, tree: &Stamps) -> Result<Option<PathBuf>> {
        // A directory that was renamed and renamed back does not change the stamps of its entries.
        let id_of = |path: &Path| tree.get(path).map(|stamp| stamp.id);
        if let Some((path, _)) = self.parents.iter().find(|(path, it)| id_of(path) != Some(it.id)) {
            return Ok(Some(path.clone()));
        }
        for (path, stamp) in &self.stamps {
            let found = root.metadata(path).map_err(|error| root.failure(path, &error))?;
            if found.as_ref().map(Stamp::of) != Some(*stamp) {
                return Ok(Some(path.to_path_buf()));
            }
        }
        Ok(None)
    }
}

/// Returns the `count` directories and the `count` other entries that changed last, with the
/// directories above them.
fn last_changed(stamps: &Stamps, count: usize) -> BTreeSet<PathBuf> {
    let mut newest_first: Vec<_> = stamps.iter().collect();
    newest_first.sort_by_key(|(_, stamp)| Reverse(stamp.ctime));

    let directories = newest_first.iter().filter(|(_, stamp)| stamp.kind == EntryKind::Dir);
    let others = newest_first.iter().filter(|(_, stamp)| stamp.kind != EntryKind::Dir);
    let newest = directories.take(count).chain(others.take(count));
    newest.flat_map(|(path, _)| path.ancestors()).map(Path::to_owned).collect()
}
