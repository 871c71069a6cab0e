//! Reads the entries that changed during a pass, until they and all others are of one instant.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, Metadata, Permissions};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags};

use super::scan::{EntryKind, Stamp, TreeScan, VolumeRoot, unless_gone};
use super::{REMOVED, VOLUME};
use crate::failure::{Context as _, Result, VolumeFailureKind};
use k3s_server_appliance::conditions::formatting::size;

/// The longest search for an instant in one pass.
const TIME_LIMIT: Duration = Duration::from_secs(20);

/// The memory that an entry needs in addition to its content: one page in the staging tmpfs.
const ENTRY_BYTES: u64 = 4096;

/// The kernel's limit for an extended attribute, and for the list of their names.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, PartialEq, Eq)]
enum Content {
    File(Vec<u8>),
    Directory(Vec<OsString>),
    Symlink(PathBuf),
    /// A FIFO, a socket or a device.
    None,
}

/// An entry as it was read.
#[derive(Debug)]
struct Captured {
    metadata: Metadata,
    attributes: Vec<(Vec<u8>, Vec<u8>)>,
    content: Content,
}

/// The differences between the base and one instant.
#[derive(Debug)]
pub struct CapturedChanges {
    /// The changed entries and all their ancestors.
    entries: BTreeMap<PathBuf, Captured>,
    /// The paths to remove from the base before the entries are restored over it.
    removed: Vec<PathBuf>,
    /// The total size of the volume's files at the instant.
    pub bytes: u64,
}

/// A model of the tree in which every entry is either cold or hot.
struct Capture {
    root: VolumeRoot,
    budget: u64,
    /// The entries that the base has, and that have not been seen to change.
    cold: BTreeMap<PathBuf, Stamp>,
    /// All other entries; `None` for those that have to be read (again).
    hot: BTreeMap<PathBuf, Option<Captured>>,
    /// The nodes of the base that are not cold.
    outdated: Vec<(PathBuf, EntryKind)>,
}

/// Finds an instant for a scan that has been compared with its base. At most `budget` bytes are
/// held in memory.
pub fn capture(scan: TreeScan, budget: u64) -> Result<CapturedChanges> {
    let TreeScan { root, unmatched, matched: cold, outdated, .. } = scan;
    let hot = unmatched.into_keys().map(|path| (path, None)).collect();
    let mut capture = Capture { root, budget, cold, hot, outdated };
    let deadline = Instant::now() + TIME_LIMIT;
    // The changes always contain the top directory, so they must have its owner and mode.
    capture.heat(Path::new(""));
    // An entry that was created in the clock tick of its directory's stamp is only in the base.
    for (path, _) in capture.outdated.clone() {
        if let Some(parent) = path.parent().filter(|parent| capture.cold.contains_key(*parent)) {
            capture.heat(parent);
        }
    }
    capture.check_cold()?;
    loop {
        capture.read_hot()?;
        // The instant lies here, if both checks find no change.
        let changed = match capture.check_hot()? {
            Some(path) => Some(path),
            None => capture.check_cold()?,
        };
        match changed {
            None => return Ok(capture.finish()),
            Some(path) if deadline < Instant::now() => {
                return Err(VolumeFailureKind::Inconsistent.because(format!(
                    "the files never stopped changing long enough to read them; the last was ./{}",
                    path.display()
                )));
            }
            Some(_) => {}
        }
    }
}

/// Returns the paths of a map that are at or below a path.
fn below<T>(map: &BTreeMap<PathBuf, T>, top: &Path) -> Vec<PathBuf> {
    let from = map.range(top.to_owned()..).map(|(path, _)| path);
    from.take_while(|path| path.starts_with(top)).cloned().collect()
}

impl Capture {
    /// Makes an entry hot and unread, together with its ancestors, whose metadata a restore of the
    /// changes sets again.
    fn heat(&mut self, path: &Path) {
        self.hot.insert(path.to_owned(), None);
        for ancestor in path.ancestors() {
            if let Some((path, stamp)) = self.cold.remove_entry(ancestor) {
                self.outdated.push((path.clone(), stamp.kind));
                self.hot.insert(path, None);
            }
        }
    }

    /// Removes an entry and everything below it from the model.
    fn forget(&mut self, top: &Path) {
        for path in below(&self.cold, top) {
            self.outdated.extend(self.cold.remove_entry(&path).map(|(path, it)| (path, it.kind)));
        }
        for path in below(&self.hot, top) {
            self.hot.remove(&path);
        }
    }

    /// Makes the model's children of a path equal to these names. Returns the new ones.
    fn set_children(&mut self, parent: &Path, names: &[OsString]) -> Vec<PathBuf> {
        let known = [below(&self.cold, parent), below(&self.hot, parent)].concat();
        for child in known.iter().filter(|path| path.parent() == Some(parent)) {
            let name = child.file_name().unwrap_or_default();
            if names.binary_search_by(|listed| listed.as_os_str().cmp(name)).is_err() {
                self.forget(child);
            }
        }
        let mut new: Vec<_> = names.iter().map(|name| parent.join(name)).collect();
        new.retain(|path| !self.cold.contains_key(path) && !self.hot.contains_key(path));
        self.hot.extend(new.iter().map(|path| (path.clone(), None)));
        new
    }

