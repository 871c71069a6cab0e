//! Lets only the K3s unit of this board's role run.
//!
//! The package has the units of both roles, whereas K3s' installer writes only one. Scripts rely on
//! the other one failing, as in `systemctl restart k3s || systemctl restart k3s-agent`. The units'
//! drop-in therefore asserts that the marker of this module does not exist.

use std::io;
use std::path::{Path, PathBuf};

use crate::service::units;
use k3s_server_base::env::small_file;
use k3s_server_host::systemctl::{K3S, K3S_AGENT};

fn marker(unit: &str, runtime_dir: &Path) -> PathBuf {
    runtime_dir.join(format!("wrong-role-for-{unit}"))
}

/// Allows `unit`, and blocks and stops that of the other role. `None` allows both, for a K3s that
/// k3s-server does not configure.
pub fn restrict_to(unit: Option<&str>, runtime_dir: &Path) -> io::Result<()> {
    for candidate in [K3S, K3S_AGENT] {
        let marker = marker(candidate, runtime_dir);
        if unit.is_some_and(|unit| unit != candidate) {
            small_file::publish(&marker, b"", 0o644)?;
            units::stop(candidate, runtime_dir)?;
        } else if small_file::withdraw(&marker)? && unit.is_some() {
            // The role has changed, so the unit starts even if it has run since the boot.
            units::start_next(runtime_dir)?;
        }
    }
    Ok(())
}
