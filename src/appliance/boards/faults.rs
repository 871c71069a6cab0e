//! Judges the readings of a board's power supply, temperature, clock and K3s restarts. Servers and
//! workers use the same limits.
//!
//! A worker reports only the results ([`WorkerFaults`]). A server passes each change of a worker's
//! state on to all other servers, which a changing temperature or time must not cause.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use k3s_server_base::env::Clock;
use k3s_server_base::hardware::{self, THROTTLING_CELSIUS};
use k3s_server_base::types::unix_seconds;
use k3s_server_host::undervoltage::PowerSupply;

/// The interval between hardware measurements.
pub(crate) const MEASURE_INTERVAL: Duration = Duration::from_secs(10);

/// The number of degrees by which a hot CPU must cool before `too-hot` ends.
const COOLING: f64 = 5.0;

/// The number of seconds for which an under-voltage event keeps its condition active. A weak power
/// supply only drops under load, so it looks fine in between.
const UNDERVOLTAGE_SECONDS: u64 = 3_600;

/// The number of K3s restarts within [`RESTARTS_WITHIN`] that counts as a crash loop.
pub(crate) const RESTARTS: usize = 3;
/// The window in which K3s restarts are counted.
pub(crate) const RESTARTS_WITHIN: Duration = Duration::from_mins(15);

/// The difference, in seconds, above which two clocks disagree. It is well above the age of another
/// board's report.
pub(crate) const CLOCKS_DIFFER: u64 = 120;
/// The difference up to which a worker's clock agrees again.
const CLOCKS_AGREE: u64 = 90;

/// The faults of a worker's own hardware and system. A healthy worker sends none of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerFaults {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub supply: Option<SupplyFault>,
    /// The temperature with which the CPU became too hot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hot_celsius: Option<i32>,
    /// The card's own end-of-life warning.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub card_wear: Option<String>,
    /// The number of recent restarts of a K3s that is in a crash loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub k3s_restarts: Option<usize>,
    /// The configuration keys that the worker ignores because their values are invalid.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ignored_keys: Vec<String>,
    /// The start of the day that a clock shows which is not set, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unset_clock_day: Option<i64>,
    /// The addresses of the volume stores, if the worker has a job and reaches none of them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable_stores: Vec<SocketAddr>,
    /// The result of the comparison of clocks, which the server that gets the report adds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_difference: Option<ClockDifference>,
}

impl WorkerFaults {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The time at which a power supply's voltage has been too low.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SupplyFault {
    Now,
    /// Within the last hour, or a value of a later release.
    #[serde(other)]
    Recently,
}

impl SupplyFault {
    /// Returns the fault of a supply at the Unix time `wall`, if it has one.
    pub(crate) fn of(supply: PowerSupply, wall: i64) -> Option<Self> {
        if supply.is_low {
            return Some(Self::Now);
        }

        let last_event = supply.undervoltage_events?.last?;
        if last_event.abs_diff(wall) < UNDERVOLTAGE_SECONDS { Some(Self::Recently) } else { None }
    }
}

/// Reads the temperature of this board's CPU, in whole degrees.
#[allow(clippy::cast_possible_truncation, reason = "converted from an i32 of millidegrees")]
pub(crate) fn read_celsius() -> Option<i32> {
    hardware::temperature(Path::new("/")).map(|celsius| celsius.floor() as i32)
}

/// Returns whether a CPU is too hot. The limit is lower for one that already was.
pub(crate) fn is_hot(celsius: i32, was_hot: bool) -> bool {
    let limit = if was_hot { THROTTLING_CELSIUS - COOLING } else { THROTTLING_CELSIUS };
    f64::from(celsius) >= limit
}

/// Returns the start of the day of a Unix time.
pub(crate) const fn start_of_day(wall: i64) -> i64 {
    wall.saturating_sub(wall.rem_euclid(86_400))
}

/// The time on one board.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ClockReading {
    /// The time in Unix seconds.
    pub(crate) at: i64,
    /// Whether the clock is synchronized with a time server.
    #[serde(rename = "synced")]
    pub(crate) is_synchronized: bool,
}

impl ClockReading {
    pub(crate) fn of(clock: &dyn Clock) -> Self {
        Self {
            at: unix_seconds(clock.wall()).cast_signed(),
            is_synchronized: clock.is_synchronized() == Some(true),
        }
    }

    /// Returns whether two clocks disagree. The limit is lower for clocks that already did.
    pub(crate) const fn differs_from(self, other: Self, has_differed: bool) -> bool {
        let limit = if has_differed { CLOCKS_AGREE } else { CLOCKS_DIFFER };
        self.at.abs_diff(other.at) > limit
    }
}

/// A disagreement between the clocks of a worker and of the server to which it reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClockDifference {
    /// The name of the server.
    pub server: String,
    pub is_server_synchronized: bool,
    pub is_worker_synchronized: bool,
}

impl ClockDifference {
    /// Returns whether the server's clock is the wrong one, because only the worker's is
    /// synchronized.
    pub(crate) const fn is_fault_of_server(&self) -> bool {
        self.is_worker_synchronized && !self.is_server_synchronized
    }
}

/// The times at which systemd recently restarted K3s.
#[derive(Debug, Default)]
pub(crate) struct Restarts {
    counted: Option<u32>,
    times: VecDeque<Instant>,
}

impl Restarts {
    /// Records systemd's current restart count and returns the number of recent restarts. Restarts
    /// before the first call are ignored, because their times are unknown.
    pub(crate) fn count_recent(&mut self, count: Option<u32>, now: Instant) -> usize {
        if let (Some(before), Some(count)) = (self.counted, count) {
            self.times.extend((before..count).map(|_| now));
        }
        self.counted = count.or(self.counted);
        self.times.retain(|at| now.saturating_duration_since(*at) < RESTARTS_WITHIN);
        self.times.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_host::undervoltage::UndervoltageEvents;

    #[test]
    fn counts_restarts_since_the_first_check_within_the_window() {
        let mut restarts = Restarts::default();
        let start = Instant::now();
        for (minute, count, expected) in [
            (0, None, 0),
            (1, Some(40), 0),
            (2, Some(42), 2),
            (3, Some(0), 2),
            (4, Some(1), 3),
            (17, Some(1), 1),
            (19, Some(1), 0),
        ] {
            let now = start + Duration::from_mins(minute);
            assert_eq!(restarts.count_recent(count, now), expected, "minute {minute}");
        }
    }

    #[test]
    fn under_voltage_counts_for_an_hour_after_its_event() {
        let fault = |is_low, last: Option<i64>| {
            let mut events = UndervoltageEvents::default();
            events.last = last;
            SupplyFault::of(PowerSupply { is_low, undervoltage_events: Some(events) }, 10_000)
        };
        assert_eq!(fault(true, None), Some(SupplyFault::Now));
        assert_eq!(fault(false, Some(10_000 - 3_599)), Some(SupplyFault::Recently));
        assert_eq!(fault(false, Some(10_000 - 3_600)), None);
        assert_eq!(fault(false, None), None);
    }

    #[test]
    fn clock_that_hovers_around_the_limit_differs_once() {
        let mut differs = false;
        let results = [0, 120, 121, 119, 91, 90, -121].map(|at| {
            let reading = ClockReading { at, is_synchronized: false };
            differs = reading.differs_from(ClockReading::default(), differs);
            differs
        });
        assert_eq!(results, [false, false, true, true, true, false, true]);
    }
}
