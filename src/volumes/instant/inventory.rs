//! Determines what a restore of a generation needs, and what it cannot bring back.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::VOLUME;
use super::scan::{EntryKind, Stamps};

/// The extended attributes that a restore sets, as restic's patterns. The others would need
/// `CAP_SYS_ADMIN`, with which a snapshot could leave the sandbox.
pub const RESTORED_ATTRIBUTES: [&str; 3] = ["user.*", "system.posix_acl_*", "security.capability"];

/// The size of the holes from which a file counts as sparse.
const HOLES_MIN: u64 = 1 << 20;

/// The most files in the list of sparse files. A restore runs restic once for each of them.
const SPARSE_FILES_MAX: usize = 100;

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

/// The properties of an entry that restic does not restore as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Peculiarities {
    /// The bytes in use, for a sparse file or a long symlink.
    allocated: Option<u64>,
    /// `None` also for a sparse file that only restic can restore with all its metadata.
    pub(super) sparse: Option<SparseFile>,
    lost_attribute: Option<String>,
    is_device: bool,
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
        found: &Metadata,
        attributes: impl Iterator<Item = &'a [u8]> + Clone,
        target: Option<&Path>,
    ) -> Option<Self> {
        let allocated = found.blocks() * 512;
        let is_sparse = found.is_file() && allocated + HOLES_MIN <= found.len();
        let is_long = target.is_some_and(|it| INLINE_TARGET_MAX < it.as_os_str().len());
        let describe = || {
            let nanos = i32::try_from(found.mtime_nsec()).ok()?;
            Some(SparseFile {
                paths: vec![format!("/{VOLUME}/{}", path.to_str()?)],
                is_changed: false,
                owner: (found.uid(), found.gid()),
                mode: found.mode() & 0o7777,
                modified: jiff::Timestamp::new(found.mtime(), nanos).ok()?.to_string(),
            })
        };
        // The system labels new files by itself.
        let mut lost =
            attributes.clone().filter(|it| !is_restored(it) && *it != b"security.selinux");
        let own = Self {
            allocated: (is_sparse || is_long).then_some(allocated),
            sparse: (is_sparse && !attributes.into_iter().any(is_restored))
                .then(describe)
                .flatten(),
            lost_attribute: lost.next().map(|name| String::from_utf8_lossy(name).into_owned()),
            is_device: found.file_type().is_block_device() || found.file_type().is_char_device(),
            has_binary_target: target.is_some_and(|target| target.to_str().is_none()),
        };
        (own != Self::default()).then_some(own)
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
        peculiar: BTreeMap<PathBuf, Peculiarities>,
        is_changed: &dyn Fn(&Path) -> bool,
        block: u64,
    ) -> Self {
        let (mut all, mut seen, mut sparse) = (Self::default(), BTreeSet::new(), BTreeMap::new());
        for (path, stamp) in tree {
            let own = peculiar.get(path);
            let allocated = own.and_then(|it| it.allocated);
            all.bytes += stamp.size;
            if seen.insert(stamp.id) {
                let size = if stamp.kind == EntryKind::Dir { block } else { stamp.size };
                all.space += allocated.unwrap_or(size).next_multiple_of(block);
            }
            if let Some(allocated) = allocated.filter(|_| stamp.kind == EntryKind::File) {
                let holes = stamp.size.saturating_sub(allocated);
                let names: &mut Vec<_> = sparse.entry((holes, stamp.id)).or_default();
                names.push((path, own.and_then(|it| it.sparse.as_ref())));
            }
        }
        for names in sparse.into_values().rev() {
            let links: Option<Vec<_>> = names.iter().map(|(_, file)| *file).collect();
            match links.filter(|_| all.sparse.len() < SPARSE_FILES_MAX) {
                Some(links) => all.sparse.push(SparseFile {
                    paths: links.iter().flat_map(|link| link.paths.clone()).collect(),
                    is_changed: is_changed(names[0].0),
                    ..links[0].clone()
                }),
                None => all.unlisted.push(names[0].0.clone()),
            }
        }
        Self { inodes: seen.len() as u64, peculiar, ..all }
    }

    /// Returns one sentence for each kind of thing that a restore with restic 0.`minor` will lack.
    pub fn losses(&self, minor: u32) -> Vec<String> {
        let having = |has: &dyn Fn(&Peculiarities) -> bool| -> Vec<&PathBuf> {
            self.peculiar.iter().filter(|(_, it)| has(it)).map(|(path, _)| path).collect()
        };
        let attribute = self.peculiar.values().find_map(|it| it.lost_attribute.as_deref());
        let kinds = [
            (
                format!("a restore omits the attribute {} of", attribute.unwrap_or_default()),
                having(&|it| it.lost_attribute.is_some()),
            ),
            ("a restore omits the device".to_owned(), having(&|it| it.is_device)),
            (
                "restic before 0.16 changes the target, which is not UTF-8, of the symlink"
                    .to_owned(),
                having(&|it| it.has_binary_target && minor < 16),
            ),
            (
                "restic before 0.15 fills the holes of".to_owned(),
                self.unlisted.iter().filter(|_| minor < 15).collect(),
            ),
        ];
        let describe = |(text, paths): (String, Vec<&PathBuf>)| {
            let (first, others) = paths.split_first()?;
            let more = (!others.is_empty()).then(|| format!(" and {} more", others.len()));
            Some(format!("{text} ./{}{}", first.display(), more.unwrap_or_default()))
        };
        kinds.into_iter().filter_map(describe).collect()
    }
}
