//! Records the stamps of a directory tree, and compares a snapshot's listing with them.

use std::collections::{BTreeMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use jiff::Timestamp;
use rustix::fs::{Mode, OFlags, RawDir, ResolveFlags, SeekFrom};
use serde::Deserialize;

use super::excludes::{Excludes, PathBudget};
use super::file_system::wait_for_writes;
use super::stage::{FileId, Reading, copy_path};
use crate::board::memory;
use crate::model::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};
use crate::model::snapshot_paths::VOLUME;
use crate::model::snapshot_paths::exclude_pattern;
use k3s_server_base::env::host;
use k3s_server_base::formatting::unix;

const NANOS: i64 = 1_000_000_000;

/// Longer than a tick of the kernel's coarse clock, from which ctimes come before Linux 6.13.
pub(super) const TICK: Duration = Duration::from_millis(30);

/// A write that began this many seconds before the scan is assumed to have ended.
const WRITE_SECONDS_MAX: i64 = 3_600;

/// The longest wait for a moment without writes on a busy device. An asynchronous write from before
/// the scan is assumed to have ended by then.
const IN_FLIGHT_MAX: Duration = Duration::from_secs(10);

/// The most files that are excluded from a pass by name.
const EXCLUDED_MAX: usize = 200;

/// The most bytes that are staged in order to spare a pass from reading everything.
const SUSPECT_BYTES_MAX: u64 = 64 << 20;

/// A file that changed within so many seconds is expected to change during the pass.
const BUSY_SECONDS: i64 = 600;

/// The number of entries after which a scan checks the board's memory.
const MEMORY_CHECK_EVERY: usize = 4_096;

/// The bytes for each entry that are taken at once when a scan is sorted or copied.
const SORTING_BYTES: u64 = 128;

/// The type of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum EntryKind {
    File,
    Dir,
    Symlink,
    Fifo,
    #[serde(rename = "dev", alias = "chardev")]
    Device,
    /// A socket, or a type that only a later restic knows. Neither is restored.
    #[serde(other)]
    Socket,
}

/// The metadata that changes whenever an entry changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stamp {
    pub(super) kind: EntryKind,
    pub(super) id: FileId,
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
            kind if kind.is_socket() => EntryKind::Socket,
            _ => EntryKind::Device,
        };
        let size = if kind == EntryKind::File { metadata.len() } else { 0 };
        let ctime = metadata.ctime().saturating_mul(NANOS).saturating_add(metadata.ctime_nsec());
        Self { kind, id: (metadata.dev(), metadata.ino()), size, ctime }
    }

    /// Returns a test for the files with content that have changed within so many seconds.
    pub(super) fn changed_within(seconds: i64) -> impl Fn(&Self) -> bool {
        let since = (unix(host::env().clock.wall()) - seconds).saturating_mul(NANOS);
        move |stamp| stamp.size > 0 && since < stamp.ctime
    }
}

/// The entries of a tree. A search holds three of these, so they share their paths.
pub(super) type Stamps = BTreeMap<Arc<Path>, Stamp>;

/// A volume's directory. Paths are relative to it, and the empty path is the directory itself.
#[derive(Debug)]
pub(super) struct VolumeRoot {
    pub(super) path: PathBuf,
    directory: File,
    pub(super) device: u64,
    excludes: Excludes,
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

    /// Returns the names in a directory, except some.
    pub(super) fn names(
        &self,
        path: &Path,
        skipped: &HashSet<OsString>,
    ) -> io::Result<Vec<OsString>> {
        let mut names = Vec::new();
        let mut buffer = Vec::with_capacity(32 << 10);
        let mut entries = RawDir::new(self.open(path)?, buffer.spare_capacity_mut());
        while let Some(entry) = entries.next().transpose()? {
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name != "." && name != ".." && !skipped.contains(name) {
                names.push(name.to_owned());
            }
        }
        Ok(names)
    }

