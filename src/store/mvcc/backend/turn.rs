//! Shares the card between the state and the log.
//!
//! An fsync of the log waits for all data that was sent to the card before it. The state is
//! therefore written in limited *turns*, and a client waits for at most one turn.
//!
//! Turns grow under load. With small turns, 64 or more clients with values of 2 KiB would get 30 %
//! less throughput and higher latency.

use std::ops::Range;
use std::time::Duration;

use super::BackendOptions;

/// The range of the backlog, in MiB, in which turns do not grow. A checkpoint adds this much at
/// once, but it also empties redb's own buffer, so nothing more arrives for a while.
const STEADY_MIB: Range<usize> = 4..13;

/// The maximum number of bursts in a turn. A log that catches up after a stall writes 2 MiB at a
/// time, and the state must keep up with that.
const BURSTS_MAX: usize = 32;

/// A period in which the state file may write to the card without pausing for the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Turn {
    /// The time before this turn during which the log has the card to itself.
    pub(super) pause: Duration,
    /// The number of bytes that may still be written in this turn.
    bytes: usize,
}

impl Turn {
    /// An unlimited turn, for data that is written in one go.
    pub(super) const ENDLESS: Self = Self { pause: Duration::ZERO, bytes: usize::MAX };

    /// Returns the next turn for a backlog of `waiting_bytes`. With `is_slowed`, the turn is short
    /// unless the backlog is near its limit.
    pub(super) fn new(options: &BackendOptions, waiting_bytes: usize, is_slowed: bool) -> Self {
        if is_slowed
            && waiting_bytes < options.backlog_bytes_max.saturating_sub(options.epoch_bytes_max)
        {
            return Self { pause: options.pause, bytes: options.chunk_bytes };
        }
        let left = options.epoch_bytes_max.saturating_sub(waiting_bytes);
        Self {
            pause: options.pause.mul_f64(left as f64 / options.epoch_bytes_max.max(1) as f64),
            bytes: options.burst_bytes.saturating_mul(bursts(waiting_bytes >> 20)),
        }
    }

    pub(super) const fn is_over(&self) -> bool {
        self.bytes == 0
    }

    /// Deducts a write from the turn, and returns how many of its bytes fit.
    pub(super) fn take(&mut self, bytes: usize) -> usize {
        let taken = bytes.min(self.bytes);
        self.bytes -= taken;
        taken
    }
}

/// Returns the number of bursts in a turn. It grows with the backlog, so that the state catches up
/// before the write buffer is full.
fn bursts(waiting_mib: usize) -> usize {
    let behind = waiting_mib.saturating_sub(STEADY_MIB.end);
    BURSTS_MAX.min(1 + waiting_mib.min(STEADY_MIB.start) + 2 * behind)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the log's pause in milliseconds, and the state's turn in KiB.
    fn shares(waiting_mib: usize, is_slowed: bool) -> (u128, usize) {
        let turn = Turn::new(&BackendOptions::default(), waiting_mib << 20, is_slowed);
        (turn.pause.as_millis(), turn.bytes >> 10)
    }

    #[test]
    fn turn_grows_with_the_backlog_except_in_the_range_of_a_checkpoint() {
        assert_eq!(
            [0, 2, 4, 13, 20, 1_000].map(|mib| shares(mib, false)),
            [(20, 80), (10, 240), (0, 400), (0, 400), (0, 1_520), (0, 2_560)]
        );
    }

    #[test]
    fn log_gets_most_of_the_card_while_the_state_is_slowed_and_has_buffer_space() {
        assert_eq!([0, 19, 20].map(|mib| shares(mib, true)), [(20, 32), (20, 32), (0, 1_520)]);
    }
}
