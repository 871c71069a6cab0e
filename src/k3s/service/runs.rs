//! Reads the state that K3s' unit records as links in the handover's runtime directory. This lets
//! the daemon follow K3s without querying systemd, even on a host without D-Bus.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

/// The time within which K3s starts its kubelet, even on a slow board.
const STEADY_AFTER: Duration = Duration::from_mins(3);

/// The link to systemd's invocation id. It exists from before K3s starts until after it has exited.
const RUN: &str = "k3s.run";

/// The link that exists from the start of K3s' unit until K3s reports that it is ready.
const STARTING: &str = "k3s.starting";

/// The link to systemd's restart count at the last start.
const RESTARTS: &str = "k3s.restarts";

/// The file that exists once the board is shutting down.
const SHUTTING_DOWN: &str = "farewell";

/// Returns whether the board is shutting down.
pub fn is_shutting_down(directory: &Path) -> bool {
    directory.join(SHUTTING_DOWN).exists()
}

/// Returns the id of the running K3s, which is empty if none runs. A new id means that the previous
/// K3s has exited.
pub fn current(directory: &Path) -> io::Result<String> {
    match fs::read_link(directory.join(RUN)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        run => Ok(run?.display().to_string()),
    }
}

/// Returns whether K3s' unit is starting, and K3s has not reported readiness yet.
pub fn is_starting(directory: &Path) -> bool {
    directory.join(STARTING).is_symlink()
}

/// Returns how often systemd has restarted K3s since it was last started on request.
pub fn restarts(directory: &Path) -> Option<u32> {
    fs::read_link(directory.join(RESTARTS)).ok()?.to_str()?.parse().ok()
}

/// Returns whether systemd has restarted K3s after a failure, and K3s has not run for long since.
pub fn has_just_failed(directory: &Path) -> bool {
    let started = fs::symlink_metadata(directory.join(RUN)).and_then(|link| link.modified());
    let age = started.ok().and_then(|at| at.elapsed().ok()).unwrap_or_default();
    restarts(directory).is_some_and(|count| 0 < count) && age < STEADY_AFTER
}

/// Forgets the failures of a stopped K3s, whose cause was repaired.
pub fn forget_restarts(directory: &Path) -> io::Result<()> {
    k3s_server_base::env::small_file::withdraw(&directory.join(RESTARTS)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_of_k3s_keeps_these_links() {
        let dropin = include_str!("../../../systemd/k3s.dropin");
        for name in [RUN, STARTING, RESTARTS, SHUTTING_DOWN] {
            assert!(dropin.contains(&format!("{}/{name}", k3s_server_base::run_dir::HANDOVER)));
        }
    }
}
