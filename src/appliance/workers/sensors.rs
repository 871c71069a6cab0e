//! Finds the faults of a worker's own hardware and system, for its report.
//!
//! The measurements read only values that the kernel has in memory, and write nothing.

use std::path::Path;
use std::time::Instant;

use crate::boards::faults::{
    self, ClockReading, MEASURE_INTERVAL, RESTARTS, Restarts, SupplyFault, WorkerFaults,
};
use crate::boards::volume_jobs::UnreachableStores;
use k3s_server_base::env::Clock;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::hardware;
use k3s_server_base::run_dir;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::pki::clock_is_unset;
use k3s_server_host::undervoltage::PowerSupply;
use k3s_server_settings::config::{Config, keys};

/// The state of a worker's checks of itself.
pub(super) struct WorkerSensors {
    faults: WorkerFaults,
    measured: Option<Instant>,
    restarts: Restarts,
}

impl WorkerSensors {
    /// Reads what does not change while the daemon runs: the card's wear and the configuration.
    pub(super) fn new(config: &Config) -> Self {
        let card = blocking(|| hardware::card(Path::new("/"), &config.db_dir));
        let card_wear = card.and_then(|card| card.warning());

        // The cluster's file also has keys that only the servers use.
        let unread = config.unread().iter().filter_map(|name| keys::find(name));
        let ignored_keys = unread.filter(|key| key.worker).map(|key| key.name.to_owned()).collect();

        Self {
            faults: WorkerFaults { card_wear, ignored_keys, ..WorkerFaults::default() },
            measured: None,
            restarts: Restarts::default(),
        }
    }

    /// Returns the current faults. `restart_count` is systemd's count for K3s' unit.
    pub(super) fn faults(&mut self, clock: &dyn Clock, restart_count: u32) -> WorkerFaults {
        let now = clock.now();
        let interval = Timings::of_process().pause(MEASURE_INTERVAL);
        if self.measured.is_none_or(|at| now >= at + interval) {
            self.measured = Some(now);
            self.measure(clock);
        }

        let restarts = self.restarts.count_recent(Some(restart_count), now);
        self.faults.k3s_restarts = if restarts >= RESTARTS { Some(restarts) } else { None };
        self.faults.clone()
    }

    /// Takes note of whether the worker has a volume job. Without one the agent does not run, so
    /// its last failure is outdated.
    pub(super) fn note_volume_jobs(&mut self, has_jobs: bool) {
        self.faults.unreachable_stores = match run_dir::own() {
            Some(own) if has_jobs => UnreachableStores::beside(own).read(),
            Some(_) | None => Vec::new(),
        };
    }

    fn measure(&mut self, clock: &dyn Clock) {
        let root = Path::new("/");
        let wall = ClockReading::of(clock).at;

        let supply = PowerSupply::read(root, run_dir::own().unwrap_or(Path::new("")));
        self.faults.supply = supply.and_then(|supply| SupplyFault::of(supply, wall));

        self.faults.hot_celsius = hot_celsius(faults::read_celsius(), self.faults.hot_celsius);

        let is_unset = clock_is_unset(clock.wall());
        self.faults.unset_clock_day =
            if is_unset { Some(faults::start_of_day(wall)) } else { None };
    }
}

/// Returns the temperature to report, which stays the same for as long as the CPU is too hot.
fn hot_celsius(current: Option<i32>, reported: Option<i32>) -> Option<i32> {
    let current = current?;
    if faults::is_hot(current, reported.is_some()) { reported.or(Some(current)) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_changes_only_when_the_cpu_becomes_too_hot_and_when_it_has_cooled() {
        let mut reported = None;
        let reports = [60, 79, 86, 90, 75, 74, 79].map(|celsius| {
            reported = hot_celsius(Some(celsius), reported);
            reported
        });
        assert_eq!(reports, [None, None, Some(86), Some(86), Some(86), None, None]);
    }
}
