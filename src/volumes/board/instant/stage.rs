//! Keeps copies of a volume's changing files on the card, and writes only the pages that differ.
//!
//! | path in `VOLUME.staging` | content |
//! |---|---|
//! | `files/DEVICE-INODE` | the copy of a file |
//! | `tree/` | the snapshot of changes, with hard links to those copies |
//! | `kept` | the mount's identity and the volume's path; exists only between two backups |
//!
//! Nothing here is trusted in a later backup: a kept copy is compared byte by byte before it is
//! used.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{Advice, FallocateFlags, SeekFrom};
use rustix::io::Errno;

use super::block_hash::{BlockHash, BlockHasher};
use super::file_system::{FreeSpace, mount_identity, remove_tree};
use crate::model::card_space::{PRUNE_IMAGES, RESERVE_PERCENT};
use crate::model::failure::{Context as _, Result};
use k3s_server_base::env::host;
use k3s_server_base::formatting::{size, unix};

/// The unit in which a file is compared with its hashes, and the unit in which a copy is written.
const BLOCK: usize = 64 << 10;
const PAGE: usize = 4096;

/// The most bytes that wait in memory. A pause normally ends before any of them is written.
const PENDING_MAX: u64 = 32 << 20;

/// The bytes after which a copy is synced, so that no fsync of the datastore waits behind more.
const SYNC_EVERY: u64 = 2 << 20;

/// The size from which a file is cloned if possible, and checked against the free space first.
const LARGE: u64 = 1 << 20;

/// The bytes that may be staged within the reserve, so that a full card still gets small copies.
const WITHIN_RESERVE_MAX: u64 = 64 << 20;

/// Copies are kept for the next backup if they exceed a WAL segment of PostgreSQL, which is not
/// used again, and if this share of the card is free.
const KEPT_ABOVE: u64 = 16 << 20;
const KEPT_RESERVE_PERCENT: u64 = 25;

/// The seconds for which a copy is kept after its file or the backups have stopped changing it.
pub(super) const KEPT_SECONDS: i64 = 2 * 86_400;

const EXTENSION: &str = "staging";

/// The device and the inode of a file.
pub(super) type FileId = (u64, u64);

/// The conditions under which files are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reading {
    /// The app is running.
    Live,
    /// The app is running, and the result must tell whether the content has changed.
    Compared,
    /// The app is frozen until this time.
    Frozen(Instant),
}

impl Reading {
    pub(super) fn check_deadline(self) -> io::Result<()> {
        match self {
            Self::Frozen(deadline) if deadline < Instant::now() => Err(io::Error::new(
                ErrorKind::TimedOut,
                "the changed files could not be compared within the longest allowed pause",
            )),
            Self::Frozen(_) | Self::Live | Self::Compared => Ok(()),
        }
    }
}

/// A change that a copy still lacks.
enum Edit {
    Write(u64, Vec<u8>),
    Hole(u64, u64),
    Length(u64),
}

/// The content that a copy has once all edits are applied.
#[derive(Default)]
struct Content {
    /// The hashes of the known blocks, by their offsets.
    hashes: BTreeMap<u64, BlockHash>,
    /// Whether all other blocks are known to be holes.
    is_complete: bool,
}

/// The staging directory of one volume. Dropping it removes it, unless [`Stage::keep`] was called.
pub(super) struct Stage {
    directory: PathBuf,
    hasher: BlockHasher,
    contents: BTreeMap<FileId, Content>,
    pending: Vec<(FileId, Edit)>,
    pending_bytes: u64,
    buffer: Vec<u8>,
    cloned: BTreeSet<FileId>,
    can_clone: bool,
    is_kept: bool,
    /// The bytes that were written to the card, and the time that this took.
    pub(super) written: u64,
    pub(super) writing: Duration,
}

/// Returns the staging directory of a volume, in the agent's directory beside the volume.
pub fn stage_directory(state_directory: &Path, volume: &str) -> PathBuf {
    state_directory.join(format!("{volume}.{EXTENSION}"))
}

