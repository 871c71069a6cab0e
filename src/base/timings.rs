//! The waits and sizes that a test of whole processes may reduce. A release has the usual ones and
//! reads none of the variables named here.
//!
//! Election timeouts are not among them: a busy machine stalls a process for longer than a short
//! timeout, and tests would see elections that they did not cause.

use std::time::Duration;

use crate::limits;

/// Set to anything, this variable selects [`Timings::small`].
#[cfg(feature = "testkit")]
pub const SMALL: &str = "K3S_SERVER_TEST_SMALL";

/// The waits and sizes that a test of whole processes may reduce.
#[derive(Clone, Copy, Debug)]
pub struct Timings {
    /// Before a learner that does not answer is given up.
    pub learner_silent: Duration,
    /// Between two checks of the card.
    pub scrub_interval: Duration,
    /// Between a start and the first check.
    pub scrub_settle: Duration,
    /// Between two attempts to resync a damaged card, while the cluster cannot spare the server.
    pub refill_retry: Duration,
    /// Between a start and the first scheduled backup, and between attempts to make one.
    pub backup_settle: Duration,
    /// Before a board that does not come back in its turn stops the rollout.
    pub turn_patience: Duration,
    /// Between a start and an automatic upgrade by a clock that follows no time server.
    pub clock_settle: Duration,
    /// Before a duty whose round does not end, or whose rounds fail, is a condition.
    pub duty_patience: Duration,
    /// Time that is added to every fence. Zero in a release; a test uses it to keep a fence from
    /// expiring on a slow machine.
    pub fence_extension: Duration,
    /// Slots that the log fills ahead.
    pub wal_slots_min: usize,
    /// Size of the ballast.
    pub ballast_bytes: u64,
    /// See [`Self::pause`].
    pause_divisor: u32,
}

impl Timings {
    /// What a release has.
    pub const fn usual() -> Self {
        Self {
            learner_silent: limits::LEARNER_SILENT_MAX,
            scrub_interval: limits::SCRUB_INTERVAL,
            scrub_settle: limits::SCRUB_SETTLE,
            refill_retry: limits::REFILL_RETRY,
            backup_settle: limits::BACKUP_SETTLE,
            turn_patience: Duration::from_secs(10 * 60),
            clock_settle: Duration::from_mins(15),
            duty_patience: Duration::from_mins(2),
            fence_extension: Duration::ZERO,
            wal_slots_min: limits::WAL_SLOTS_MIN,
            ballast_bytes: limits::BALLAST_BYTES,
            pause_divisor: 1,
        }
    }

    /// A new server writes 17 MiB instead of 104, and polls five times as often.
    #[cfg(feature = "testkit")]
    pub const fn small() -> Self {
        Self { wal_slots_min: 2, ballast_bytes: 1 << 20, pause_divisor: 5, ..Self::usual() }
    }

    /// The length of a pause between two polls or retries. Not for timeouts: a busy machine needs
    /// those whole.
    pub fn pause(&self, usual: Duration) -> Duration {
        usual / self.pause_divisor
    }

    /// What this process has.
    #[cfg(not(feature = "testkit"))]
    pub const fn of_process() -> Self {
        Self::usual()
    }

    /// What this process has. A wait of minutes or weeks has a variable of its own, in seconds,
    /// because a short one starts work that most tests do not expect.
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
            refill_retry: seconds("REFILL_RETRY", base.refill_retry),
            backup_settle: seconds("BACKUP", base.backup_settle),
            turn_patience: seconds("TURN", base.turn_patience),
            clock_settle: seconds("CLOCK_SETTLE", base.clock_settle),
            duty_patience: seconds("DUTY", base.duty_patience),
            fence_extension: seconds("FENCE_EXTENSION", base.fence_extension),
            ..base
        }
    }
}
