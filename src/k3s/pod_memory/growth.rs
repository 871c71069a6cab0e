//! Finds the pod that has grown most, and tells a leak from a full board. Performs no I/O.
//!
//! The kernel kills the largest pod, which is often not the one that used the memory up. Every app
//! grows while it starts, so growth counts from the size at which a pod first stayed for a while.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::report::PodGrowth;

/// A pod has started once it has grown by less than this within [`STEADY_FOR`]. A pod that is
/// smaller than this may still be pulling its image.
const STEADY_MIB: u64 = 4;
const STEADY_FOR: Duration = Duration::from_secs(15);

/// The time after which a pod that still grows has started nevertheless.
const START_MAX: Duration = Duration::from_mins(5);

/// The time after which a size that has not grown becomes the usual one.
const USUAL_AFTER: Duration = Duration::from_hours(6);

/// The least growth that counts as a leak. The pod must also have grown by half.
const LEAK_MIB_MIN: u64 = 64;

/// The sizes of one pod, in MiB.
#[derive(Clone, Copy, Debug)]
struct PodSizes {
    current: u64,
    /// The size at the end of the pod's start, or one that it has kept for hours.
    usual: Option<u64>,
    started_at: Instant,
    /// The time and the size of the last notable growth.
    grew: (Instant, u64),
}

impl PodSizes {
    const fn new(now: Instant) -> Self {
        Self { current: 0, usual: None, started_at: now, grew: (now, 0) }
    }

    fn record(&mut self, now: Instant, mib: u64) {
        self.current = mib;
        if mib < STEADY_MIB {
            (self.started_at, self.grew) = (now, (now, 0));
        } else if self.grew.1 + STEADY_MIB <= mib {
            self.grew = (now, mib);
        }
        if self.grew.0 + STEADY_FOR <= now || self.started_at + START_MAX <= now {
            self.usual.get_or_insert(mib);
        }
        if self.grew.0 + USUAL_AFTER <= now {
            (self.usual, self.grew) = (Some(mib), (now, mib));
        }
    }

    fn growth(&self) -> u64 {
        self.current.saturating_sub(self.usual.unwrap_or(0))
    }
}

/// The sizes of this board's pods, by UID.
#[derive(Debug, Default)]
pub(super) struct GrowthHistory(BTreeMap<String, PodSizes>);

impl GrowthHistory {
    /// Records the size of every pod in MiB, and forgets the pods that are gone.
    pub(super) fn record(&mut self, now: Instant, sizes: BTreeMap<String, u64>) {
        self.0.retain(|uid, _| sizes.contains_key(uid));
        for (uid, mib) in sizes {
            self.0.entry(uid).or_insert(PodSizes::new(now)).record(now, mib);
        }
    }

    /// Returns the last recorded size of a pod in MiB.
    pub(super) fn size_of(&self, uid: &str) -> u64 {
        self.0.get(uid).map_or(0, |pod| pod.current)
    }

    /// Returns the pod that has grown most, with its UID in place of its name.
    pub(super) fn largest_growth(&self, victim: &str) -> Option<PodGrowth> {
        let (uid, pod) = self.0.iter().max_by_key(|(_, pod)| pod.growth())?;
        let starting = self.0.values().filter(|pod| pod.usual.is_none());
        let arrived: u64 = starting.map(|pod| pod.current).sum();
        let total: u64 = self.0.values().map(|pod| pod.current).sum();
        let is_leak = match pod.usual {
            Some(usual) => LEAK_MIB_MIN.max(usual / 2).max(arrived) <= pod.growth(),
            // This pod never stopped growing, and has become larger than all others together.
            None => uid == victim && total < 2 * pod.current,
        };

        let from_mib = pod.usual.unwrap_or(0);
        let to_mib = pod.current;
        (from_mib < to_mib).then(|| PodGrowth { pod: uid.clone(), from_mib, to_mib, is_leak })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_after_the_start_is_a_leak_and_arriving_pods_fill_the_board() {
        // Each row has the sizes of the pods a, b and c at intervals of 20 s, and the victim.
        let steady = [[600, 10, 0], [600, 10, 0]];
        for (what, later, victim, expected) in [
            ("a leak", vec![[600, 290, 0]], "a", Some(("b", 10, true))),
            ("a drain", vec![[640, 10, 250]], "a", Some(("c", 0, false))),
            ("ordinary growth", vec![[750, 10, 0]], "a", Some(("a", 600, false))),
            ("a restart", vec![[0, 200, 0], [590, 400, 0]], "a", Some(("b", 10, true))),
            ("a new leak", vec![[0, 10, 500], [200, 10, 990]], "c", Some(("c", 0, true))),
            ("no growth", vec![[0, 10, 250], [0, 10, 250], [590, 10, 250]], "a", None),
        ] {
            let (mut history, mut now) = (GrowthHistory::default(), Instant::now());
            for sizes in steady.into_iter().chain(later) {
                now += Duration::from_secs(20);
                history.record(
                    now,
                    ["a", "b", "c"].map(String::from).into_iter().zip(sizes).collect(),
                );
            }
            let found = history.largest_growth(victim);
            assert_eq!(
                found.as_ref().map(|it| (&*it.pod, it.from_mib, it.is_leak)),
                expected,
                "{what}"
            );
        }
    }

    #[test]
    fn app_that_warmed_up_hours_ago_is_not_blamed_for_a_drain() {
        let (mut history, began) = (GrowthHistory::default(), Instant::now());
        for (hours, sizes) in
            [(0, [150, 0]), (1, [150, 0]), (2, [600, 0]), (9, [600, 0]), (9, [600, 400])]
        {
            let sizes = ["app", "new"].map(String::from).into_iter().zip(sizes);
            history.record(began + Duration::from_hours(hours), sizes.collect());
        }
        let found = history.largest_growth("app").unwrap();
        assert_eq!((&*found.pod, found.is_leak), ("new", false));
    }
}
