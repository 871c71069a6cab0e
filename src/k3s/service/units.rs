//! Starts K3s together with the datastore. The script `k3s-server-stop-k3s` stops them together.

use std::path::Path;
use std::time::Duration;

use crate::BoardRole;
use k3s_server_base::env::small_file;
use k3s_server_host::systemctl::{self, DATASTORE, HANDOVER, K3S, UnitState, property};

/// The number of polls while a unit starts or stops. They take a minute, which is less than the
/// handover's own timeout.
const POLLS: u32 = 240;
const POLL: Duration = Duration::from_millis(250);

/// The marker that makes the next start of the datastore also start K3s. It is written by a stop of
/// both units, and by [`start_next`].
const STOPPED_TOGETHER: &str = "stopped-together";

/// Returns whether a start of the datastore also starts K3s. If the operator has stopped only K3s,
/// a restart or a crash of the datastore leaves it stopped.
const fn also_starts_k3s(has_run: bool, stopped_together: bool) -> bool {
    !has_run || stopped_together
}

/// Marks K3s to be started even if it has already run since boot, as it has before an import. The
/// marker stays until K3s is started.
pub fn start_next(runtime_dir: &Path) -> std::io::Result<()> {
    std::fs::write(runtime_dir.join(STOPPED_TOGETHER), "")
}

/// Removes the marker that [`start_next`] writes.
pub fn cancel_start(runtime_dir: &Path) -> std::io::Result<()> {
    small_file::withdraw(&runtime_dir.join(STOPPED_TOGETHER)).map(drop)
}

/// Stops K3s if it is running or starting. [`start`] then starts it again.
pub fn stop(unit: &str, runtime_dir: &Path) -> std::io::Result<()> {
    // Without systemd, no unit can be running.
    if !systemctl::is_booted() {
        return Ok(());
    }
    if matches!(property("ActiveState", unit)?.as_str(), "inactive" | "failed") {
        return Ok(());
    }
    start_next(runtime_dir)?;
    systemctl::run(&["stop", unit])
}

/// Starts K3s if it is due and not masked, without waiting. `runtime_dir` is the handover's runtime
/// directory.
pub fn start(unit: &str, runtime_dir: &Path) -> std::io::Result<()> {
    if property("LoadState", unit)? == "masked" {
        return Ok(());
    }
    // K3s writes its token at every start, which triggers another handover. The operator may have
    // stopped the datastore in the meantime.
    let lacks_datastore = unit == K3S && !is_store_up()?;
    let is_due = also_starts_k3s(has_run(unit)?, runtime_dir.join(STOPPED_TOGETHER).exists());
    if lacks_datastore {
        // A restart of the datastore queues no new handover while this one runs. The error makes
        // systemd repeat the handover, and a stop of the datastore cancels that repetition.
        let reason = format!("K3s cannot start yet, because {DATASTORE} is not active");
        return if is_due { Err(std::io::Error::other(reason)) } else { Ok(()) };
    }
    if is_due && needs_start(unit)? {
        // K3s' unit wants the datastore, so the default mode would cancel a queued stop of either.
        // After a refusal systemd repeats the handover, unless the datastore has stopped.
        systemctl::run(&["--no-block", "--job-mode=fail", "start", unit])?;
    }
    cancel_start(runtime_dir)
}

/// Returns whether K3s runs or is about to start, while the datastore neither runs nor starts.
pub fn k3s_lacks_datastore() -> bool {
    let is_wanted = |unit| UnitState::of(unit).is_some_and(|it| it.is_running() || it.has_job);
    !is_wanted(DATASTORE) && (is_wanted(K3S) || is_wanted(systemctl::K3S_AGENT))
}

/// Starts the datastore without waiting. Fails instead of cancelling a queued stop.
pub fn start_datastore() -> std::io::Result<()> {
    systemctl::run(&["--no-block", "--job-mode=fail", "start", DATASTORE])
}

/// Restarts the handover and waits for it. A handover in progress may have read older settings.
pub fn hand_over_again() -> std::io::Result<()> {
    systemctl::run(&["restart", HANDOVER])
}

/// Runs the handover and waits for it. Fails instead of cancelling a queued stop of the handover,
/// which is part of a stop of the datastore.
pub fn hand_over() -> std::io::Result<()> {
    systemctl::run(&["--job-mode=fail", "start", HANDOVER])
}

/// Waits for a handover in progress, for at most a minute. It may have decided from older settings
/// who configures K3s, and which of its units starts.
pub fn wait_for_handover() {
    // Between two attempts the unit counts as activating too, but the next one reads everything.
    let runs =
        |unit: UnitState| unit.active == "activating" && !unit.sub.starts_with("auto-restart");
    for _ in 0..POLLS {
        if !(systemctl::is_booted() && UnitState::of(HANDOVER).is_some_and(runs)) {
            return;
        }
        std::thread::sleep(POLL);
    }
}

/// Returns whether the datastore's unit is active. The datastore responds shortly before systemd
/// considers it started, so this waits while the unit is activating.
fn is_store_up() -> std::io::Result<bool> {
    Ok(matches!(state_after("activating", DATASTORE)?.as_str(), "active" | "reloading"))
}

/// Returns whether a unit has to be started. A start would cancel a stop in progress and fail the
/// command that waits for it, so this first lets such a stop finish.
fn needs_start(unit: &str) -> std::io::Result<bool> {
    let state = state_after("deactivating", unit)?;
    Ok(!matches!(state.as_str(), "active" | "activating" | "reloading"))
}

/// Waits for a unit to leave a transient state. Returns the new state, or the transient one after a
/// timeout.
fn state_after(passing: &str, unit: &str) -> std::io::Result<String> {
    for _ in 0..POLLS {
        let state = property("ActiveState", unit)?;
        if state != passing {
            return Ok(state);
        }
        std::thread::sleep(POLL);
    }
    Ok(passing.to_owned())
}

/// Returns the name of K3s' unit on a server or a worker.
pub const fn of_k3s(role: BoardRole) -> &'static str {
    if role.is_worker() { systemctl::K3S_AGENT } else { K3S }
}

/// Returns whether the unit has been active since boot.
pub fn has_run(unit: &str) -> std::io::Result<bool> {
    is_set("ActiveEnterTimestampMonotonic", unit)
}

/// Returns whether the unit has a main process. This is false if systemd cannot be queried.
pub fn runs(unit: &str) -> bool {
    is_set("MainPID", unit).unwrap_or(false)
}

fn is_set(name: &str, unit: &str) -> std::io::Result<bool> {
    Ok(!matches!(property(name, unit)?.as_str(), "" | "0"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn k3s_starts_with_the_datastore_unless_it_was_stopped_separately() {
        for (has_run, stopped_together, expected) in
            [(false, false, true), (true, true, true), (true, false, false)]
        {
            assert_eq!(also_starts_k3s(has_run, stopped_together), expected);
        }
    }
}
