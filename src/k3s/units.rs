//! Starts K3s with the store. That it ends with the store is `k3s-server-stop-k3s`' part.

use std::path::Path;
use std::time::Duration;

use k3s_server_base::env::small_file;
use k3s_server_host::systemctl::{self, DATASTORE, HANDOVER, K3S, property};

/// How often a unit is looked at while it starts or stops: for a minute, which the handover's own
/// timeout exceeds.
const POLLS: u32 = 240;
const POLL: Duration = Duration::from_millis(250);

/// Makes the next start of the store start K3s, too. Left by a stop that ended both, and by
/// [`start_next`].
const STOPPED_TOGETHER: &str = "stopped-together";

/// Whether a start of the store starts K3s too. Not if an operator has stopped K3s alone: a store
/// that is restarted, or comes back after a crash, leaves K3s as it is.
const fn starts_too(has_run: bool, stopped_together: bool) -> bool {
    !has_run || stopped_together
}

/// Notes that K3s is due, even if it has run since the board booted: before a first handover it ran
/// without the store, and its owner has stopped it for the import. Holds until K3s is started.
pub fn start_next(runtime_dir: &Path) -> std::io::Result<()> {
    std::fs::write(runtime_dir.join(STOPPED_TOGETHER), "")
}

/// Removes the note that K3s is to start with the datastore.
pub fn cancel_start(runtime_dir: &Path) -> std::io::Result<()> {
    small_file::withdraw(&runtime_dir.join(STOPPED_TOGETHER)).map(drop)
}

/// Stops K3s if it runs or is about to. [`start`] then starts it again.
pub fn stop(unit: &str, runtime_dir: &Path) -> std::io::Result<()> {
    // Without systemd there is no unit that could run.
    if !systemctl::is_booted() {
        return Ok(());
    }
    if matches!(property("ActiveState", unit)?.as_str(), "inactive" | "failed") {
        return Ok(());
    }
    start_next(runtime_dir)?;
    systemctl::run(&["stop", unit])
}

/// Starts K3s where that is due; does not wait for it. `runtime_dir` is the unit's.
pub fn start(unit: &str, runtime_dir: &Path) -> std::io::Result<()> {
    // K3s writes its token when it starts, which begins a handover, too. An operator may have
    // stopped the store since.
    if unit == K3S && !is_store_up()? {
        return Ok(());
    }
    let is_due = starts_too(has_run(unit)?, runtime_dir.join(STOPPED_TOGETHER).exists());
    if is_due && needs_start(unit)? {
        systemctl::run(&["--no-block", "start", unit])?;
    }
    cancel_start(runtime_dir)
}

/// Runs the handover now, and waits for it. One that is under way may have read older settings.
pub fn hand_over_again() -> std::io::Result<()> {
    systemctl::run(&["restart", HANDOVER])
}

/// A store answers some moments before systemd counts it as started, and one that has failed is
/// tried again.
fn is_store_up() -> std::io::Result<bool> {
    Ok(matches!(state_after("activating", DATASTORE)?.as_str(), "active" | "reloading"))
}

/// A start cancels a stop that is under way, and the command that waits for that stop fails. So a
/// K3s that runs is not started again, and one that stops may finish.
fn needs_start(unit: &str) -> std::io::Result<bool> {
    let state = state_after("deactivating", unit)?;
    Ok(!matches!(state.as_str(), "active" | "activating" | "reloading"))
}

/// The state that a unit has after a passing one, or that one if it lasts.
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

/// The unit of K3s on a server, or on a worker.
pub const fn of_k3s(is_worker: bool) -> &'static str {
    if is_worker { systemctl::K3S_AGENT } else { K3S }
}

/// Whether it has been active since the board booted.
fn has_run(unit: &str) -> std::io::Result<bool> {
    is_set("ActiveEnterTimestampMonotonic", unit)
}

/// Whether its process is there. No, where systemd cannot be asked.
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
    fn k3s_starts_with_the_store_unless_somebody_has_stopped_it_alone() {
        for (has_run, stopped_together, expected) in
            [(false, false, true), (true, true, true), (true, false, false)]
        {
            assert_eq!(starts_too(has_run, stopped_together), expected);
        }
    }
}
