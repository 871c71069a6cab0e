//! The threading model: one thread runs all tasks, and hands them to another thread before it
//! blocks or computes for long.
//!
//! A write passes through a dozen tasks, each for a few microseconds. With several workers, each of
//! these steps wakes another thread, which costs more than the step itself. A few workers would not
//! protect against a stalled card either: as many reads would block them all, and stop the
//! heartbeats.
//!
//! # Invariants
//!
//! - Work that may wait for the card, or computes for longer than a millisecond, runs in
//!   [`blocking`] or on its own thread. `host` does this for file operations.
//! - A lock that is held during such work is also acquired in [`blocking`].
//! - Blocking work that clients can request in quantity is limited by a semaphore, because no task
//!   would run once all threads are in use.

use std::future::poll_fn;
use std::io;
use std::ops::Deref;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::task::ready;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};
use tokio::sync::{Semaphore, oneshot};

use crate::panics;

/// The limit for blocking threads, well below the unit's `TasksMax`. They are created on demand,
/// and exit after ten idle seconds.
const BLOCKING_MAX: usize = 128;

/// Builds the runtime of a server.
pub fn runtime() -> io::Result<Runtime> {
    use_one_arena();
    // Tokio's current-thread runtime cannot hand its tasks to another thread.
    Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(BLOCKING_MAX)
        .thread_name("k3s-server")
        .enable_all()
        .build()
}

/// Limits glibc to one malloc arena. By default each thread has its own, which keeps freed memory.
/// As the tasks move between threads, every arena would grow to the size of the whole heap.
#[allow(unsafe_code, reason = "neither nix nor rustix has this call")]
fn use_one_arena() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes two integers, and sets a limit under the allocator's own lock.
    unsafe {
        nix::libc::mallopt(nix::libc::M_ARENA_MAX, 1);
    }
}

/// Returns the heap's unused pages to the kernel. By itself, glibc returns only those at its end.
#[allow(unsafe_code, reason = "neither nix nor rustix has this call")]
pub fn trim_heap() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes an integer, and touches only free memory under the allocator's lock.
    unsafe {
        nix::libc::malloc_trim(0);
    }
}

/// Runs slow work on the current thread, while another thread takes over the other tasks.
pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    if matches!(flavor, Ok(RuntimeFlavor::MultiThread)) {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// Runs the slow work of a feature on a blocking thread. Its panic never stops the server; see
/// [`panics::pass_on`].
pub async fn for_feature<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let outcome = tokio::task::spawn_blocking(|| panics::catch(AssertUnwindSafe(work)));
    panics::pass_on(outcome.await?)
}

/// Runs work that may wait for another host on a new thread with this name. Unlike with
/// [`for_feature`], the process does not wait for the work when it exits.
pub async fn apart<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    let run = move || drop(done.send(panics::catch(AssertUnwindSafe(work))));
    std::thread::Builder::new().name(name.to_owned()).spawn(run)?;
    panics::pass_on(result.await.map_err(io::Error::other)?)
}

/// Runs work that may hang on a new thread, and abandons that thread after `limit`.
pub fn within<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (done, result) = std::sync::mpsc::channel();
    std::thread::spawn(move || done.send(work()));
    result.recv_timeout(limit).ok()
}

/// Polls a future in [`blocking`]. Each poll holds a permit of `turns`; between polls the future
/// holds none.
pub async fn blocking_steps<T>(turns: &Semaphore, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    let mut turn = pin!(turns.acquire());
    poll_fn(|cx| {
        let _turn = ready!(turn.as_mut().poll(cx));
        turn.set(turns.acquire());
        blocking(|| work.as_mut().poll(cx))
    })
    .await
}

/// A wrapper for a value whose drop may block, whichever task drops it.
#[derive(Debug)]
pub struct BlockingDrop<T>(Option<T>);

impl<T> BlockingDrop<T> {
    /// Wraps `value`, so that it is dropped in [`blocking`].
    pub const fn new(value: T) -> Self {
        Self(Some(value))
    }
}

impl<T> Deref for BlockingDrop<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().unwrap_or_else(|| unreachable!("only `drop` removes the value"))
    }
}

impl<T> Drop for BlockingDrop<T> {
    fn drop(&mut self) {
        blocking(|| drop(self.0.take()));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn other_tasks_run_during_a_drop_and_runtime_shutdown_drops_the_value() {
        /// A value that reports whether another task ran while it was being dropped.
        struct Slow(mpsc::Sender<bool>);
        impl Drop for Slow {
            fn drop(&mut self) {
                let (runs, ran) = mpsc::channel();
                tokio::spawn(async move { runs.send(()) });
                self.0.send(ran.recv_timeout(Duration::from_mins(1)).is_ok()).unwrap();
            }
        }
        let (runtime, (sender, receiver)) = (runtime().unwrap(), mpsc::channel());
        let [kept, dropped] =
            [sender.clone(), sender].map(|sender| BlockingDrop::new(Slow(sender)));
        runtime.spawn(std::future::pending().map(|()| drop(kept)));
        runtime.spawn(async { drop(dropped) });
        assert_eq!(receiver.recv(), Ok(true));
        drop(runtime);
        assert_eq!(receiver.recv(), Ok(false));
    }

    #[tokio::test]
    async fn panic_on_another_thread_ends_a_contained_caller_and_is_an_error_for_any_other() {
        fn fail() {
            panic!("a planted panic");
        }

        assert!(for_feature(panics::is_caught).await.unwrap());
        assert!(apart("test", panics::is_caught).await.unwrap());

        assert!(panics::contain(for_feature(fail)).await.is_none());
        assert!(panics::contain(apart("test", fail)).await.is_none());

        for result in [for_feature(fail).await, apart("test", fail).await] {
            assert_eq!(result.unwrap_err().to_string(), panics::DESCRIPTION);
        }
    }

    #[tokio::test]
    async fn each_poll_needs_a_permit_and_a_pending_future_holds_none() {
        let (turns, (go, goes)) = (Semaphore::new(1), oneshot::channel());
        let mut work =
            pin!(blocking_steps(&turns, async { (goes.await, turns.available_permits()) }));
        assert_eq!((&mut work).now_or_never(), None);
        let taken = turns.try_acquire().unwrap();
        go.send(()).unwrap();
        assert_eq!((&mut work).now_or_never(), None);
        drop(taken);
        assert_eq!(work.await, (Ok(()), 0));
    }
}
