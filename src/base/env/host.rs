//! Implements the environment with the kernel's files, clocks and random numbers.
//!
//! A call that may wait for the SD card does not block other tasks; see [`super::threads`].
#![allow(
    clippy::disallowed_methods,
    reason = "only this file may sync and read clocks; all other code goes through env"
)]

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSliceMut};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use nix::errno::Errno;
use nix::fcntl::{
    AT_FDCWD, Flock, FlockArg, OFlag, PosixFadviseAdvice, RenameFlags, posix_fadvise, renameat2,
};
use nix::libc;
use nix::sys::statvfs::statvfs;
use nix::unistd::{Uid, User};
use rustix::fs::{AtFlags, CWD, OFlags, Statx, StatxFlags, fcntl_getfl, statx};
use rustix::io::{ReadWriteFlags, preadv2};

use super::io_priority;
use super::threads::{BlockingDrop, blocking};
use super::{BoxFuture, Clock, Disk, DiskFile, Entropy, Env, Open};

/// Returns the environment of a production node.
pub fn env() -> Env {
    Env { disk: Arc::new(HostDisk), clock: Arc::new(HostClock), entropy: Arc::new(HostEntropy) }
}

/// See [`written_bytes`].
static WRITTEN: AtomicU64 = AtomicU64::new(0);

/// Returns the number of bytes that this process has written to files, as a measure of card wear.
/// The kernel's per-process counter is not used, because since Linux 6.16 ext4 charges up to 1 MiB
/// to it for a 4 KiB block.
pub fn written_bytes() -> u64 {
    WRITTEN.load(Ordering::Relaxed)
}

/// Returns the path that an open file has now.
pub fn current_path(file: &File) -> Option<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()
}

/// Returns whether `path` leads to an open file. In doubt, it does.
pub fn is_at(file: &File, path: &Path) -> bool {
    use rustix::io::Errno;
    // A query of the times would make the next write update the inode, since Linux 6.13.
    let inode = |found: Statx| (found.stx_dev_major, found.stx_dev_minor, found.stx_ino);
    let look_up = |path: &Path| statx(CWD, path, AtFlags::empty(), StatxFlags::INO).map(inode);
    match look_up(path) {
        Ok(found) => statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::INO)
            .ok()
            .is_none_or(|own| inode(own) == found),
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => false,
        // Either a parent's mode has changed, or the path leads to a copy with another owner.
        Err(Errno::ACCESS) => {
            current_path(file).is_none_or(|now| look_up(&now) == Err(Errno::ACCESS))
        }
        Err(_) => true,
    }
}

/// The kernel's file systems.
#[derive(Debug)]
pub struct HostDisk;

/// An open file. Closing a removed file frees its blocks and may wait for the file system's
/// journal, so it is dropped in [`blocking`].
#[derive(Debug)]
struct HostFile {
    file: BlockingDrop<File>,
    /// The file opened with `O_DIRECT`, on first use. `None` if the file system does not support
    /// that.
    direct: OnceLock<Option<BlockingDrop<File>>>,
}

/// The alignment of direct I/O, in the file and in memory. No block device has larger sectors.
const DIRECT_ALIGNMENT: usize = 4096;

