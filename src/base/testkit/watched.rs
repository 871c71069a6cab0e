//! A disk wrapper that lets a test observe each operation before it happens, and make it fail.
//!
//! The wrapper stores no data. The disk below it is a [`super::FaultDisk`], or the host's disk if a
//! library opens the files itself.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::disk::DiskOperation;
use crate::env::{BoxFuture, Disk, DiskFile, Open};

type Watcher = Arc<dyn Fn(DiskOperation, &Path) -> io::Result<()> + Send + Sync>;

/// A disk that calls a hook before each of its operations.
pub struct WatchedDisk {
    disk: Arc<dyn Disk>,
    watcher: Watcher,
    free_bytes: Option<u64>,
}

impl WatchedDisk {
    /// Wraps `disk`. If `watcher` returns an error, the operation is skipped and fails with that
    /// error.
    pub fn new(
        disk: impl Disk,
        watcher: impl Fn(DiskOperation, &Path) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        Self { disk: Arc::new(disk), watcher: Arc::new(watcher), free_bytes: None }
    }

    /// Wraps `disk` to simulate a crash after `steps` operations of the kinds that `counts`
    /// accepts.
    pub fn ending_after(disk: impl Disk, steps: u64, counts: fn(DiskOperation) -> bool) -> Self {
        let left = AtomicU64::new(steps);
        Self::new(disk, move |operation, _| {
            let step = |left: u64| left.checked_sub(counts(operation).into());
            let taken = left.try_update(Relaxed, Relaxed, step);
            taken.map(drop).map_err(|_| io::Error::other("the power is gone"))
        })
    }

    /// Makes the disk report `bytes` of free space, regardless of what is written.
    #[must_use]
    pub fn with_free_bytes(self, bytes: u64) -> Self {
        Self { free_bytes: Some(bytes), ..self }
    }

    fn after(&self, operation: DiskOperation, path: &Path) -> io::Result<&dyn Disk> {
        (self.watcher)(operation, path).map(|()| &*self.disk)
    }
}

impl Disk for WatchedDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.after(DiskOperation::Open, path)?.open(path, how)?;
        let watcher = Arc::clone(&self.watcher);
        Ok(Arc::new(WatchedFile { file, path: path.to_owned(), watcher }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.after(DiskOperation::Look, dir)?.list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.after(DiskOperation::CreateDir, dir)?.create_dir_all(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.after(DiskOperation::Rename, to)?.rename(from, to)
    }

    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()> {
        self.after(DiskOperation::Rename, other)?.exchange(one, other)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.after(DiskOperation::Remove, path)?.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.after(DiskOperation::SyncDir, dir)?.sync_dir(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.after(DiskOperation::Look, path)?.exists(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let disk = self.after(DiskOperation::Look, path)?;
        self.free_bytes.map_or_else(|| disk.free_bytes(path), Ok)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.after(DiskOperation::Open, path)?.lock(path)
    }
}

struct WatchedFile {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    watcher: Watcher,
}

impl fmt::Debug for WatchedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}

impl WatchedFile {
    fn after(&self, operation: DiskOperation) -> io::Result<&dyn DiskFile> {
        (self.watcher)(operation, &self.path).map(|()| &*self.file)
    }
}

impl DiskFile for WatchedFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.after(DiskOperation::Read)?.read_at(buffer, offset)
    }

    fn read_uncached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.after(DiskOperation::ReadUncached)?.read_uncached_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.after(DiskOperation::Write)?.write_at(bytes, offset)
    }

    fn len(&self) -> io::Result<u64> {
        self.after(DiskOperation::Look)?.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.after(DiskOperation::SetLen)?.set_len(len)
    }

    fn sync(&self) -> BoxFuture<'_, io::Result<()>> {
        let file = self.after(DiskOperation::Sync);
        Box::pin(async move { file?.sync().await })
    }

    fn write_out(&self) -> BoxFuture<'_, io::Result<()>> {
        let file = self.after(DiskOperation::Sync);
        Box::pin(async move { file?.write_out().await })
    }
}
