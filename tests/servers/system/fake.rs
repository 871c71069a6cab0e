//! Installs and controls the fake K3s (`tests/fake-k3s`), whose binary is on every host.

use fake_k3s::{DEFAULT_VERSION, NODES, VERSION};
pub use fake_k3s::{FLAGS_FILE, Start};

use crate::system::host::Host;

/// The path of the binary on a host. It is outside `PATH`, so a new host has no K3s.
pub const BINARY: &str = "/usr/local/lib/fake-k3s";

/// Returns a script that runs the fake as this release of K3s.
pub fn release(version: &str) -> String {
    format!("#!/bin/sh\n{VERSION}={version} exec {BINARY} \"$@\"\n")
}

/// Returns a script that runs the fake as its default release.
pub fn script() -> String {
    release(DEFAULT_VERSION)
}

/// Returns a script that runs the fake with Nodes, `kubectl` and encryption of Secrets.
pub fn script_with_nodes() -> String {
    format!("#!/bin/sh\n{NODES}=1 exec {BINARY} \"$@\"\n")
}

/// Installs a script or binary as the host's `k3s` command.
pub fn install(host: &Host, program: impl AsRef<[u8]>) {
    // A unit may be starting the program, and Linux refuses to write to it at that moment.
    host.write("/usr/local/bin/k3s.next", program);
    host.shell(
        "chmod 755 /usr/local/bin/k3s.next && mv /usr/local/bin/k3s.next /usr/local/bin/k3s",
    );
}

/// Sets how the fake behaves from its next start on.
pub fn set_start(host: &Host, start: Start) {
    host.write(Start::FILE, start.to_string());
}
