//! Distinguishes a panic that must stop the server from one that a caller contains: that of a
//! library which reports damaged input, or that of a feature.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, UnwindSafe, resume_unwind};
use std::pin::pin;
use std::task::Poll;

/// The words with which a message names a panic. The journal has its place.
pub const DESCRIPTION: &str = "an internal error (panic)";

thread_local! {
    static IS_CAUGHT: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` under [`std::panic::catch_unwind`], and keeps a panic in it from stopping the
/// server.
pub fn catch<T>(work: impl FnOnce() -> T + UnwindSafe) -> std::thread::Result<T> {
    let before = IS_CAUGHT.replace(true);
    let done = std::panic::catch_unwind(work);
    IS_CAUGHT.set(before);
    done
}

/// Runs a future, and returns `None` if it panics. The mark of [`catch`] belongs to a thread, so it
/// is set for each poll. Work on another thread is covered by `threads::for_feature`.
pub async fn contain<T>(work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    poll_fn(|context| match catch(AssertUnwindSafe(|| work.as_mut().poll(context))) {
        Ok(polled) => polled.map(Some),
        Err(_panic) => Poll::Ready(None),
    })
    .await
}

/// Takes the outcome of a [`catch`] on another thread. A panic continues in the caller if it is
/// caught there too, and otherwise becomes an error.
pub fn pass_on<T>(outcome: std::thread::Result<T>) -> io::Result<T> {
    outcome.map_err(|panic| {
        if is_caught() {
            resume_unwind(panic);
        }
        io::Error::other(DESCRIPTION)
    })
}

/// Returns whether [`catch`] would catch a panic on this thread.
pub fn is_caught() -> bool {
    IS_CAUGHT.get()
}
