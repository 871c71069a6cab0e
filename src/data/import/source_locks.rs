//! Opens and locks a K3s datastore so that K3s cannot use it. This part of an import needs root,
//! and parses no format.
//!
//! SQLite and etcd lock their files while they have them open. Taking the same locks detects a
//! running K3s, and makes a starting one wait.
//!
//! - SQLite uses record locks on the 512 bytes at offset 1 GiB, and every open connection holds a
//!   shared lock on the last 510. Our locks belong to the open file rather than the process.
//! - etcd uses an exclusive `flock` on `member/snap/db`.
//!
//! # Invariants
//!
//! - Only regular files are opened. Symbolic links are followed, as K3s follows them, because they
//!   belong to root.
//! - Nothing is written.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, Flock, FlockArg, OFlag, fcntl};
use nix::libc;

use super::find::{SourceDatastore, with_suffix};
use crate::conversion::description::{
    DatastoreKind, ETCD_FILE, SQLITE_INDEX, SQLITE_LOG, SourceDescription, SourceFileInfo,
};

/// The offset of SQLite's lock bytes.
const LOCK_START: i64 = 0x4000_0000;
const LOCK_BYTES: i64 = 512;

/// The kernel's constants, converted to the field type of `flock`.
#[allow(clippy::cast_possible_truncation, reason = "both are below 3")]
const WRITE_LOCK: libc::c_short = libc::F_WRLCK as libc::c_short;
#[allow(clippy::cast_possible_truncation, reason = "both are below 3")]
const FROM_START: libc::c_short = libc::SEEK_SET as libc::c_short;

/// A source datastore with its files open and, unless it is a dry run, locked.
#[derive(Debug)]
pub struct LockedSource {
    /// The description of the files, which stays valid while the lock is held.
    pub offer: SourceDescription,
    /// The open files, in the order of `offer`.
    pub files: Vec<File>,
    /// The lock that keeps K3s from opening the datastore.
    pub lock: SourceLock,
}

/// A lock that keeps other processes from opening a datastore until it is dropped.
#[derive(Debug)]
#[allow(dead_code, missing_docs, reason = "held, not used")]
pub enum SourceLock {
    Sqlite(File),
    Etcd(Flock<File>),
    None,
}

/// Takes a datastore's locks. Fails with `WouldBlock` if K3s has it open.
fn lock(datastore: &SourceDatastore) -> io::Result<SourceLock> {
    let path = &datastore.path;
    match datastore.kind {
        DatastoreKind::Sqlite => Ok(SourceLock::Sqlite(lock_sqlite(path)?)),
        DatastoreKind::Etcd => {
            let file = open(&database_of(path), false)?;
            let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock);
            Ok(SourceLock::Etcd(lock.map_err(|(_, errno)| io::Error::from(errno))?))
        }
        DatastoreKind::Snapshot => Ok(SourceLock::None),
    }
}

/// Returns whether K3s has the datastore open.
pub fn is_open(datastore: &SourceDatastore) -> io::Result<bool> {
    match lock(datastore) {
        Ok(_lock) => Ok(false),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(true),
        Err(error) => Err(error),
    }
}

/// Whether a datastore is locked while its files are open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Locking {
    /// The lock keeps K3s from using the datastore.
    Locked,
    /// A running K3s may change the files while they are read.
    Unlocked,
}

/// Opens a datastore's files, and locks the datastore if requested.
pub fn hold(datastore: &SourceDatastore, name: &str, locking: Locking) -> io::Result<LockedSource> {
    let locked = locking == Locking::Locked;

    // SQLite keeps its log next to the target of a symbolic link.
    let is_link = datastore.kind == DatastoreKind::Sqlite && datastore.path.is_symlink();
    let path = &if is_link { datastore.path.canonicalize()? } else { datastore.path.clone() };
    let lock = if locked { lock(datastore)? } else { SourceLock::None };
    let paths = match datastore.kind {
        DatastoreKind::Sqlite => sqlite_files(path, locked)?,
        DatastoreKind::Etcd => etcd_files(path)?,
        DatastoreKind::Snapshot => vec![("snapshot".to_owned(), path.clone())],
    };
    let mut offered = Vec::new();
    let mut files = Vec::new();
    for (name, path) in paths {
        let file = open(&path, false)?;
        let data = file.metadata()?;
        offered.push(SourceFileInfo { name, bytes: data.len(), stamp: stamp_of(&data) });
        files.push(file);
    }
    let offer = SourceDescription {
        kind: datastore.kind,
        origin: path.clone(),
        chosen: datastore.chosen,
        name: name.to_owned(),
        files: offered,
    };
    Ok(LockedSource { offer, files, lock })
}

/// Returns a fingerprint of a file's metadata, which changes with every write.
pub fn stamp(path: &Path) -> io::Result<String> {
    Ok(stamp_of(&fs::metadata(path)?))
}

fn stamp_of(data: &Metadata) -> String {
    format!("{}-{}-{}.{:09}", data.dev(), data.ino(), data.mtime(), data.mtime_nsec())
}

/// Returns whether an etcd has its database file, without which K3s cannot use it.
pub fn has_database(etcd: &SourceDatastore) -> io::Result<bool> {
    fs::exists(database_of(&etcd.path))
}

fn database_of(etcd: &Path) -> PathBuf {
    etcd.join("member/snap/db")
}

