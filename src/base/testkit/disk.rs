//! An in-memory file system that injects lost and torn writes, errors and corruption.
//!
//! # Structure
//!
//! Every file has two contents: the page cache, which readers see, and the durable data, which
//! survives a power cut. A write changes the page cache and stays pending until an fsync makes it
//! durable. Directory entries behave in the same way, with [`Disk::sync_dir`] as their fsync.
//! [`FaultDisk::power_cut`] decides for each pending sector whether it reached the card.
//!
//! # Modelled faults
//!
//! - A power cut at any operation. Unsynced sectors are kept, lost, cut at any byte, or filled with
//!   zeros, ones or garbage, in any combination and order.
//! - Unsynced creations, renames and removals are lost or kept.
//! - The n-th operation, of any kind or of selected kinds, fails once or permanently with EIO,
//!   ENOSPC or a short write.
//! - A failed fsync leaves the page cache "clean": readers see the data, but a later fsync does not
//!   write it.
//! - fsyncs are slow, or report success without writing.
//! - The card is full, bits flip on the card or only in the page cache, or blocks are unreadable
//!   until they are rewritten.
//! - The process restarts without a power cut, which invalidates its open files.
//!
//! Reordering between files is covered by the free choice of sectors. Tests simulate misdirected
//! writes with [`FaultDisk::overwrite`], and rolled-back images with [`FaultDisk::fork`].

mod content;
mod file;
mod world;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use super::chance::Random;
use crate::env::{BoxFuture, Disk, DiskFile, Env, Open, host};
use content::Content;
use file::FaultFile;
use world::{Node, World};

/// The smallest unit that a card writes, in bytes.
pub const SECTOR: usize = 512;

/// A kind of disk operation, for selecting faults and for counting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DiskOperation {
    /// [`Disk::open`].
    Open,
    /// [`Disk::list`], [`Disk::exists`], [`Disk::free_bytes`], [`DiskFile::len`].
    Look,
    /// [`Disk::create_dir_all`].
    CreateDir,
    /// [`Disk::rename`].
    Rename,
    /// [`Disk::remove`].
    Remove,
    /// [`Disk::sync_dir`].
    SyncDir,
    /// [`DiskFile::read_at`].
    Read,
    /// [`DiskFile::read_uncached_at`].
    ReadUncached,
    /// [`DiskFile::write_at`].
    Write,
    /// [`DiskFile::set_len`].
    SetLen,
    /// [`DiskFile::sync`].
    Sync,
}

/// The way in which an operation fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureMode {
    /// An input/output error. An fsync that fails in this way drops the data that it should have
    /// written.
    Eio,
    /// No space left on device.
    Enospc,
    /// A write stops half way with an error; any other operation fails with EIO.
    ShortWrite,
    /// A power loss. A write still reaches the page cache, and all later operations fail.
    PowerLoss,
}

/// A way in which a card loses a file that was durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// The file has no bytes.
    Empty,
    /// The file has its length, but only zeros.
    Zeroed,
    /// The second half is missing.
    CutOff,
    /// Every read fails with EIO.
    Unreadable,
}

impl Damage {
    /// Every kind of damage.
    pub const ALL: [Self; 4] = [Self::Empty, Self::Zeroed, Self::CutOff, Self::Unreadable];
}

/// A fault to inject, which selects the failing operation and the way in which it fails.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
    /// The number of the failing operation, counted from 1 among those that `only` accepts.
    pub nth: u64,
    /// The filter for the operations that are counted.
    pub only: fn(DiskOperation) -> bool,
    /// The kind of failure.
    pub failure: FailureMode,
    /// Whether all later operations fail too.
    pub permanent: bool,
}

impl Fault {
    /// Returns a fault in which the n-th operation of any kind fails once.
    pub const fn once(nth: u64, failure: FailureMode) -> Self {
        Self { nth, only: |_| true, failure, permanent: false }
    }

    /// Returns a fault in which all operations from the n-th on fail.
    pub const fn permanent(nth: u64, failure: FailureMode) -> Self {
        Self { nth, only: |_| true, failure, permanent: true }
    }

    /// Returns a fault in which the power fails at the n-th modifying operation.
    pub const fn power_loss(nth: u64) -> Self {
        Self { nth, only: changes, failure: FailureMode::PowerLoss, permanent: true }
    }
}