/// Returns the path of a file's copy.
pub(super) fn copy_path(stage: &Path, (device, inode): FileId) -> PathBuf {
    stage.join(format!("files/{device}-{inode}"))
}

/// Removes the staging directories that an interrupted backup or an earlier boot has left, and
/// those of volumes that are gone or no longer backed up. No backup may be running.
pub fn remove_abandoned_stages(state_directory: &Path) -> Result<()> {
    let now = unix(host::env().clock.wall());
    for entry in fs::read_dir(state_directory).into_iter().flatten().flatten() {
        let stage = entry.path();
        let marker = entry.path().join("kept");
        if stage.extension() != Some(OsStr::new(EXTENSION)) {
            continue;
        }
        let text = fs::read(&marker).unwrap_or_default();
        let volume = text.strip_prefix(mount_identity(state_directory)?.as_bytes());
        let is_used = volume.is_some_and(|path| Path::new(OsStr::from_bytes(path)).is_dir())
            && fs::metadata(&marker).is_ok_and(|it| now - it.mtime() < KEPT_SECONDS);
        if !is_used {
            remove_tree(&stage)?;
        }
    }
    Ok(())
}

/// Returns the start of the first block with data from `offset` on, or `length` if there is none.
fn next_data_block(file: &File, offset: u64, length: u64) -> u64 {
    match rustix::fs::seek(file, SeekFrom::Data(offset)) {
        Ok(data) => (data - data % BLOCK as u64).min(length),
        Err(Errno::NXIO) => length,
        Err(_) => offset,
    }
}

/// Fills a buffer as far as the file reaches, and returns the number of bytes.
fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], offset + filled as u64)? {
            0 => break,
            count => filled += count,
        }
    }
    Ok(filled)
}

impl Stage {
    /// Creates a staging directory, or takes over the one that the last backup has kept.
    pub(super) fn open(directory: &Path) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(directory.join("files"))?;
        drop(fs::remove_file(directory.join("kept")));
        Ok(Self {
            directory: directory.to_owned(),
            hasher: BlockHasher::new()?,
            contents: BTreeMap::new(),
            pending: Vec::new(),
            pending_bytes: 0,
            buffer: vec![0; BLOCK],
            cloned: BTreeSet::new(),
            can_clone: true,
            is_kept: false,
            written: 0,
            writing: Duration::ZERO,
        })
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Fails unless so many more bytes and inodes leave enough of the card free.
    pub(super) fn check_space(&self, bytes: u64, inodes: u64) -> io::Result<()> {
        let free = FreeSpace::of(&self.directory)?;
        let within_reserve = WITHIN_RESERVE_MAX.saturating_sub(self.written).min(free.bytes / 4);
        let usable = free.bytes_above(RESERVE_PERCENT).max(within_reserve);
        let message = if usable < bytes {
            format!(
                "the changed files need {} on the card, which can spare {}; \
                 `{PRUNE_IMAGES}` on that board deletes unused images",
                size(bytes),
                size(usable)
            )
        } else if free.inodes_above(RESERVE_PERCENT).max(free.inodes_above(0) / 4) < inodes {
            format!("the changed files need {inodes} inodes, which the card cannot spare")
        } else {
            return Ok(());
        };
        Err(io::Error::new(ErrorKind::StorageFull, message))
    }

    /// Brings the copy of a file up to date. Returns whether any block may have differed.
    pub(super) fn read(&mut self, file: &File, found: &Metadata, how: Reading) -> io::Result<bool> {
        let id = (found.dev(), found.ino());
        if found.len() >= LARGE {
            if self.can_clone && how != Reading::Compared && self.clone_file(file, id)? {
                return Ok(true);
            }
            let staged = fs::metadata(copy_path(&self.directory, id)).map_or(0, |it| it.blocks());
            if !self.contents.contains_key(&id) {
                let missing = (found.blocks().saturating_sub(staged) * 512).min(found.len());
                self.check_space(missing + self.pending_bytes, 1)?;
            }
        }
        let mut content = self.contents.remove(&id).unwrap_or_default();
        let differs = self.read_blocks(file, found, &mut content, how);
        self.contents.insert(id, content);
        differs
    }