/// Lists SQLite's database and its log or journal. The log's index shows how long the log must be,
/// so it is included unless K3s may keep writing during the copy.
fn sqlite_files(path: &Path, locked: bool) -> io::Result<Vec<(String, PathBuf)>> {
    let mut files = vec![("sqlite.db".to_owned(), path.to_owned())];
    let index = locked.then_some(("-shm", SQLITE_INDEX));
    for (end, name) in
        [("-wal", SQLITE_LOG), ("-journal", "sqlite.db-journal")].into_iter().chain(index)
    {
        let beside = with_suffix(path, end);
        if fs::exists(&beside)? {
            files.push((name.to_owned(), beside));
        }
    }
    Ok(files)
}

fn etcd_files(path: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let mut log = Vec::new();
    for entry in fs::read_dir(path.join("member/wal"))? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default().to_owned();
        // Skip the preallocated next file, whose name ends in `.tmp`.
        if path.extension().is_some_and(|end| end == "wal") {
            log.push((name, path));
        }
    }
    log.sort();
    log.insert(0, (ETCD_FILE.to_owned(), database_of(path)));
    Ok(log)
}

fn open(path: &Path, write: bool) -> io::Result<File> {
    let with_path =
        |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    let mut options = OpenOptions::new();
    options.read(true).write(write).custom_flags(OFlag::O_NONBLOCK.bits());
    let file = options.open(path).map_err(with_path)?;
    if !file.metadata()?.is_file() {
        return Err(with_path(io::Error::new(ErrorKind::InvalidInput, "not a regular file")));
    }
    Ok(file)
}

/// Takes an exclusive lock on all of SQLite's lock bytes, which conflicts with every open or
/// opening connection.
fn lock_sqlite(path: &Path) -> io::Result<File> {
    let file = open(path, true)?;
    let lock = libc::flock {
        l_type: WRITE_LOCK,
        l_whence: FROM_START,
        l_start: LOCK_START,
        l_len: LOCK_BYTES,
        l_pid: 0,
    };
    match fcntl(&file, FcntlArg::F_OFD_SETLK(&lock)) {
        Ok(_) => Ok(file),
        Err(nix::Error::EAGAIN | nix::Error::EACCES) => Err(ErrorKind::WouldBlock.into()),
        Err(errno) => Err(errno.into()),
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;

    /// K3s keeps its connections open for as long as it runs, even when it is not writing.
    #[test]
    fn sqlite_lock_and_an_open_connection_exclude_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.db");
        let connect = || {
            let connection = Connection::open(&path).unwrap();
            connection.busy_timeout(std::time::Duration::ZERO).unwrap();
            connection
        };
        // In production, K3s is another process. This process loses its locks on a file whenever it
        // closes any descriptor of it.
        let with_k3s = |run_check: &dyn Fn()| {
            let k3s = connect();
            k3s.pragma_update(None, "journal_mode", "WAL").unwrap();
            k3s.execute_batch("CREATE TABLE IF NOT EXISTS kine (id INTEGER)").unwrap();
            run_check();
        };
        let found = SourceDatastore::new(DatastoreKind::Sqlite, path.clone());
        with_k3s(&|| assert!(is_open(&found).unwrap()));
        with_k3s(&|| {
            let refused = hold(&found, "pi-1", Locking::Locked).unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::WouldBlock);
        });
        let held = hold(&found, "pi-1", Locking::Locked).unwrap();
        assert_eq!(held.offer.files[0].bytes, fs::metadata(&path).unwrap().len());
        let late = connect().execute_batch("INSERT INTO kine VALUES (1)").unwrap_err();
        assert!(late.to_string().contains("locked"), "{late}");
        drop(held);
        connect().execute_batch("INSERT INTO kine VALUES (1)").unwrap();
    }

    #[test]
    fn running_etcd_is_detected_by_its_lock() {
        let dir = tempfile::tempdir().unwrap();
        let found = SourceDatastore::new(DatastoreKind::Etcd, dir.path().to_owned());
        fs::create_dir_all(dir.path().join("member/snap")).unwrap();
        fs::create_dir_all(dir.path().join("member/wal")).unwrap();
        for name in ["snap/db", "wal/0000000000000000-0000000000000000.wal", "wal/0.tmp"] {
            fs::write(dir.path().join("member").join(name), "x").unwrap();
        }
        let k3s = Flock::lock(
            File::open(database_of(dir.path())).unwrap(),
            FlockArg::LockExclusiveNonblock,
        );
        assert!(is_open(&found).unwrap());
        drop(k3s);
        let held = hold(&found, "pi-1", Locking::Locked).unwrap();
        let names: Vec<&str> = held.offer.files.iter().map(|file| file.name.as_str()).collect();
        assert_eq!(names, ["db", "0000000000000000-0000000000000000.wal"]);
        assert!(is_open(&found).unwrap());
    }

    #[test]
    fn sqlite_log_is_read_from_next_to_the_link_target() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [("ssd.db", "x"), ("ssd.db-wal", "log"), ("state.db-wal", "stale log")]
        {
            fs::write(dir.path().join(name), text).unwrap();
        }
        let link = dir.path().join("state.db");
        std::os::unix::fs::symlink("ssd.db", &link).unwrap();
        let held =
            hold(&SourceDatastore::new(DatastoreKind::Sqlite, link), "pi-1", Locking::Locked)
                .unwrap();
        assert_eq!(held.offer.files.iter().map(|file| file.bytes).collect::<Vec<_>>(), [1, 3]);
    }
}