/// Returns whether an operation modifies the disk.
pub const fn changes(operation: DiskOperation) -> bool {
    !matches!(
        operation,
        DiskOperation::Open
            | DiskOperation::Look
            | DiskOperation::Read
            | DiskOperation::ReadUncached
    )
}

/// A piece of a write, or a directory change, that no fsync has covered.
#[derive(Clone, Copy, Debug)]
pub struct Unsynced<'a> {
    /// The path of the affected file.
    pub path: &'a Path,
    /// The offset of the piece; 0 for a directory change.
    pub offset: u64,
    /// The length of the piece, at most [`SECTOR`]; 0 for a directory change or a change of length.
    pub len: usize,
    /// The index among all pieces of this power cut.
    pub ordinal: usize,
}

/// The effect of a power cut on an unsynced piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fate {
    /// The number of bytes that reached the card. A directory change is kept if this is at least 1.
    pub kept: usize,
    /// The contents of the remainder of the piece.
    pub rest: Rest,
}

/// The contents of the bytes that a torn write did not reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rest {
    /// The previous contents.
    Old,
    /// Zeros.
    Zeros,
    /// All bits set, as in erased flash.
    Ones,
    /// Random bytes from this seed.
    Garbage(u64),
}

impl Fate {
    /// The whole piece reached the card.
    pub const KEPT: Self = Self { kept: usize::MAX, rest: Rest::Old };
    /// None of the piece reached the card.
    pub const LOST: Self = Self { kept: 0, rest: Rest::Old };
}

/// Returns a power cut policy in which the first `bytes` of the unsynced writes reach the card.
/// `rest` chooses the contents of the remainder.
pub fn prefix(bytes: usize, rest: impl Fn(usize) -> Rest) -> impl FnMut(&Unsynced<'_>) -> Fate {
    let mut left = bytes;
    move |piece| {
        if piece.len == 0 {
            return if left == 0 { Fate::LOST } else { Fate::KEPT };
        }
        let kept = left.min(piece.len);
        left -= kept;
        Fate { kept, rest: if kept == piece.len { Rest::Old } else { rest(piece.ordinal) } }
    }
}

/// Returns a power cut policy in which each piece is randomly kept, lost, torn or overwritten.
pub fn random(mut random: Random) -> impl FnMut(&Unsynced<'_>) -> Fate {
    let kept_percent = random.below(101);
    move |piece| {
        if random.percent(kept_percent) {
            return Fate::KEPT;
        }
        let kept = if random.percent(20) { random.index(piece.len.max(1)) } else { 0 };
        let rest = match random.below(5) {
            0 => Rest::Zeros,
            1 => Rest::Ones,
            2 => Rest::Garbage(random.next_u64()),
            _ => Rest::Old,
        };
        Fate { kept, rest: if piece.len == 0 { Rest::Old } else { rest } }
    }
}

/// The counts of operations on one file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileCounters {
    /// The number of writes.
    pub writes: u64,
    /// The number of bytes written.
    pub bytes_written: u64,
    /// The number of successful fsyncs.
    pub syncs: u64,
    /// The number of length changes, by [`DiskFile::set_len`] or by writes beyond the end.
    pub growths: u64,
}

/// A hook that is called with a file's path when an fsync starts. The fsync waits for the returned
/// future.
pub type SyncDelay = Arc<dyn Fn(&Path) -> BoxFuture<'static, ()> + Send + Sync>;

/// Returns a future that yields `left` times. As a [`SyncDelay`], it lets other tasks run, or the
/// test cut the power, during an fsync.
pub fn polls(mut left: u32) -> BoxFuture<'static, ()> {
    Box::pin(std::future::poll_fn(move |context| {
        if left == 0 {
            return Poll::Ready(());
        }
        left -= 1;
        context.waker().wake_by_ref();
        Poll::Pending
    }))
}

/// An in-memory file system with fault injection. Clones share their state.
#[derive(Clone)]
pub struct FaultDisk(Arc<Mutex<World>>);

impl fmt::Debug for FaultDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FaultDisk")
    }
}

impl Default for FaultDisk {
    fn default() -> Self {
        Self::new()
    }
}

