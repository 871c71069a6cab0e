//! Keeps the main files of large SQLite databases unchanged during a pass, by acting as a reader.
//!
//! In WAL mode, commits go to the `-wal` file, and only a checkpoint writes to the main file. A
//! shared lock on the first read mark of the `-shm` file defers checkpoints, exactly as a
//! long-running query does. Commits continue. See <https://www.sqlite.org/walformat.html>.
//!
//! The lock only makes a pass more likely to succeed; consistency never depends on it. So it is
//! released as soon as it could affect the app: when the app waits in a blocking checkpoint, when
//! the WAL grows too large, or when the app closes the database.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{self, c_int, c_short, off_t};

use super::MEMORY_BUDGET;
use super::scan::{EntryKind, TreeScan, VolumeRoot};

/// The lock bytes in the `-shm` file.
const WRITE_LOCK: off_t = 120;
const CHECKPOINT_LOCK: off_t = 121;
const FIRST_READ_LOCK: off_t = 123;
const CONNECTION_LOCK: off_t = 128;

const POLL: Duration = Duration::from_millis(10);

/// The number of polls for which a running checkpoint is waited for.
const ATTEMPTS: u32 = 300;

/// A smaller database is captured in memory if it changes, and needs no lock.
const DATABASE_BYTES_MIN: u64 = MEMORY_BUDGET / 8;

/// The size beyond which the lock does not let a WAL grow.
const WAL_BYTES_MAX: u64 = MEMORY_BUDGET / 2;

/// The locks of one pass. Dropping the value releases them.
#[derive(Debug)]
pub struct ReaderLocks {
    stop: mpsc::Sender<()>,
    watcher: Option<JoinHandle<()>>,
}

struct HeldLock {
    /// Closing this file releases the lock.
    shm: File,
    wal: File,
    wal_bytes_max: u64,
    was_blocking: bool,
}

impl ReaderLocks {
    /// Locks the large databases of a scan that are in use. Returns `None` if there are none.
    pub fn take(scan: &TreeScan) -> Option<Self> {
        let large = scan.unmatched.iter().filter(|(path, stamp)| {
            let shm = scan.unmatched.get(&with_suffix(path, "-shm"));
            DATABASE_BYTES_MIN <= stamp.size && shm.is_some_and(|it| it.kind == EntryKind::File)
        });
        let mut large = large.peekable();
        large.peek()?;
        let (sender, new_locks) = mpsc::channel();
        let (stop, stopped) = mpsc::channel();
        // The watcher starts first, because taking one lock may wait while another one is held.
        let watcher = thread::spawn(move || {
            let mut held: Vec<HeldLock> = Vec::new();
            while stopped.recv_timeout(POLL) == Err(RecvTimeoutError::Timeout) {
                held.extend(new_locks.try_iter());
                held.retain_mut(HeldLock::is_harmless);
            }
        });
        for lock in large.filter_map(|(path, _)| HeldLock::take(&scan.root, path)) {
            drop(sender.send(lock));
        }
        Some(Self { stop, watcher: Some(watcher) })
    }
}

impl Drop for ReaderLocks {
    fn drop(&mut self) {
        self.stop.send(()).unwrap_or_default();
        drop(self.watcher.take().map(JoinHandle::join));
    }
}

impl HeldLock {
    fn take(root: &VolumeRoot, database: &Path) -> Option<Self> {
        let mut header = [0; 16];
        root.open(database).ok()?.read_exact_at(&mut header, 0).ok()?;
        let shm = root.open(&with_suffix(database, "-shm")).ok()?;
        let wal = root.open(&with_suffix(database, "-wal")).ok()?;
        if header != *b"SQLite format 3\0" || !is_locked(&shm, CONNECTION_LOCK) {
            return None;
        }
        // An open file description's lock, unlike a process' lock, survives the closing of other
        // descriptors of the file, which the capture opens.
        let lock = one_byte(libc::F_RDLCK, FIRST_READ_LOCK);
        (0..ATTEMPTS).find(|_| {
            fcntl(&shm, FcntlArg::F_OFD_SETLK(&lock)).inspect_err(|_| thread::sleep(POLL)).is_ok()
        })?;
        let wal_bytes_max = wal.metadata().ok()?.len().max(WAL_BYTES_MAX);
        Some(Self { shm, wal, wal_bytes_max, was_blocking: false })
    }

    /// Returns whether the lock can be kept without affecting the app.
    fn is_harmless(&mut self) -> bool {
        // A FULL, RESTART or TRUNCATE checkpoint holds both locks while it waits for readers.
        let is_blocking = is_locked(&self.shm, CHECKPOINT_LOCK) && is_locked(&self.shm, WRITE_LOCK);
        let is_waiting = std::mem::replace(&mut self.was_blocking, is_blocking) && is_blocking;
        !is_waiting
            && is_locked(&self.shm, CONNECTION_LOCK)
            && self.wal.metadata().is_ok_and(|wal| wal.len() <= self.wal_bytes_max)
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn one_byte(kind: c_int, offset: off_t) -> libc::flock {
    let l_type = c_short::try_from(kind).unwrap_or_default();
    libc::flock { l_type, l_whence: 0, l_start: offset, l_len: 1, l_pid: 0 }
}

/// Returns whether another process holds any lock on a byte.
fn is_locked(file: &File, offset: off_t) -> bool {
    let mut probe = one_byte(libc::F_WRLCK, offset);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut probe)).is_ok()
        && c_int::from(probe.l_type) != libc::F_UNLCK
}
