//! Keeps demos and tests apart from a real cluster on the same machine or network.
//!
//! A developer's machine may run K3s, and the developer's boards may be called `pi-1.local`, like
//! the servers of a test. An isolated process finds nothing at K3s' default locations, resolves no
//! `.local` name of a peer, and uses neither the machine's systemd nor its system bus. It still
//! uses the paths and addresses in its configuration.

use std::path::{Path, PathBuf};

/// The environment variable that isolates a process when it is set to any value.
pub const VARIABLE: &str = "K3S_SERVER_ISOLATED";

/// The directory that, by Debian's convention, never exists.
const MISSING_ROOT: &str = "/nonexistent";

/// Returns whether this process belongs to a demo or a test.
pub fn is_isolated() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Returns one of K3s' default locations, or a path that does not exist in an isolated process.
pub fn k3s_location(default: &str) -> PathBuf {
    if is_isolated() {
        return Path::new(MISSING_ROOT).join(default.trim_start_matches('/'));
    }
    PathBuf::from(default)
}
