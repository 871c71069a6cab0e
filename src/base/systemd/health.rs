//! Decides, after an update, whether the new release may stay on this server.
//!
//! An image with two slots keeps the new one only if `boot-complete.target` is reached. Other
//! servers being down must not count against the release, because after a power cut every server
//! starts alone, and all of them would be rolled back.
//!
//! | State of the server | Result |
//! |---|---|
//! | serves clients | healthy |
//! | has opened its data, and has waited for its peers for [`STEADY`] | healthy |
//! | failed permanently (exit status 64 or 78) | broken, immediately |
//! | failed otherwise, or is not running | broken at the timeout, as systemd may restart it |
//! | is still opening its log and state | broken at the timeout |
//! | was stopped by the operator | healthy at the timeout |

use std::path::Path;
use std::time::Duration;

use crate::env::Clock;

use super::phase::{PhaseReport, StartupPhase};

/// The time that a server must have been waiting for its peers to count as healthy. An incompatible
/// release exits sooner.
pub const STEADY: Duration = Duration::from_secs(10);

/// The default timeout of the health decision.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_mins(5);

const POLL: Duration = Duration::from_millis(500);

/// The decision whether a new release may stay installed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReleaseHealth {
    /// The release may stay, for the given reason.
    Healthy(String),
    /// The release should be rolled back, for the given reason.
    Broken(String),
}

/// Evaluates one phase report. Returns `None` if it is too early to decide. `steady` is how long
/// the same process has been in the same phase.
fn evaluate(
    seen: Option<&PhaseReport>,
    alive: bool,
    steady: Duration,
    time_is_up: bool,
) -> Option<ReleaseHealth> {
    use ReleaseHealth::{Broken, Healthy};

    let Some(report) = seen else {
        if !time_is_up {
            return None;
        }
        let why = "k3s-server has not started: see `systemctl status k3s-server`";
        return Some(Broken(why.to_owned()));
    };

    let detail = &report.detail;
    let health_at_timeout = match report.phase {
        StartupPhase::Failed if matches!(report.exit, Some(64 | 78)) => {
            return Some(Broken(format!("k3s-server cannot start: {detail}")));
        }
        StartupPhase::Failed => Broken(format!("k3s-server has failed: {detail}")),
        StartupPhase::Stopping => Healthy("k3s-server was stopped cleanly".to_owned()),
        phase if !alive => Broken(format!("k3s-server exited in the phase `{}`", phase.word())),
        StartupPhase::Opening => Broken(format!("k3s-server is still {detail}")),
        StartupPhase::Ready => return Some(Healthy("k3s-server is serving clients".to_owned())),
        StartupPhase::Joining | StartupPhase::Meeting | StartupPhase::Settling => {
            if steady < STEADY {
                return None;
            }
            return Some(Healthy(format!(
                "this server is healthy, and is only waiting for the other servers: {detail}"
            )));
        }
    };

    // Until the timeout, the process may still make progress, or be restarted by systemd.
    if time_is_up { Some(health_at_timeout) } else { None }
}

/// Polls the phase file until the release's health is clear, or until `timeout` has elapsed.
pub async fn watch(directory: &Path, clock: &dyn Clock, timeout: Duration) -> ReleaseHealth {
    let begun = clock.now();
    let mut since = (None, begun);
    loop {
        let seen = PhaseReport::read(directory);
        let now = clock.now();
        let key = seen.as_ref().map(|report| (report.pid, report.phase));
        if since.0 != key {
            since = (key, now);
        }
        let alive = seen.as_ref().is_some_and(PhaseReport::is_alive);
        let steady = now.saturating_duration_since(since.1);
        let time_is_up = timeout <= now.saturating_duration_since(begun);
        if let Some(health) = evaluate(seen.as_ref(), alive, steady, time_is_up) {
            return health;
        }
        clock.sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::super::Phases;
    use super::*;
    use crate::env::host::HostClock;

    fn report(phase: StartupPhase, exit: Option<u8>) -> PhaseReport {
        PhaseReport { phase, detail: "why".to_owned(), pid: 1, exit }
    }

    fn is_healthy(health: Option<ReleaseHealth>) -> Option<bool> {
        health.map(|health| matches!(health, ReleaseHealth::Healthy(_)))
    }

    /// Columns: phase, exit status, alive, and the result immediately, when steady, and at the
    /// timeout.
    #[test]
    fn only_local_failures_count_against_a_release() {
        use StartupPhase::{Failed, Joining, Meeting, Opening, Ready, Settling, Stopping};
        let (healthy, broken) = (Some(true), Some(false));
        for (phase, exit, alive, at_once, steady, at_the_end) in [
            (Ready, None, true, healthy, healthy, healthy),
            (Meeting, None, true, None, healthy, healthy),
            (Joining, None, true, None, healthy, healthy),
            (Settling, None, true, None, healthy, healthy),
            (Opening, None, true, None, None, broken),
            (Stopping, None, false, None, None, healthy),
            (Ready, None, false, None, None, broken),
            (Meeting, None, false, None, None, broken),
            (Failed, Some(78), false, broken, broken, broken),
            (Failed, Some(64), false, broken, broken, broken),
            (Failed, Some(1), false, None, None, broken),
        ] {
            let seen = report(phase, exit);
            let result_at = |steady, up| is_healthy(evaluate(Some(&seen), alive, steady, up));
            assert_eq!(result_at(Duration::ZERO, false), at_once, "{phase:?} at once");
            assert_eq!(result_at(STEADY, false), steady, "{phase:?} steady");
            let expected = at_the_end;
            assert_eq!(result_at(STEADY, true), expected, "{phase:?} when time is up");
        }
        assert_eq!(evaluate(None, false, STEADY, false), None);
        assert_eq!(is_healthy(evaluate(None, false, STEADY, true)), broken);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_peers_is_healthy_and_no_report_is_broken() {
        let dir = tempfile::tempdir().unwrap();
        let silent = watch(dir.path(), &HostClock, Duration::from_secs(20)).await;
        assert_matches!(silent, ReleaseHealth::Broken(_));
        Phases::new(Some(dir.path().to_owned())).set(StartupPhase::Meeting, "contacting pi-2");
        let waits = watch(dir.path(), &HostClock, DEFAULT_TIMEOUT).await;
        let ReleaseHealth::Healthy(why) = waits else { panic!("{waits:?}") };
        assert!(why.ends_with("contacting pi-2"), "{why}");
    }
}
