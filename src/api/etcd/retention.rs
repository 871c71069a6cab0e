//! Compacts the history automatically if `auto-compaction-mode` and `auto-compaction-retention` are
//! set. Kubernetes does not need this, because it compacts by itself.
//!
//! As in etcd, every server samples the revision, but only the leader compacts.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::api::Api;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::task_health;
use k3s_server_raft::Role;

/// The amount of history that automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Keep the revisions written within this period.
    Time(Duration),
    /// Keep this many revisions.
    Revisions(i64),
}

/// The maximum interval between time-based compactions.
const TIME_MAX: Duration = Duration::from_hours(1);

/// The number of times that the revision is sampled per compaction interval.
const SAMPLES: u32 = 10;

/// The interval between revision-based compactions.
const REVISIONS_INTERVAL: Duration = Duration::from_mins(5);

/// Decides when to compact, and to which revision.
#[derive(Debug)]
struct Schedule {
    retention: Retention,
    /// The samples of the newest revision during the retention period, oldest first.
    samples: VecDeque<(Instant, i64)>,
    /// The time of the last compaction, or of the schedule's creation.
    last: Instant,
}

impl Schedule {
    const fn new(retention: Retention, now: Instant) -> Self {
        Self { retention, samples: VecDeque::new(), last: now }
    }

    /// Returns the time until the schedule should be polled again.
    fn interval(&self) -> Duration {
        match self.retention {
            Retention::Time(time) => time.min(TIME_MAX) / SAMPLES,
            Retention::Revisions(_) => REVISIONS_INTERVAL,
        }
    }

    /// Records the newest revision, and returns the revision to compact to if a compaction is due.
    fn due(&mut self, now: Instant, newest: i64) -> Option<i64> {
        let time = match self.retention {
            Retention::Revisions(kept) => return Some(newest - kept).filter(|to| 0 < *to),
            Retention::Time(time) => time,
        };
        self.samples.push_back((now, newest));
        let is_old = |sample: &(Instant, i64)| time <= now.saturating_duration_since(sample.0);
        // Keep only the newest of the samples that are older than the retention period.
        while self.samples.get(1).is_some_and(is_old) {
            self.samples.pop_front();
        }
        let is_time = time.min(TIME_MAX) <= now.saturating_duration_since(self.last);
        self.samples.front().filter(|sample| is_time && is_old(sample)).map(|sample| sample.1)
    }

    const fn compacted(&mut self, now: Instant) {
        self.last = now;
    }
}

/// Compacts the history according to `retention`, for as long as the node runs.
pub async fn keep(api: Api, retention: Retention) {
    let mut schedule = Schedule::new(retention, api.now());
    loop {
        task_health::rest(&*api.parts().env.clock, schedule.interval()).await;
        task_health::allow(Duration::from_hours(1));

        let Ok(view) = api.parts().node.store().read() else { continue };
        let newest = view.revision().get();
        let compacted = view.compacted().get();
        drop(view);

        // A follower updates its schedule too, so that it can continue as the leader.
        let Some(revision) = schedule.due(api.now(), newest) else { continue };
        if revision <= compacted || api.status().role != Role::Leader {
            continue;
        }

        let request = pb::CompactionRequest { revision, physical: false };
        match api.compact_in_steps(request, oneshot::channel().0).await {
            Ok(_) => {
                schedule.compacted(api.now());
                tracing::debug!(revision, "compacted");
            }
            Err(status) => {
                tracing::warn!(revision, reason = status.message(), "automatic compaction failed");
                task_health::failed(status.message());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the compactions that the schedule makes while one revision is written per second.
    fn compactions(retention: Retention, seconds: u64) -> Vec<(u64, i64)> {
        let start = Instant::now();
        let mut schedule = Schedule::new(retention, start);
        let (mut passed, mut found) = (Duration::ZERO, Vec::new());
        while passed.as_secs() < seconds {
            passed += schedule.interval();
            let newest = i64::try_from(passed.as_secs()).unwrap();
            if let Some(to) = schedule.due(start + passed, newest) {
                schedule.compacted(start + passed);
                found.push((passed.as_secs(), to));
            }
        }
        found
    }

    #[test]
    fn revisions_within_the_retention_period_are_kept() {
        let minutes = Retention::Time(Duration::from_mins(10));
        assert_eq!(compactions(minutes, 1_900), [(660, 60), (1_260, 660), (1_860, 1_260)]);
        // With a retention of one day, a compaction runs every hour.
        let day = compactions(Retention::Time(Duration::from_hours(24)), 95_000);
        assert_eq!(day, [(86_760, 360), (90_360, 3_960), (93_960, 7_560)]);
    }

    #[test]
    fn configured_number_of_revisions_is_kept() {
        assert_eq!(compactions(Retention::Revisions(500), 900), [(600, 100), (900, 400)]);
        assert_eq!(compactions(Retention::Revisions(500), 300), []);
    }
}
