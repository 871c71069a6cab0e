//! Follows the entries of one volume that differ from its base, and writes them as a tree.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

use super::file_system::FreeSpace;
use super::idle::IdleEntries;
use super::inventory::{Inventory, Peculiarities, is_restored};
use super::scan::{EntryKind, Stamp, Stamps, TreeScan, VolumeRoot, unless_gone};
use super::stage::{KEPT_SECONDS, Reading, Stage, copy_path};
use super::{REMOVED, SPARSE};
use crate::model::failure::{Context as _, Result};
use crate::model::snapshot_paths::VOLUME;

/// The kernel's limit for an extended attribute, and for the list of their names.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// A hot entry as it was read. The stage has the content of a file.
#[derive(Debug)]
struct Entry {
    metadata: Metadata,
    attributes: Vec<(Vec<u8>, Vec<u8>)>,
    target: Option<PathBuf>,
    /// Whether the stamp had settled before the entry was read, so that it shows any later change.
    is_settled: bool,
    /// Whether the last call of [`Capture::read`] has read it.
    is_fresh: bool,
}

/// A model of a volume in which every entry is either cold or hot.
pub struct Capture {
    pub(super) root: VolumeRoot,
    stage: Stage,
    /// The result of the last scan, and whether its stamps have settled.
    tree: Stamps,
    is_settled: bool,
    /// The entries that the base has, and that have not been seen to change.
    cold: Stamps,
    /// The cold entries that are in neither `tree` nor `cold` during a pause.
    idle: IdleEntries,
    /// The other entries of the tree, as far as they have been read.
    hot: BTreeMap<PathBuf, Entry>,
    /// The nodes of the base that are not cold.
    outdated: Vec<PathBuf>,
    /// Whether `outdated` names all of them.
    names: Result<()>,
    /// The peculiarities of the entries that were cold at first.
    peculiar: BTreeMap<PathBuf, Peculiarities>,
}

/// The tree that restic stores as the snapshot of changes. Dropping it removes it.
pub struct StagedChanges {
    capture: Capture,
    /// The directory that contains the tree.
    pub directory: PathBuf,
    /// The names in that directory.
    pub names: Vec<&'static str>,
    /// The number of regular files in the tree.
    pub files: u64,
    /// The summary of the whole generation.
    pub inventory: Inventory,
}

fn attribute_names(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    match rustix::fs::llistxattr_query(path) {
        Ok(0) | Err(Errno::OPNOTSUPP) => return Ok(Vec::new()),
        Ok(_) => {}
        Err(error) => return Err(error.into()),
    }

    let mut names = vec![0; ATTRIBUTE_BYTES_MAX];
    let length = rustix::fs::llistxattr(path, &mut names[..])?;
    let names = names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty());
    Ok(names.map(<[u8]>::to_vec).collect())
}

