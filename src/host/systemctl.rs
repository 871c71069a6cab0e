//! Controls and queries systemd through `systemctl`, which root can use without D-Bus.

use std::io;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use k3s_server_base::isolation;

/// The datastore's unit. K3s' unit has `Wants=` on it, so starting K3s also starts the datastore.
pub const DATASTORE: &str = "k3s-server.service";

/// The unit that configures and starts K3s.
pub const HANDOVER: &str = "k3s-server-handover.service";

/// K3s' unit on a server. A unit with another name gets this one as an alias; see
/// `k3s::service::detect`.
pub const K3S: &str = "k3s.service";

/// K3s' unit on a worker.
pub const K3S_AGENT: &str = "k3s-agent.service";

/// Returns whether this host was booted with systemd, and this process may use it.
pub fn is_booted() -> bool {
    !isolation::is_isolated() && Path::new("/run/systemd/system").is_dir()
}

/// Returns the command `systemctl`. A demo or a test gets none, because its `restore` would
/// otherwise stop the machine's real datastore.
fn command() -> io::Result<Command> {
    if isolation::is_isolated() {
        return Err(io::Error::other(format!("{} hides systemd", isolation::VARIABLE)));
    }
    Ok(Command::new("systemctl"))
}

/// Runs `systemctl`, which prints its own error details.
pub fn run(arguments: &[&str]) -> io::Result<()> {
    let status = command()?.args(arguments).status()?;
    if status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("systemctl {}: {status}", arguments.join(" "))))
}

/// Returns one property of a unit, or an empty string if systemd does not respond.
pub fn property(name: &str, unit: &str) -> io::Result<String> {
    let name = format!("--property={name}");
    let output = command()?.args(["show", "--value", &name, unit]).output()?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// The state of a systemd service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnitState {
    /// The `ActiveState`, such as `active`, `activating`, `inactive` or `failed`.
    pub active: String,
    /// The `SubState`, such as `running`, `auto-restart` or `dead`.
    pub sub: String,
    /// The result of the last run, such as `success`, `exit-code` or `watchdog`.
    pub result: String,
    /// The status text that the service reported.
    pub text: String,
    /// The number of automatic restarts since the service was last started explicitly.
    pub restarts: u32,
    /// The id of the main process, or 0 if there is none.
    pub pid: u32,
    /// Whether a start, stop or restart is queued or running.
    pub has_job: bool,
    /// The time since the boot at which the service last became active.
    pub active_since: Option<Duration>,
}

impl UnitState {
    /// Queries a unit. Returns `None` if systemd is unavailable or has no such unit.
    pub fn of(unit: &str) -> Option<Self> {
        let names = "--property=LoadState,ActiveState,SubState,Result,StatusText,NRestarts,MainPID,\
                     Job,ActiveEnterTimestampMonotonic";
        let output = command().ok()?.args(["show", names, unit]).output().ok()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let value = |name: &str| {
            let found = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
            found.unwrap_or_default().to_owned()
        };
        matches!(value("LoadState").as_str(), "loaded" | "masked").then(|| Self {
            active: value("ActiveState"),
            sub: value("SubState"),
            result: value("Result"),
            text: value("StatusText"),
            restarts: value("NRestarts").parse().unwrap_or(0),
            pid: value("MainPID").parse().unwrap_or(0),
            has_job: !value("Job").is_empty(),
            active_since: value("ActiveEnterTimestampMonotonic")
                .parse()
                .ok()
                .map(Duration::from_micros),
        })
    }

    /// Returns whether the service has this `ActiveState`, and no job is about to change it.
    pub fn stays(&self, state: &str) -> bool {
        !self.has_job && self.active == state
    }

    /// Returns whether the service is running, starting or still stopping.
    pub fn is_running(&self) -> bool {
        matches!(self.active.as_str(), "active" | "activating" | "reloading" | "deactivating")
    }
}
