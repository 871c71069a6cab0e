//! The delays and sizes that process-level tests may reduce. A release build uses the defaults, and
//! reads none of the environment variables named here.
//!
//! Election timeouts are not included, because a busy machine can stall a process for longer than a
//! short timeout, which would cause unintended elections.

use std::time::Duration;

use crate::limits;

/// The environment variable that selects [`Timings::small`] when it is set to any value.
#[cfg(feature = "testkit")]
pub const SMALL: &str = "K3S_SERVER_TEST_SMALL";

/// The delays and sizes that process-level tests may reduce.
#[derive(Clone, Copy, Debug)]
pub struct Timings {
    /// The time after which an unresponsive learner is removed.
    pub learner_silent: Duration,
    /// The interval between scrubs of the card.
    pub scrub_interval: Duration,
    /// The delay between a start and the first scrub.
    pub scrub_settle: Duration,
    /// The retry interval for resyncing a damaged card while the cluster cannot spare the server.
    pub resync_retry: Duration,
    /// The delay before the first scheduled backup, and between attempts.
    pub backup_settle: Duration,
    /// The time after which a node that has not returned from its rollout step stops the rollout.
    pub rollout_step_timeout: Duration,
    /// The delay between a start and an automatic upgrade if the clock is not synchronised.
    pub clock_settle: Duration,
    /// The time after which a stuck or failing background task is reported as a condition.
    pub task_failure_timeout: Duration,
    /// Time that is added to every fence. Zero in a release; a test uses it to keep a fence from
    /// expiring on a slow machine.
    pub fence_extension: Duration,
    /// The number of slots that the log preallocates.
    pub wal_slots_min: usize,
    /// The size of the ballast file.
    pub ballast_bytes: u64,
    /// The number of rounds of PBKDF2 with SHA-256 for a new key. Each file stores its own number.
    pub key_rounds: u32,
    /// The Unix time with which the end of K3s' support is compared, so that no test depends on
    /// today's date. A release has `None`, and uses the servers' clocks.
    pub support_clock: Option<i64>,
    /// The divisor that [`Self::pause`] applies.
    pause_divisor: u32,
}

impl Timings {
    /// Returns the timings of a release build.
    pub const fn usual() -> Self {
        Self {
            learner_silent: limits::LEARNER_SILENT_MAX,
            scrub_interval: limits::SCRUB_INTERVAL,
            scrub_settle: limits::SCRUB_SETTLE,
            resync_retry: limits::RESYNC_RETRY,
            backup_settle: limits::BACKUP_SETTLE,
            rollout_step_timeout: Duration::from_mins(10),
            clock_settle: Duration::from_mins(15),
            task_failure_timeout: Duration::from_mins(2),
            fence_extension: Duration::ZERO,
            wal_slots_min: limits::WAL_SLOTS_MIN,
            ballast_bytes: limits::BALLAST_BYTES,
            key_rounds: 600_000,
            support_clock: None,
            pause_divisor: 1,
        }
    }

    /// Returns the timings for fast tests. A new server then writes 17 MiB instead of 104, and
    /// polls five times as often.
    #[cfg(feature = "testkit")]
    pub const fn small() -> Self {
        Self {
            wal_slots_min: 2,
            ballast_bytes: 1 << 20,
            key_rounds: 1_000,
            pause_divisor: 5,
            ..Self::usual()
        }
    }

    /// Scales the interval between two polls or retries. Do not use this for timeouts, which a busy
    /// machine needs in full.
    pub fn pause(&self, usual: Duration) -> Duration {
        usual / self.pause_divisor
    }

    /// Returns the timings of this process.
    #[cfg(not(feature = "testkit"))]
    pub const fn of_process() -> Self {
        Self::usual()
    }

    /// Returns the timings of this process. Each long wait has its own variable, in seconds,
    /// because shortening it starts work that most tests do not expect.
    #[cfg(feature = "testkit")]
    pub fn of_process() -> Self {
        let seconds = |name: &str, usual: Duration| {
            let text = std::env::var(format!("K3S_SERVER_TEST_{name}")).ok();
            text.and_then(|text| text.parse().ok()).map_or(usual, Duration::from_secs)
        };
        let base = if std::env::var_os(SMALL).is_some() { Self::small() } else { Self::usual() };
        Self {
            learner_silent: seconds("LEARNER_SILENT", base.learner_silent),
            scrub_interval: seconds("SCRUB", base.scrub_interval),
            scrub_settle: seconds("SCRUB", base.scrub_settle),
            resync_retry: seconds("REFILL_RETRY", base.resync_retry),
            backup_settle: seconds("BACKUP", base.backup_settle),
            rollout_step_timeout: seconds("TURN", base.rollout_step_timeout),
            clock_settle: seconds("CLOCK_SETTLE", base.clock_settle),
            task_failure_timeout: seconds("DUTY", base.task_failure_timeout),
            fence_extension: seconds("FENCE_EXTENSION", base.fence_extension),
            support_clock: Some(seconds("SUPPORT_CLOCK", Duration::ZERO).as_secs().cast_signed()),
            ..base
        }
    }
}