    /// Converts an error. Running out of time or space means only that there is no instant.
    pub(super) fn failure(&self, path: &Path, error: &io::Error) -> VolumeFailure {
        if matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::StorageFull) {
            return VolumeFailureKind::Inconsistent.because(error.to_string());
        }
        VolumeFailure::other(format!("cannot copy {}: {error}", self.path.join(path).display()))
    }

    /// Returns the stamps of all entries that are not excluded, with the paths of an `earlier`
    /// scan. `names` lists a directory.
    pub(super) fn scan(
        &self,
        how: Reading,
        earlier: &Stamps,
        mut names: impl FnMut(&Path, Stamp) -> io::Result<Vec<OsString>>,
    ) -> Result<Stamps> {
        let mut found = Vec::new();
        let mut queue = vec![PathBuf::new()];
        while let Some(path) = queue.pop() {
            let failure = |error| self.failure(&path, &error);
            how.check_deadline().map_err(failure)?;
            let Some(metadata) = self.metadata(&path).map_err(failure)? else { continue };
            if metadata.is_dir() {
                let names = unless_gone(names(&path, Stamp::of(&metadata))).map_err(failure)?;
                let children = names.into_iter().flatten().map(|name| path.join(name));
                queue.extend(children.filter(|child| !self.excludes.matches(child)));
            }

            let shared = earlier.get_key_value(&*path).map(|(shared, _)| Arc::clone(shared));
            found.push((shared.unwrap_or_else(|| path.into()), Stamp::of(&metadata)));
            if found.len() % MEMORY_CHECK_EVERY == 0 {
                memory::check(found.len() as u64 * SORTING_BYTES)?;
            }
        }
        let opened = self.directory.metadata().map_err(|it| self.failure(Path::new(""), &it))?;
        if found.first().is_none_or(|(_, top)| top.id != Stamp::of(&opened).id) {
            let message = format!("{} was removed during the copy", self.path.display());
            return Err(VolumeFailureKind::Missing.because(message));
        }
        Ok(found.into_iter().collect())
    }

    /// Waits until every change that these stamps show is visible to a reader, and every later
    /// change gets another ctime.
    pub(super) fn settle<'a>(
        &self,
        stamps: impl Iterator<Item = (&'a Arc<Path>, &'a Stamp)> + Clone,
    ) -> Result<()> {
        let has_whole_seconds = stamps.clone().all(|(_, stamp)| stamp.ctime % NANOS == 0);
        thread::sleep(TICK + Duration::from_secs(has_whole_seconds.into()));
        // write(2) sets the ctime first, and can then stall on the card. It holds the inode's lock
        // meanwhile, which SEEK_DATA also takes.
        let is_recent = Stamp::changed_within(WRITE_SECONDS_MAX);
        for (path, _) in stamps.filter(|(_, stamp)| is_recent(stamp)) {
            if let Ok(file) = self.open(path) {
                rustix::fs::seek(file, SeekFrom::Data(0)).unwrap_or_default();
            }
        }
        // A store into a mapped page changes the ctime only if the page was clean.
        rustix::fs::syncfs(&self.directory).cannot("sync the volume's file system")?;
        wait_for_writes(self.device, IN_FLIGHT_MAX);
        Ok(())
    }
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
    #[serde(default)]
    mtime: String,
}

impl ListedNode {
    fn path_in_volume(&self) -> Option<&Path> {
        Path::new(&self.path).strip_prefix(Path::new("/").join(VOLUME)).ok()
    }

    fn ctime_nanos(&self) -> Option<i64> {
        self.ctime.parse::<Timestamp>().ok()?.as_nanosecond().try_into().ok()
    }

    /// Returns the last part of the path.
    pub fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }

    /// Returns the modification time, in seconds since 1970.
    pub fn modified_at(&self) -> Option<i64> {
        self.mtime.parse::<Timestamp>().ok().map(Timestamp::as_second)
    }

    /// Returns the word by which a listing shows the type of the node.
    pub const fn kind_name(&self) -> &'static str {
        match self.kind {
            EntryKind::File => "file",
            EntryKind::Dir => "directory",
            EntryKind::Symlink => "symlink",
            EntryKind::Fifo => "pipe",
            EntryKind::Device => "device",
            EntryKind::Socket => "socket",
        }
    }

    pub fn is_file(&self) -> bool {
        self.kind == EntryKind::File
    }

    pub fn is_directory(&self) -> bool {
        self.kind == EntryKind::Dir
    }

    /// Returns whether the node is a block or character device.
    pub fn is_device(&self) -> bool {
        self.kind == EntryKind::Device
    }

    /// Returns a value that is the same for all hard links of a file, and rarely for other nodes.
    pub fn link_key(&self) -> (u64, Option<u64>, String) {
        (self.size, self.inode, self.ctime.clone())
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
    pub(super) unmatched: Stamps,
    /// The entries that have.
    pub(super) matched: Stamps,
    /// The other nodes of the base.
    pub(super) outdated: Vec<PathBuf>,
    /// The range of the ctimes of the files among these nodes.
    pub unverified: Option<(i64, i64)>,
    /// The paths that restic prints with replacement characters, by their printed form.
    lossy: BTreeMap<PathBuf, Vec<PathBuf>>,
    /// The numbers of the outdated nodes that restic has printed in that way.
    lossy_outdated: BTreeMap<PathBuf, usize>,
}

impl TreeScan {
    /// Records the stamps of a tree.
    pub fn take(path: &Path, excludes: Excludes) -> Result<Self> {
        let directory = File::open(path).cannot(format!("open {}", path.display()))?;
        let device = directory.metadata().cannot(format!("inspect {}", path.display()))?.dev();
        let root = VolumeRoot { path: path.to_owned(), directory, device, excludes };
        let names = |path: &Path, _| root.names(path, &HashSet::new());
        let unmatched = root.scan(Reading::Live, &Stamps::new(), names)?;
        let mut lossy = BTreeMap::<_, Vec<_>>::new();
        for path in unmatched.keys() {
            let text = as_restic_prints(path);
            if text.contains(char::REPLACEMENT_CHARACTER) {
                lossy.entry(PathBuf::from(text)).or_default().push(path.to_path_buf());
            }
        }
        let (matched, outdated, lossy_outdated) = Default::default();
        Ok(Self { root, unmatched, matched, outdated, unverified: None, lossy, lossy_outdated })
    }

