//! Notifies systemd's watchdog for as long as the Raft loop is alive.
//!
//! The notifying task needs its own thread (`server::run`), because timers do not fire in a runtime
//! whose threads hang.
//!
//! A plain timer would only prove that timers work. Instead, the Raft loop holds a
//! [`LoopHeartbeat`] and ticks it in every iteration, and systemd is notified only while the last
//! tick is recent. If the ticks stop, the status line shows for how long, the notifications stop,
//! and systemd restarts the service.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::announce;
use crate::env::Clock;
use crate::events::{EventId, fields};

use super::{Notifier, Shutdown};

/// The heartbeat of one loop. Ticking is one atomic store.
#[derive(Clone)]
pub struct LoopHeartbeat {
    clock: Arc<dyn Clock>,
    epoch: Instant,
    /// The milliseconds from `epoch` to the last tick.
    last: Arc<AtomicU64>,
}

impl std::fmt::Debug for LoopHeartbeat {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LoopHeartbeat").field("silence", &self.silence()).finish_non_exhaustive()
    }
}

impl LoopHeartbeat {
    /// Creates a heartbeat whose last tick is now.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let epoch = clock.now();
        Self { clock, epoch, last: Arc::new(AtomicU64::new(0)) }
    }

    /// Records that the loop is alive. Call this once per iteration, and within long iterations
    /// that make progress.
    pub fn tick(&self) {
        self.last.store(self.elapsed_millis(), Ordering::Relaxed);
    }

    /// Returns the time since the last tick.
    pub fn silence(&self) -> Duration {
        let last = self.last.load(Ordering::Relaxed);
        Duration::from_millis(self.elapsed_millis().saturating_sub(last))
    }

    fn elapsed_millis(&self) -> u64 {
        let elapsed = self.clock.now().saturating_duration_since(self.epoch);
        u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
    }
}

/// The result of checking the loop's heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LoopState {
    /// The loop is alive, so systemd is notified.
    Alive,
    /// The loop is alive again after a reported stall, so systemd is notified.
    Recovered,
    /// The loop has just exceeded the limit, and has been silent for this long. systemd is not
    /// notified.
    Silent(Duration),
    /// The loop is still stalled, which has already been reported. systemd is not notified.
    StillSilent,
}

/// Decides whether to notify systemd. Half of the watchdog's interval is allowed for the loop, and
/// the other half for the notifying task.
fn classify(silence: Duration, interval: Duration, was_silent: bool) -> LoopState {
    match (silence <= interval / 2, was_silent) {
        (true, false) => LoopState::Alive,
        (true, true) => LoopState::Recovered,
        (false, false) => LoopState::Silent(silence),
        (false, true) => LoopState::StillSilent,
    }
}

/// The watchdog that systemd has configured for this unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watchdog {
    interval: Duration,
}

impl Watchdog {
    /// Creates a watchdog that expires after `interval` without a notification.
    pub const fn new(interval: Duration) -> Self {
        Self { interval }
    }

    /// Reads `$WATCHDOG_USEC`, unless `$WATCHDOG_PID` names another process. Child processes
    /// inherit both.
    pub fn from_environment() -> Option<Self> {
        sd_notify::watchdog_enabled().filter(|interval| !interval.is_zero()).map(Self::new)
    }

    /// Returns the time between notifications. It is a third of the interval, so that one late
    /// wakeup is harmless.
    pub fn period(self) -> Duration {
        self.interval / 3
    }

