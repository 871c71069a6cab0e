//! Watches the wall clock until it is synchronized, and logs each change of state.
//!
//! Nothing waits for the clock: timers and leases are monotonic, and certificates are validated as
//! [`k3s_server_cluster::pki`] explains. Until the clock is set, however, timestamps in the journal
//! are wrong, and a certificate issued with the wrong date must be checked again afterwards.
//!
//! | state | meaning |
//! |---|---|
//! | unset | the clock shows a date before this release was built |
//! | plausible | the date is later, but may still be the time of the last shutdown |
//! | synchronized | the kernel reports that the clock is synchronized with a time server |

use std::time::{Duration, SystemTime};

use tokio::sync::watch;

use k3s_server_base::announce;
use k3s_server_base::env::Clock;
use k3s_server_base::events::{EventId, fields};
use k3s_server_cluster::pki::{Names, clock_is_unset};

/// The initial interval between checks, which doubles up to `POLL_MAX`.
const POLL_FIRST: Duration = Duration::from_secs(5);
const POLL_MAX: Duration = Duration::from_mins(1);

/// The smallest clock step that is mentioned in the log.
const STEP: Duration = Duration::from_secs(5);

/// The degree to which the wall clock can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClockState {
    /// The clock is certainly wrong.
    Unset,
    /// The clock may be right.
    Plausible,
    /// The clock is synchronized with a time server.
    Synchronized,
}

impl ClockState {
    pub(crate) fn of(wall: SystemTime) -> Self {
        if clock_is_unset(wall) { Self::Unset } else { Self::Plausible }
    }

    pub(crate) const fn word(self) -> &'static str {
        match self {
            Self::Unset => "unset",
            Self::Plausible => "plausible",
            Self::Synchronized => "synchronized",
        }
    }
}

/// Describes by how much the clock was stepped, or returns an empty string if it was not.
fn step(expected: SystemTime, found: SystemTime) -> String {
    let words = |by: Duration, way: &str| {
        let seconds = by.as_secs();
        let by = match seconds {
            0..120 => format!("{seconds} s"),
            120..7_200 => format!("{} minutes", seconds / 60),
            7_200..172_800 => format!("{} hours", seconds / 3_600),
            _ => format!("{} days", seconds / 86_400),
        };
        format!("; it was moved {way} by {by}")
    };
    match found.duration_since(expected) {
        Ok(by) if STEP < by => words(by, "forward"),
        Err(by) if STEP < by.duration() => words(by.duration(), "back"),
        Ok(_) | Err(_) => String::new(),
    }
}

/// Polls the clock until it is synchronized or, if the kernel does not report that, until it is
/// plausible. Each change notifies `names`, which makes the certificates be checked again.
pub(crate) async fn follow(
    shown: &watch::Sender<ClockState>,
    names: &watch::Sender<Names>,
    clock: &dyn Clock,
) {
    let mut state = *shown.borrow();
    if state == ClockState::Unset {
        announce!(
            EventId::ClockUnset,
            "the clock shows a date before this release was built; continuing anyway"
        );
    }

    let wall = clock.wall();
    let began = clock.now();
    let mut pause = POLL_FIRST;
    loop {
        // Query the kernel, not timedated: each query starts that service, which logs five lines.
        let is_synchronized = clock.is_synchronized();
        let now = match is_synchronized {
            Some(true) => ClockState::Synchronized,
            Some(false) | None => ClockState::of(clock.wall()),
        };
        if now != state {
            state = now;
            shown.send_replace(now);
            let expected = wall + clock.now().saturating_duration_since(began);
            log_change(now, &step(expected, clock.wall()));
            // A certificate that was issued with the wrong date may need renewal.
            names.send_modify(|_names| ());
        }

        let settled = state == ClockState::Synchronized
            || (is_synchronized.is_none() && ClockState::Unset < state);
        if settled {
            return;
        }
        clock.sleep(pause).await;
        pause = (pause * 2).min(POLL_MAX);
    }
}

fn log_change(state: ClockState, step: &str) {
    match state {
        ClockState::Unset => {
            announce!(
                EventId::ClockUnset,
                "the clock was set to a date before this release was built{step}"
            );
        }
        ClockState::Plausible => {
            announce!(EventId::ClockSet, { fields::REASON } = "set", "the clock was set{step}");
        }
        ClockState::Synchronized => announce!(
            EventId::ClockSet,
            { fields::REASON } = "synchronized",
            "the clock is synchronized with a time server{step}"
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
    use std::time::{Instant, UNIX_EPOCH};

    use futures_util::FutureExt;
    use k3s_server_base::env::BoxFuture;
    use k3s_server_base::testkit::ManualClock;

    use super::*;

    #[derive(Default)]
    struct Kernel {
        time: ManualClock,
        has_time_server: AtomicBool,
    }

    impl Clock for Kernel {
        fn now(&self) -> Instant {
            self.time.now()
        }

        fn wall(&self) -> SystemTime {
            self.time.wall()
        }

        fn is_synchronized(&self) -> Option<bool> {
            Some(self.has_time_server.load(Relaxed))
        }

        fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
            self.time.sleep(duration)
        }
    }

    #[test]
    fn clock_is_polled_until_it_is_synchronized() {
        let kernel = Kernel::default();
        kernel.time.set_wall(UNIX_EPOCH + Duration::from_secs(2_000_000_000));
        let shown = watch::Sender::new(ClockState::Plausible);
        let names = watch::Sender::new(Names::loopback());
        let certificates = names.subscribe();
        let mut following = pin!(follow(&shown, &names, &kernel));
        for _ in 0..10 {
            assert!(following.as_mut().now_or_never().is_none());
            kernel.time.advance(POLL_MAX);
        }
        assert_eq!(*shown.borrow(), ClockState::Plausible);
        assert!(!certificates.has_changed().unwrap());

        kernel.has_time_server.store(true, Relaxed);

        assert!(following.now_or_never().is_some());
        assert_eq!(*shown.borrow(), ClockState::Synchronized);
        assert!(certificates.has_changed().unwrap(), "they are looked at again");
    }

    #[test]
    fn clock_steps_are_described_in_readable_units() {
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        for (expected, found, logged) in [
            (100, 103, ""),
            (103, 100, ""),
            (100, 190, "; it was moved forward by 90 s"),
            (0, 86_400 * 20_000, "; it was moved forward by 20000 days"),
            (10_000, 2_000, "; it was moved back by 2 hours"),
            (1_000, 400, "; it was moved back by 10 minutes"),
        ] {
            assert_eq!(step(at(expected), at(found)), logged);
        }
    }

    #[test]
    fn a_clock_before_this_release_is_unset() {
        assert_eq!(ClockState::of(UNIX_EPOCH), ClockState::Unset);
        assert_eq!(
            ClockState::of(UNIX_EPOCH + Duration::from_secs(2_000_000_000)),
            ClockState::Plausible
        );
    }
}
