//! The directories in which the units other than the daemon keep their state across boots.
//!
//! docs/internals/files.md lists their files, and a system test compares that list with a board.

use std::path::{Path, PathBuf};

/// The directory of root's rollout jobs.
pub const TURN: &str = "/var/lib/k3s-server-turn";

/// The directory with root's signing key, and with the files of the last upgrade.
pub const UPGRADE: &str = "/var/lib/k3s-server-upgrade";

/// The directory of the unit that limits the pods' memory.
pub const MEMORY: &str = "/var/lib/k3s-server-memory";

/// The directory of the volume store. It may hold the last copy of another board's volume.
pub const VOLUMES: &str = "/var/lib/k3s-server-volumes";

/// The file with the signing keys that this board trusts.
pub const TRUSTED_KEYS: &str = "/etc/k3s/upgrade-keys";

/// The file in [`TURN`] with the digests of the settings that were not edited by hand.
pub const SETTINGS_BASELINE: &str = "settings-baseline.json";

/// Returns the path of a file in [`TURN`].
pub fn turn_file(name: &str) -> PathBuf {
    Path::new(TURN).join(name)
}