impl FaultDisk {
    /// Creates an empty file system without faults.
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(World::default())))
    }

    /// Creates an empty file system in which `dir` and its parents are durable.
    pub fn with_dir(dir: &Path) -> Self {
        let disk = Self::new();
        disk.lock().make_dir_durable(dir);
        disk
    }

    /// Creates a file system with `dir` and a capacity of `bytes`. As in ext4, only written blocks
    /// use space.
    pub fn sparse(dir: &Path, bytes: u64) -> Self {
        let disk = Self::with_dir(dir);
        disk.lock().sparse = true;
        disk.set_capacity(bytes);
        disk
    }

    /// Creates a file system in which these files are durable.
    pub fn with_files(files: &BTreeMap<PathBuf, Vec<u8>>) -> Self {
        let disk = Self::new();
        files.iter().for_each(|(path, bytes)| disk.lock().make_file_durable(path, bytes));
        disk
    }

    /// Returns an environment with this disk, and the host's clock and randomness.
    pub fn env(&self) -> Env {
        Env { disk: Arc::new(self.clone()), ..host::env() }
    }

    /// Returns an independent copy with the same cached and durable contents, without faults, and
    /// with counters at zero.
    #[must_use]
    pub fn fork(&self) -> Self {
        Self(Arc::new(Mutex::new(self.lock().fork())))
    }

    /// Overwrites the disk with `image`, and invalidates all open files.
    pub fn put_back(&self, image: &Self) {
        let mut fork = image.lock().fork();
        let mut world = self.lock();
        (fork.boot, fork.capacity) = (world.boot + 1, world.capacity);
        *world = fork;
    }

    /// Simulates a power cut and a reboot, and clears any fault. `fate` decides which unsynced
    /// writes survive.
    pub fn power_cut(&self, fate: impl FnMut(&Unsynced<'_>) -> Fate) {
        self.lock().power_cut(fate);
    }

    /// Simulates a restart of the process, which keeps the page cache, and clears any fault.
    pub fn restart(&self) {
        self.lock().restart();
    }

    /// Sets the fault to inject.
    pub fn fail(&self, fault: Fault) {
        self.lock().set_fault(Some(fault));
    }

    /// Clears the fault, so that all operations work again.
    pub fn heal(&self) {
        self.lock().set_fault(None);
    }

    /// Returns whether the fault has been triggered.
    pub fn has_failed(&self) -> bool {
        self.failed().is_some()
    }

    /// Returns the first operation that the fault made fail.
    pub fn failed(&self) -> Option<DiskOperation> {
        self.lock().failed
    }

    /// Returns the number of operations so far that `only` accepts.
    pub fn operations(&self, only: impl Fn(DiskOperation) -> bool) -> u64 {
        self.lock().operations(only)
    }

    /// Sets whether fsyncs report success without making anything durable.
    pub fn set_lying(&self, lying: bool) {
        self.lock().lying = lying;
    }

    /// Sets or removes the hook that delays fsyncs.
    pub fn set_sync_delay(&self, delay: Option<SyncDelay>) {
        self.lock().sync_delay = delay;
    }

    /// Sets the total size that all files may have.
    pub fn set_capacity(&self, bytes: u64) {
        self.lock().capacity = bytes;
    }

    /// Adjusts the capacity so that `bytes` are free, as if another program had used or freed
    /// space.
    pub fn set_free(&self, bytes: u64) {
        let mut world = self.lock();
        world.capacity = (world.used_bytes() + bytes).max(1);
    }

    /// Returns the counts of operations on a file.
    pub fn counters(&self, path: &Path) -> FileCounters {
        self.lock().counters.get(path).copied().unwrap_or_default()
    }

    /// Returns a file's contents as a reader sees them, or `None` if it does not exist.
    pub fn content(&self, path: &Path) -> Option<Vec<u8>> {
        self.lock().file(path).map(|inode| inode.current.to_vec())
    }

    /// Returns the durable contents of a file whose name is durable.
    pub fn durable(&self, path: &Path) -> Option<Vec<u8>> {
        self.lock().durable_file(path).map(|inode| inode.durable.to_vec())
    }

    /// Flips one bit of a file, on the card and in the page cache.
    pub fn flip(&self, path: &Path, offset: u64, bit: u8) {
        let mut world = self.lock();
        let Some(inode) = world.file_mut(path) else {
            panic!("no file {} to flip a bit in", path.display());
        };
        inode.change(offset, 1, |bytes| bytes[0] ^= 1 << bit);
    }

    /// Flips one bit of a file in the page cache only, like faulty memory or a faulty transfer.
    pub fn flip_cached(&self, path: &Path, offset: u64, bit: u8) {
        let mut world = self.lock();
        let Some(inode) = world.file_mut(path) else {
            panic!("no file {} to flip a bit in", path.display());
        };
        inode.current.change(offset, 1, |bytes| bytes[0] ^= 1 << bit);
    }

    /// Makes blocks of a file unreadable, both from the page cache and from the card.
    pub fn break_blocks(&self, path: &Path, blocks: Range<u64>) {
        self.lock().broken.push((path.to_owned(), blocks));
    }

    /// Silently overwrites bytes of a file, on the card and in the page cache.
    pub fn overwrite(&self, path: &Path, offset: u64, bytes: &[u8]) {
        let mut world = self.lock();
        let Some(inode) = world.file_mut(path) else {
            panic!("no file {} to overwrite", path.display());
        };
        inode.change(offset, bytes.len(), |old| old.copy_from_slice(bytes));
    }

    /// Changes a file in any way, on the card and in the page cache.
    pub fn edit(&self, path: &Path, edit: impl FnOnce(&mut Vec<u8>)) {
        let mut world = self.lock();
        let Some(inode) = world.file_mut(path) else {
            panic!("no file {} to edit", path.display());
        };
        let mut bytes = inode.current.to_vec();
        edit(&mut bytes);
        inode.current = Content::of(&bytes);
        inode.durable = inode.current.clone();
    }

    /// Damages a whole file, on the card and in the page cache.
    pub fn damage(&self, path: &Path, damage: Damage) {
        match damage {
            Damage::Empty => self.edit(path, Vec::clear),
            Damage::Zeroed => self.edit(path, |bytes| bytes.fill(0)),
            Damage::CutOff => self.edit(path, |bytes| bytes.truncate(bytes.len() / 2)),
            Damage::Unreadable => {
                let mut world = self.lock();
                let Some(inode) = world.file_mut(path) else {
                    panic!("no file {} to damage", path.display());
                };
                inode.is_unreadable = true;
            }
        }
    }

    /// Returns the contents of all files as a reader sees them.
    pub fn contents(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        self.files()
            .into_iter()
            .filter_map(|path| Some((path.clone(), self.content(&path)?)))
            .collect()
    }

    /// Returns the bytes of writes that no fsync has covered.
    pub fn unsynced_bytes(&self) -> usize {
        self.lock().unsynced_bytes()
    }

    /// Returns the paths of all files, in sorted order.
    pub fn files(&self) -> Vec<PathBuf> {
        self.lock()
            .names
            .iter()
            .filter(|(_, n)| matches!(n, Node::File(_)))
            .map(|(p, _)| p.clone())
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, World> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Disk for FaultDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let mut world = self.lock();
        world.begin(DiskOperation::Open)?;
        let inode = world.open(path, how)?;
        let boot = world.boot;
        drop(world);
        Ok(Arc::new(FaultFile {
            world: Arc::clone(&self.0),
            path: path.to_owned(),
            inode,
            boot,
            writable: how != Open::Read,
        }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let mut world = self.lock();
        world.begin(DiskOperation::Look)?;
        world.list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut world = self.lock();
        world.begin(DiskOperation::CreateDir)?;
        world.create_dir_all(dir);
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut world = self.lock();
        world.begin(DiskOperation::Rename)?;
        world.rename(from, to)
    }

    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()> {
        let mut world = self.lock();
        world.begin(DiskOperation::Rename)?;
        world.exchange(one, other)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut world = self.lock();
        world.begin(DiskOperation::Remove)?;
        world.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut world = self.lock();
        world.begin(DiskOperation::SyncDir)?;
        world.sync_dir(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let mut world = self.lock();
        world.begin(DiskOperation::Look)?;
        Ok(world.names.contains_key(path))
    }

    fn free_bytes(&self, _path: &Path) -> io::Result<u64> {
        let mut world = self.lock();
        world.begin(DiskOperation::Look)?;
        Ok(world.free_bytes())
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let mut world = Self::lock(self);
        world.begin(DiskOperation::Open)?;
        if !world.locks.insert(path.to_owned()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let boot = world.boot;
        drop(world);
        Ok(Box::new(Lock { world: Arc::clone(&self.0), path: path.to_owned(), boot }))
    }
}

struct Lock {
    world: Arc<Mutex<World>>,
    path: PathBuf,
    boot: u64,
}

impl Drop for Lock {
    fn drop(&mut self) {
        let mut world = self.world.lock().unwrap_or_else(PoisonError::into_inner);
        if world.boot == self.boot {
            world.locks.remove(&self.path);
        }
    }
}

#[cfg(test)]
mod tests;