    /// Returns the total size of the regular files.
    pub fn bytes(&self) -> u64 {
        self.unmatched.values().map(|stamp| stamp.size).sum()
    }

    /// Waits until every change that the stamps show is visible to a reader, and every later change
    /// gets another ctime.
    pub fn settle(&self) -> Result<()> {
        self.root.settle(self.unmatched.iter())
    }

    /// Decides how a pass may use a previous base that has unverified files with these ctimes.
    ///
    /// restic read those files while they changed, and would reuse the torn content for as long as
    /// their stamps stay the same. If they are left out of this pass, they are staged now, and read
    /// again next time.
    pub fn reuse(&self, unverified: Option<(i64, i64)>) -> BaseReuse {
        let is_suspect = |stamp: &Stamp| {
            let is_in_range = |(first, last)| (first..=last).contains(&stamp.ctime);
            stamp.kind == EntryKind::File && unverified.is_some_and(is_in_range)
        };
        let suspects = || self.unmatched.iter().filter(|(_, stamp)| is_suspect(stamp));
        let bytes: u64 = suspects().map(|(_, stamp)| stamp.size).sum();
        match suspects().map(|(path, _)| pattern(path)).collect::<Option<Vec<_>>>() {
            Some(all) if PathBudget::new(EXCLUDED_MAX).take(&all) && bytes <= SUSPECT_BYTES_MAX => {
                BaseReuse::Except(all)
            }
            Some(_) | None => BaseReuse::Nothing,
        }
    }

    /// Returns the patterns of the busy files that have a kept copy in a staging directory. A pass
    /// leaves them out, because it would upload a version that is never restored.
    pub fn staged_anyway(&self, stage: &Path) -> Vec<String> {
        let is_busy = Stamp::changed_within(BUSY_SECONDS);
        let busy = self.unmatched.iter().filter(|(_, stamp)| is_busy(stamp));
        let kept = busy.filter(|(_, stamp)| copy_path(stage, stamp.id).exists());
        let mut patterns: Vec<_> = kept.filter_map(|(path, _)| pattern(path)).collect();
        let mut budget = PathBudget::new(EXCLUDED_MAX);
        patterns.retain(|pattern| budget.take(std::slice::from_ref(pattern)));
        patterns
    }

    /// Compares one node of the base with the scan.
    ///
    /// Two scans alone would miss a file that existed only while restic passed by, such as a
    /// rollback journal, and a directory that was renamed and renamed back.
    pub fn compare(&mut self, node: &ListedNode) -> Result<()> {
        let Some((path, ctime)) = node.path_in_volume().zip(node.ctime_nanos()) else {
            let message = format!("restic listed an unexpected node: {node:?}");
            return Err(VolumeFailure::other(message));
        };

        let aliases = self.lossy.get(path).into_iter().flatten().map(PathBuf::as_path);
        for real_path in aliases.chain([path]) {
            let Some(stamp) = self.unmatched.get(real_path) else { continue };
            let is_same_inode = node.inode.is_none_or(|inode| inode == stamp.id.1);
            if is_same_inode
                && stamp.kind == node.kind
                && stamp.size == node.size
                && stamp.ctime == ctime
            {
                self.matched.extend(self.unmatched.remove_entry(real_path));
                return Ok(());
            }
        }

        if node.path.contains(char::REPLACEMENT_CHARACTER) {
            *self.lossy_outdated.entry(path.to_owned()).or_default() += 1;
        } else {
            self.outdated.push(path.to_owned());
        }
        if node.kind == EntryKind::File {
            let (first, last) = self.unverified.unwrap_or((ctime, ctime));
            self.unverified = Some((first.min(ctime), last.max(ctime)));
        }
        Ok(())
    }

    /// Finds the real names of the outdated nodes whose names are not UTF-8. Fails for a name that
    /// the scan has not seen, because it could not be listed for removal.
    pub(super) fn resolve_names(&mut self) -> Result<()> {
        for (printed, count) in std::mem::take(&mut self.lossy_outdated) {
            let aliases = self.lossy.get(&printed).into_iter().flatten();
            let real: Vec<_> =
                aliases.filter(|it| self.unmatched.contains_key(it.as_path())).collect();
            if real.len() < count {
                let message = format!("./{} is new, and its name is not UTF-8", printed.display());
                return Err(VolumeFailureKind::Inconsistent.because(message));
            }
            self.outdated.extend(real.into_iter().cloned());
        }
        Ok(())
    }
}

/// Returns the pattern for restic's `--exclude` that matches one entry.
fn pattern(path: &Path) -> Option<String> {
    Some(exclude_pattern(&format!("/{VOLUME}/{}", path.to_str()?)))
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
