//! Carries orders from the daemon to root's unit, and root's state back: small files in `/run`.
//!
//! `k3s-server-turn.path` starts root's unit while a file of the daemon is there.
//!
//! # Invariants
//!
//! - Root shows a job in its state before it removes the order, and the daemon reads the two in the
//!   opposite sequence. So the daemon never takes a board for idle that has a job.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::job::{JobOrder, JobState, RootState};
use k3s_server_base::env::small_file;
use k3s_server_base::run_dir;
use k3s_server_host::root_requests::RootRequest;
use k3s_server_k3s::token::take::read_below;

/// The daemon's files.
const ORDER: &str = "order";
const ABORT: &str = "abort";

/// Root's file.
const STATE: &str = "state";

/// The daemon's end.
pub trait Mailbox: Send + Sync {
    /// `None` until root has run in this boot.
    fn state(&self) -> Option<RootState>;
    /// Hands a job over.
    fn order(&self, order: &JobOrder) -> io::Result<()>;
    /// Has root end the job with this id, if it is a drain.
    fn abort(&self, _id: u64) -> io::Result<()> {
        Ok(())
    }
    /// Has root look at K3s' files again.
    fn ask_facts(&self) -> io::Result<()>;
}

/// Both ends, on a host.
#[derive(Clone, Debug)]
pub(super) struct Files {
    /// `None` for a daemon that systemd has not started.
    daemon: Option<PathBuf>,
    root: PathBuf,
}

impl Files {
    /// For the daemon.
    pub(super) fn of_daemon() -> Self {
        Self { daemon: run_dir::own().map(PathBuf::from), root: run_dir::TURN.into() }
    }

    /// For root.
    pub(super) fn of_root() -> Self {
        Self { daemon: Some(run_dir::DAEMON.into()), root: run_dir::TURN.into() }
    }

    fn daemon(&self) -> io::Result<&Path> {
        self.daemon.as_deref().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// The order that waits. It is the daemon's user's file, so no link is followed.
    pub(super) fn waiting(&self) -> io::Result<JobOrder> {
        Ok(serde_json::from_slice(&read_below(self.daemon()?, &[ORDER])?)?)
    }

    /// Whether the daemon no longer wants this job.
    pub(super) fn is_aborted(&self, id: u64) -> bool {
        let said = self.daemon().and_then(|daemon| read_below(daemon, &[ABORT]));
        said.is_ok_and(|said| said == id.to_string().as_bytes())
    }

    /// Root has taken the order, or refuses it.
    pub(super) fn remove_order(&self) -> io::Result<()> {
        small_file::withdraw(&self.daemon()?.join(ORDER)).map(drop)
    }

    /// Shows root's state to the daemon.
    pub(super) fn show(&self, state: &RootState) -> io::Result<()> {
        fs::create_dir_all(&self.root)?;
        fs::set_permissions(&self.root, fs::Permissions::from_mode(0o755))?;
        replace(&self.root.join(STATE), state, 0o644)
    }
}

impl Mailbox for Files {
    fn state(&self) -> Option<RootState> {
        self.daemon.as_ref()?;
        let waiting = self.waiting().ok();
        let bytes = fs::read(self.root.join(STATE)).ok()?;
        let mut state: RootState = serde_json::from_slice(&bytes).ok()?;
        if let Some(JobOrder { id, task, .. }) = waiting {
            state.job = Some(JobState { id, doing: task.to_string(), outcome: None });
        }
        Some(state)
    }

    fn order(&self, order: &JobOrder) -> io::Result<()> {
        replace(&self.daemon()?.join(ORDER), order, 0o600)
    }

    fn abort(&self, id: u64) -> io::Result<()> {
        replace(&self.daemon()?.join(ABORT), &id, 0o600)
    }

    fn ask_facts(&self) -> io::Result<()> {
        RootRequest::Look.make()
    }
}

fn replace(path: &Path, value: &impl Serialize, mode: u32) -> io::Result<()> {
    small_file::publish(path, &serde_json::to_vec(value)?, mode)
}
