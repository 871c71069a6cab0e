//! Polls for a condition, and reports the last observation if the condition never holds.

use std::cell::RefCell;
use std::fmt::Debug;
use std::thread;
use std::time::{Duration, Instant};

use super::HANG_TIMEOUT;

/// The result of one poll.
pub trait Outcome {
    type Value;

    /// Returns the value that was waited for, or a description of what was seen instead.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Outcome for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        if self { Ok(()) } else { Err("false".to_owned()) }
    }
}

impl<T> Outcome for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(|| "None".to_owned())
    }
}

impl<T, E: Debug> Outcome for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|error| format!("{error:?}"))
    }
}

thread_local!(static OBSERVED: RefCell<Option<String>> = const { RefCell::new(None) });

/// Records the output of a command or request, so that [`until`] can show it even when the poll
/// returns only `false`. Does nothing outside a poll.
pub fn observed(source: &dyn Debug, output: &str) {
    const SHOWN_MAX: usize = 4_000;
    OBSERVED.with_borrow_mut(|seen| {
        if let Some(seen) = seen {
            let start = output.floor_char_boundary(output.len().saturating_sub(SHOWN_MAX));
            seen.push_str(&format!("\n--- {source:?}\n{}", &output[start..]));
        }
    });
}

/// Polls until `poll` returns `true`, `Some` or `Ok`, and returns the value.
///
/// # Panics
///
/// After [`HANG_TIMEOUT`], with the last result and the output of the commands of the last poll.
#[track_caller]
pub fn until<O: Outcome>(what: &str, poll: impl FnMut() -> O) -> O::Value {
    until_within(HANG_TIMEOUT, what, poll)
}

/// Polls like [`until`] with another timeout, for a real K3s or an emulated board.
#[track_caller]
pub fn until_within<O: Outcome>(
    timeout: Duration,
    what: &str,
    mut poll: impl FnMut() -> O,
) -> O::Value {
    let began = Instant::now();
    loop {
        let poll_began = Instant::now();
        let outer = OBSERVED.replace(Some(String::new()));
        let result = poll().into_result();
        let seen = OBSERVED.replace(outer).unwrap_or_default();
        match result {
            Ok(value) => return value,
            Err(last) => assert!(
                began.elapsed() < timeout,
                "timed out after {timeout:?} waiting for: {what}\nlast result: {last}{seen}"
            ),
        }
        thread::sleep(poll_interval(timeout, began.elapsed(), poll_began.elapsed()));
    }
}

/// Returns the interval before the next poll. It grows with the time that has passed, and with the
/// duration of the last poll, because a poll that starts processes slows the servers down.
pub fn poll_interval(timeout: Duration, waited: Duration, last_poll: Duration) -> Duration {
    let (shortest, longest) = (Duration::from_millis(10), Duration::from_millis(250));
    let backoff = (waited / 8).clamp(shortest, longest.max(timeout / 1_000));
    backoff.max((5 * last_poll).min(Duration::from_millis(750)))
}
