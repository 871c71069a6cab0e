//! Decides how long the daemon waits before it restarts its node, its child process or K3s.
//!
//! The first restart is immediate. A card or a link that fails repeatedly must not keep the other
//! servers busy with resyncs, or break client connections every few seconds. The delay therefore
//! doubles, and resets after a quiet period.

use std::time::{Duration, Instant};

/// An exponential backoff for restarts.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    last: Duration,
    quiet: Duration,
    /// The number of recent restarts. `at` is the time of the last one.
    counted: u32,
    at: Option<Instant>,
}

impl Backoff {
    /// Returns the backoff for a node that rejoins with a new id.
    pub const fn rejoining() -> Self {
        Self::new(Duration::from_secs(5), Duration::from_mins(10), Duration::from_hours(1))
    }

    /// Returns the backoff for a host whose address changes.
    pub const fn moving() -> Self {
        Self::new(Duration::from_secs(15), Duration::from_mins(10), Duration::from_mins(30))
    }

    /// Returns the backoff for a child process that has ended or hung.
    pub const fn respawning() -> Self {
        Self::new(Duration::from_secs(2), Duration::from_mins(5), Duration::from_mins(10))
    }

    const fn new(first: Duration, last: Duration, quiet: Duration) -> Self {
        Self { first, last, quiet, counted: 0, at: None }
    }

    /// Records a restart at `now`.
    pub fn count(&mut self, now: Instant) {
        self.counted = if self.is_quiet(now) { 1 } else { self.counted.saturating_add(1) };
        self.at = Some(now);
    }

    /// Returns the delay before a restart at `now`, which is zero after a quiet period.
    pub fn pause(&self, now: Instant) -> Duration {
        if self.is_quiet(now) {
            return Duration::ZERO;
        }
        let Some(doublings) = self.counted.checked_sub(1) else { return Duration::ZERO };
        let factor = 1_u32.checked_shl(doublings).unwrap_or(u32::MAX);
        self.first.saturating_mul(factor).min(self.last)
    }

    /// Returns whether the quiet period has passed. It is counted from the end of the longest
    /// possible delay.
    fn is_quiet(&self, now: Instant) -> bool {
        self.at.is_none_or(|at| self.quiet + self.last <= now.saturating_duration_since(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_restart_is_immediate_and_repeated_ones_back_off() {
        let mut again = Backoff::rejoining();
        let mut now = Instant::now();
        let mut pauses = Vec::new();
        for _ in 0..10 {
            let pause = again.pause(now);
            pauses.push(pause.as_secs());
            now += pause + Duration::from_secs(1);
            again.count(now);
        }
        assert_eq!(pauses, [0, 5, 10, 20, 40, 80, 160, 320, 600, 600]);
        now += Duration::from_secs(4_199);
        assert_eq!(again.pause(now).as_secs(), 600);
        now += Duration::from_secs(1);
        assert_eq!(again.pause(now), Duration::ZERO);
        again.count(now);
        assert_eq!(again.pause(now).as_secs(), 5, "an old storm is forgotten");
    }
}