impl Disk for HostDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).mode(0o600);
        match how {
            Open::Read => {}
            Open::Write => {
                options.write(true);
            }
            Open::Create => {
                options.write(true).create_new(true);
            }
        }
        let file = BlockingDrop::new(blocking(|| options.open(path))?);
        Ok(Arc::new(HostFile { file, direct: OnceLock::new() }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let list =
            || fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>();
        let mut names = blocking(list)?;
        names.sort();
        Ok(names)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        blocking(|| fs::DirBuilder::new().recursive(true).mode(0o700).create(dir))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        blocking(|| fs::rename(from, to))
    }

    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()> {
        Ok(blocking(|| renameat2(AT_FDCWD, one, AT_FDCWD, other, RenameFlags::RENAME_EXCHANGE))?)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        blocking(|| fs::remove_file(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        blocking(|| File::open(dir)?.sync_all())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        blocking(|| fs::exists(path))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let stats = statvfs(path)?;
        Ok(stats.blocks_available() * stats.fragment_size())
    }

    fn changed(&self, path: &Path) -> io::Result<Option<SystemTime>> {
        let found = blocking(|| fs::metadata(path))?;
        if found.is_file() { found.modified().map(Some) } else { Ok(None) }
    }

    fn mode(&self, path: &Path) -> io::Result<Option<u32>> {
        Ok(Some(blocking(|| fs::metadata(path))?.permissions().mode() & 0o7777))
    }

    fn other_owner(&self, path: &Path) -> io::Result<Option<String>> {
        let owner = Uid::from_raw(blocking(|| fs::metadata(path))?.uid());
        let name =
            || User::from_uid(owner).ok().flatten().map_or(owner.to_string(), |user| user.name);
        Ok((Uid::effective().is_root() && !owner.is_root()).then(name))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let file =
            OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => Ok(Box::new(lock)),
            Err((_, errno)) => Err(errno.into()),
        }
    }
}

impl HostFile {
    /// Reopens the file through its descriptor, because its name may now belong to another file.
    fn direct(&self) -> Option<&File> {
        let open = || {
            let path = format!("/proc/self/fd/{}", self.file.as_raw_fd());
            let is_writable = fcntl_getfl(&*self.file).ok()?.contains(OFlags::RDWR);
            let mut options = OpenOptions::new();
            options
                .read(true)
                .write(is_writable)
                .custom_flags(OFlag::O_DIRECT.bits())
                .open(path)
                .ok()
        };
        self.direct.get_or_init(|| open().map(BlockingDrop::new)).as_deref()
    }

    /// Runs a read or a write with `O_DIRECT` and an aligned buffer of `length` bytes. Returns
    /// `None` if the file system does not support that, or if the range is not aligned.
    fn transfer_directly(
        &self,
        length: usize,
        offset: u64,
        transfer: impl FnOnce(&File, &mut [u8]) -> io::Result<()>,
    ) -> Option<io::Result<()>> {
        let is_aligned = offset.is_multiple_of(DIRECT_ALIGNMENT as u64)
            && length.is_multiple_of(DIRECT_ALIGNMENT);
        let direct = self.direct().filter(|_| is_aligned)?;
        let mut memory = vec![0; length + DIRECT_ALIGNMENT];
        let start = memory.as_ptr().align_offset(DIRECT_ALIGNMENT);
        match transfer(direct, memory.get_mut(start..start + length)?) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => None,
            result => Some(result),
        }
    }

    /// Reads in the realtime class. Returns `None` if that does not succeed; the caller then makes
    /// an ordinary read, which reports any error.
    ///
    /// The read is direct for two reasons. The cache lookup that preceded it may have started
    /// read-ahead in the normal class, which a buffered read would wait for. And read-ahead in the
    /// realtime class would keep all other requests from the card during a long scan.
    fn read_with_priority(&self, buffer: &mut [u8], offset: u64) -> Option<()> {
        let direct = self.direct()?.try_clone().ok()?;
        let skipped = usize::try_from(offset % DIRECT_ALIGNMENT as u64).ok()?;
        let end = skipped + buffer.len();
        let (memory, start) = io_priority::run(move || {
            let length = end.next_multiple_of(DIRECT_ALIGNMENT);
            let mut memory = vec![0; length + DIRECT_ALIGNMENT];
            let start = memory.as_ptr().align_offset(DIRECT_ALIGNMENT);
            let aligned = memory.get_mut(start..start + length)?;
            let read = direct.read_at(aligned, offset - skipped as u64).ok()?;
            (end <= read).then_some((memory, start))
        })??;
        buffer.copy_from_slice(&memory[start + skipped..start + end]);
        Some(())
    }

    /// Runs a sync, in the realtime class if a client is waiting.
    fn flush(&self, flush: fn(&File) -> io::Result<()>) -> io::Result<()> {
        blocking(|| {
            let file = io_priority::is_wanted().then(|| self.file.try_clone().ok()).flatten();
            let result = file.and_then(|file| io_priority::run(move || flush(&file)));
            result.unwrap_or_else(|| flush(&self.file))
        })
    }
}

