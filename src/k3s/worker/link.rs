//! Shares the state of a worker's connection to the servers with `status` and the installer.
//!
//! K3s on a worker needs only the API port. The daemon also needs the servers' peer port, for
//! upgrades, token rotations and health reports. A firewall that was set up for K3s blocks it.

use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::credentials;
use k3s_server_base::env::{Clock, small_file};
use k3s_server_base::run_dir;

/// The file in the daemon's runtime directory. It holds the last problem as JSON, or `null`.
const FILE: &str = "server-link";

/// The advice for a board that cannot reach the servers' peer port.
pub const FIREWALL_FIX: &str = "if a firewall blocks TCP port 2380, open the datastore's ports on \
    every server, for example with `ufw allow 2379:2380/tcp`";

/// The reason why a worker cannot report, and the advice for the operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkProblem {
    pub why: String,
    pub fix: String,
}

impl LinkProblem {
    /// Returns the problem of a worker that gets no usable response from any server.
    pub fn unreachable(why: &str) -> Self {
        Self { why: why.to_owned(), fix: FIREWALL_FIX.to_owned() }
    }
}

/// Publishes the result of the daemon's latest report to a server.
pub fn publish(problem: Option<&LinkProblem>) {
    let Some(path) = run_dir::own().map(|directory| directory.join(FILE)) else { return };
    if let Err(error) = small_file::publish_json(&path, Some(&problem), 0o600) {
        tracing::debug!(%error, "cannot write {}", path.display());
    }
}

/// Returns the result of the daemon's latest report, or `None` before its first attempt has ended.
pub fn state() -> Option<Result<(), LinkProblem>> {
    let bytes = credentials::read_below(Path::new(run_dir::DAEMON), &[FILE]).ok()?;
    let Some(LinkProblem { why, fix }) = serde_json::from_slice(&bytes).ok()? else {
        return Some(Ok(()));
    };
    let why = format!("this worker cannot report to a server, so upgrades skip it: {why}");
    let [why, fix] = [why, fix].map(|text| text.replace(char::is_control, " "));
    Some(Err(LinkProblem { why, fix }))
}

/// Waits until a report has succeeded. Returns the last error if none has within `timeout`.
pub fn wait(clock: &dyn Clock, timeout: Duration) -> Option<LinkProblem> {
    let deadline = clock.now() + timeout;
    while state() != Some(Ok(())) && clock.now() < deadline {
        std::thread::sleep(Duration::from_millis(250));
    }
    state()?.err()
}
