//! Confines the realtime I/O class to the log and to I/O that a client is waiting for.
//!
//! mq-deadline dispatches no other request while a realtime request is queued, so a long transfer
//! in that class stalls every pod on the SD card. The board package starts the unit in the realtime
//! class. An unprivileged thread can leave the class but cannot enter it, and a new thread inherits
//! the class of its parent. [`init`] therefore parks one thread in the class, whose only job is to
//! start other threads, and moves the main thread to the normal class.
//!
//! # Invariants
//!
//! - Threads and child processes have the normal class unless they were started by [`spawn`].
//! - In a process that was not started in the realtime class, nothing here has an effect.

use std::cell::Cell;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{OnceLock, mpsc};
use std::thread::{self, JoinHandle};

use nix::errno::Errno;
use nix::libc;

/// Constants of `linux/ioprio.h`. With the id 0, `WHO_PROCESS` selects the calling thread.
const WHO_PROCESS: libc::c_long = 1;
const CLASS_SHIFT: u32 = 13;
const CLASS_NONE: libc::c_long = 0;
const CLASS_REALTIME: libc::c_long = 1;

type Job = Box<dyn FnOnce() + Send>;

/// The job queue of the parked thread. Unset if the process has no realtime class.
static PARENT: OnceLock<mpsc::Sender<Job>> = OnceLock::new();

/// The number of [`BlockedClient`] values that exist.
static BLOCKED_CLIENTS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static IS_FOR_CLIENT: Cell<bool> = const { Cell::new(false) };
}

/// Moves the calling thread out of the realtime class, and keeps the class available to [`spawn`].
/// Must be called before the process starts any other thread.
///
/// If the kernel or a system call filter refuses, the whole process keeps the class. `doctor`
/// reports that.
pub fn init() {
    if !is_realtime() {
        return;
    }
    let (jobs, queue) = mpsc::channel::<Job>();
    let parent = thread::Builder::new().name("io-priority".to_owned());
    if parent.spawn(move || queue.into_iter().for_each(|job| job())).is_ok()
        && set_class(CLASS_NONE).is_ok()
    {
        PARENT.get_or_init(|| jobs);
    }
}

/// Starts a thread that has the realtime class if the process was started with it.
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let builder = thread::Builder::new().name(name.to_owned());
    let Some(parent) = PARENT.get() else { return builder.spawn(work) };
    let (started, result) = mpsc::channel();
    // If the job cannot be sent, `started` is dropped with it and `recv` fails.
    drop(parent.send(Box::new(move || drop(started.send(builder.spawn(work))))));
    result.recv().map_err(io::Error::other)?
}

/// Runs `work`, and gives priority to the uncached reads and the syncs that it makes through
/// [`super::Disk`] on this thread.
pub fn for_client<T>(work: impl FnOnce() -> T) -> T {
    let _restore =
        std::mem::DropGuard::new(IS_FOR_CLIENT.replace(true), |before| IS_FOR_CLIENT.set(before));
    work()
}

/// Returns whether the calling thread is inside [`for_client`] and the realtime class is available.
pub(super) fn is_wanted() -> bool {
    IS_FOR_CLIENT.get() && PARENT.get().is_some()
}

/// Runs `work` on a new realtime thread and waits for it. Returns `None` if that is not possible.
pub(super) fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    spawn("client-io", work).ok()?.join().ok()
}

/// A guard that exists while client writes are blocked until background writes reach the card.
#[derive(Debug)]
pub struct BlockedClient(());

impl BlockedClient {
    /// Gives priority to [`if_client_is_blocked`] until the guard is dropped.
    pub fn enter() -> Self {
        BLOCKED_CLIENTS.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for BlockedClient {
    fn drop(&mut self) {
        BLOCKED_CLIENTS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Runs background `work`: like [`for_client`] if a [`BlockedClient`] exists, otherwise without
/// priority.
pub fn if_client_is_blocked<T>(work: impl FnOnce() -> T) -> T {
    if BLOCKED_CLIENTS.load(Ordering::Relaxed) == 0 { work() } else { for_client(work) }
}

#[allow(unsafe_code, reason = "neither nix nor rustix has this call")]
fn is_realtime() -> bool {
    // SAFETY: the call takes and returns only integers.
    let priority = unsafe { libc::syscall(libc::SYS_ioprio_get, WHO_PROCESS, 0) };
    priority >> CLASS_SHIFT == CLASS_REALTIME
}

#[allow(unsafe_code, reason = "neither nix nor rustix has this call")]
fn set_class(class: libc::c_long) -> nix::Result<()> {
    // SAFETY: the call takes and returns only integers.
    let result =
        unsafe { libc::syscall(libc::SYS_ioprio_set, WHO_PROCESS, 0, class << CLASS_SHIFT) };
    Errno::result(result).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_work_has_priority_only_while_a_client_is_blocked() {
        let has_priority = || if_client_is_blocked(|| IS_FOR_CLIENT.get());
        assert!(!has_priority());
        let blocked = BlockedClient::enter();
        assert!(has_priority() && !IS_FOR_CLIENT.get());
        drop(blocked);
        assert!(!has_priority());
    }

    #[test]
    fn nested_scope_does_not_end_the_outer_one() {
        assert!(for_client(|| for_client(|| IS_FOR_CLIENT.get()) && IS_FOR_CLIENT.get()));
        assert!(!IS_FOR_CLIENT.get());
    }
}