    /// Queues an edit for each block and hole of a file that `content` lacks. Returns whether there
    /// was any difference.
    fn read_blocks(
        &mut self,
        file: &File,
        found: &Metadata,
        content: &mut Content,
        how: Reading,
    ) -> io::Result<bool> {
        let id = (found.dev(), found.ino());
        let mut length = found.len();
        let has_holes = found.blocks() * 512 < length;

        let mut offset = 0;
        let mut differs = false;
        while offset < length {
            how.check_deadline()?;

            let hole_end = if has_holes { next_data_block(file, offset, length) } else { offset };
            if hole_end > offset {
                let had_data = content.hashes.extract_if(offset..hole_end, |_, _| true).count() > 0;
                if had_data || !content.is_complete {
                    self.pending.push((id, Edit::Hole(offset, hole_end - offset)));
                }
                differs |= had_data;
                offset = hole_end;
                continue;
            }

            let wanted = usize::try_from(length - offset).unwrap_or(BLOCK).min(BLOCK);
            let count = read_at(file, &mut self.buffer[..wanted], offset)?;
            if count < wanted {
                // The app has truncated the file meanwhile.
                length = offset + count as u64;
                differs = true;
            }

            let block = &self.buffer[..count];
            let hash = self.hasher.hash(block)?;
            let previous_hash = content.hashes.insert(offset, hash);
            if previous_hash != Some(hash) {
                self.pending.push((id, Edit::Write(offset, block.to_vec())));
                self.pending_bytes += count.next_multiple_of(PAGE) as u64;
                differs = true;
                self.flush_above(PENDING_MAX, how)?;
            }
            offset += count as u64;
        }

        content.hashes.split_off(&length);
        content.is_complete = true;
        self.pending.push((id, Edit::Length(length)));
        Ok(differs)
    }

    /// Replaces a copy with a reflink, and returns whether the file system could make one.
    fn clone_file(&mut self, file: &File, id: FileId) -> io::Result<bool> {
        // The app's writes take new space for as long as the reflink exists.
        if FreeSpace::of(&self.directory)?.bytes_above(RESERVE_PERCENT) == 0 {
            return Ok(false);
        }
        let new = self.directory.join("clone");
        if let Err(error) = rustix::fs::ioctl_ficlone(File::create(&new)?, file) {
            // Btrfs refuses single files, such as those without copy-on-write.
            self.can_clone = error == Errno::INVAL;
            return fs::remove_file(new).map(|()| false);
        }
        fs::rename(new, copy_path(&self.directory, id))?;
        self.pending.retain(|(other, _)| *other != id);
        self.contents.remove(&id);
        self.cloned.insert(id);
        Ok(true)
    }

    /// Makes sure that a pause finds most of the memory for edits unused.
    pub(super) fn prepare_pause(&mut self) -> io::Result<()> {
        self.flush_above(PENDING_MAX / 8, Reading::Live)
    }

    fn flush_above(&mut self, bytes: u64, how: Reading) -> io::Result<()> {
        if bytes < self.pending_bytes { self.flush(how) } else { Ok(()) }
    }

