//! Warns before the datastore reaches its quota, and estimates when that will happen.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::conditions::condition::{Kind, Severity};
use crate::conditions::tracker::Finding;
use k3s_server_base::formatting::{size, span};

/// The shares of the quota, in percent, from which the condition is a warning and is critical.
const WARNING_PERCENT: u64 = 80;
const CRITICAL_PERCENT: u64 = 95;

/// The share of the quota, in percent, from which fast growth is a warning.
const GROWTH_PERCENT: u64 = 50;

/// The estimated time until the quota is reached below which growth counts as fast.
const WARNING_TIME: Duration = Duration::from_hours(30 * 24);

/// The points by which the share must fall below a threshold to end the condition. The size falls
/// at every compaction, which must not cause a new notification each time.
const HYSTERESIS_PERCENT: u64 = 5;

/// The period of one sample. It spans two of Kubernetes' compactions, so the smallest size in it is
/// that of the data that stays.
const SAMPLE_PERIOD: Duration = Duration::from_mins(10);

/// The number of samples that are kept, which is one week.
const SAMPLES_MAX: usize = 7 * 24 * 6;

/// The time for which growth must have been measured before it causes a warning by itself.
const TREND_MIN: Duration = Duration::from_hours(6);

/// The datastore's use of its quota, while that is worth a warning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QuotaUsage {
    pub(crate) bytes: u64,
    pub(crate) quota: u64,
    /// The estimated time until the quota is reached, if the size has been seen to grow.
    pub(crate) time_left: Option<Duration>,
    /// The kinds of object that take the most space, each with its size.
    pub(crate) largest: Vec<(String, u64)>,
}

/// The recent sizes of the datastore.
#[derive(Debug, Default)]
pub(crate) struct GrowthTracker {
    /// The start of each period and the smallest size in it.
    samples: VecDeque<(Instant, u64)>,
    is_warning: bool,
}

impl GrowthTracker {
    /// Records the current size. Returns the usage, without its kinds, if it is worth a warning.
    pub(crate) fn update(&mut self, now: Instant, bytes: u64, quota: u64) -> Option<QuotaUsage> {
        match self.samples.back_mut() {
            Some((began, least)) if now < *began + SAMPLE_PERIOD => *least = bytes.min(*least),
            Some(_) | None => self.samples.push_back((now, bytes)),
        }
        self.samples.drain(..self.samples.len().saturating_sub(SAMPLES_MAX));
        let time_left = self.time_for(quota.saturating_sub(bytes));
        let (margin, warning_time) = if self.is_warning {
            (HYSTERESIS_PERCENT, WARNING_TIME * 2)
        } else {
            (0, WARNING_TIME)
        };
        let has_trend = self.samples.front().is_some_and(|(first, _)| *first + TREND_MIN <= now);
        let is_fast = has_trend && time_left.is_some_and(|left| left < warning_time);
        let threshold = if is_fast { GROWTH_PERCENT } else { WARNING_PERCENT };
        self.is_warning = threshold <= percent(bytes, quota) + margin;
        self.is_warning.then(|| QuotaUsage { bytes, quota, time_left, largest: Vec::new() })
    }

    /// Estimates the time in which the datastore grows by `bytes`.
    ///
    /// The rate is the lower one of the two halves of the samples, so that a single step, such as
    /// the installation of an app, does not count as growth.
    fn time_for(&self, bytes: u64) -> Option<Duration> {
        // The last period is not over, so its smallest size is not known yet.
        let last = self.samples.len().checked_sub(2).filter(|last| 2 <= *last)?;
        let time = |from: usize, to: usize| {
            let (began, before) = self.samples[from];
            let (ended, after) = self.samples[to];
            let seconds = u128::from((ended - began).as_secs()) * u128::from(bytes);
            let seconds = seconds.checked_div(after.saturating_sub(before).into())?;
            u64::try_from(seconds).ok().map(Duration::from_secs)
        };
        Some(time(0, last / 2)?.max(time(last / 2, last)?))
    }
}

