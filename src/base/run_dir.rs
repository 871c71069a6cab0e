//! The files below `/run` through which the daemon and root's units communicate.
//!
//! ```text
//! /run/k3s-server/           written by the daemon
//!     phase.json             the startup phase
//!     supply.json            the under-voltage events since the boot
//!     hand-over-address      a socket on which K3s' unit requests a cluster address move
//!     server-address         on a worker, the address of its server's `.local` name
//!     server-link            on a worker, the result of its last report to a server
//!     has-agent-token        on a worker, marks that its token is an agent token
//!     members                this node's id, and the ids of removed members
//!     handover, role, look   requests to root; see `k3s_server_host::root_requests`
//!     order, abort           a job for root, and the id of a drain to abort
//!     probe.json             the directories that `k3s-server-probe.service` checks
//!     volume-jobs, volume-store             the agent's work, and the store's settings
//!     boards, poweroff       the cluster's boards, and the request that starts the shutdown
//!     file-query.json        the input files that `config apply` wants the probe to look for
//!     removed                the reason why the cluster has removed this server
//! /run/k3s-server-handover/  written by root, when K3s starts and stops
//!     terms.json             what the datastore may do when this board is lost
//!     conflicts              the settings of K3s that contradict those of k3s-server
//!     start-refused          the error in K3s' configuration that keeps a new board from starting
//!     k3s-settings, k3s-settings-digests    the shared settings with which K3s was started
//!     watched-files          the state of K3s' token and file that the last handover has read
//!     k3s-lease.env          environment variables for K3s' unit
//!     k3s.run, k3s.starting, k3s.restarts   links that K3s' unit maintains
//!     own-address, server-address           the addresses with which K3s was started
//!     farewell               marks that the board is shutting down
//!     stopped-together       marks that K3s is to start with the datastore
//!     password-id            on a worker, the id of the node password that replaces a lost one
//! /run/k3s-server-probe/results.json  written by root: the problems of the board's file systems
//! /run/k3s-server-memory/state written by root: the pods' memory limit, and the killed pods
//! /run/k3s-server-turn/      written by root
//!     state                  facts about the board, and its last job
//!     poweroff-command, poweroff            the request of the command, and the merged one
//! ```

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The daemon's runtime directory, created by systemd.
pub const DAEMON: &str = "/run/k3s-server";

/// The runtime directory of `k3s-server-handover.service`.
pub const HANDOVER: &str = "/run/k3s-server-handover";

/// The directory in which root publishes the state of this node's rollout step.
pub const TURN: &str = "/run/k3s-server-turn";

static OWN: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
    std::env::var_os("RUNTIME_DIRECTORY").filter(|path| !path.is_empty()).map(PathBuf::from)
});

/// Returns the runtime directory of this process's unit, or `None` if systemd did not start the
/// process.
pub fn own() -> Option<&'static Path> {
    OWN.as_deref()
}

/// Returns the [`HANDOVER`] directory that is next to the daemon's own runtime directory.
pub fn of_handover() -> Option<PathBuf> {
    Some(own()?.with_file_name(Path::new(HANDOVER).file_name()?))
}