    /// Notifies the watchdog periodically until the shutdown begins. After that, systemd's stop
    /// timeout guards the process.
    pub async fn feed(self, notifier: Notifier, heartbeat: LoopHeartbeat, shutdown: Shutdown) {
        let mut silent = false;
        loop {
            match classify(heartbeat.silence(), self.interval, silent) {
                LoopState::Alive => notifier.watchdog(),
                LoopState::Recovered => {
                    silent = false;
                    notifier.watchdog();
                    notifier.status("the main loop is responding again");
                }
                LoopState::Silent(silence) => {
                    silent = true;
                    let seconds = silence.as_secs();
                    notifier.status(&format!("the main loop has not responded for {seconds} s"));
                    announce!(
                        EventId::LoopSilent,
                        { fields::MILLIS } = u64::try_from(silence.as_millis()).unwrap_or(u64::MAX),
                        "the main loop has not responded for {seconds} s; no longer notifying \
                         systemd's watchdog"
                    );
                }
                LoopState::StillSilent => {}
            }
            tokio::select! {
                () = heartbeat.clock.sleep(self.period()) => {}
                _ = shutdown.begun() => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::super::StopReason;
    use super::super::notify::tests::Listener;
    use super::*;
    use crate::env::host::HostClock;
    use crate::testkit::rerun;

    const MINUTE: Duration = Duration::from_mins(1);

    #[test]
    fn environment_is_read_as_systemd_writes_it() {
        const TEST: &str = concat!(module_path!(), "::environment_is_read_as_systemd_writes_it");
        const EXPECTED: &str = "EXPECTED_SECONDS";
        if rerun::is_child(TEST) {
            let seconds = std::env::var(EXPECTED).unwrap().parse().ok();
            let expected = seconds.map(|seconds| Watchdog::new(Duration::from_secs(seconds)));
            assert_eq!(Watchdog::from_environment(), expected);
            return;
        }
        // `$$` is the shell's process id, which the test inherits through `exec`.
        for (variables, expected) in [
            ("WATCHDOG_USEC=60000000", "60"),
            ("WATCHDOG_USEC=60000000 WATCHDOG_PID=$$", "60"),
            ("WATCHDOG_USEC=60000000 WATCHDOG_PID=1", "none"),
            ("WATCHDOG_USEC=0", "none"),
            ("WATCHDOG_USEC=soon", "none"),
            ("", "none"),
        ] {
            let script = format!("unset WATCHDOG_USEC WATCHDOG_PID; {variables} exec \"$@\"");
            let mut command = Command::new("sh");
            command.args(["-c", &script, "sh"]).arg(rerun::this_binary().get_program());
            rerun::pass(TEST, command.env(EXPECTED, expected));
        }
    }

    #[test]
    fn stall_of_half_the_interval_stops_the_notifications() {
        let half = MINUTE / 2;
        let longer = half + Duration::from_millis(1);
        assert_eq!(classify(half, MINUTE, false), LoopState::Alive);
        assert_eq!(classify(longer, MINUTE, false), LoopState::Silent(longer));
        assert_eq!(classify(longer, MINUTE, true), LoopState::StillSilent);
        assert_eq!(classify(half, MINUTE, true), LoopState::Recovered);
    }

    /// tokio's paused clock moves to the next timer by itself, so the whole minute takes no time.
    #[tokio::test(start_paused = true)]
    async fn watchdog_is_notified_for_half_a_minute_after_the_loop_stops() {
        const TEST: &str = concat!(
            module_path!(),
            "::watchdog_is_notified_for_half_a_minute_after_the_loop_stops"
        );
        let Some((listener, notifier)) = Listener::in_child(TEST) else { return };
        let heartbeat = LoopHeartbeat::new(Arc::new(HostClock));
        let shutdown = Shutdown::new();
        let feeder =
            tokio::spawn(Watchdog::new(MINUTE).feed(notifier, heartbeat.clone(), shutdown.clone()));

        tokio::time::sleep(Duration::from_secs(59)).await;
        assert_eq!(
            listener.drain(),
            ["WATCHDOG=1", "WATCHDOG=1", "STATUS=the main loop has not responded for 40 s"]
        );

        heartbeat.tick();
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(listener.drain(), ["WATCHDOG=1", "STATUS=the main loop is responding again"]);

        shutdown.begin(StopReason::Requested("the test"));
        feeder.await.unwrap();
    }
}
