//! Tells whether a nearly full card can still have unused images, which the kubelet would delete.

use std::time::Duration;

/// The time for which a card has been so full that the kubelet deletes unused images.
#[derive(Debug, Default)]
pub struct ImageCollection {
    /// The time of the first of the uninterrupted observations, on a monotonic clock.
    low_since: Option<Duration>,
    is_complete: bool,
}

impl ImageCollection {
    /// Notes whether the card is that full now. `duration` is the time that the kubelet needs.
    pub fn observe(&mut self, is_low: bool, now: Duration, duration: Duration) {
        if is_low {
            let since = *self.low_since.get_or_insert(now);
            self.is_complete |= now.saturating_sub(since) >= duration;
        } else {
            self.low_since = None;
        }
    }

    /// Gives up the wait, because the card cannot be made to look full.
    pub const fn skip(&mut self) {
        self.is_complete = true;
    }

    /// Forgets the result once the card has enough space, because new images may become unused.
    pub const fn end_shortage(&mut self) {
        if self.low_since.is_none() {
            self.is_complete = false;
        }
    }

    /// Returns whether only deleting copies can free space now.
    pub const fn is_complete(&self) -> bool {
        self.is_complete
    }
}
