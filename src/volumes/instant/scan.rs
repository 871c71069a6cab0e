//! Records the stamps of a directory tree, and compares a snapshot's listing with them.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use jiff::Timestamp;
use rustix::fs::{Dir, Mode, OFlags, ResolveFlags, SeekFrom};
use serde::Deserialize;

use super::{MEMORY_BUDGET, VOLUME};
use crate::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};
use k3s_server_appliance::conditions::formatting::unix;
use k3s_server_base::env::host;

const NANOS: i64 = 1_000_000_000;

/// Longer than a tick of the kernel's coarse clock, from which ctimes come before Linux 6.13.
const TICK: Duration = Duration::from_millis(30);

/// A write that began this many seconds before the scan is assumed to have ended.
const WRITE_SECONDS_MAX: i64 = 3_600;

/// The most files that are excluded from a pass by name.
const EXCLUDED_MAX: usize = 200;

/// The magic numbers of ext4, XFS, Btrfs, F2FS, ZFS and overlayfs.
const FILE_SYSTEMS: [u32; 6] =
    [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x2fc1_2fc1, 0x794c_7630];

/// The type of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum EntryKind {
    File,
    Dir,
    Symlink,
    Fifo,
    /// A socket or a device. Neither is restored.
    #[serde(other)]
    Special,
}

/// The metadata that changes whenever an entry changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stamp {
    pub(super) kind: EntryKind,
    pub(super) inode: u64,
    /// The size of a regular file, and 0 for all other types.
    pub(super) size: u64,
    /// In nanoseconds since 1970.
    pub(super) ctime: i64,
}

impl Stamp {
    pub(super) fn of(metadata: &Metadata) -> Self {
        let kind = match metadata.file_type() {
            kind if kind.is_file() => EntryKind::File,
            kind if kind.is_dir() => EntryKind::Dir,
            kind if kind.is_symlink() => EntryKind::Symlink,
            kind if kind.is_fifo() => EntryKind::Fifo,
            _ => EntryKind::Special,
        };
        let size = if kind == EntryKind::File { metadata.len() } else { 0 };
        let ctime = metadata.ctime().saturating_mul(NANOS).saturating_add(metadata.ctime_nsec());
        Self { kind, inode: metadata.ino(), size, ctime }
    }
}

/// A volume's directory. Paths are relative to it, and the empty path is the directory itself.
#[derive(Debug)]
pub(super) struct VolumeRoot {
    pub(super) path: PathBuf,
    directory: File,
    device: u64,
}

/// Returns `None` for the errors that mean that the app has removed or replaced an entry.
pub(super) fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    use nix::libc::{EAGAIN, EINVAL, EISDIR, ELOOP, ENOENT, ENOTDIR, ENXIO};
    match result.as_ref().err().and_then(io::Error::raw_os_error) {
        Some(ENOENT | ENOTDIR | ELOOP | EISDIR | EINVAL | ENXIO | EAGAIN) => Ok(None),
        _ => result.map(Some),
    }
}

impl VolumeRoot {
    pub(super) fn metadata(&self, path: &Path) -> io::Result<Option<Metadata>> {
        let metadata = unless_gone(fs::symlink_metadata(self.path.join(path)))?;
        if metadata.as_ref().is_some_and(|it| it.is_dir() && it.dev() != self.device) {
            return Err(io::Error::other("another file system is mounted there"));
        }
        Ok(metadata)
    }

    /// Opens an entry without following a symlink, with which the app could make root read a file
    /// outside of the volume.
    pub(super) fn open(&self, path: &Path) -> io::Result<File> {
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        let path = Path::new(".").join(path);
        Ok(rustix::fs::openat2(&self.directory, path, flags, Mode::empty(), resolve)?.into())
    }

    /// Returns the names in a directory, sorted.
    pub(super) fn names(&self, path: &Path) -> io::Result<Vec<OsString>> {
        let mut names = Vec::new();
        for entry in Dir::new(self.open(path)?)? {
            names.push(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned());
        }
        names.retain(|name| name != "." && name != "..");
        names.sort();
        Ok(names)
    }

    pub(super) fn reading(&self, path: &Path) -> String {
        format!("read {}", self.path.join(path).display())
    }
}

