//! Passes jobs from the daemon to the root unit, and the unit's state back, through small files in
//! `/run`.
//!
//! `k3s-server-turn.path` starts the root unit whenever one of the daemon's files exists.
//!
//! # Invariants
//!
//! - The root unit publishes a job in its state before it removes the order file, and the daemon
//!   reads the two files in the opposite order. The daemon therefore never considers a node idle
//!   while it has a job.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::rollout::record::job::{JobOrder, JobState, RootState};
use k3s_server_base::env::small_file;
use k3s_server_base::run_dir;
use k3s_server_host::root_requests::RootRequest;
use k3s_server_k3s::credentials::read_below;

/// The files that the daemon writes.
const ORDER: &str = "order";
const ABORT: &str = "abort";

/// The file that the root unit writes.
const STATE: &str = "state";

/// The activity of a node whose root unit has not accepted the order.
const NOT_STARTED: &str = "is waiting for k3s-server-turn.service to accept its job";

/// The daemon's interface to the root unit.
pub trait Mailbox: Send + Sync {
    /// Returns the root unit's state, or `None` if it has not run since boot.
    fn state(&self) -> Option<RootState>;
    /// Submits a job.
    fn order(&self, order: &JobOrder) -> io::Result<()>;
    /// Requests that the root unit abort the job with this id, if it is a drain.
    fn abort(&self, _id: u64) -> io::Result<()> {
        Ok(())
    }
    /// Requests that the root unit read K3s' files again.
    fn request_facts(&self) -> io::Result<()>;
}

/// The file-based mailbox, used by both the daemon and the root unit.
#[derive(Clone, Debug)]
pub(super) struct FileMailbox {
    /// The daemon's runtime directory, or `None` if systemd did not start the daemon.
    daemon: Option<PathBuf>,
    root: PathBuf,
}

impl FileMailbox {
    /// Returns the daemon's end of the mailbox.
    pub(super) fn of_daemon() -> Self {
        Self { daemon: run_dir::own().map(PathBuf::from), root: run_dir::TURN.into() }
    }

    /// Returns the root unit's end of the mailbox.
    pub(super) fn of_root() -> Self {
        Self { daemon: Some(run_dir::DAEMON.into()), root: run_dir::TURN.into() }
    }

    fn daemon(&self) -> io::Result<&Path> {
        self.daemon.as_deref().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Reads the pending order. Symbolic links are not followed, because the unprivileged daemon
    /// owns the file.
    pub(super) fn waiting(&self) -> io::Result<JobOrder> {
        Ok(serde_json::from_slice(&read_below(self.daemon()?, &[ORDER])?)?)
    }

    /// Returns whether the daemon has requested an abort of the job `id`.
    pub(super) fn is_aborted(&self, id: u64) -> bool {
        let contents = self.daemon().and_then(|daemon| read_below(daemon, &[ABORT]));
        contents.is_ok_and(|contents| contents == id.to_string().as_bytes())
    }

    /// Removes the pending order, after the root unit has accepted or rejected it.
    pub(super) fn remove_order(&self) -> io::Result<()> {
        small_file::withdraw(&self.daemon()?.join(ORDER)).map(drop)
    }

    /// Publishes the root unit's state to the daemon.
    pub(super) fn show(&self, state: &RootState) -> io::Result<()> {
        fs::create_dir_all(&self.root)?;
        fs::set_permissions(&self.root, fs::Permissions::from_mode(0o755))?;
        small_file::publish_json(&self.root.join(STATE), Some(state), 0o644)
    }
}

impl Mailbox for FileMailbox {
    fn state(&self) -> Option<RootState> {
        self.daemon.as_ref()?;
        let waiting = self.waiting().ok();
        let mut state: RootState = small_file::read_json(&self.root.join(STATE))?;
        if let Some(JobOrder { id, .. }) = waiting {
            state.job = Some(JobState { id, activity: NOT_STARTED.to_owned(), outcome: None });
        }
        Some(state)
    }

    fn order(&self, order: &JobOrder) -> io::Result<()> {
        small_file::publish_json(&self.daemon()?.join(ORDER), Some(order), 0o600)
    }

    fn abort(&self, id: u64) -> io::Result<()> {
        small_file::publish_json(&self.daemon()?.join(ABORT), Some(&id), 0o600)
    }

    fn request_facts(&self) -> io::Result<()> {
        RootRequest::ReadCertificates.make()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollout::record::job::JobTask;

    #[test]
    fn order_occupies_the_node_but_is_not_shown_as_running() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("root");
        let mailbox = FileMailbox { daemon: Some(directory.path().to_owned()), root };
        mailbox.show(&RootState::default()).unwrap();

        mailbox.order(&JobOrder::new(7, JobTask::Reboot)).unwrap();

        let expected = JobState { id: 7, activity: NOT_STARTED.to_owned(), outcome: None };
        assert_eq!(mailbox.state().unwrap().job, Some(expected));
    }
}