fn percent(bytes: u64, quota: u64) -> u64 {
    bytes.saturating_mul(100) / quota.max(1)
}

impl QuotaUsage {
    pub(crate) fn finding(&self) -> Finding {
        let Self { bytes, quota, time_left, largest } = self;
        let percent = percent(*bytes, *quota);
        let outlook = time_left.map_or_else(
            || "and rejects writes when it is full".to_owned(),
            |left| format!("and at its recent growth rejects writes in {}", span(left.as_secs())),
        );
        let mut sentence =
            format!("The datastore uses {percent} % of its quota of {}, {outlook}", size(*quota));
        if !largest.is_empty() {
            let kinds = largest.iter().map(|(kind, bytes)| format!("{kind} ({})", size(*bytes)));
            sentence += &format!("; most of it is {}", kinds.collect::<Vec<_>>().join(", "));
        }
        let remedy = format!(
            "delete objects that you do not need\nor add `quota-backend-bytes={}` to `etcd-arg` and \
             run `systemctl restart k3s-server`, on one server after the other",
            quota.saturating_mul(2)
        );
        let severity =
            if percent >= CRITICAL_PERCENT { Severity::Critical } else { Severity::Warning };
        Finding::new(Kind::DatastoreNearlyFull, sentence, &remedy).with(severity)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUOTA: u64 = 100_000_000;

    /// Measures once a minute for two days, and returns the usage at each minute.
    fn run(size_at: impl Fn(u64) -> u64) -> Vec<Option<QuotaUsage>> {
        let mut tracker = GrowthTracker::default();
        let start = Instant::now();
        // The history adds up to 4 % of the quota between two compactions.
        let size = |minute| size_at(minute) + minute % 5 * QUOTA / 100;
        let at = |minute| tracker.update(start + Duration::from_mins(minute), size(minute), QUOTA);
        (0..2 * 24 * 60).map(at).collect()
    }

    #[test]
    fn steady_growth_is_reported_from_half_of_the_quota_with_the_time_left() {
        let usages = run(|minute| QUOTA * 40 / 100 + minute * 5_000);
        let first = usages.iter().flatten().next().unwrap();
        assert_eq!(percent(first.bytes, QUOTA), 50);
        let minutes = first.time_left.unwrap().as_secs() / 60;
        assert_eq!(minutes, (QUOTA - first.bytes) / 5_000);
        assert!(usages.iter().skip_while(|it| it.is_none()).all(Option::is_some));
    }

    #[test]
    fn single_step_and_slow_growth_are_not_reported_below_the_threshold() {
        let step = run(|minute| QUOTA * if minute < 600 { 30 } else { 70 } / 100);
        let slow = run(|minute| QUOTA * 60 / 100 + minute * 100);
        assert!(step.iter().chain(&slow).all(Option::is_none));
    }

    #[test]
    fn warning_at_the_threshold_lasts_across_compactions_and_ends_with_a_cleanup() {
        let usages = run(|minute| QUOTA * if minute < 1_000 { 77 } else { 60 } / 100);
        assert!(usages[3..1_000].iter().all(Option::is_some));
        assert!(usages[1_000..].iter().all(Option::is_none));
    }

    #[test]
    fn finding_names_the_time_left_and_the_largest_kinds() {
        let usage = QuotaUsage {
            bytes: 1_966 << 20,
            quota: 2 << 30,
            time_left: Some(Duration::from_hours(72)),
            largest: vec![("secrets".to_owned(), 3 << 29), ("events".to_owned(), 100 << 20)],
        };
        let Finding { sentence, severity, .. } = usage.finding();
        assert_eq!(
            sentence,
            "The datastore uses 95 % of its quota of 2.0 GiB, and at its recent growth rejects \
             writes in 3 days; most of it is secrets (1.5 GiB), events (100.0 MiB)"
        );
        assert_eq!(severity, Severity::Critical);
    }
}