    /// Applies all edits. After an error, the edits remain and can be applied again.
    pub(super) fn flush(&mut self, how: Reading) -> io::Result<()> {
        let new = self.pending.iter().map(|(id, _)| id).collect::<BTreeSet<_>>().len();
        self.check_space(self.pending_bytes, new as u64)?;
        let began = Instant::now();
        for edits in self.pending.chunk_by(|one, other| one.0 == other.0) {
            let path = copy_path(&self.directory, edits[0].0);
            let copy =
                File::options().read(true).write(true).create(true).truncate(false).open(path)?;
            let mut unsynced = 0;
            for (_, edit) in edits {
                how.check_deadline()?;
                let written = apply(&copy, edit, &mut self.buffer)?;
                self.written += written;
                unsynced += written;
                if unsynced >= SYNC_EVERY && !matches!(how, Reading::Frozen(_)) {
                    rustix::fs::fdatasync(&copy)?;
                    unsynced = 0;
                }
            }
            // The page cache is needed for the live file, which the pause reads again.
            if copy.metadata()?.len() > KEPT_ABOVE {
                rustix::fs::fadvise(&copy, 0, None, Advice::DontNeed)?;
            }
        }
        self.pending = Vec::new();
        self.pending_bytes = 0;
        self.writing += began.elapsed();
        Ok(())
    }

    /// Removes all copies.
    pub(super) fn clear(&mut self) -> Result<()> {
        (self.contents, self.pending) = Default::default();
        self.pending_bytes = 0;
        self.written = 0;
        remove_tree(&self.directory.join("tree"))?;
        self.retain(&BTreeSet::new()).map(drop).cannot("remove the staged files")
    }

    /// Removes all copies but these, and returns whether any is left.
    fn retain(&self, wanted: &BTreeSet<PathBuf>) -> io::Result<bool> {
        let mut is_any_left = false;
        for entry in fs::read_dir(self.directory.join("files"))? {
            let entry = entry?;
            if wanted.contains(&entry.path()) && KEPT_ABOVE < entry.metadata()?.blocks() * 512 {
                is_any_left = true;
            } else {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(is_any_left)
    }

    /// Keeps the large copies of these files, so that the next backup writes only their changes.
    pub(super) fn keep(mut self, volume: &Path, busy: impl Iterator<Item = FileId>) -> Result<()> {
        let action = format!("clean up {}", self.directory.display());
        remove_tree(&self.directory.join("tree"))?;
        let copied = busy.filter(|id| !self.cloned.contains(id));
        let wanted = copied.map(|id| copy_path(&self.directory, id)).collect();
        if self.retain(&wanted).cannot(&action)?
            && 0 < FreeSpace::of(&self.directory).cannot(&action)?.bytes_above(KEPT_RESERVE_PERCENT)
        {
            let mount = mount_identity(&self.directory)?;
            let text = [mount.as_bytes(), volume.as_os_str().as_bytes()].concat();
            fs::write(self.directory.join("kept"), text).cannot(&action)?;
            self.is_kept = true;
        }
        Ok(())
    }
}

/// Applies an edit to a copy, and returns the number of bytes that had to be written.
fn apply(copy: &File, edit: &Edit, buffer: &mut [u8]) -> io::Result<u64> {
    let mut written = 0;
    match edit {
        Edit::Write(offset, block) => {
            // Zeros beyond the end of the copy become a hole.
            let count = read_at(copy, &mut buffer[..block.len()], *offset)?;
            buffer[count..].copy_from_slice(&[0; BLOCK][count..]);
            let pages = block.chunks(PAGE).zip(buffer.chunks(PAGE));
            let differs: Vec<_> = pages.map(|(new, old)| *new != old[..new.len()]).collect();
            let mut start = 0;
            for run in differs.chunk_by(|one, other| one == other) {
                let end = (start + run.len() * PAGE).min(block.len());
                if run[0] {
                    copy.write_all_at(&block[start..end], offset + start as u64)?;
                    written += (end - start) as u64;
                }
                start = end;
            }
        }
        Edit::Hole(offset, length) => {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            rustix::fs::fallocate(copy, flags, *offset, *length)?;
        }
        Edit::Length(length) => copy.set_len(*length)?,
    }
    Ok(written)
}

impl Drop for Stage {
    fn drop(&mut self) {
        if !self.is_kept
            && let Err(failure) = remove_tree(&self.directory)
        {
            tracing::warn!("{failure}");
        }
    }
}
