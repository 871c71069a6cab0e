//! Stops and starts the service around a restore. K3s ends and starts with it.

use std::io;

use k3s_server_host::systemctl;

/// Whether systemd runs this host and has the service.
pub fn is_installed() -> bool {
    systemctl::is_booted()
        && systemctl::property("LoadState", systemctl::DATASTORE)
            .is_ok_and(|state| state == "loaded")
}

/// Whether the service runs, is starting, or is about to try again.
pub fn is_wanted() -> bool {
    systemctl::property("ActiveState", systemctl::DATASTORE)
        .is_ok_and(|state| !matches!(&*state, "inactive" | "failed"))
}

/// Returns when it has ended.
pub fn stop() -> io::Result<()> {
    systemctl::run(&["stop", systemctl::DATASTORE])
}

/// Returns when it serves.
pub fn start() -> io::Result<()> {
    systemctl::run(&["start", systemctl::DATASTORE])
}

/// Returns at once: with its old data the server may wait for a quorum.
pub fn resume() -> io::Result<()> {
    systemctl::run(&["--no-block", "start", systemctl::DATASTORE])
}
