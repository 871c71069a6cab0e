//! Which thread does what: one runs all tasks, and a task that waits or works for long leaves it.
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
use std::pin::pin;
use std::task::ready;

use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};
use tokio::sync::Semaphore;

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

/// The same for each step of a future. No more steps run at a time than there are `turns`; between
/// its steps a future holds none.
pub async fn blocking_steps<T>(turns: &Semaphore, work: impl Future<Output = T>) -> T {
    let (mut work, mut turn) = (pin!(work), pin!(turns.acquire()));
    poll_fn(|cx| {
        let _turn = ready!(turn.as_mut().poll(cx));
        turn.set(turns.acquire());
        blocking(|| work.as_mut().poll(cx))
    })
    .await
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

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
