//! The durations of a rollout. Tests shorten the step timeout, so all others are derived from it.

use std::time::Duration;

use k3s_server_base::timings::Timings;

/// The durations of a rollout. Each comment ends with the shipped value.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// The time for which a board may be unreachable or unhealthy in its step: 10 minutes.
    pub step: Duration,
    /// The time for which a record stays before the leader starts other work, so that other tasks
    /// see how the rollout has ended: 5 seconds.
    pub idle: Duration,
    /// The time for which a silent board keeps its place, because a worker needs a moment to find
    /// another server: 30 seconds.
    pub absent: Duration,
    /// The delay after which a delegated job is retried or given to another server: 1 minute.
    pub delegated_retry: Duration,
    /// The silence after which a worker without a Node is forgotten. It exceeds the time of a
    /// reboot: 200 seconds.
    pub forget_worker: Duration,
    /// The time for which a board must stay healthy after its step: 30 minutes.
    pub watch: Duration,
    /// The delay after which a window repeats a failed backup, or a failed request to K3s' release
    /// channel: 30 minutes.
    pub window_retry: Duration,
    /// The time after which a job counts as hung. apt can take an hour on a slow card: 2 hours.
    pub job: Duration,
    /// The time after which a step is reported as stuck, later than any job: 130 minutes.
    pub stuck_step: Duration,
}

impl Timeouts {
    pub fn new(step: Duration) -> Self {
        Self {
            step,
            idle: step / 120,
            absent: step / 20,
            delegated_retry: step / 10,
            forget_worker: step / 3,
            watch: step * 3,
            window_retry: step * 3,
            job: step * 12,
            stuck_step: step * 13,
        }
    }

    pub fn of_process() -> Self {
        Self::new(Timings::of_process().rollout_step_timeout)
    }
}
