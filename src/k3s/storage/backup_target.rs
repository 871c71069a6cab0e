//! Accesses a backup directory whose disk or NAS may be missing, or may never respond.
//!
//! A file operation on a dead NFS mount waits forever, and cannot be cancelled. It therefore runs
//! on a thread that neither its caller nor the exit of the process waits for.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use crate::storage::disks;
use k3s_server_base::env::threads::blocking;

/// The timeout for a lookup or a listing. A sleeping hard disk spins up in less.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// The time after which a directory with one hung call is tried again, because it may have been
/// mounted anew. The time doubles with each hung call, so a year costs fewer than 20 threads.
const RETRY_AFTER: Duration = Duration::from_mins(2);

/// The time that a cancelled call still gets, in which a working disk finishes its cleanup.
const CANCEL_POLL: Duration = Duration::from_secs(1);

/// A call that has timed out.
struct HungCall {
    directory: PathBuf,
    timed_out: Instant,
    /// A value that exists until the call returns.
    running: Weak<()>,
}

static HUNG: Mutex<Vec<HungCall>> = Mutex::new(Vec::new());

fn hung_calls() -> MutexGuard<'static, Vec<HungCall>> {
    let mut calls = HUNG.lock().unwrap_or_else(PoisonError::into_inner);
    calls.retain(|call| call.running.strong_count() != 0);
    calls
}

fn is_hung(directory: &Path) -> bool {
    let calls = hung_calls();
    let own = calls.iter().filter(|call| call.directory == directory);
    (0..).zip(own).last().is_some_and(|(earlier, last)| {
        last.timed_out.elapsed() < RETRY_AFTER * 2_u32.saturating_pow(earlier)
    })
}

/// Runs file operations in `directory`, and blocks for at most `timeout`. After a timeout, further
/// calls for that directory fail at once until the hung one returns.
pub fn call<T: Send + 'static>(
    directory: &Path,
    timeout: Duration,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    TargetThread::start(directory)?.call(&|| false, timeout, work)
}

/// A thread for a sequence of operations in one directory. It ends after this value is dropped.
#[derive(Debug)]
pub struct TargetThread {
    directory: PathBuf,
    queue: mpsc::Sender<Box<dyn FnOnce() + Send>>,
}

impl TargetThread {
    pub fn start(directory: &Path) -> io::Result<Self> {
        let (queue, queued) = mpsc::channel::<Box<dyn FnOnce() + Send>>();
        let builder = thread::Builder::new().name("backup-target".to_owned());
        builder.spawn(move || queued.into_iter().for_each(|work| work()))?;
        Ok(Self { directory: directory.to_owned(), queue })
    }

    /// Runs `work` after the earlier operations, and does not wait for it.
    pub fn enqueue(&self, work: impl FnOnce() + Send + 'static) {
        drop(self.queue.send(Box::new(work)));
    }

    /// Works like [`call`], but also stops waiting when `is_cancelled` returns true.
    pub fn call<T: Send + 'static>(
        &self,
        is_cancelled: &dyn Fn() -> bool,
        timeout: Duration,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let not_responding =
            || io::Error::new(io::ErrorKind::TimedOut, "the disk is not responding");
        if is_hung(&self.directory) {
            return Err(not_responding());
        }
        let (sender, result) = mpsc::channel();
        let marker = Arc::new(());
        let running = Arc::downgrade(&marker);
        self.enqueue(move || {
            let _marker = marker;
            drop(sender.send(work()));
        });
        let deadline = Instant::now() + timeout;
        loop {
            match blocking(|| result.recv_timeout(CANCEL_POLL)) {
                Ok(result) => return result,
                Err(error @ RecvTimeoutError::Disconnected) => return Err(io::Error::other(error)),
                Err(RecvTimeoutError::Timeout) if Instant::now() < deadline && !is_cancelled() => {}
                Err(RecvTimeoutError::Timeout) => break,
            }
        }
        let directory = self.directory.clone();
        hung_calls().push(HungCall { directory, timed_out: Instant::now(), running });
        Err(not_responding())
    }
}

/// Fails if the disk of `directory` is not mounted. Backups would otherwise go to the SD card that
/// they should outlive. This may hang, so it belongs inside [`call`].
pub fn check_mounted(directory: &Path) -> io::Result<()> {
    disks::find_missing(&[directory]).map_or(Ok(()), |missing| {
        Err(io::Error::other(format!(
            "no disk is mounted at {}, where /etc/fstab, a mount unit or {} expects one",
            missing.mount_point().display(),
            disks::MOUNT_RECORD
        )))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEVER: Duration = Duration::from_hours(1);

    #[test]
    fn hung_directory_fails_alone_and_works_again_when_its_call_returns() {
        let nas = Path::new("/hung");
        let (respond, responded) = mpsc::channel::<()>();
        let hung = call(nas, Duration::ZERO, move || Ok(responded.recv()));
        assert_eq!(hung.unwrap_err().kind(), io::ErrorKind::TimedOut);

        call(nas, NEVER, || Ok(())).unwrap_err();
        call(Path::new("/other"), NEVER, || Ok(())).unwrap();

        drop(respond);
        while hung_calls().iter().any(|call| call.directory == nas) {
            thread::yield_now();
        }
        call(nas, NEVER, || Ok(())).unwrap();
    }

    #[test]
    fn cancelled_call_does_not_wait_for_its_timeout() {
        let (_respond, responded) = mpsc::channel::<()>();
        let hang = move || Ok(responded.recv());
        TargetThread::start(Path::new("/cancelled"))
            .unwrap()
            .call(&|| true, NEVER, hang)
            .unwrap_err();
    }
}
