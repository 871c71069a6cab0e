//! Starts the package's path units again after they have failed.
//!
//! A path unit gives up its inotify instances while its service runs, and fails if it does not get
//! them back. systemd never retries, so the daemon's requests would no longer reach root.

use k3s_server_host::systemctl;

const PATTERN: &str = "k3s-server-*.path";

/// Starts the failed units, and returns their names. A unit that the operator has stopped has not
/// failed.
pub(super) fn start_failed() -> Vec<String> {
    if !has_failed(PATTERN) {
        return Vec::new();
    }

    let units = systemctl::property("Id", PATTERN).unwrap_or_default();
    let mut failed = Vec::new();
    for unit in units.split_whitespace().filter(|unit| has_failed(unit)) {
        tracing::warn!("{unit} has failed, and is started again");
        if let Err(error) = systemctl::run(&["--no-block", "--job-mode=fail", "start", unit]) {
            tracing::warn!("cannot start {unit}: {error}");
        }
        failed.push(unit.to_owned());
    }
    failed.sort();
    failed
}

/// Returns whether any unit that matches the pattern has failed.
fn has_failed(pattern: &str) -> bool {
    let states = systemctl::property("ActiveState", pattern).unwrap_or_default();
    states.lines().any(|state| state == "failed")
}