impl Entry {
    fn read(path: &Path, metadata: Metadata) -> io::Result<Self> {
        let target = if metadata.is_symlink() { Some(fs::read_link(path)?) } else { None };

        let mut attributes = Vec::new();
        for name in attribute_names(path)? {
            let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
            match rustix::fs::lgetxattr(path, &name[..], &mut value[..]) {
                Ok(length) => attributes.push((name, value[..length].to_vec())),
                // The app has removed the attribute since it was listed.
                Err(Errno::NODATA) => {}
                Err(_) if !is_restored(&name) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Self { metadata, attributes, target, is_settled: false, is_fresh: true })
    }

    fn stamp(&self) -> Stamp {
        Stamp::of(&self.metadata)
    }

    fn has_metadata_of(&self, other: &Self) -> bool {
        self.stamp() == other.stamp() && self.attributes == other.attributes
    }

    fn peculiarities(&self, path: &Path) -> Option<Peculiarities> {
        let names = self.attributes.iter().map(|(name, _)| &name[..]);
        Peculiarities::of(path, &self.metadata, names, self.target.as_deref())
    }

    /// Gives a staged entry the metadata of this one.
    fn apply(&self, path: &Path) -> io::Result<()> {
        let Self { metadata, attributes, .. } = self;
        // A kept copy has the attributes of the last backup, and a new one may have inherited an
        // ACL.
        for name in attribute_names(path)?.iter().filter(|name| is_restored(name)) {
            rustix::fs::lremovexattr(path, &name[..])?;
        }
        lchown(path, Some(metadata.uid()), Some(metadata.gid()))?;
        if !metadata.is_symlink() {
            fs::set_permissions(path, Permissions::from_mode(metadata.mode()))?;
        }
        for (name, value) in attributes {
            match rustix::fs::lsetxattr(path, &name[..], value, XattrFlags::empty()) {
                Err(Errno::OPNOTSUPP | Errno::PERM | Errno::ACCESS) if !is_restored(name) => {}
                set => set?,
            }
        }
        let time = Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() };
        let times = Timestamps { last_access: time, last_modification: time };
        Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

impl Capture {
    /// Starts from a settled scan that has been compared with its base.
    pub fn new(mut scan: TreeScan, stage: &Path) -> Result<Self> {
        let names = scan.resolve_names();
        let TreeScan { root, unmatched: mut tree, matched: cold, outdated, .. } = scan;
        tree.append(&mut cold.clone());
        let inspect = |path: &Arc<Path>| {
            let entry = Entry::read(&root.path.join(path), root.metadata(path).ok()??).ok()?;
            Some((path.to_path_buf(), entry.peculiarities(path)?))
        };
        let peculiar = cold.keys().filter_map(inspect).collect();
        let stage = Stage::open(stage).cannot(format!("create {}", stage.display()))?;
        let hot = BTreeMap::new();
        let mut capture = Self {
            root,
            stage,
            tree,
            is_settled: true,
            cold,
            idle: IdleEntries::default(),
            hot,
            outdated,
            names,
            peculiar,
        };
        capture.update_cold();
        Ok(capture)
    }

    /// Fails if the base has an entry that a restore could not remove.
    pub fn check_names(&self) -> Result<()> {
        self.names.clone()
    }

    /// Makes hot what has changed, the other hard links of hot files, and every directory whose
    /// times a restore changes after it has restored the base.
    fn update_cold(&mut self) {
        let Self { tree, cold, outdated, peculiar, .. } = self;
        let changed = tree.iter().filter(|(path, stamp)| cold.get(*path) != Some(stamp));
        let files = changed.filter(|(_, stamp)| stamp.kind == EntryKind::File);
        let ids: BTreeSet<_> = files.map(|(_, stamp)| stamp.id).collect();
        let is_hot = |path: &Arc<Path>, stamp: &mut Stamp| {
            tree.get(path) != Some(stamp) || ids.contains(&stamp.id)
        };
        outdated.extend(cold.extract_if(.., is_hot).map(|(path, _)| path.to_path_buf()));

        let touched = tree.keys().filter(|path| !cold.contains_key(*path));
        let touched = touched.map(|path| &**path).chain(outdated.iter().map(PathBuf::as_path));
        let sparse = peculiar.iter().filter(|(_, it)| it.sparse.is_some()).map(|(path, _)| &**path);
        let parents = touched.chain(sparse).flat_map(|path| path.ancestors().skip(1));
        let parents: BTreeSet<_> = parents.chain([Path::new("")]).collect();
        let heated = parents.into_iter().filter_map(|parent| cold.remove_entry(parent));
        let heated: Vec<_> = heated.map(|(path, _)| path.to_path_buf()).collect();
        outdated.extend(heated);
    }

    /// Returns the number of entries that a scan looks at.
    pub(super) fn entry_count(&self) -> usize {
        self.tree.len()
    }

    pub(super) fn hot_count(&self) -> usize {
        self.tree.len() - self.cold.len()
    }

    /// Makes scans skip all but `watched` cold directories and files, until [`Self::check_idle`].
    pub(super) fn skip_idle(&mut self, watched: usize) {
        let is_proven = |path: &Path, stamp: &Stamp| {
            self.hot.get(path).is_some_and(|it| it.is_settled && it.stamp() == *stamp)
        };
        self.idle = IdleEntries::split_off(&mut self.tree, &mut self.cold, watched, is_proven);
    }

    /// Ends [`Self::skip_idle`], and returns a skipped entry that may have changed meanwhile.
    pub(super) fn check_idle(&mut self) -> Result<Option<PathBuf>> {
        let mut idle = std::mem::take(&mut self.idle);
        let changed = idle.changed(&self.root, &self.tree);
        self.tree.append(&mut idle.stamps.clone());
        self.cold.append(&mut idle.stamps);
        changed
    }

    fn stamps(&mut self, how: Reading) -> Result<Stamps> {
        self.root.scan(how, &self.tree, |path, stamp| self.idle.names(&self.root, path, stamp))
    }

    /// Scans the volume again.
    pub(super) fn scan(&mut self, how: Reading) -> Result<()> {
        self.tree = self.stamps(how)?;
        self.is_settled = false;
        self.update_cold();
        self.hot.retain(|path, entry| {
            self.tree.get(&**path).is_some_and(|stamp| stamp.kind == entry.stamp().kind)
        });
        Ok(())
    }

    fn hot_stamps(&self) -> impl Iterator<Item = (&Arc<Path>, &Stamp)> + Clone {
        self.tree.iter().filter(|(path, _)| !self.cold.contains_key(*path))
    }

    /// Returns the hot entries whose stamps do not prove that they are as they were read, with the
    /// one that changed last at the end. With `with_fresh`, those that were just read count too.
    fn unproven(&self, with_fresh: bool) -> Vec<PathBuf> {
        let is_proven = |path: &Path, stamp: &Stamp| {
            let entry = self.hot.get(path).filter(|entry| !(with_fresh && entry.is_fresh));
            entry.is_some_and(|entry| entry.is_settled && entry.stamp() == *stamp)
        };
        let mut all: Vec<_> = self.hot_stamps().filter(|it| !is_proven(it.0, it.1)).collect();
        all.sort_by_key(|(_, stamp)| stamp.ctime);
        all.into_iter().map(|(path, _)| path.to_path_buf()).collect()
    }

    /// Returns an entry that the last scan has found changed since it was read.
    pub(super) fn changed(&self) -> Option<PathBuf> {
        self.unproven(false).pop()
    }

    /// Lets the stamps of the last scan settle.
    pub(super) fn settle(&mut self) -> Result<()> {
        self.root.settle(self.hot_stamps())?;
        self.is_settled = true;
        Ok(())
    }

    /// Reads the entries that have changed. Returns the time that this took apart from writing.
    pub(super) fn read(&mut self, how: Reading) -> Result<Duration> {
        // A pause does not rely on the stamps of the files that have just changed, because one of
        // their asynchronous writes may have been delayed where no counter shows it.
        let paths = self.unproven(matches!(how, Reading::Frozen(_)));
        let began = Instant::now();
        let writing = self.stage.writing;
        self.hot.values_mut().for_each(|entry| entry.is_fresh = false);
        for path in paths {
            self.read_entry(&path, how)?;
        }
        if how == Reading::Live {
            self.stage.prepare_pause().map_err(|it| self.root.failure(Path::new(""), &it))?;
        }
        Ok(began.elapsed().saturating_sub(self.stage.writing - writing))
    }

    /// Reads one entry, and returns whether it is as it was read the last time.
    fn read_entry(&mut self, path: &Path, how: Reading) -> Result<bool> {
        self.stage_entry(path, how).map_err(|error| self.root.failure(path, &error))
    }

    fn stage_entry(&mut self, path: &Path, how: Reading) -> io::Result<bool> {
        let previous = self.hot.remove(path);
        let scanned = self.tree[path];
        how.check_deadline()?;

        let mut file = None;
        let metadata = if scanned.kind == EntryKind::File {
            file = unless_gone(self.root.open(path))?;
            file.as_ref().map(fs::File::metadata).transpose()?
        } else {
            self.root.metadata(path)?
        };

        // The app may have removed or replaced the entry since the scan.
        let Some(metadata) = metadata.filter(|it| Stamp::of(it).kind == scanned.kind) else {
            return Ok(false);
        };
        let Some(mut entry) = unless_gone(Entry::read(&self.root.path.join(path), metadata))?
        else {
            return Ok(false);
        };
        entry.is_settled = self.is_settled && entry.stamp() == scanned;

        let content_differs = match file {
            Some(file) => self.stage.read(&file, &entry.metadata, how)?,
            None => false,
        };
        let is_same = !content_differs && previous.is_some_and(|it| it.has_metadata_of(&entry));
        self.hot.insert(path.to_owned(), entry);
        Ok(is_same)
    }

    /// Reads the unproven entries a second time, and returns the first that differs. The content is
    /// compared because an unsettled stamp hides stores into a mapping, and writes within one tick.
    pub(super) fn read_again(&mut self) -> Result<Option<PathBuf>> {
        for path in self.unproven(false).into_iter().rev() {
            if !self.read_entry(&path, Reading::Compared)? {
                return Ok(Some(path));
            }
        }
        Ok(None)
    }

    /// Returns an entry that has changed since the last scan, or could not be read. After
    /// [`Self::read_again`], the files that it has compared may change.
    pub(super) fn confirm(&mut self, how: Reading) -> Result<Option<PathBuf>> {
        let now = self.stamps(how)?;
        let is_compared = |path: &Path| {
            how == Reading::Compared
                && self
                    .hot
                    .get(path)
                    .is_some_and(|entry| !entry.is_settled && entry.metadata.is_file())
        };
        let changed = now.iter().filter(|(path, stamp)| self.tree.get(*path) != Some(stamp));
        let changed = changed.map(|(path, _)| path).filter(|path| !is_compared(path));
        let removed = self.tree.keys().filter(|path| !now.contains_key(*path));
        let unread = self.hot_stamps().map(|it| it.0).filter(|it| !self.hot.contains_key(&***it));
        Ok(changed.chain(removed).chain(unread).next().map(|path| path.to_path_buf()))
    }

    /// Writes what is still in memory, after a check that the whole tree has space on the card.
    pub(super) fn flush(&mut self) -> Result<()> {
        let entries = self.hot.values().filter(|entry| !entry.metadata.is_file()).count() as u64;
        let flushed = self.stage.flush(Reading::Live);
        let checked = flushed.and_then(|()| self.stage.check_space(entries * 4096, entries));
        checked.map_err(|error| self.root.failure(Path::new(""), &error))
    }

    /// Reads the changed entries once more, for a generation that is not of one instant. Fails if
    /// the card has no space for them.
    pub fn read_unverified(&mut self) -> Result<()> {
        self.scan(Reading::Live)?;
        self.read(Reading::Live)?;
        self.flush()
    }

    /// Drops all changes, so that the generation consists of the base as restic has read it.
    pub fn keep_only_base(&mut self) -> Result<()> {
        self.stage.clear()?;
        self.hot.clear();
        self.outdated.clear();
        // The base may have another version of a sparse file than its description, or none.
        self.peculiar.values_mut().for_each(|it| it.sparse = None);
        self.read_entry(Path::new(""), Reading::Live).map(drop)
    }

    /// Writes the tree that restic stores as the snapshot of changes.
    pub fn write(mut self) -> Result<StagedChanges> {
        let directory = self.stage.directory().join("tree");
        let action = format!("write {}", directory.display());
        let mut peculiar = std::mem::take(&mut self.peculiar);
        peculiar.retain(|path, _| self.cold.contains_key(path.as_path()));
        for (path, entry) in &self.hot {
            peculiar.extend(entry.peculiarities(path).map(|it| (path.clone(), it)));
            self.tree.insert(path.as_path().into(), entry.stamp());
        }
        let block = FreeSpace::of(&self.root.path).cannot(&action)?.block;
        let inventory = Inventory::of(&self.tree, peculiar, &|it| self.hot.contains_key(it), block);
        self.write_tree(&directory).cannot(&action)?;
        let mut names = vec![REMOVED];
        if !inventory.sparse.is_empty() {
            let list = serde_json::to_vec(&inventory.sparse).cannot(&action)?;
            fs::write(directory.join(SPARSE), list).cannot(&action)?;
            names.push(SPARSE);
        }
        let files = names.len() + self.hot.values().filter(|it| it.metadata.is_file()).count();
        names.push(VOLUME);
        // restic needs the memory next, and only the busy files matter from here on.
        let is_busy = Stamp::changed_within(KEPT_SECONDS);
        self.tree.retain(|_, stamp| is_busy(stamp));
        (self.cold, self.hot) = Default::default();
        Ok(StagedChanges { capture: self, directory, names, files: files as u64, inventory })
    }

    fn write_tree(&self, directory: &Path) -> io::Result<()> {
        let top = directory.join(VOLUME);
        fs::create_dir_all(&top)?;
        let mut removed = Vec::new();
        for path in &self.outdated {
            // A directory stays if it contains cold entries.
            let next = self.cold.range(Arc::from(path.as_path())..).next();
            if next.is_none_or(|(cold, _)| !cold.starts_with(path)) && path != Path::new("") {
                removed.extend(Path::new(VOLUME).join(path).as_os_str().as_bytes());
                removed.push(0);
            }
        }
        fs::write(directory.join(REMOVED), removed)?;
        // In reverse order a directory gets its times after its entries were created.
        for (path, entry) in self.hot.iter().rev() {
            let path = top.join(path);
            let stamp = entry.stamp();
            fs::create_dir_all(path.parent().unwrap_or(directory))?;
            match (stamp.kind, &entry.target) {
                (EntryKind::File, _) => {
                    fs::hard_link(copy_path(self.stage.directory(), stamp.id), &path)?;
                }
                (EntryKind::Dir, _) => fs::create_dir_all(&path)?,
                (EntryKind::Symlink, Some(target)) => symlink(target, &path)?,
                (EntryKind::Fifo, _) => nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRUSR)?,
                (EntryKind::Symlink | EntryKind::Device | EntryKind::Socket, _) => continue,
            }
            entry.apply(&path)?;
        }
        Ok(())
    }
}

impl StagedChanges {
    /// Returns the bytes of file content that staging has written to the card.
    pub fn written(&self) -> u64 {
        self.capture.stage.written
    }

    /// Removes the tree, but keeps the copies of large and busy files for the next backup.
    pub fn finish(self) -> Result<()> {
        let Capture { stage, root, tree, .. } = self.capture;
        stage.keep(&root.path, tree.into_values().map(|stamp| stamp.id))
    }
}
