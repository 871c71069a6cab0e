//! Takes dpkg's locks, so that a board does not power off in the middle of an installation.

use std::fs::File;
use std::{io, thread};

use rustix::fs::{FlockOperation, fcntl_lock};

/// dpkg's lock files, in the order in which it takes them (`modstatdb_lock` in dpkg's
/// lib/dpkg/dbmodify.c). apt holds the first one across all of its runs of dpkg.
const LOCK_FILES: [&str; 2] = ["/var/lib/dpkg/lock-frontend", "/var/lib/dpkg/lock"];

/// A request for dpkg's locks. Once they are granted, the process keeps them until it ends, so
/// that no further installation begins.
pub(super) struct DpkgLock(Option<thread::JoinHandle<()>>);

impl DpkgLock {
    /// Requests the locks on a thread of their own, which the process does not wait for at its end.
    pub(super) fn request() -> Self {
        let warn = |error: &io::Error| tracing::warn!("cannot wait for dpkg: {error}");
        let waiter = thread::Builder::new().spawn(move || drop(take_locks().inspect_err(warn)));
        Self(waiter.inspect_err(warn).ok())
    }

    /// Returns whether apt or dpkg still holds a lock.
    pub(super) fn is_awaited(&self) -> bool {
        self.0.as_ref().is_some_and(|waiter| !waiter.is_finished())
    }
}

fn take_locks() -> io::Result<()> {
    for path in LOCK_FILES {
        let file = match File::options().write(true).open(path) {
            // The system has no dpkg, or dpkg has never run.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened?,
        };
        rustix::io::retry_on_intr(|| fcntl_lock(&file, FlockOperation::LockExclusive))?;
        // Closing the file would release the lock.
        std::mem::forget(file);
    }
    Ok(())
}
