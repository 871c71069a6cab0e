//! Puts a timeout on every file operation in a backup directory, so that a hung NAS blocks no task
//! for long, and does not delay a shutdown.

use std::fmt;
use std::io;
use std::mem;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use k3s_server_base::env::{BoxFuture, Disk, DiskFile, Open};
use k3s_server_k3s::storage::backup_target::{TIMEOUT, TargetThread};
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The timeout for an operation that waits for earlier writes, which a busy SD card delays.
const WRITE_TIMEOUT: Duration = Duration::from_mins(1);

/// The file system of one backup directory.
#[derive(Clone)]
pub(super) struct TargetDisk {
    pub(super) inner: Arc<dyn Disk>,
    pub(super) directory: PathBuf,
    /// The server's shutdown signal.
    pub(super) stopping: watch::Receiver<bool>,
}

impl fmt::Debug for TargetDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.directory.fmt(f)
    }
}

impl TargetDisk {
    fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Runs several operations on `path` under one timeout.
    pub(super) fn at<T: Send + 'static>(
        &self,
        path: &Path,
        timeout: Duration,
        work: impl FnOnce(&dyn Disk, &Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let disk = Arc::clone(&self.inner);
        let path = path.to_owned();
        TargetThread::start(&self.directory)?
            .call(&|| self.is_stopping(), timeout, move || work(&*disk, &path))
    }
}

impl Disk for TargetDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let thread = TargetThread::start(&self.directory)?;
        let disk = Arc::clone(&self.inner);
        let path = path.to_owned();
        let file = thread.call(&|| self.is_stopping(), TIMEOUT, move || disk.open(&path, how))?;
        Ok(Arc::new(TargetFile {
            disk: self.clone(),
            thread,
            file: Some(file),
            spare: Mutex::default(),
        }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.at(dir, TIMEOUT, Disk::list)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.at(dir, TIMEOUT, Disk::create_dir_all)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let to = to.to_owned();
        self.at(from, WRITE_TIMEOUT, move |disk, from| disk.rename(from, &to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.at(path, WRITE_TIMEOUT, Disk::remove)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.at(dir, WRITE_TIMEOUT, Disk::sync_dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.at(path, TIMEOUT, Disk::exists)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.at(path, TIMEOUT, Disk::free_bytes)
    }

    fn changed(&self, path: &Path) -> io::Result<Option<SystemTime>> {
        self.at(path, TIMEOUT, Disk::changed)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.at(path, TIMEOUT, Disk::lock)
    }
}

#[derive(Debug)]
struct TargetFile {
    disk: TargetDisk,
    thread: TargetThread,
    /// The open file, until it is dropped.
    file: Option<Arc<dyn DiskFile>>,
    /// The buffer of the last call. The allocator would map and unmap a new one for each piece.
    spare: Mutex<Vec<u8>>,
}

impl TargetFile {
    fn spare(&self) -> MutexGuard<'_, Vec<u8>> {
        self.spare.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn DiskFile) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let Some(file) = self.file.clone() else { unreachable!("only `drop` takes the file") };
        self.thread.call(&|| self.disk.is_stopping(), WRITE_TIMEOUT, move || work(&*file))
    }

    fn read(
        &self,
        buffer: &mut [u8],
        offset: u64,
        read: fn(&dyn DiskFile, &mut [u8], u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut bytes = mem::take(&mut *self.spare());
        bytes.resize(buffer.len(), 0);
        let bytes = self.call(move |file| read(file, &mut bytes, offset).map(|()| bytes))?;
        buffer.copy_from_slice(&bytes);
        *self.spare() = bytes;
        Ok(())
    }
}

impl Drop for TargetFile {
    /// Closes the file on its thread, because closing also waits for a NAS.
    fn drop(&mut self) {
        let file = self.file.take();
        self.thread.enqueue(move || drop(file));
    }
}

impl DiskFile for TargetFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read(buffer, offset, DiskFile::read_at)
    }

    fn read_uncached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read(buffer, offset, DiskFile::read_uncached_at)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut copy = mem::take(&mut *self.spare());
        bytes.clone_into(&mut copy);
        *self.spare() = self.call(move |file| file.write_at(&copy, offset).map(|()| copy))?;
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        self.call(DiskFile::len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.call(move |file| file.set_len(len))
    }

    fn sync(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async {
            let runtime = Handle::current();
            self.call(move |file| runtime.block_on(file.sync()))
        })
    }

    fn write_out(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async {
            let runtime = Handle::current();
            self.call(move |file| runtime.block_on(file.write_out()))
        })
    }
}
