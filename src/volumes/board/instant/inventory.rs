//! Determines what a restore of a generation needs, and what it cannot bring back.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::excludes::PathBudget;
use super::scan::{EntryKind, Stamps};
use crate::model::snapshot_paths::VOLUME;

/// The extended attributes that a restore sets, as restic's patterns. The others would need
/// `CAP_SYS_ADMIN`, with which a snapshot could leave the sandbox.
pub const RESTORED_ATTRIBUTES: [&str; 3] = ["user.*", "system.posix_acl_*", "security.capability"];

/// The size of the holes from which a file counts as sparse.
const HOLES_MIN: u64 = 1 << 20;

/// The most files in the list of sparse files. A restore runs restic once for each of them.
const SPARSE_FILES_MAX: usize = 100;

/// The most hard links of those files. A restore names each of them on a command line.
const SPARSE_LINKS_MAX: usize = 8_000;

/// The longest target that a symlink stores in its inode.
const INLINE_TARGET_MAX: usize = 59;

/// A file that a restore writes by itself. restic 0.14 fills all holes, and later releases fill the
/// small ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SparseFile {
    /// The absolute paths of the file's hard links in the snapshot.
    pub paths: Vec<String>,
    /// Whether the file is in the snapshot of changes, and not in the base.
    pub is_changed: bool,
    /// The owner and the group.
    pub owner: (u32, u32),
    /// The permission bits.
    pub mode: u32,
    /// The modification time in the format of RFC 3339.
    pub modified: String,
}

impl SparseFile {
    /// Removes the files whose hard links do not fit on a command line, which restic then restores
    /// like any other. Only the lists of earlier releases have such files.
    pub fn limit(files: &mut Vec<Self>) {
        let mut budget = PathBudget::new(SPARSE_LINKS_MAX);
        files.retain(|file| budget.take(&file.paths));
    }

    /// Describes one hard link of a file. Returns `None` if its path or its time has no text form.
    fn of(path: &Path, metadata: &Metadata) -> Option<Self> {
        let nanos = i32::try_from(metadata.mtime_nsec()).ok()?;
        Some(Self {
            paths: vec![format!("/{VOLUME}/{}", path.to_str()?)],
            is_changed: false,
            owner: (metadata.uid(), metadata.gid()),
            mode: metadata.mode() & 0o7777,
            modified: jiff::Timestamp::new(metadata.mtime(), nanos).ok()?.to_string(),
        })
    }
}

/// The properties of an entry that restic does not restore as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Peculiarities {
    /// The bytes in use, for a sparse file or a long symlink.
    allocated: Option<u64>,
    /// `None` also for a sparse file that only restic can restore with all its metadata.
    pub(super) sparse: Option<SparseFile>,
    lost_attribute: Option<String>,
    is_device: bool,
    /// Whether it is the device 0:0, with which overlayfs marks a deleted file.
    is_whiteout: bool,
    has_binary_target: bool,
}

pub(super) fn is_restored(attribute: &[u8]) -> bool {
    let prefix = |pattern: &'static str| pattern.trim_end_matches('*').as_bytes();
    RESTORED_ATTRIBUTES.iter().any(|pattern| attribute.starts_with(prefix(pattern)))
}

impl Peculiarities {
    /// Returns `None` for an ordinary entry.
    pub(super) fn of<'a>(
        path: &Path,
        metadata: &Metadata,
        attributes: impl Iterator<Item = &'a [u8]> + Clone,
        target: Option<&Path>,
    ) -> Option<Self> {
        let allocated = metadata.blocks() * 512;
        let is_sparse = metadata.is_file() && allocated + HOLES_MIN <= metadata.len();
        let is_long_link = target.is_some_and(|it| it.as_os_str().len() > INLINE_TARGET_MAX);

        // The system labels new files by itself.
        let lost =
            attributes.clone().find(|name| !is_restored(name) && *name != b"security.selinux");
        let needs_restic = attributes.into_iter().any(is_restored);

        let peculiarities = Self {
            allocated: if is_sparse || is_long_link { Some(allocated) } else { None },
            sparse: if is_sparse && !needs_restic { SparseFile::of(path, metadata) } else { None },
            lost_attribute: lost.map(|name| String::from_utf8_lossy(name).into_owned()),
            is_device: metadata.file_type().is_block_device()
                || metadata.file_type().is_char_device(),
            is_whiteout: metadata.file_type().is_char_device() && metadata.rdev() == 0,
            has_binary_target: target.is_some_and(|target| target.to_str().is_none()),
        };
        if peculiarities == Self::default() { None } else { Some(peculiarities) }
    }
}

/// The summary of a generation's entries.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// The total size of the files.
    pub bytes: u64,
    /// The space that the entries take, without holes and with each hard link counted once.
    pub space: u64,
    /// The number of inodes.
    pub inodes: u64,
    /// The files that a restore writes by itself.
    pub sparse: Vec<SparseFile>,
    /// The other sparse files.
    unlisted: Vec<PathBuf>,
    peculiar: BTreeMap<PathBuf, Peculiarities>,
}

