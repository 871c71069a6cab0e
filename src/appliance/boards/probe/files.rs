//! The request of the daemon and the results of the probe, which are files below `/run`. The
//! results are also part of a board's report, so a new field needs a default.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::input_files::MissingFiles;
use k3s_server_base::env::small_file;
use k3s_server_base::run_dir;
use k3s_server_k3s::K3sPaths;
use k3s_server_k3s::credentials::read_below;
use k3s_server_k3s::node_sync::volumes::LocalVolume;
use k3s_server_k3s::repair::runtime_state::{DamagedState, StateDirectories};
use k3s_server_k3s::service::registries::{FaultyRegistries, RegistriesFile};
use k3s_server_settings::config::Config;

const REQUEST: &str = "probe.json";
const RESULTS: &str = "/run/k3s-server-probe/results.json";

/// The age at which results no longer count.
const RESULTS_AGE_MAX: Duration = Duration::from_mins(1);

/// The directories that the probe checks.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ProbeRequest {
    pub(super) datastore: PathBuf,
    pub(super) k3s: StateDirectories,
    /// The directory in which local-path creates volumes.
    pub(super) storage: PathBuf,
    pub(super) volumes: Vec<VolumeDirectories>,
}

/// The local volumes of a board that are in one directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeDirectories {
    /// The directory of the first volume.
    pub(super) path: PathBuf,
    /// The claim and the size of the first volume.
    pub(super) name: String,
    pub(super) count: usize,
}

impl VolumeDirectories {
    /// Returns the volumes of a Node. Those that a provisioner has created side by side share a
    /// file system and an entry, so the cost of the probe does not grow with their number.
    pub fn of_node(volumes: &[LocalVolume], node: &str) -> Vec<Self> {
        let mut entries = BTreeMap::new();

        for volume in volumes.iter().filter(|volume| volume.node == node) {
            let path = Path::new(&volume.path);
            let is_provisioned =
                path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"pvc-"));
            let group = if is_provisioned { path.parent().unwrap_or(path) } else { path };

            let entry = entries.entry(group).or_insert_with(|| Self {
                path: path.to_owned(),
                name: volume.to_string(),
                count: 0,
            });
            entry.count += 1;
        }

        entries.into_values().collect()
    }
}

/// Names the directories of this board to the probe. Does nothing without systemd.
pub fn request(config: &Config, volumes: Vec<VolumeDirectories>) {
    let Some(path) = run_dir::own().map(|own| own.join(REQUEST)) else { return };
    let storage = match config.text("default-local-storage-path") {
        "" => config.data_dir.join("storage"),
        configured => configured.into(),
    };
    let k3s = StateDirectories::of(config);
    let request = ProbeRequest { datastore: config.db_dir.clone(), k3s, storage, volumes };
    let bytes = serde_json::to_vec(&request).unwrap_or_default();
    if let Err(error) = small_file::publish(&path, &bytes, 0o600) {
        tracing::debug!(%error, "cannot write {}", path.display());
    }
}

impl ProbeRequest {
    pub(super) fn read() -> io::Result<Self> {
        let own: Self =
            serde_json::from_slice(&read_below(Path::new(run_dir::DAEMON), &[REQUEST])?)?;
        let k3s = own.k3s.clone().with_settings_of_k3s(&K3sPaths::default());
        let is_default = own.storage == own.k3s.data_dir.join("storage");
        let storage = if is_default { k3s.data_dir.join("storage") } else { own.storage };
        Ok(Self { k3s, storage, ..own })
    }
}

/// A file system, and the data that the board keeps on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileSystemUse {
    /// The mount point.
    pub point: PathBuf,
    pub has_datastore: bool,
    /// The checked directories on it. A report has only the first one.
    pub directories: Vec<PathBuf>,
    /// The claim and the size of the first volume on it.
    pub first_volume: Option<String>,
    pub volume_count: usize,
}

/// A file system with little free space. It has no figures, because each change is a new report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LowFileSystem {
    #[serde(flatten)]
    pub file_system: FileSystemUse,
    /// Whether no space or no inode is left.
    pub is_full: bool,
}

/// The reason why a file system cannot be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WriteFault {
    ReadOnly,
    NotMounted,
    NotResponding,
    /// Any other error, or a reason that a later release reports.
    #[serde(other)]
    Failing,
}

/// A file system that cannot be written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnwritableFileSystem {
    pub file_system: FileSystemUse,
    pub fault: WriteFault,
}

/// The problems that the probe has found on a board.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProbeResults {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub low_file_systems: Vec<LowFileSystem>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unwritable_file_systems: Vec<UnwritableFileSystem>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damaged_state: Option<DamagedState>,
    /// The missing input files, or `None` if the check hangs or the probe does not run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing_files: Option<MissingFiles>,
    /// The path units that had failed at the last check.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failed_units: Vec<String>,
    /// Whether the probe has published no recent results.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_probe: bool,
    /// The last change of a package, in seconds since 1970, if the board runs the image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_updated_at: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registries: Option<RegistriesFile>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub faulty_registries: Option<FaultyRegistries>,
    /// The first configuration file that has lost its settings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_config: Option<PathBuf>,
}

/// Returns the time since the boot, which all processes share and which a time server does not
/// step.
fn uptime() -> Duration {
    nix::sys::sysinfo::sysinfo().map(|system| system.uptime()).unwrap_or_default()
}

impl ProbeResults {
    pub(super) fn publish(&self) -> io::Result<()> {
        small_file::publish_json(Path::new(RESULTS), Some(&(uptime(), self)), 0o644)
    }

    /// Returns the current results of this host.
    pub fn read() -> Self {
        let bytes = fs::read(RESULTS).unwrap_or_default();
        match serde_json::from_slice::<(Duration, Self)>(&bytes) {
            Ok((at, results)) if uptime() < at + RESULTS_AGE_MAX => results,
            Ok(_) | Err(_) => Self { lacks_probe: true, ..Self::default() },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn provisioned_volumes_of_one_directory_share_an_entry() {
        let volume = |(node, path): (&str, &str)| {
            let [node, claim, name, size, path] = [node, "a/b", "c", "1Gi", path].map(Into::into);
            LocalVolume { node, claim, name, size, path }
        };
        let volumes = [
            ("a", "/s/pvc-1"),
            ("a", "/s/pvc-2"),
            ("b", "/s/pvc-3"),
            ("a", "/mnt/x"),
            ("a", "/mnt/y"),
        ];
        let entries = VolumeDirectories::of_node(&volumes.map(volume), "a");
        let entries: Vec<_> =
            entries.iter().map(|it| (it.path.to_str().unwrap(), it.count)).collect();
        assert_eq!(entries, [("/mnt/x", 1), ("/mnt/y", 1), ("/s/pvc-1", 2)]);
    }
}