    /// Reads every hot entry that is unread or has changed. The entry that changed last is read
    /// last and checked first, so that it has to stay unchanged for the shortest time.
    fn read_hot(&mut self) -> Result<()> {
        let unread = self.hot.iter().filter(|(_, captured)| captured.is_none());
        for path in unread.map(|(path, _)| path.clone()).collect::<Vec<_>>() {
            self.heat(&path);
        }
        let mut stamps = Vec::new();
        for path in self.hot.keys() {
            let metadata = self.root.metadata(path).cannot(self.root.reading(path))?;
            stamps.push((metadata.as_ref().map(Stamp::of), path.clone()));
        }
        let bytes = |stamp: &Option<Stamp>| stamp.map_or(0, |it| it.size + ENTRY_BYTES);
        let total: u64 = stamps.iter().map(|(stamp, _)| bytes(stamp)).sum();
        if let Some((_, largest)) = stamps.iter().max_by_key(|(stamp, _)| bytes(stamp))
            && self.budget < total
        {
            return Err(VolumeFailureKind::Inconsistent.because(format!(
                "files of {} changed during the copy, and at most {} can be captured at once; the \
                 largest is ./{}",
                size(total),
                size(self.budget),
                largest.display()
            )));
        }
        stamps.sort_by_key(|(stamp, _)| std::cmp::Reverse(stamp.map(|stamp| stamp.ctime)));
        let mut queue: Vec<PathBuf> = stamps.into_iter().map(|(_, path)| path).collect();
        let mut spare = self.budget - total;
        while let Some(path) = queue.pop() {
            for new in self.read(&path)? {
                // A new entry that exceeds the budget stays unread, and fails the next round.
                let metadata = self.root.metadata(&new).cannot(self.root.reading(&new))?;
                if let Some(left) = spare.checked_sub(bytes(&metadata.as_ref().map(Stamp::of))) {
                    spare = left;
                    queue.push(new);
                }
            }
        }
        Ok(())
    }

    /// Reads one hot entry unless its stamp is unchanged. Returns the new entries of a directory.
    fn read(&mut self, path: &Path) -> Result<Vec<PathBuf>> {
        let action = self.root.reading(path);
        let metadata = self.root.metadata(path).cannot(&action)?;
        let Some(slot) = self.hot.get_mut(path) else { return Ok(Vec::new()) };
        let Some(metadata) = metadata else {
            let gone =
                || VolumeFailureKind::Missing.because("the directory was removed during the copy");
            self.forget(path);
            self.heat(path.parent().ok_or_else(gone)?);
            return Ok(Vec::new());
        };
        if slot.as_ref().is_some_and(|old| Stamp::of(&old.metadata) == Stamp::of(&metadata)) {
            return Ok(Vec::new());
        }
        let old =
            slot.take().map(|old| old.content).filter(|it| matches!(it, Content::Directory(_)));
        let captured = unless_gone(read_entry(&self.root, path, metadata, self.budget));
        let Some(captured) = captured.cannot(&action)? else { return Ok(Vec::new()) };
        let names =
            if let Content::Directory(names) = &captured.content { &names[..] } else { &[] };
        let has_same_names = old.as_ref() == Some(&captured.content);
        let new = if has_same_names { Vec::new() } else { self.set_children(path, names) };
        self.hot.insert(path.to_owned(), Some(captured));
        Ok(new)
    }

    /// Reads the hot entries a second time, and returns the first that differs. The content is
    /// compared because a stamp hides stores into a mapping, and writes within one clock tick.
    fn check_hot(&mut self) -> Result<Option<PathBuf>> {
        let mut entries = Vec::new();
        for (path, captured) in &self.hot {
            let Some(captured) = captured else { return Ok(Some(path.clone())) };
            entries.push((path, captured));
        }
        entries.sort_by_key(|(_, captured)| std::cmp::Reverse(Stamp::of(&captured.metadata).ctime));
        for (path, captured) in entries {
            let is_same = unless_gone(is_unchanged(&self.root, path, captured));
            if is_same.cannot(self.root.reading(path))? != Some(true) {
                let path = path.clone();
                self.hot.insert(path.clone(), None);
                return Ok(Some(path));
            }
        }
        Ok(None)
    }

    /// Makes the cold entries hot whose stamps have changed, and returns one of them.
    fn check_cold(&mut self) -> Result<Option<PathBuf>> {
        let mut changed = Vec::new();
        for (path, stamp) in &self.cold {
            let metadata = self.root.metadata(path).cannot(self.root.reading(path))?;
            if metadata.as_ref().map(Stamp::of) != Some(*stamp) {
                changed.push(path.clone());
            }
        }
        changed.iter().for_each(|path| self.heat(path));
        Ok(changed.pop())
    }

