//! The files below `/run` by which the daemon and root's units tell each other things.
//!
//! ```text
//! /run/k3s-server/           the daemon's
//!     phase.json             how far its start is
//!     supply.json            under-voltage since the boot
//!     hand-over-address      a socket: K3s' unit asks for the cluster address to move
//!     server-address         on a worker, where the `.local` name of its server leads
//!     server-link            on a worker, the result of its last report to a server
//!     members                its own id, and those of removed members
//!     handover, role, look   requests to root; see `k3s_server_host::root_requests`
//!     order, abort           a job for root, and the id of a drain that is to end
//!     removed                why the cluster has removed this server
//! /run/k3s-server-handover/  root's, around K3s
//!     terms.json             what the datastore may do when this board is lost
//!     conflicts              the settings of K3s that contradict ours
//!     k3s-lease.env          variables for K3s' unit
//!     k3s.run, k3s.starting, k3s.restarts   links that K3s' unit keeps
//!     own-address, server-address           what K3s has started with
//!     farewell               the board shuts down
//!     stopped-together       K3s starts with the datastore
//! /run/k3s-server-turn/state root's facts, and its last job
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

/// The runtime directory of this process' unit; `None` where systemd has not started it.
pub fn own() -> Option<&'static Path> {
    OWN.as_deref()
}

/// [`HANDOVER`], for the daemon: beside its own directory.
pub fn of_handover() -> Option<PathBuf> {
    Some(own()?.with_file_name(Path::new(HANDOVER).file_name()?))
}
