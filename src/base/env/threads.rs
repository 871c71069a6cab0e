//! The threading model: one thread runs all tasks, and a task that blocks or computes for long
//! leaves it.
//!
//! A write passes a dozen tasks, each for some microseconds. With several workers each of these
//! steps wakes another thread, which costs more than the step. And a few workers are no protection
//! from a card that pauses: as many reads hold them all, and with them the heartbeats.
//!
//! # Invariants
//!
//! - Whatever may wait for a card, or computes for longer than a millisecond, runs in [`blocking`]
//!   or on a thread of its own. For files `host` sees to that.
//! - A lock that is held during such work is also waited for in [`blocking`].
//! - What clients can have many of takes turns before: with no thread left, no task would run.

use std::future::poll_fn;
use std::io;
use std::ops::Deref;
use std::pin::pin;
use std::task::ready;

use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};
use tokio::sync::{Semaphore, oneshot};

/// Threads that may wait or work beside the one that runs the tasks; well below the unit's
/// `TasksMax`. They are made when needed, and end after ten seconds without work.
const BLOCKING_MAX: usize = 128;

/// The runtime of a server.
pub fn runtime() -> io::Result<Runtime> {
    use_one_arena();
    // Not tokio's runtime for one thread: that cannot pass its tasks on.
    Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(BLOCKING_MAX)
        .thread_name("k3s-server")
        .enable_all()
        .build()
}

/// glibc gives each thread an arena, and keeps in it what was freed. As the tasks move from thread
/// to thread, each arena would grow to the size of the whole.
#[allow(unsafe_code, reason = "neither nix nor rustix has this call")]
fn use_one_arena() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it takes two numbers, and sets a limit under the allocator's own lock.
    unsafe {
        nix::libc::mallopt(nix::libc::M_ARENA_MAX, 1);
    }
}

/// Does what may take long, while another thread runs the other tasks.
pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    if matches!(flavor, Ok(RuntimeFlavor::MultiThread)) {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// Does what may wait for another host, on a thread with this name. The process does not wait for
/// it when it ends, as it would for [`blocking`].
pub async fn apart<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (done, answer) = oneshot::channel();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || drop(done.send(work())))?;
    answer.await.map_err(io::Error::other)
}

/// As [`blocking`], for each step of a future. No more steps run at a time than there are `turns`;
/// between its steps a future holds none.
pub async fn blocking_steps<T>(turns: &Semaphore, work: impl Future<Output = T>) -> T {
    let (mut work, mut turn) = (pin!(work), pin!(turns.acquire()));
    poll_fn(|cx| {
        let _turn = ready!(turn.as_mut().poll(cx));
        turn.set(turns.acquire());
        blocking(|| work.as_mut().poll(cx))
    })
    .await
}

/// A value whose end may take long, whichever task lets go of it last.
#[derive(Debug)]
pub struct BlockingDrop<T>(Option<T>);

impl<T> BlockingDrop<T> {
    /// From now on `value` is dropped in [`blocking`].
    pub const fn new(value: T) -> Self {
        Self(Some(value))
    }
}

impl<T> Deref for BlockingDrop<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().unwrap_or_else(|| unreachable!("only `drop` takes it"))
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
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn other_tasks_run_while_a_value_ends_and_the_end_of_the_runtime_ends_it_too() {
        /// Tells whether a task ran during its end.
        struct Slow(mpsc::Sender<bool>);
        impl Drop for Slow {
            fn drop(&mut self) {
                let (runs, ran) = mpsc::channel();
                tokio::spawn(async move { runs.send(()) });
                self.0.send(ran.recv_timeout(Duration::from_secs(60)).is_ok()).unwrap();
            }
        }
        let (runtime, (tells, told)) = (runtime().unwrap(), mpsc::channel());
        let [kept, dropped] = [tells.clone(), tells].map(|tells| BlockingDrop::new(Slow(tells)));
        runtime.spawn(std::future::pending().map(|()| drop(kept)));
        runtime.spawn(async { drop(dropped) });
        assert_eq!(told.recv(), Ok(true));
        drop(runtime);
        assert_eq!(told.recv(), Ok(false));
    }

    #[tokio::test]
    async fn each_step_needs_a_turn_and_a_future_that_waits_holds_none() {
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