    fn finish(self) -> CapturedChanges {
        let entries = self.hot.into_iter().filter_map(|(path, captured)| Some((path, captured?)));
        let entries: BTreeMap<_, _> = entries.collect();
        let is_directory = |path: &Path| entries.get(path).is_some_and(|it| it.metadata.is_dir());
        // A directory that is still one stays, because it may contain cold entries.
        let removed = self.outdated.into_iter();
        let removed = removed.filter(|(path, kind)| *kind != EntryKind::Dir || !is_directory(path));
        let mut removed: Vec<_> = removed.map(|(path, _)| path).collect();
        removed.sort();
        let hot = entries.values().map(|captured| Stamp::of(&captured.metadata));
        let bytes = hot.chain(self.cold.into_values()).map(|stamp| stamp.size).sum();
        CapturedChanges { entries, removed, bytes }
    }
}

fn read_entry(
    root: &VolumeRoot,
    path: &Path,
    metadata: Metadata,
    budget: u64,
) -> io::Result<Captured> {
    let (stamp, full_path) = (Stamp::of(&metadata), root.path.join(path));
    let content = match stamp.kind {
        EntryKind::File => {
            let length = stamp.size.min(budget);
            let mut bytes = Vec::with_capacity(usize::try_from(length).unwrap_or_default());
            root.open(path)?.take(length).read_to_end(&mut bytes)?;
            Content::File(bytes)
        }
        EntryKind::Dir => Content::Directory(root.names(path)?),
        EntryKind::Symlink => Content::Symlink(fs::read_link(&full_path)?),
        EntryKind::Fifo | EntryKind::Special => Content::None,
    };
    let mut names = vec![0; ATTRIBUTE_BYTES_MAX];
    let length = rustix::fs::llistxattr(&full_path, &mut names[..]).unwrap_or_default();
    let names = names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty());
    let attributes = names.filter_map(|name| {
        let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
        let length = rustix::fs::lgetxattr(&full_path, name, &mut value[..]).ok()?;
        Some((name.to_vec(), value[..length].to_vec()))
    });
    Ok(Captured { attributes: attributes.collect(), metadata, content })
}

fn is_unchanged(root: &VolumeRoot, path: &Path, captured: &Captured) -> io::Result<bool> {
    if root.metadata(path)?.as_ref().map(Stamp::of) != Some(Stamp::of(&captured.metadata)) {
        return Ok(false);
    }
    Ok(match &captured.content {
        Content::File(bytes) => {
            let (mut file, mut buffer) = (root.open(path)?, vec![0; bytes.len().min(128 << 10)]);
            for expected in bytes.chunks(buffer.len().max(1)) {
                let found = &mut buffer[..expected.len()];
                match file.read_exact(found) {
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
                    Ok(()) if found != expected => return Ok(false),
                    read => read?,
                }
            }
            bytes.len() as u64 == captured.metadata.len()
        }
        Content::Directory(names) => root.names(path)? == *names,
        Content::Symlink(_) | Content::None => true,
    })
}

impl CapturedChanges {
    /// Writes the tree that restic stores as the snapshot of changes into an empty directory.
    /// Returns the number of regular files in it.
    pub fn write(self, staging: &Path) -> io::Result<u64> {
        let files = 1 + self.entries.values().filter(|entry| entry.metadata.is_file()).count();
        let mut removed = Vec::new();
        for path in &self.removed {
            removed.extend(Path::new(VOLUME).join(path).as_os_str().as_bytes());
            removed.push(0);
        }
        fs::write(staging.join(REMOVED), removed)?;
        let top = staging.join(VOLUME);
        fs::create_dir(&top)?;
        // In reverse order a directory gets its times after its entries were created.
        for (path, Captured { metadata, attributes, content }) in self.entries.into_iter().rev() {
            let path = top.join(path);
            fs::create_dir_all(path.parent().unwrap_or(staging))?;
            match content {
                Content::File(bytes) => fs::write(&path, bytes)?,
                Content::Directory(_) => fs::create_dir_all(&path)?,
                Content::Symlink(target) => symlink(target, &path)?,
                Content::None if Stamp::of(&metadata).kind == EntryKind::Fifo => {
                    nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRUSR)?;
                }
                Content::None => continue,
            }
            lchown(&path, Some(metadata.uid()), Some(metadata.gid()))?;
            if !metadata.is_symlink() {
                fs::set_permissions(&path, Permissions::from_mode(metadata.mode()))?;
            }
            for (name, value) in attributes {
                match rustix::fs::lsetxattr(&path, name, &value, XattrFlags::empty()) {
                    // tmpfs has no `user.` attributes before Linux 6.6.
                    Err(rustix::io::Errno::OPNOTSUPP) => {}
                    set => set?,
                }
            }
            let time = Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() };
            let times = Timestamps { last_access: time, last_modification: time };
            rustix::fs::utimensat(CWD, &path, &times, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(files as u64)
    }
}
