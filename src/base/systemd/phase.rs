//! Records the daemon's startup phase in a small file that outlives the process.
//!
//! `k3s-server health` uses the file to decide whether a new release may stay, and `status` shows
//! it when port 2379 does not respond. The file is in the runtime directory (`$RUNTIME_DIRECTORY`,
//! below `/run`), so it causes no writes to the card and disappears at the next boot. Without such
//! a directory, nothing is written.
//!
//! # Invariants
//!
//! - A reader always sees a complete report, because the file is replaced atomically.
//! - [`StartupPhase::Meeting`] and all later phases imply that the local configuration, ports, log,
//!   state, certificates and token are valid.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::env::small_file;
use crate::run_dir;

const FILE: &str = "phase.json";

/// The phase of a server's startup or shutdown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StartupPhase {
    /// The server checks its configuration and opens its ports, log, state and certificates.
    #[default]
    Opening,
    /// The server requests admission to a cluster.
    Joining,
    /// The local data is open, and the server runs the startup check with its peers.
    Meeting,
    /// Raft runs, but the server is not yet admitted or up to date.
    Settling,
    /// The server serves clients.
    Ready,
    /// The server is shutting down.
    Stopping,
    /// The server has exited with an error.
    Failed,
}

impl StartupPhase {
    /// Returns the name of the phase, for display and for D-Bus.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Opening => "opening",
            Self::Joining => "joining",
            Self::Meeting => "meeting",
            Self::Settling => "settling",
            Self::Ready => "ready",
            Self::Stopping => "stopping",
            Self::Failed => "failed",
        }
    }
}

/// The contents of the phase file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PhaseReport {
    pub phase: StartupPhase,
    /// A description of the current activity or of the failure.
    pub detail: String,
    /// The id of the process that wrote the report.
    pub pid: u32,
    /// The exit status, if the phase is [`StartupPhase::Failed`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit: Option<u8>,
}

impl PhaseReport {
    /// Reads the last report from a runtime directory. Returns `None` if it is missing or invalid.
    pub fn read(directory: &Path) -> Option<Self> {
        small_file::read_json(&directory.join(FILE))
    }

    /// Returns whether the process that wrote the report is alive and still starting.
    pub fn is_still_starting(&self) -> bool {
        let is_starting = match self.phase {
            StartupPhase::Opening
            | StartupPhase::Joining
            | StartupPhase::Meeting
            | StartupPhase::Settling => true,
            StartupPhase::Ready | StartupPhase::Stopping | StartupPhase::Failed => false,
        };
        is_starting && self.is_alive()
    }

    /// Returns whether the process that wrote the report still exists.
    pub fn is_alive(&self) -> bool {
        self.pid != 0 && Path::new("/proc").join(self.pid.to_string()).exists()
    }
}

/// A publisher of the server's current phase. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct Phases {
    directory: Option<Arc<PathBuf>>,
    now: Arc<watch::Sender<PhaseReport>>,
}

impl Phases {
    /// Creates a publisher that writes to systemd's runtime directory, if there is one.
    pub fn from_environment() -> Self {
        Self::new(run_dir::own().map(PathBuf::from))
    }

    /// Creates a publisher that writes to `directory`, if one is given.
    pub fn new(directory: Option<PathBuf>) -> Self {
        let first = PhaseReport { pid: std::process::id(), ..PhaseReport::default() };
        Self { directory: directory.map(Arc::new), now: Arc::new(watch::Sender::new(first)) }
    }

    /// Publishes a new phase.
    pub fn set(&self, phase: StartupPhase, detail: impl Into<String>) {
        self.publish(PhaseReport {
            phase,
            detail: detail.into(),
            pid: std::process::id(),
            exit: None,
        });
    }

    /// Publishes that the server is exiting with this status, and the reason.
    pub fn failed(&self, exit: u8, detail: impl Into<String>) {
        self.publish(PhaseReport {
            phase: StartupPhase::Failed,
            detail: detail.into(),
            pid: std::process::id(),
            exit: Some(exit),
        });
    }

    /// Returns a receiver for the current phase and its changes.
    pub fn watch(&self) -> watch::Receiver<PhaseReport> {
        self.now.subscribe()
    }

    fn publish(&self, report: PhaseReport) {
        if *self.now.borrow() == report {
            return;
        }
        if let Some(directory) = &self.directory
            && let Err(error) = write(directory, &report)
        {
            tracing::debug!(%error, "cannot write the startup phase file");
        }
        self.now.send_replace(report);
    }
}

fn write(directory: &Path, report: &PhaseReport) -> io::Result<()> {
    small_file::publish_json(&directory.join(FILE), Some(report), 0o600)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_phase_can_be_read_back_and_names_a_running_process() {
        let dir = tempfile::tempdir().unwrap();
        let phases = Phases::new(Some(dir.path().to_owned()));
        assert_eq!(PhaseReport::read(dir.path()), None);
        phases.set(StartupPhase::Meeting, "contacting pi-2");
        let report = PhaseReport::read(dir.path()).unwrap();
        assert_eq!(
            (report.phase, report.detail.as_str()),
            (StartupPhase::Meeting, "contacting pi-2")
        );
        assert!(report.is_alive());
        phases.failed(78, "wrong");
        let report = PhaseReport::read(dir.path()).unwrap();
        assert_eq!((report.phase, report.exit), (StartupPhase::Failed, Some(78)));
        assert_eq!(*phases.watch().borrow(), report);
        assert!(!PhaseReport::default().is_alive());
    }

    #[test]
    fn phase_names_match_the_serialised_form() {
        for phase in [
            StartupPhase::Opening,
            StartupPhase::Joining,
            StartupPhase::Meeting,
            StartupPhase::Settling,
            StartupPhase::Ready,
        ] {
            assert_eq!(serde_json::to_value(phase).unwrap(), phase.word());
        }
    }

    #[test]
    fn without_a_runtime_directory_nothing_is_written_and_nothing_fails() {
        let phases = Phases::new(None);
        phases.set(StartupPhase::Ready, "");
        assert_eq!(phases.watch().borrow().phase, StartupPhase::Ready);
        Phases::new(Some(PathBuf::from("/nonexistent/k3s"))).set(StartupPhase::Ready, "");
    }
}