impl Inventory {
    /// Sums up a tree on a file system with this block size.
    pub(super) fn of(
        tree: &Stamps,
        mut peculiar: BTreeMap<PathBuf, Peculiarities>,
        is_changed: &dyn Fn(&Path) -> bool,
        block: u64,
    ) -> Self {
        // restic restores the whiteouts of the base, but the changes have no devices at all.
        peculiar.retain(|path, entry| !entry.is_whiteout || is_changed(path));

        let mut inventory = Self { peculiar, ..Self::default() };
        let mut inodes = BTreeSet::new();
        let mut links_by_hole_size = BTreeMap::<_, Vec<_>>::new();

        for (path, stamp) in tree {
            let allocated = inventory.peculiar.get(&**path).and_then(|it| it.allocated);
            inventory.bytes += stamp.size;

            let is_first_link = inodes.insert(stamp.id);
            if is_first_link {
                let size = if stamp.kind == EntryKind::Dir { block } else { stamp.size };
                inventory.space += allocated.unwrap_or(size).next_multiple_of(block);
            }

            if stamp.kind == EntryKind::File
                && let Some(allocated) = allocated
            {
                let hole_size = stamp.size.saturating_sub(allocated);
                links_by_hole_size.entry((hole_size, stamp.id)).or_default().push(&**path);
            }
        }

        // The list is limited, so the files with the largest holes come first.
        let mut budget = PathBudget::new(SPARSE_LINKS_MAX);
        for links in links_by_hole_size.into_values().rev() {
            inventory.add_sparse(&links, is_changed(links[0]), &mut budget);
        }
        Self { inodes: inodes.len() as u64, ..inventory }
    }

    /// Adds the sparse file with these hard links to `sparse` if possible, or else to `unlisted`.
    fn add_sparse(&mut self, links: &[&Path], is_changed: bool, budget: &mut PathBudget) {
        let descriptions: Option<Vec<_>> =
            links.iter().map(|link| self.peculiar.get(*link)?.sparse.as_ref()).collect();

        if let Some(descriptions) = descriptions
            && self.sparse.len() < SPARSE_FILES_MAX
        {
            let paths: Vec<_> = descriptions.iter().flat_map(|link| link.paths.clone()).collect();
            if budget.take(&paths) {
                self.sparse.push(SparseFile { paths, is_changed, ..descriptions[0].clone() });
                return;
            }
        }
        self.unlisted.push(links[0].to_owned());
    }

    /// Returns one sentence for each kind of thing that a restore with restic 0.`minor` will lack.
    pub fn losses(&self, minor: u32) -> Vec<String> {
        let mut losses = Vec::new();
        if let Some(name) = self.peculiar.values().find_map(|it| it.lost_attribute.as_deref()) {
            let text = format!("a restore omits the attribute {name} of");
            losses.extend(describe_loss(&text, self.paths_with(|it| it.lost_attribute.is_some())));
        }
        losses.extend(describe_loss(
            "a restore omits the device",
            self.paths_with(|it| it.is_device),
        ));

        if minor < 16 {
            let text = "restic before 0.16 changes the target, which is not UTF-8, of the symlink";
            losses.extend(describe_loss(text, self.paths_with(|it| it.has_binary_target)));
        }
        if minor < 15 {
            losses.extend(describe_loss(
                "restic before 0.15 fills the holes of",
                self.unlisted.iter(),
            ));
        }
        losses
    }

    fn paths_with(&self, property: fn(&Peculiarities) -> bool) -> impl Iterator<Item = &PathBuf> {
        self.peculiar.iter().filter(move |(_, entry)| property(entry)).map(|(path, _)| path)
    }
}

/// Completes a sentence with the first path and the number of the others; `None` without any path.
fn describe_loss<'a>(text: &str, mut paths: impl Iterator<Item = &'a PathBuf>) -> Option<String> {
    let sentence = format!("{text} ./{}", paths.next()?.display());
    match paths.count() {
        0 => Some(sentence),
        others => Some(format!("{sentence} and {others} more")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file_with_links(count: usize, length: usize) -> SparseFile {
        let paths = vec!["n".repeat(length); count];
        SparseFile { paths, is_changed: false, owner: (0, 0), mode: 0, modified: String::new() }
    }

    #[test]
    fn list_of_an_earlier_release_loses_the_files_that_do_not_fit_on_a_command_line() {
        let mut files = [(10_000, 10), (5_000, 10), (4_000, 10), (600, 4_000), (1, 4_000)]
            .map(|(count, length)| file_with_links(count, length))
            .to_vec();

        SparseFile::limit(&mut files);

        assert_eq!(files, [file_with_links(5_000, 10), file_with_links(1, 4_000)]);
    }
}
