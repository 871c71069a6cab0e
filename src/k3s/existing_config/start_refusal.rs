//! Passes the reason why a board must not start, with its fix, from root's hook to the daemon.
//!
//! Only root can read K3s' configuration. But systemd applies `RestartPreventExitStatus=` to the
//! main process alone, so a hook that failed by itself would be repeated forever.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;

use k3s_server_base::run_dir;

const FILE: &str = "start-refused";

/// Records the reason for this start, or deletes that of an earlier start. Does nothing outside the
/// unit.
pub fn record(reason: Option<&str>) -> io::Result<()> {
    let Some(directory) = run_dir::of_handover() else { return Ok(()) };
    let path = directory.join(FILE);
    let Some(reason) = reason else {
        return fs::remove_file(path).or_else(|error| {
            if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) }
        });
    };
    fs::create_dir_all(&directory)?;
    fs::write(&path, reason)?;
    // The unit's umask would hide both from the daemon's user.
    fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    fs::set_permissions(path, Permissions::from_mode(0o644))
}

/// Returns the reason that was recorded for this start.
pub fn read() -> Option<String> {
    fs::read_to_string(run_dir::of_handover()?.join(FILE)).ok()
}
