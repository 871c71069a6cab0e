//! The directories below `/run` through which the daemon and root's units communicate.
//!
//! docs/internals/files.md lists their files, and a system test compares that list with a board.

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
