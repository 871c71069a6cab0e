//! Recognizes damaged state by the errors that containerd and the kubelet log.

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::Command;

use serde::{Deserialize, Serialize};

use super::directories::{CONTAINERD_LOG, StateDirectories};
use crate::service::{detect, runs};
use crate::{BoardRole, K3sPaths};
use k3s_server_base::run_dir;

/// The part of containerd's log that is read. It holds at least two failed starts.
const LOG_TAIL_BYTES: u64 = 192 << 10;

/// The errors of bbolt, in which containerd keeps its metadata and its list of snapshots, and
/// containerd's error for contradictory records.
const DATABASE_ERRORS: [&str; 5] = [
    "invalid database",
    "checksum error",
    "file size too small",
    "version mismatch",
    "failed to recover state",
];

/// The kubelet's errors for a checkpoint that it cannot load.
const CHECKPOINT_ERRORS: [&str; 4] = [
    "could not restore state from checkpoint",
    "could not initialize checkpoint manager",
    "failed to get checkpoint",
    "checkpoint is corrupted",
];

/// The kubelet's error for a container whose sandbox containerd has lost.
const LOST_SANDBOX_ERROR: &str = "failed to build map of initial containers";

/// The state that keeps K3s from running pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DamagedState {
    ContainerdDatabase,
    KubeletCheckpoint,
}

impl fmt::Display for DamagedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ContainerdDatabase => "containerd's database",
            Self::KubeletCheckpoint => "a checkpoint file of the kubelet",
        })
    }
}

/// Returns the damaged state of this board. Needs root.
pub fn find_damage(directories: &StateDirectories) -> Option<DamagedState> {
    let log = tail(&directories.containerd().join(CONTAINERD_LOG)).unwrap_or_default();
    if has_database_error(&log) {
        return Some(DamagedState::ContainerdDatabase);
    }
    // The kubelet makes K3s exit, so the journal of a K3s that keeps running need not be read.
    runs::has_just_failed(Path::new(run_dir::HANDOVER))
        .then(|| k3s_log(directories))
        .and_then(|it| kubelet_error(&it))
}

fn tail(path: &Path) -> io::Result<String> {
    // The daemon names the directory, and a FIFO must not block root.
    let mut file = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy_owned(bytes))
}

fn k3s_log(directories: &StateDirectories) -> String {
    if let Some(file) = &directories.log {
        return tail(file).unwrap_or_default();
    }
    let unit = detect::unit_of(&K3sPaths::default(), BoardRole::worker_if(directories.is_worker));
    let arguments = ["--boot", "--since=-5min", "--lines=1000", "--output=cat", "-u", &unit];
    let output = Command::new("journalctl").args(arguments).output();
    output.map(|it| String::from_utf8_lossy_owned(it.stdout)).unwrap_or_default()
}

fn is_database_error(line: &str) -> bool {
    let has_any = |parts: &[&str]| parts.iter().any(|part| line.contains(part));
    let is_stack_trace = line.starts_with("go.etcd.io/bbolt");
    let cannot_load = has_any(&["level=fatal", "failed to load plugin", "failed to open database"])
        && has_any(&DATABASE_ERRORS)
        && !has_any(&["no space left", "read-only file system", "context "]);
    // With an empty database, the snapshotter numbers its directories from 1 again, and lacks the
    // layers of the images that containerd still has. A pull may miss a layer for other reasons.
    let has_all = |parts: [&str; 3]| parts.iter().all(|part| line.contains(part));
    let has_lost_snapshots = has_all(["failed to rename", "/snapshots/", "file exists"])
        || has_all([
            "failed to create containerd container",
            "missing parent",
            "bucket: not found",
        ]);
    is_stack_trace || cannot_load || has_lost_snapshots
}

/// Returns whether containerd has failed on its database, and has not started without such an error
/// since. It also reports a successful start if it could not load a plugin.
fn has_database_error(log: &str) -> bool {
    for start in log.rsplit("msg=\"starting containerd\"") {
        if start.lines().any(is_database_error) {
            return true;
        }
        if start.contains("containerd successfully booted") {
            return false;
        }
    }
    false
}

fn kubelet_error(journal: &str) -> Option<DamagedState> {
    journal.lines().rev().find_map(|line| {
        let is_checkpoint = CHECKPOINT_ERRORS.iter().any(|error| line.contains(error));
        let lost_sandbox =
            line.contains(LOST_SANDBOX_ERROR).then_some(DamagedState::ContainerdDatabase);
        is_checkpoint.then_some(DamagedState::KubeletCheckpoint).or(lost_sandbox)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_is_damaged_from_an_error_until_a_start_without_one() {
        let start = "level=info msg=\"starting containerd\" version=v2";
        let booted = "level=info msg=\"containerd successfully booted in 0.1s\"";
        let plugin = "level=warning msg=\"failed to load plugin\" error=\"invalid database\"";
        let panic = "go.etcd.io/bbolt.(*DB).loadFreelist(0xc0)";
        let records =
            "level=fatal error=\"failed to recover state: failed to reserve sandbox name\"";
        let pull = "level=error msg=\"PullImage failed\" error=\"checksum error\"";
        let late = "level=error error=\"failed to open database file: invalid database\"";
        let full = "level=fatal error=\"failed to recover state: no space left on device\"";
        let layer = "failed to create snapshot: missing parent \"k8s.io/2/a\" bucket: not found";
        let container = &*format!("failed to create containerd container: {layer}");
        for (lines, expected) in [
            (&[start, booted, pull][..], false),
            (&[start, booted, late], true),
            (&[start, full], false),
            (&[start, booted, layer], false),
            (&[start, booted, container], true),
            (&[start, plugin, booted], true),
            (&[start, booted, start, records], true),
            (&[start, panic, start], true),
            (&[start, panic, start, booted], false),
        ] {
            assert_eq!(has_database_error(&lines.join("\n")), expected, "{lines:?}");
        }
    }
}
