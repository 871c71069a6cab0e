//! Repeats the handover if K3s' token or its own configuration file has changed during one.
//!
//! `k3s-server-handover.path` does not watch these files while its service runs. A comparison at
//! the end of the handover would still miss a change just before its exit. The handover therefore
//! records the files before it reads them, and the board's probe compares them afterwards.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use sha2::{Digest as _, Sha256};

use crate::service::runs;
use k3s_server_base::env::small_file;
use k3s_server_host::systemctl::{self, HANDOVER, UnitState};

/// The record in the handover's runtime directory.
const RECORD: &str = "watched-files";

const PATH_UNIT: &str = "k3s-server-handover.path";

/// The digest of each file, or `None` for a missing one.
type FileDigests = BTreeMap<PathBuf, Option<String>>;

fn digest(path: &Path) -> Option<String> {
    fs::read(path).ok().map(|bytes| hex::encode(Sha256::digest(bytes)))
}

/// Records the content with which a handover begins.
pub(super) fn record(runtime_dir: &Path, files: &[&Path]) -> io::Result<()> {
    let digests: FileDigests = files.iter().map(|&path| (path.to_owned(), digest(path))).collect();
    small_file::publish_json(&runtime_dir.join(RECORD), Some(&digests), 0o600)
}

fn has_changed(runtime_dir: &Path) -> bool {
    let digests: FileDigests = small_file::read_json(&runtime_dir.join(RECORD)).unwrap_or_default();
    digests.iter().any(|(path, recorded)| digest(path) != *recorded)
}

/// Starts the handover if a file has changed since the last one began.
pub fn hand_over_if_changed(runtime_dir: &Path) -> io::Result<()> {
    // A K3s that is starting is about to write its token, which triggers the path unit.
    if runs::is_starting(runtime_dir) || !has_changed(runtime_dir) {
        return Ok(());
    }

    let is_watched = UnitState::of(PATH_UNIT).is_some_and(|unit| unit.stays("active"));
    let is_idle =
        UnitState::of(HANDOVER).is_some_and(|unit| unit.stays("inactive") || unit.stays("failed"));
    if !is_watched || !is_idle {
        return Ok(());
    }

    // A handover that fails before it writes a new record must not be started again and again.
    small_file::withdraw(&runtime_dir.join(RECORD))?;
    systemctl::run(&["--no-block", "--job-mode=fail", "start", HANDOVER])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_content_than_at_the_last_handover_is_a_change() {
        let dir = tempfile::tempdir().unwrap();
        let token = dir.path().join("token");
        assert!(!has_changed(dir.path()), "no handover has run");

        for (content, expected) in [("first", true), ("first", false), ("other", true)] {
            record(dir.path(), &[&token]).unwrap();
            fs::write(&token, content).unwrap();
            assert_eq!(has_changed(dir.path()), expected, "{content}");
        }
    }
}