/// Fails unless the path is on a local file system whose ctimes show every change.
pub fn check_file_system(path: &Path) -> Result<()> {
    let found = rustix::fs::statfs(path).cannot(format!("inspect {}", path.display()))?;
    let magic = i128::from(found.f_type) & 0xffff_ffff;
    if FILE_SYSTEMS.iter().any(|known| i128::from(*known) == magic) {
        return Ok(());
    }
    Err(VolumeFailure::other(format!(
        "{} is on a file system of type {magic:#x}; expected ext4, XFS, Btrfs, F2FS or ZFS",
        path.display()
    )))
}

/// One line of the output of `restic ls --json`.
#[derive(Clone, Debug, Deserialize)]
pub struct ListedNode {
    /// The absolute path in the snapshot. restic replaces each byte that is not UTF-8.
    pub path: String,
    #[serde(rename = "type")]
    kind: EntryKind,
    /// The size of a regular file.
    #[serde(default)]
    pub size: u64,
    /// Only restic 0.16 and later print it.
    inode: Option<u64>,
    ctime: String,
}

impl ListedNode {
    /// Returns whether the node is a device or a socket.
    pub fn is_special(&self) -> bool {
        self.kind == EntryKind::Special
    }
}

/// The way in which a pass may use the previous base, so that restic skips unchanged files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BaseReuse {
    /// restic reads every file.
    Nothing,
    /// restic skips unchanged files, and leaves out those that match these patterns.
    Except(Vec<String>),
}

/// The stamps of a tree before a pass, and the result of comparing the base with them.
#[derive(Debug)]
pub struct TreeScan {
    pub(super) root: VolumeRoot,
    /// The entries that have not been found in the base with the same stamp.
    pub(super) unmatched: BTreeMap<PathBuf, Stamp>,
    /// The entries that have.
    pub(super) matched: BTreeMap<PathBuf, Stamp>,
    /// The other nodes of the base, with their types.
    pub(super) outdated: Vec<(PathBuf, EntryKind)>,
    /// The range of the ctimes of the files among these nodes.
    pub unverified: Option<(i64, i64)>,
    /// The paths that restic prints with replacement characters, with their printed form.
    lossy: Vec<(String, PathBuf)>,
}

impl TreeScan {
    /// Records the stamps of a tree.
    pub fn take(path: &Path) -> Result<Self> {
        let directory = File::open(path).cannot(format!("open {}", path.display()))?;
        let device = directory.metadata().cannot(format!("inspect {}", path.display()))?.dev();
        let root = VolumeRoot { path: path.to_owned(), directory, device };
        let (mut unmatched, mut queue) = (BTreeMap::new(), vec![PathBuf::new()]);
        while let Some(path) = queue.pop() {
            let Some(metadata) = root.metadata(&path).cannot(root.reading(&path))? else {
                continue;
            };
            if metadata.is_dir() {
                let names = unless_gone(root.names(&path)).cannot(root.reading(&path))?;
                queue.extend(names.into_iter().flatten().map(|name| path.join(name)));
            }
            unmatched.insert(path, Stamp::of(&metadata));
        }
        let lossy = unmatched.keys().map(|path| (as_restic_prints(path), path));
        let lossy = lossy.filter(|(text, _)| text.contains(char::REPLACEMENT_CHARACTER));
        let lossy = lossy.map(|(text, path)| (text, path.clone())).collect();
        let (matched, outdated) = Default::default();
        Ok(Self { root, unmatched, matched, outdated, unverified: None, lossy })
    }

    /// Returns the total size of the regular files.
    pub fn bytes(&self) -> u64 {
        self.unmatched.values().map(|stamp| stamp.size).sum()
    }

