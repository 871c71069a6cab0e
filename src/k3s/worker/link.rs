//! Shares the state of a worker's connection to the servers with `status` and the installer.
//!
//! K3s on a worker needs only the API port. The daemon also needs the servers' peer port, for
//! upgrades, token rotations and health reports. A firewall that was set up for K3s blocks it.

use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::token_kind::{WITH_AGENT_TOKEN, WITH_SERVER_TOKEN};
use crate::credentials;
use k3s_server_base::env::{Clock, small_file};
use k3s_server_base::run_dir;

/// The file in the daemon's runtime directory. It holds the last problem as JSON, or `null`.
const FILE: &str = "server-link";

/// The file beside [`FILE`] that states whether the daemon has an agent token. `status` cannot read
/// a token that is a systemd credential.
const AGENT_TOKEN_FLAG: &str = "has-agent-token";

/// Returns the advice for a board that cannot reach `port` of a server. The rule opens the ports of
/// the etcd API, of the peers and of the volume backups, so that no other one stays closed.
pub fn firewall_fix(port: u16) -> String {
    format!(
        "if a firewall blocks TCP port {port}, open the ports of k3s-server on every server, for \
         example with `ufw allow 2379,2380,2382/tcp`"
    )
}

/// The reason why a worker cannot report, and the advice for the operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkProblem {
    pub why: String,
    pub fix: String,
    /// Whether a server has responded, and will probably accept the worker soon.
    #[serde(default)]
    pub is_pending: bool,
}

impl LinkProblem {
    /// Returns a problem that lasts until the operator applies the fix.
    pub fn new(why: &str, fix: &str) -> Self {
        Self { why: why.to_owned(), fix: fix.to_owned(), is_pending: false }
    }

    /// Returns the problem of a worker whose name the servers still keep for a previous worker.
    pub fn name_pending(why: &str) -> Self {
        let fix = "wait a minute; this board then takes over the name by itself";
        Self { is_pending: true, ..Self::new(why, fix) }
    }

    /// Returns the problem of a worker that gets no usable response from any server.
    pub fn unreachable(why: &str) -> Self {
        Self::new(why, &firewall_fix(2380))
    }

    /// Returns the problem of a worker that reaches a server, but cannot register with its token.
    pub fn token_refused(why: &str) -> Self {
        let fix = "copy the `token` line of `k3s-server config new-board --worker` on a server into \
                   this board's configuration, and reboot; write an agent token as \
                   `K10::node:PASSWORD`";
        Self::new(why, fix)
    }
}

/// Publishes the result of the daemon's latest report to a server.
pub fn publish(problem: Option<&LinkProblem>) {
    publish_file(FILE, &problem);
}

fn publish_file(name: &str, value: &impl Serialize) {
    let Some(path) = run_dir::own().map(|directory| directory.join(name)) else { return };
    if let Err(error) = small_file::publish_json(&path, Some(value), 0o600) {
        tracing::debug!(%error, "cannot write {}", path.display());
    }
}

/// Publishes whether the daemon has an agent token, with which it sends no reports.
pub fn publish_token_kind(is_agent_token: bool) {
    publish_file(AGENT_TOKEN_FLAG, &is_agent_token);
}

/// Returns the cost of the daemon's kind of token, unless the daemon has a problem or is not
/// running.
pub fn token_cost() -> Option<&'static str> {
    state()?.ok()?;
    let bytes = credentials::read_below(Path::new(run_dir::DAEMON), &[AGENT_TOKEN_FLAG]).ok()?;
    let is_agent_token: bool = serde_json::from_slice(&bytes).ok()?;
    Some(if is_agent_token { WITH_AGENT_TOKEN } else { WITH_SERVER_TOKEN })
}

/// Returns the result of the daemon's latest report, or `None` before its first attempt has ended.
pub fn state() -> Option<Result<(), LinkProblem>> {
    let bytes = credentials::read_below(Path::new(run_dir::DAEMON), &[FILE]).ok()?;
    let Some(LinkProblem { why, fix, is_pending }) = serde_json::from_slice(&bytes).ok()? else {
        return Some(Ok(()));
    };
    let why = format!("this worker cannot report to a server, so upgrades skip it: {why}");
    let [why, fix] = [why, fix].map(|text| text.replace(char::is_control, " "));
    Some(Err(LinkProblem { why, fix, is_pending }))
}

/// Waits until a report has succeeded. Returns the last error if none has within `timeout`.
pub fn wait(clock: &dyn Clock, timeout: Duration) -> Option<LinkProblem> {
    let deadline = clock.now() + timeout;
    while state() != Some(Ok(())) && clock.now() < deadline {
        std::thread::sleep(Duration::from_millis(250));
    }
    state()?.err()
}
