//! Stops and starts the systemd service around a restore. K3s stops and starts with it.

use std::io;

use k3s_server_host::systemctl;

/// Returns whether systemd runs on this host and has the service.
pub fn is_installed() -> bool {
    systemctl::is_booted()
        && systemctl::property("LoadState", systemctl::DATASTORE)
            .is_ok_and(|state| state == "loaded")
}

/// Returns whether the service is running, starting, or about to restart.
pub fn is_wanted() -> bool {
    systemctl::property("ActiveState", systemctl::DATASTORE)
        .is_ok_and(|state| !matches!(&*state, "inactive" | "failed"))
}

/// Stops the service, and waits until it has exited.
pub fn stop() -> io::Result<()> {
    systemctl::run(&["stop", systemctl::DATASTORE])
}

/// Starts the service, and waits until it serves.
pub fn start() -> io::Result<()> {
    systemctl::run(&["start", systemctl::DATASTORE])
}

/// Starts the service without waiting, because the server may need a quorum for its old data.
pub fn resume() -> io::Result<()> {
    systemctl::run(&["--no-block", "start", systemctl::DATASTORE])
}
