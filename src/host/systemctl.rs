//! Asks systemd, by its own command. Root needs no D-Bus for that.

use std::io;
use std::path::Path;
use std::process::Command;

/// The unit of the datastore. That of K3s wants it: whatever starts K3s starts the datastore.
pub const DATASTORE: &str = "k3s-server.service";

/// The unit that configures and starts K3s.
pub const HANDOVER: &str = "k3s-server-handover.service";

/// K3s on a server. A unit of another name has this one too; see `k3s::installation`.
pub const K3S: &str = "k3s.service";

/// The same on a worker.
pub const K3S_AGENT: &str = "k3s-agent.service";

/// Whether systemd runs this host.
pub fn is_booted() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Runs `systemctl`, which says itself what has failed.
pub fn run(arguments: &[&str]) -> io::Result<()> {
    let status = Command::new("systemctl").args(arguments).status()?;
    if status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("systemctl {}: {status}", arguments.join(" "))))
}

/// One property of a unit; empty where systemd does not answer.
pub fn property(name: &str, unit: &str) -> io::Result<String> {
    let name = format!("--property={name}");
    let output = Command::new("systemctl").args(["show", "--value", &name, unit]).output()?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// A service, as systemd sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnitState {
    /// `active`, `activating`, `inactive`, `failed`, …
    pub active: String,
    /// `running`, `auto-restart`, `dead`, …
    pub sub: String,
    /// How the last run ended: `success`, `exit-code`, `watchdog`, …
    pub result: String,
    /// What it said of itself.
    pub text: String,
    /// Automatic restarts since it was started by hand.
    pub restarts: u32,
    /// Its main process; 0 if there is none.
    pub pid: u32,
}

impl UnitState {
    /// `None` where systemd cannot be asked, or has no such unit.
    pub fn of(unit: &str) -> Option<Self> {
        let names = "--property=LoadState,ActiveState,SubState,Result,StatusText,NRestarts,MainPID";
        let output = Command::new("systemctl").args(["show", names, unit]).output().ok()?;
        let said = String::from_utf8_lossy(&output.stdout);
        let value = |name: &str| {
            let found = said.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
            found.unwrap_or_default().to_owned()
        };
        matches!(value("LoadState").as_str(), "loaded" | "masked").then(|| Self {
            active: value("ActiveState"),
            sub: value("SubState"),
            result: value("Result"),
            text: value("StatusText"),
            restarts: value("NRestarts").parse().unwrap_or(0),
            pid: value("MainPID").parse().unwrap_or(0),
        })
    }

    /// Whether it runs, or is about to.
    pub fn is_running(&self) -> bool {
        matches!(self.active.as_str(), "active" | "activating" | "reloading" | "deactivating")
    }
}
