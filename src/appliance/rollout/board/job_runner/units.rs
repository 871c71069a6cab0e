//! Waits until the units of the datastore and of K3s are ready.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::{JobRunner, POLL};
use crate::boards::kubelet_uptime::KubeletUptime;
use crate::rollout::board::exits::Exits;
use k3s_server_base::run_dir;
use k3s_server_base::timings::Timings;
use k3s_server_host::systemctl::{self, UnitState};
use k3s_server_k3s::service::program;

/// The unit's variable for the number of seconds that K3s must stay ready. K3s notifies systemd
/// before its kubelet and its network have started, and those can still make it exit.
const STEADY: &str = "STEADY_SECONDS";

impl<'a> JobRunner<'a> {
    pub(super) fn k3s_unit(&self) -> Option<&'static str> {
        k3s_unit(self.config.boolean("agent"))
    }

    /// Waits until the datastore and K3s have been ready for the required time. Both notify systemd
    /// of their readiness. With `exits`, fails early if K3s keeps exiting.
    pub(super) fn wait_until_ready(&self, mut exits: Option<Exits>) -> Result<(), String> {
        let timings = Timings::of_process();
        let steady = steady_time();
        let began = self.env.clock.now();
        let units: Vec<&str> = [systemctl::DATASTORE].into_iter().chain(self.k3s_unit()).collect();
        let mut shown = String::new();
        let mut kubelet = KubeletUptime::default();

        loop {
            let Some(UnsteadyUnit { unit, state, age }) = first_unsteady(&units, steady) else {
                return Ok(());
            };

            if unit == systemctl::K3S_AGENT {
                let age = kubelet.ready_for(Path::new(run_dir::HANDOVER), self.env.clock.now());
                if age.is_some_and(|age| age >= steady) {
                    return Ok(());
                }
            }

            if unit != systemctl::DATASTORE
                && let Some(exits) = &mut exits
                && let Some(state) = state
            {
                let elapsed = self.env.clock.now() - began;
                // systemd gives up by itself on a unit that has reached its start limit.
                if exits.should_give_up(state.restarts, elapsed) || state.stays("failed") {
                    return Err(format!(
                        "{unit} has exited repeatedly (see `journalctl -u {unit}`)"
                    ));
                }
            }

            let (activity, verb, limit) = match age {
                None => (format!("is waiting for {unit}"), "become", timings.rollout_step_timeout),
                Some(_) => (
                    format!("is checking that {unit} stays ready"),
                    "stayed",
                    timings.rollout_step_timeout + steady,
                ),
            };
            if began + limit <= self.env.clock.now() {
                return Err(format!("{unit} has not {verb} ready in {} s", limit.as_secs()));
            }

            if activity != shown {
                self.progress(&activity);
                shown = activity;
            }
            std::thread::sleep(timings.pause(POLL));
        }
    }
}

pub(super) fn steady_time() -> Duration {
    let seconds = std::env::var(STEADY).ok().and_then(|text| text.parse().ok());
    Duration::from_secs(seconds.unwrap_or_default())
}

/// A unit that has not been ready for long enough.
pub(super) struct UnsteadyUnit {
    unit: &'static str,
    state: Option<UnitState>,
    /// The time for which the unit has been ready, if it is.
    age: Option<Duration>,
}

pub(super) fn first_unsteady(units: &[&'static str], steady: Duration) -> Option<UnsteadyUnit> {
    for &unit in units {
        let state = UnitState::of(unit);
        let age = state.as_ref().and_then(ready_for);
        if age.is_none_or(|age| age < steady) {
            return Some(UnsteadyUnit { unit, state, age });
        }
    }
    None
}

/// Returns the name of K3s' unit, or `None` if K3s is not installed or the unit is masked.
pub(super) fn k3s_unit(is_worker: bool) -> Option<&'static str> {
    let unit = if is_worker { systemctl::K3S_AGENT } else { systemctl::K3S };
    if !program::is_installed() || !systemctl::is_booted() {
        return None;
    }

    // A failed query prints nothing, and does not show that the unit is missing.
    let state = systemctl::property("LoadState", unit).unwrap_or_default();
    if state.is_empty() || state == "loaded" { Some(unit) } else { None }
}

/// Returns how long a unit has been active, or `None` if it is inactive or a restart is pending.
fn ready_for(state: &UnitState) -> Option<Duration> {
    let since = state.active_since.filter(|_| state.stays("active"))?;
    let uptime = fs::read_to_string("/proc/uptime").ok()?;
    let uptime = Duration::try_from_secs_f64(uptime.split(' ').next()?.parse().ok()?).ok()?;
    Some(uptime.saturating_sub(since))
}
