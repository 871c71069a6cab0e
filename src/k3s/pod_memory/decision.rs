//! Computes the limit for all pods together. Performs no I/O.

use std::collections::VecDeque;

/// The distance that a falling limit keeps from the pods' need. It holds their page cache, and
/// their growth between two measurements.
const SLACK: u64 = 64 << 20;

/// The amount by which the remembered peak falls at each measurement: 15 MiB a minute.
const PEAK_DECAY: u64 = 256 << 10;

/// The granularity of the limit. It is a multiple of every page size, so the kernel stores the
/// limit as it is written.
const STEP: u64 = 4 << 20;

/// The share of the services' anonymous memory that swap frees while K3s stays healthy.
/// docs/internals/memory.md has the measurement.
const FREED_BY_SWAP_PERCENT: u64 = 30;

/// The number of measurements for which memory must be free before the limit rises. The memory of
/// a K3s that exits is free some seconds before its unit records the exit.
pub(super) const RISE_AFTER: usize = 10;

/// One measurement, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemoryUsage {
    /// The memory of the pods, without their idle page cache.
    pub(super) needed: u64,
    /// The memory that the pods would have if they took all free memory and every cache, and if
    /// nothing were in swap.
    pub(super) unswapped: u64,
    /// The anonymous memory outside the pods that fits into swap, whether or not it is there now.
    pub(super) swappable: u64,
}

impl MemoryUsage {
    /// Returns the memory that the pods can get. It does not change when the kernel swaps.
    pub(super) const fn obtainable(self) -> u64 {
        self.unswapped + self.swappable / 100 * FREED_BY_SWAP_PERCENT
    }

    /// Returns whether the board has the reserve to spare beside its present pods.
    pub(super) const fn fits(self, reserve: u64) -> bool {
        self.needed + SLACK + reserve <= self.obtainable()
    }
}

/// The history on which the next limit depends.
#[derive(Debug, Default)]
pub(super) struct LimitHistory {
    previous: Option<u64>,
    /// The highest recent need, so that a pod that restarts gets its memory back.
    peak: u64,
    /// The obtainable memory at the last [`RISE_AFTER`] measurements.
    obtainable: VecDeque<u64>,
}

impl LimitHistory {
    /// Returns the limit that leaves `reserve` to the rest of the board.
    ///
    /// If the rest of the board grows, as in an upgrade, the reserve shrinks before the pods lose
    /// anything. Their own growth never raises the limit.
    pub(super) fn next(&mut self, usage: MemoryUsage, reserve: u64) -> u64 {
        self.peak = usage.needed.max(self.peak.saturating_sub(PEAK_DECAY));
        let floor = (self.peak + SLACK).min(self.previous.unwrap_or(u64::MAX));
        self.obtainable.push_front(usage.obtainable());
        self.obtainable.truncate(RISE_AFTER);
        let obtainable = self.obtainable.iter().copied().fold(u64::MAX, u64::min);
        let limit = obtainable.saturating_sub(reserve).max(floor).next_multiple_of(STEP);
        *self.previous.insert(limit)
    }

    /// Forgets the peak, because the kernel has killed the pod that caused it.
    pub(super) const fn forget_peak(&mut self) {
        self.peak = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next(history: &mut LimitHistory, needed: u64, obtainable: u64) -> u64 {
        let usage = MemoryUsage { needed: needed << 20, unswapped: obtainable << 20, swappable: 0 };
        history.next(usage, 200 << 20) >> 20
    }

    #[test]
    fn limit_follows_the_board_but_takes_nothing_that_the_pods_need() {
        let mut history = LimitHistory::default();
        for (what, needed, obtainable, expected) in [
            ("an empty board", 0, 1400, 1200),
            ("K3s grows", 800, 1200, 1000),
            ("an upgrade takes the reserve", 800, 900, 864),
            ("a pod restarts meanwhile", 100, 900, 864),
            ("a pod leaks meanwhile", 864, 900, 864),
            ("the upgrade ends", 864, 1200, 864),
        ]
        .into_iter()
        .chain([("the memory stays free", 864, 1200, 864); RISE_AFTER - 2])
        .chain([
            ("it has been free for long enough", 864, 1200, 1000),
            ("the leak reaches the limit", 1000, 1200, 1000),
        ]) {
            assert_eq!(next(&mut history, needed, obtainable), expected, "{what}");
        }
        history.forget_peak();
        assert_eq!(next(&mut history, 100, 900), 700);
    }

    #[test]
    fn memory_of_a_pod_that_has_left_returns_to_the_reserve() {
        let mut history = LimitHistory::default();
        next(&mut history, 900, 1200);
        let limits: Vec<u64> = (0..1200).map(|_| next(&mut history, 100, 900)).collect();
        assert_eq!([limits[0], limits[1199]], [964, 700]);
    }
}
