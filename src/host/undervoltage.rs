//! Counts the under-voltage events of the power supply since boot.
//!
//! The kernel's alarm covers only the last 2 s, so the daemon samples it, on both servers and
//! workers. The count is kept in the unit's runtime directory, so it survives a restart of the
//! daemon, is reset by a reboot, and causes no writes to the card.

use std::path::Path;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use k3s_server_base::env::Clock;
use k3s_server_base::env::small_file;
use k3s_server_base::events::fields;
use k3s_server_base::hardware::VoltageAlarm;
use k3s_server_base::run_dir;
use k3s_server_base::task_health;
use serde::{Deserialize, Serialize};

const FILE: &str = "supply.json";

/// The sampling interval: half of the driver's period, so that no alarm is missed.
const SAMPLE: Duration = Duration::from_secs(1);

/// The interval for searching for the driver, which is a module that may load after the daemon
/// starts.
const SEARCH: Duration = Duration::from_secs(30);

/// The minimum interval between warnings. A weak power supply causes events all day.
const QUIET: Duration = Duration::from_hours(1);

/// The suggested fix for under-voltage.
pub const REMEDY: &str = "use the board's official power supply and a short, thick cable; give USB disks their own \
     power supply";

/// The under-voltage events since boot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndervoltageEvents {
    pub count: u64,
    /// The start of the last event, in Unix seconds.
    pub last: Option<i64>,
    /// Whether the alarm was still raised at the latest sample.
    lasting: bool,
}

impl UndervoltageEvents {
    fn read(runtime_dir: &Path) -> Option<Self> {
        small_file::read_json(&runtime_dir.join(FILE))
    }

    fn write(&self, runtime_dir: &Path) -> std::io::Result<()> {
        small_file::publish_json(&runtime_dir.join(FILE), Some(self), 0o600)
    }

    /// Returns the counts after one more sample. An alarm that stays raised is a single event.
    const fn after(self, raised: bool, now: i64) -> Self {
        if raised && !self.lasting {
            Self { count: self.count + 1, last: Some(now), lasting: true }
        } else {
            Self { lasting: raised, ..self }
        }
    }
}

/// The state of the power supply, on a board that has an under-voltage alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PowerSupply {
    /// Whether the voltage is too low now.
    pub is_low: bool,
    /// The events since boot. `None` if the daemon has not run since boot, or this user cannot read
    /// its count.
    pub undervoltage_events: Option<UndervoltageEvents>,
}

impl PowerSupply {
    /// Reads the state from the sysfs below `root`. Returns `None` if the board has no alarm.
    pub fn read(root: &Path, runtime_dir: &Path) -> Option<Self> {
        let is_low = VoltageAlarm::find(root)?.is_raised()?;
        Some(Self { is_low, undervoltage_events: UndervoltageEvents::read(runtime_dir) })
    }

    /// Returns whether under-voltage is present now or has occurred since boot.
    pub fn has_undervoltage(&self) -> bool {
        self.is_low || self.undervoltage_events.is_some_and(|events| 0 < events.count)
    }

    /// Describes the state for display.
    pub fn sentence(&self) -> String {
        let now = if self.is_low { "UNDER-VOLTAGE now" } else { "OK now" };
        match self.undervoltage_events {
            None => format!("{now}; the count since boot is unavailable"),
            Some(UndervoltageEvents { count: 0, .. }) if self.is_low => now.to_owned(),
            Some(UndervoltageEvents { count: 0, .. }) => "no under-voltage since boot".to_owned(),
            Some(UndervoltageEvents { count, last, .. }) => {
                let times = if count == 1 { "once".to_owned() } else { format!("{count} times") };
                let last = Timestamp::from_second(last.unwrap_or_default()).unwrap_or_default();
                let last = last.strftime("%Y-%m-%d %H:%M UTC");
                format!("{now}; UNDER-VOLTAGE {times} since boot, last at {last}")
            }
        }
    }
}

/// Samples this board's alarm until the future is dropped.
pub async fn count(clock: &dyn Clock) {
    count_below(Path::new("/"), run_dir::own(), clock).await;
}

async fn count_below(root: &Path, runtime_dir: Option<&Path>, clock: &dyn Clock) {
    let mut stored = runtime_dir.and_then(UndervoltageEvents::read);
    let mut announced: Option<Instant> = None;
    loop {
        let alarm = VoltageAlarm::find(root);
        while let Some(raised) = alarm.as_ref().and_then(VoltageAlarm::is_raised) {
            let before = stored.unwrap_or_default();
            let now = Timestamp::try_from(clock.wall()).unwrap_or_default();
            let events = before.after(raised, now.as_second());
            if before.count < events.count && announced.is_none_or(|at| at + QUIET <= clock.now()) {
                announced = Some(clock.now());
                tracing::warn!(
                    { fields::CODE } = "under-voltage",
                    { fields::COUNT } = events.count,
                    "the power supply voltage is too low (event {} since boot); {REMEDY}",
                    events.count
                );
            }
            if stored.replace(events) != Some(events)
                && let Some(Err(error)) = runtime_dir.map(|dir| events.write(dir))
            {
                tracing::debug!(%error, "could not store the under-voltage count");
            }
            task_health::rest(clock, SAMPLE).await;
        }
        task_health::rest(clock, SEARCH).await;
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use futures_util::FutureExt as _;
    use k3s_server_base::testkit::ManualClock;

    use super::*;

    #[test]
    fn events_are_counted_once_each_with_a_late_driver_and_across_a_restart() {
        let (root, run) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (root, run, clock) = (root.path(), run.path(), ManualClock::new());
        let start = || Box::pin(count_below(root, Some(run), &clock));
        let mut daemon = start();
        assert_eq!((&mut daemon).now_or_never(), None);
        assert_eq!(PowerSupply::read(root, run), None);

        let device = root.join("sys/class/hwmon/hwmon1");
        fs::create_dir_all(&device).unwrap();
        fs::write(device.join("name"), "rpi_volt\n").unwrap();
        clock.advance(SEARCH);
        let samples = [(0, 0), (1, 1), (1, 1), (0, 1), (1, 2), (1, 2), (0, 2), (1, 3), (0, 3)];
        for (at, (alarm, count)) in samples.into_iter().enumerate() {
            fs::write(device.join("in0_lcrit_alarm"), format!("{alarm}\n")).unwrap();
            if at == 5 {
                daemon = start();
            }
            clock.advance(SAMPLE);
            assert_eq!((&mut daemon).now_or_never(), None);
            let supply = PowerSupply::read(root, run).unwrap();
            assert_eq!(
                (supply.is_low, supply.undervoltage_events.unwrap().count),
                (alarm == 1, count),
                "{at}"
            );
            assert_eq!(supply.has_undervoltage(), 0 < count);
        }
        let description = PowerSupply::read(root, run).unwrap().sentence();
        assert!(
            description.starts_with("OK now; UNDER-VOLTAGE 3 times since boot"),
            "{description}"
        );
    }
}
