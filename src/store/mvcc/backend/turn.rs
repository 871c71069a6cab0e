//! Shares the card between the state and the log.
//!
//! An fsync of the log waits for all that was given to the card before it. So the state writes in
//! turns, and a turn is what a client waits for at worst.
//!
//! Turns grow under load. If they stayed small, 64 and more clients with values of 2 KiB would get
//! 30 % fewer writes, and wait longer too.

use std::ops::Range;
use std::time::Duration;

use super::BackendOptions;

/// While so many MiB wait, turns stay as they are. A checkpoint brings this much at once, but it
/// also empties redb's own buffer, so nothing more comes for a while.
const STEADY_MIB: Range<usize> = 4..13;

/// A log that catches up after a pause takes turns of 2 MiB. The state must keep up with that.
const BURSTS_MAX: usize = 32;

/// One turn of the state.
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

    /// The turn while so many bytes wait for the card.
    pub(super) fn new(options: &BackendOptions, waiting_bytes: usize, has_time: bool) -> Self {
        if has_time && waiting_bytes < options.eased_bytes.saturating_sub(options.epoch_bytes_max) {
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

    /// Counts a write, and says how much of it the turn had room for.
    pub(super) fn take(&mut self, bytes: usize) -> usize {
        let taken = bytes.min(self.bytes);
        self.bytes -= taken;
        taken
    }
}

/// The longer the state's turns, the sooner it has caught up. It must, before memory runs out.
fn bursts(waiting_mib: usize) -> usize {
    let behind = waiting_mib.saturating_sub(STEADY_MIB.end);
    BURSTS_MAX.min(1 + waiting_mib.min(STEADY_MIB.start) + 2 * behind)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Milliseconds of the log, and KiB of the state.
    fn shares(waiting_mib: usize, has_time: bool) -> (u128, usize) {
        let turn = Turn::new(&BackendOptions::default(), waiting_mib << 20, has_time);
        (turn.pause.as_millis(), turn.bytes >> 10)
    }

    #[test]
    fn the_states_share_grows_with_what_waits_but_not_with_what_a_checkpoint_brings() {
        assert_eq!(
            [0, 2, 4, 13, 20, 1_000].map(|mib| shares(mib, false)),
            [(20, 80), (10, 240), (0, 400), (0, 400), (0, 1_520), (0, 2_560)]
        );
    }

    #[test]
    fn log_has_most_of_the_card_while_there_is_time_and_memory() {
        assert_eq!([0, 19, 20].map(|mib| shares(mib, true)), [(20, 32), (20, 32), (0, 1_520)]);
    }
}
