//! Distinguishes a panic by which a library reports damaged input from a panic that is a bug.

use std::cell::Cell;
use std::panic::UnwindSafe;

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

/// Returns whether [`catch`] would catch a panic on this thread.
pub fn is_caught() -> bool {
    IS_CAUGHT.get()
}
