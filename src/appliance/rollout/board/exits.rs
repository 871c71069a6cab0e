//! Decides when K3s counts as unable to start with new settings.

use std::time::Duration;

/// The number of exits that ends the attempt. A busy board can make K3s exit once or twice.
const EXITS_MAX: u32 = 5;

/// The time after which any repeated exit ends the attempt. Kubernetes evicts a node's pods about
/// 340 s after its kubelet has stopped. On a slow board, five starts take longer than that, and the
/// start with the previous settings must also fit in.
const RETRY_TIME: Duration = Duration::from_secs(150);

/// The exits of K3s since a change, from systemd's count of restarts.
#[derive(Default)]
pub(super) struct Exits {
    lowest_restarts: Option<u32>,
    count: u32,
}

impl Exits {
    /// Takes systemd's current count, and returns whether to give up. It does so only directly
    /// after an exit, because a start that is in progress may succeed.
    pub(super) fn should_give_up(&mut self, restarts: u32, since_change: Duration) -> bool {
        // systemd resets its counter at some point of a requested restart.
        let lowest = self.lowest_restarts.map_or(restarts, |lowest| lowest.min(restarts));
        self.lowest_restarts = Some(lowest);

        let count = restarts - lowest;
        let has_just_exited = count > self.count;
        self.count = count;

        let limit = if since_change < RETRY_TIME { EXITS_MAX } else { 2 };
        has_just_exited && count >= limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second in which the attempt ends, given systemd's count in each second.
    fn end_of_attempt(restarts: impl Fn(u32) -> u32) -> Option<u32> {
        let mut exits = Exits::default();
        (0..600).find(|&second| {
            exits.should_give_up(restarts(second), Duration::from_secs(second.into()))
        })
    }

    #[test]
    fn previous_settings_run_before_the_pods_are_evicted() {
        const REVERT_SECONDS: u32 = 20;
        const EVICTION_SECONDS: u32 = 340;
        for start_seconds in 1..=100 {
            let end = end_of_attempt(|second| second / start_seconds).unwrap();
            let ready = end + REVERT_SECONDS + start_seconds;
            assert!(ready < EVICTION_SECONDS, "a start of {start_seconds} s: ready at {ready} s");
        }
    }

    #[test]
    fn fast_board_gets_five_starts() {
        assert_eq!(end_of_attempt(|second| second / 10), Some(50));
    }

    #[test]
    fn slow_start_after_early_exits_is_not_interrupted() {
        assert_eq!(end_of_attempt(|second| (second / 30).min(4)), None);
    }

    #[test]
    fn single_late_exit_is_tolerated() {
        assert_eq!(end_of_attempt(|second| (second / 200).min(1)), None);
    }

    #[test]
    fn exits_before_the_change_do_not_count() {
        assert_eq!(end_of_attempt(|_| 9), None);
        assert_eq!(end_of_attempt(|second| if second < 3 { 9 } else { second / 10 }), Some(50));
    }
}
