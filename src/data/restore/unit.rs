//! Stops and starts the service around a restore. K3s ends and starts with it.

use std::io;
use std::path::Path;

use k3s_server_platform::k3s::units::{STORE, property, systemctl};

/// Whether systemd runs this host and has the service.
pub fn is_installed() -> bool {
    Path::new("/run/systemd/system").is_dir()
        && property("LoadState", STORE).is_ok_and(|state| state == "loaded")
}

/// Whether the service runs, is starting, or is about to try again.
pub fn is_wanted() -> bool {
    property("ActiveState", STORE).is_ok_and(|state| !matches!(&*state, "inactive" | "failed"))
}

/// Returns when it has ended.
pub fn stop() -> io::Result<()> {
    systemctl(&["stop", STORE])
}

/// Returns when it serves.
pub fn start() -> io::Result<()> {
    systemctl(&["start", STORE])
}

/// Returns at once: with its old data the server may wait for a quorum.
pub fn resume() -> io::Result<()> {
    systemctl(&["--no-block", "start", STORE])
}