impl DiskFile for HostFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        // The data is nearly always in the page cache, and leaving the thread would cost more than
        // the read. Any error is reported by the second read.
        let slices = &mut [IoSliceMut::new(buffer)];
        let cached = preadv2(&*self.file, slices, offset, ReadWriteFlags::NOWAIT).unwrap_or(0);
        match &mut buffer[cached..] {
            [] => Ok(()),
            rest => blocking(|| {
                let offset = offset + cached as u64;
                if io_priority::is_wanted() && self.read_with_priority(rest, offset).is_some() {
                    return Ok(());
                }
                self.file.read_exact_at(rest, offset)
            }),
        }
    }

    fn read_uncached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        blocking(|| {
            // Evict the cached pages, which may be the corrupt copy. Only clean pages are dropped.
            if let (Ok(start), Ok(len)) = (offset.try_into(), buffer.len().try_into()) {
                // The kernel may ignore the advice. The direct read below does not depend on it.
                posix_fadvise(&*self.file, start, len, PosixFadviseAdvice::POSIX_FADV_DONTNEED)
                    .ok();
            }
            let read = self.transfer_directly(buffer.len(), offset, |file, aligned| {
                file.read_exact_at(aligned, offset).map(|()| buffer.copy_from_slice(aligned))
            });
            read.unwrap_or_else(|| self.file.read_exact_at(buffer, offset))
        })
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        blocking(|| self.file.write_all_at(bytes, offset))?;
        WRITTEN.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    fn write_uncached_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        blocking(|| {
            let written = self.transfer_directly(bytes.len(), offset, |file, aligned| {
                aligned.copy_from_slice(bytes);
                file.write_all_at(aligned, offset)
            });
            written.unwrap_or_else(|| self.file.write_all_at(bytes, offset))
        })?;
        WRITTEN.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn is_at(&self, path: &Path) -> bool {
        is_at(&self.file, path)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        blocking(|| self.file.set_len(len))
    }

    fn sync(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(std::future::ready(self.flush(File::sync_data)))
    }

    fn write_out(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(std::future::ready(self.flush(write_out)))
    }
}

#[allow(unsafe_code, reason = "neither nix nor rustix has this call")]
fn write_out(file: &File) -> io::Result<()> {
    let how = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call takes only integers, and the descriptor is open while `file` is borrowed. A
    // length of 0 means the whole file.
    match Errno::result(unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, how) }) {
        Ok(_) => Ok(()),
        // Some sandboxes lack the call.
        Err(Errno::ENOSYS | Errno::EPERM) => file.sync_data(),
        Err(errno) => Err(errno.into()),
    }
}

/// The kernel's monotonic and wall clocks.
#[derive(Debug)]
pub struct HostClock;

impl Clock for HostClock {
    fn now(&self) -> Instant {
        // tokio's clock is the kernel's, unless a test paused it.
        tokio::time::Instant::now().into_std()
    }

    fn wall(&self) -> SystemTime {
        SystemTime::now()
    }

