//! Determines whether the window of `auto-upgrade` is open.

use std::fmt;
use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};

use crate::boards::{ReportSection, ReportedBoard};
use k3s_server_base::env::Clock;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::pki::clock_is_unset;
use k3s_server_k3s::release::K3sVersion;
use k3s_server_settings::config::{Config, UpgradeWindow};

/// The length of a maintenance window.
pub const WINDOW_LENGTH: Duration = Duration::from_hours(4);

/// The state of a server's window. Of several servers' states, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WindowState {
    Closed,
    /// The clock cannot be trusted yet.
    Unknown,
    Open,
}

/// The report section of a server with a window, about what the last two windows have not achieved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OverdueUpgrades {
    /// The boards that have not installed apt's updates.
    pub boards: Vec<String>,
    /// The reason why K3s' newest patch release is unknown.
    pub channel_error: Option<String>,
}

impl ReportSection for OverdueUpgrades {
    const NAME: &'static str = "overdue-upgrades";
}

/// The report section of a server with a window, about what comes next.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeSchedule {
    /// The time at which the next window opens, in Unix seconds.
    pub next_window: u64,
    /// The same time as text, in the window's time zone and with its name.
    pub next_window_local: String,
    /// The release that is left out, because the operator has gone back from it.
    pub withdrawn_k3s: Option<K3sVersion>,
}

impl ReportSection for UpgradeSchedule {
    const NAME: &'static str = "upgrade-schedule";
}

impl UpgradeSchedule {
    /// Returns the schedule of the responding server whose window opens first.
    pub(crate) fn earliest(reports: &[ReportedBoard]) -> Option<Self> {
        let responding = reports.iter().filter(|server| server.is_responding());
        responding.filter_map(ReportedBoard::section::<Self>).min_by_key(|it| it.next_window)
    }
}

impl fmt::Display for UpgradeSchedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the next window opens on {}", self.next_window_local)?;
        match self.withdrawn_k3s {
            Some(release) => write!(f, "; it leaves out K3s {release}, from which you went back"),
            None => Ok(()),
        }
    }
}

/// The window in this server's configuration.
pub(crate) struct LocalWindow {
    pub(crate) times: UpgradeWindow,
    /// The end of the wait for a time server.
    clock_settles: Instant,
}

impl LocalWindow {
    /// Returns `None` if no window is configured.
    pub(crate) fn of(config: &Config, clock: &dyn Clock) -> Option<Self> {
        let times = UpgradeWindow::parse(config.text("auto-upgrade")).ok()?;
        Some(Self { times, clock_settles: clock.now() + Timings::of_process().clock_settle })
    }

    pub(crate) fn state(&self, clock: &dyn Clock) -> WindowState {
        let has_waited = clock.now() >= self.clock_settles;
        if !is_clock_trusted(clock.wall(), clock.is_synchronized(), has_waited) {
            WindowState::Unknown
        } else if self.times.opened(clock.wall(), WINDOW_LENGTH).is_some() {
            WindowState::Open
        } else {
            WindowState::Closed
        }
    }
}

/// Returns whether the clock can be trusted. An unsynchronized clock may still show the time of the
/// last shutdown, so it is trusted only after waiting for a time server.
fn is_clock_trusted(wall: SystemTime, is_synchronized: Option<bool>, has_waited: bool) -> bool {
    !clock_is_unset(wall) && (is_synchronized == Some(true) || has_waited)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_clock_is_never_trusted_and_an_unsynchronized_one_only_after_a_wait() {
        let unset = SystemTime::UNIX_EPOCH + Duration::from_hours(75);
        let set = SystemTime::UNIX_EPOCH + Duration::from_hours(840_000);
        for (wall, is_synchronized, has_waited, expected) in [
            (unset, Some(true), true, false),
            (set, Some(true), false, true),
            (set, Some(false), false, false),
            (set, None, false, false),
            (set, Some(false), true, true),
        ] {
            assert_eq!(is_clock_trusted(wall, is_synchronized, has_waited), expected);
        }
    }
}