    /// Waits until every change that the stamps do not show yet is visible to a reader, and every
    /// later change gets another ctime.
    pub fn settle(&self) -> Result<()> {
        let has_whole_seconds = self.unmatched.values().all(|stamp| stamp.ctime % NANOS == 0);
        thread::sleep(TICK + Duration::from_secs(has_whole_seconds.into()));
        // write(2) sets the ctime first, and can then stall on the card. It holds the inode's lock
        // meanwhile, which SEEK_DATA also takes.
        let recent = (unix(host::env().clock.wall()) - WRITE_SECONDS_MAX).saturating_mul(NANOS);
        for (path, stamp) in &self.unmatched {
            if 0 < stamp.size
                && recent < stamp.ctime
                && let Ok(file) = self.root.open(path)
            {
                rustix::fs::seek(file, SeekFrom::Data(0)).unwrap_or_default();
            }
        }
        // A store into a mapped page changes the ctime only if the page was clean.
        rustix::fs::syncfs(&self.root.directory).cannot("sync the volume's file system")
    }

    /// Decides how a pass may use a previous base that has unverified files with these ctimes.
    ///
    /// restic read those files while they changed, and would reuse the torn content for as long as
    /// their stamps stay the same. If they are left out of this pass, they are captured as changes
    /// now, and read again next time.
    pub fn reuse(&self, unverified: Option<(i64, i64)>) -> BaseReuse {
        let is_suspect = |stamp: &Stamp| {
            let is_in_range = |(first, last)| (first..=last).contains(&stamp.ctime);
            stamp.kind == EntryKind::File && unverified.is_some_and(is_in_range)
        };
        let suspects = || self.unmatched.iter().filter(|(_, stamp)| is_suspect(stamp));
        let bytes: u64 = suspects().map(|(_, stamp)| stamp.size).sum();
        let pattern = |path: &Path| Some(exclude_pattern(&format!("/{VOLUME}/{}", path.to_str()?)));
        match suspects().map(|(path, _)| pattern(path)).collect::<Option<Vec<_>>>() {
            Some(all) if all.len() <= EXCLUDED_MAX && bytes <= MEMORY_BUDGET / 2 => {
                BaseReuse::Except(all)
            }
            Some(_) | None => BaseReuse::Nothing,
        }
    }

    /// Compares one node of the base with the scan.
    ///
    /// Two scans alone would miss a file that existed only while restic passed by, such as a
    /// rollback journal, and a directory that was renamed and renamed back.
    pub fn compare(&mut self, node: &ListedNode) -> Result<()> {
        let unexpected =
            || VolumeFailure::other(format!("restic listed an unexpected node: {node:?}"));
        let path = Path::new(&node.path).strip_prefix(Path::new("/").join(VOLUME));
        let path = path.map_err(|_| unexpected())?;
        let ctime = node.ctime.parse::<Timestamp>().map_err(|_| unexpected())?;
        let ctime = i64::try_from(ctime.as_nanosecond()).map_err(|_| unexpected())?;
        let is_same = |path: &&Path| {
            self.unmatched.get(*path).is_some_and(|stamp| {
                (stamp.kind, stamp.size, stamp.ctime) == (node.kind, node.size, ctime)
                    && node.inode.is_none_or(|inode| inode == stamp.inode)
            })
        };
        let aliases = self.lossy.iter().filter(|(text, _)| Path::new(text) == path);
        let same = aliases.map(|(_, real)| real.as_path()).chain([path]).find(is_same);
        if let Some(same) = same.map(Path::to_owned) {
            self.matched.extend(self.unmatched.remove_entry(&same));
        } else if node.path.contains(char::REPLACEMENT_CHARACTER) {
            // The real name is unknown, so it could not be listed for removal.
            let message = format!("{} changed, and its name is not valid UTF-8", path.display());
            return Err(VolumeFailureKind::Inconsistent.because(message));
        } else {
            self.outdated.push((path.to_owned(), node.kind));
            if node.kind == EntryKind::File {
                let (first, last) = self.unverified.unwrap_or((ctime, ctime));
                self.unverified = Some((first.min(ctime), last.max(ctime)));
            }
        }
        Ok(())
    }
}

/// Returns the pattern for restic's `--exclude` that matches exactly this absolute path.
pub fn exclude_pattern(path: &str) -> String {
    let escaped = |c| ["\\[]*?".contains(c).then_some('\\'), Some(c)];
    path.chars().flat_map(escaped).flatten().collect()
}

/// Returns a path as Go's JSON encoder prints it: one replacement character per invalid byte.
fn as_restic_prints(path: &Path) -> String {
    let mut text = String::new();
    for chunk in path.as_os_str().as_bytes().utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text
}