    /// Uses the same test as timedated, which works with any time daemon: the kernel raises its
    /// error estimate to 16 s unless a time server keeps it low.
    #[allow(unsafe_code, reason = "neither nix nor rustix has this call")]
    fn is_synchronized(&self) -> Option<bool> {
        const UNSYNCHRONIZED_MICROS: libc::c_long = 16_000_000;
        // SAFETY: `timex` holds only integers, so all zeros are a valid value.
        let mut state: libc::timex = unsafe { std::mem::zeroed() };
        // SAFETY: the pointer is valid for the call. With `modes` zero, the kernel only reads.
        Errno::result(unsafe { libc::adjtimex(&raw mut state) }).ok()?;
        Some(state.maxerror < UNSYNCHRONIZED_MICROS)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}

/// The kernel's random number generator.
#[derive(Debug)]
pub struct HostEntropy;

impl Entropy for HostEntropy {
    fn fill(&self, buffer: &mut [u8]) {
        // This fails only on a kernel without getrandom, where no key would be safe.
        if let Err(error) = getrandom::fill(buffer) {
            panic!("cannot get random numbers from the kernel: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opening a FIFO blocks until another thread opens it too, like a file on a stalled card.
    #[test]
    fn tasks_that_wait_for_files_do_not_block_other_tasks() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let runtime = crate::env::threads::runtime().unwrap();
        let (begins, begun) = std::sync::mpsc::channel();
        for _ in 0..32 {
            let (pipe, begins) = (pipe.clone(), begins.clone());
            runtime.spawn(async move {
                begins.send(()).unwrap();
                HostDisk.open(&pipe, Open::Read)
            });
        }
        let all = (0..32).all(|_| begun.recv_timeout(Duration::from_mins(1)).is_ok());
        let _writer = HostDisk.open(&pipe, Open::Write).unwrap();
        drop(runtime);
        assert!(all, "a waiting task blocked the runtime's thread");
    }

    #[tokio::test]
    async fn partly_cached_range_is_read_completely() {
        let dir = tempfile::tempdir().unwrap();
        let file = HostDisk.open(&dir.path().join("file"), Open::Create).unwrap();
        let content: Vec<u8> = (0..2 << 20_u32).flat_map(u32::to_le_bytes).collect();
        file.write_at(&content, 0).unwrap();
        file.sync().await.unwrap();
        // Evict the second half from the page cache.
        file.read_uncached_at(&mut vec![0; 4 << 20], 4 << 20).unwrap();
        let mut read = vec![0; content.len() - 7];
        file.read_at(&mut read, 7).unwrap();
        assert!(read == content[7..]);
        assert_eq!(file.read_at(&mut read, 8).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn prioritized_read_returns_any_range_inside_the_file_and_declines_one_past_its_end() {
        // Not in /tmp, which may be a tmpfs without direct reads.
        let file = tempfile::tempfile_in(std::env::current_exe().unwrap().parent().unwrap());
        let file = HostFile { file: BlockingDrop::new(file.unwrap()), direct: OnceLock::new() };
        let content: Vec<u8> = (0..2500_u32).flat_map(u32::to_le_bytes).collect();
        file.write_at(&content, 0).unwrap();
        for (offset, len) in [(0, 4096), (512, 100), (4000, 5000), (9999, 1)] {
            let mut read = vec![0; len];
            assert_eq!(file.read_with_priority(&mut read, offset as u64), Some(()));
            assert_eq!(read, content[offset..offset + len], "{len} bytes at {offset}");
        }
        assert_eq!(file.read_with_priority(&mut [0; 2], 9999), None);
    }

    #[test]
    fn uncached_read_returns_the_written_data_whether_aligned_or_not() {
        let dir = tempfile::tempdir().unwrap();
        let file = HostDisk.open(&dir.path().join("file"), Open::Create).unwrap();
        let content: Vec<u8> = (0..5 * 4096_u32).map(|at| at.to_le_bytes()[1]).collect();
        // No sync is needed: a completed write is visible to every reader.
        file.write_at(&content, 0).unwrap();
        for (offset, len) in [(0, 4096), (4096, 8192), (16384, 4096), (1, 4096), (512, 100)] {
            let mut read = vec![0; len];
            file.read_uncached_at(&mut read, offset as u64).unwrap();
            assert_eq!(read, content[offset..offset + len], "{len} bytes at {offset}");
        }
        let behind = file.read_uncached_at(&mut [0; 4096], 5 * 4096).unwrap_err();
        assert_eq!(behind.kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn uncached_write_replaces_cached_data_with_or_without_direct_io() {
        for direct in [OnceLock::new(), OnceLock::from(None)] {
            let file = tempfile::tempfile_in(std::env::current_exe().unwrap().parent().unwrap());
            let file = HostFile { file: BlockingDrop::new(file.unwrap()), direct };
            let mut expected = vec![0; 4 * 4096];
            file.write_at(&expected, 0).unwrap();
            for (byte, offset, len) in [(1, 4096, 8192), (2, 1, 4096), (3, 8192, 100), (4, 0, 4096)]
            {
                expected[offset..offset + len].fill(byte);
                file.write_uncached_at(&vec![byte; len], offset as u64).unwrap();
                let mut read = vec![0; expected.len()];
                file.read_at(&mut read, 0).unwrap();
                assert!(read == expected, "{len} bytes at {offset}");
            }
        }
    }
}
