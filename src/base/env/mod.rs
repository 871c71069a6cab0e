//! Abstracts files, time and randomness behind traits.
//!
//! Every source of nondeterminism goes through this module, so that tests can inject torn writes,
//! delays and errors, and the simulator can run a whole cluster from one seed. [`host`] is the only
//! code that opens or syncs a file for the datastore.
//!
//! # Invariants
//!
//! - No other module calls `std::fs` or the kernel's random number generator for the datastore.
//!   Only the network code (`raft`, `peers`, `listen`) reads a clock directly, for its timeouts.
//! - A failed fsync is reported once and never retried, because after a failed `fdatasync` the page
//!   cache marks data as clean that never reached the card.

pub mod account;
pub mod host;
pub mod io_priority;
pub mod kept_file;
pub mod pieces;
pub mod small_file;
pub mod threads;

use std::fmt;
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// A boxed future, for traits that are used as `dyn`.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The files, clocks and random numbers that a node uses.
#[derive(Clone)]
pub struct Env {
    /// The file system.
    pub disk: Arc<dyn Disk>,
    /// The monotonic and wall clocks.
    pub clock: Arc<dyn Clock>,
    /// The source of random numbers.
    pub entropy: Arc<dyn Entropy>,
}

impl fmt::Debug for Env {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Env")
    }
}

/// The mode in which a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Open {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing.
    Write,
    /// Creates an empty file with mode 0600, and fails if it exists.
    Create,
}

/// A file system directory tree that the datastore may use.
pub trait Disk: Send + Sync + 'static {
    /// Opens a file.
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>>;
    /// Lists the entries of a directory in sorted order, without `.` and `..`.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;
    /// Creates a directory and its parents with mode 0700. Succeeds if the directory exists.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Renames a file, replacing the target. Durable after [`Disk::sync_dir`].
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Atomically swaps two files. Durable after [`Disk::sync_dir`]. Not every file system supports
    /// this.
    fn exchange(&self, _one: &Path, _other: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Removes a file. Durable after [`Disk::sync_dir`].
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes the directory's entries durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Returns whether a file or directory exists.
    fn exists(&self, path: &Path) -> io::Result<bool>;
    /// Returns the bytes that an unprivileged process may still allocate on the file system of
    /// `path`.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;
    /// Returns a file's modification time, or `None` for a directory or if the disk does not record
    /// it.
    fn changed(&self, _path: &Path) -> io::Result<Option<SystemTime>> {
        Ok(None)
    }
    /// Returns the permission bits of a file or directory, or `None` if the disk has none.
    fn mode(&self, _path: &Path) -> io::Result<Option<u32>> {
        Ok(None)
    }
    /// Returns the owner of a file or directory, if this process is root and the owner is not.
    fn other_owner(&self, _path: &Path) -> io::Result<Option<String>> {
        Ok(None)
    }
    /// Takes the exclusive lock that marks a directory as used by a node. The lock is held until
    /// the result is dropped.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>>;
}

/// An open file. Every access names its offset, so there is no shared cursor.
pub trait DiskFile: Send + Sync + fmt::Debug + 'static {
    /// Fills `buffer` from `offset`. Fails with `UnexpectedEof` if the file is too short.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Reads like [`DiskFile::read_at`], but bypasses the page cache where the system allows that.
    /// Used after a checksum error, because the cached copy may be the corrupt one, and for a
    /// scrub. Whole 4 KiB blocks are the most efficient.
    fn read_uncached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_at(buffer, offset)
    }
    /// Writes all of `bytes` at `offset`. The data is then in the page cache, but not yet durable.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Writes like [`DiskFile::write_at`], but sends whole 4 KiB blocks straight to the card where
    /// the system allows that. The data still needs a sync to be durable.
    fn write_uncached_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_at(bytes, offset)
    }
    /// Returns the length of the file.
    fn len(&self) -> io::Result<u64>;
    /// Returns whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Returns whether `path` still leads to this file.
    fn is_at(&self, _path: &Path) -> bool {
        true
    }
    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Syncs the file. Completes when everything written before the call would survive a power cut.
    ///
    /// The result is a future because a simulated card takes simulated time. On the host, the call
    /// itself blocks the calling task.
    fn sync(&self) -> BoxFuture<'_, io::Result<()>>;
    /// Completes when the card has received the written data, which may not be durable yet. This
    /// paces a long write without an fsync after each piece, which in a growing file would also
    /// commit the file system's journal. An error is as final as one of [`DiskFile::sync`], which
    /// will not report it again.
    fn write_out(&self) -> BoxFuture<'_, io::Result<()>> {
        self.sync()
    }
}

/// A clock. Timers and leases use only `now`; `wall` is for display and for certificates.
pub trait Clock: Send + Sync + 'static {
    /// Returns the monotonic time.
    fn now(&self) -> Instant;
    /// Returns the wall-clock time, which may jump, and is arbitrary at boot on a board without an
    /// RTC.
    fn wall(&self) -> SystemTime;
    /// Returns whether the wall clock follows a time server, or `None` if that is unknown.
    fn is_synchronized(&self) -> Option<bool> {
        None
    }
    /// Completes after `duration` of monotonic time.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;
}

/// A source of random numbers.
pub trait Entropy: Send + Sync + 'static {
    /// Fills `buffer` with cryptographically secure random bytes.
    fn fill(&self, buffer: &mut [u8]);

    /// Returns a random number.
    fn next_u64(&self) -> u64 {
        let mut bytes = [0; 8];
        self.fill(&mut bytes);
        u64::from_le_bytes(bytes)
    }

    /// Returns 50 % to 150 % of `pause`, so that servers do not act in lockstep.
    fn about(&self, pause: Duration) -> Duration {
        pause.mul_f64(0.5 + self.next_u64() as f64 / u64::MAX as f64)
    }
}
