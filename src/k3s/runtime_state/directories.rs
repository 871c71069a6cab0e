//! The locations of the state of containerd and of the kubelet.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use k3s_server_settings::config::Config;

/// The log that K3s writes in containerd's directory.
pub(super) const CONTAINERD_LOG: &str = "containerd.log";

/// The directories in which K3s keeps the state of a board.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StateDirectories {
    pub data_dir: PathBuf,
    pub kubelet: PathBuf,
}

pub(super) fn of_containerd(data_dir: &Path) -> PathBuf {
    data_dir.join("agent/containerd")
}

impl StateDirectories {
    pub fn of(config: &Config) -> Self {
        let arguments = config.texts("kubelet-arg");
        let root = arguments
            .iter()
            .rev()
            .find_map(|it| it.trim_start_matches('-').strip_prefix("root-dir="));
        Self {
            data_dir: config.data_dir.clone(),
            kubelet: root.unwrap_or("/var/lib/kubelet").into(),
        }
    }

    pub fn containerd(&self) -> PathBuf {
        of_containerd(&self.data_dir)
    }
}
