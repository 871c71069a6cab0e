//! The locations of the state of containerd and of the kubelet.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::service::effective::EffectiveConfig;
use crate::{BoardRole, K3sPaths};
use k3s_server_base::isolation::k3s_location;
use k3s_server_settings::config::{Config, keys};

/// The log that K3s writes in containerd's directory.
pub(super) const CONTAINERD_LOG: &str = "containerd.log";

/// The directories in which K3s keeps the state of a board.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StateDirectories {
    pub data_dir: PathBuf,
    pub kubelet: PathBuf,
    /// The file to which K3s logs instead of the journal.
    pub log: Option<PathBuf>,
    #[serde(default)]
    pub is_worker: bool,
}

fn kubelet_root(arguments: &[String]) -> Option<PathBuf> {
    let mut last_first = arguments.iter().rev().map(|it| it.trim_start_matches('-'));
    last_first.find_map(|it| it.strip_prefix("root-dir=")).map(PathBuf::from)
}

pub(super) fn of_containerd(data_dir: &Path) -> PathBuf {
    data_dir.join("agent/containerd")
}

impl StateDirectories {
    pub fn of(config: &Config) -> Self {
        let arguments: Vec<_> =
            config.texts("kubelet-arg").iter().map(ToString::to_string).collect();
        Self {
            data_dir: config.data_dir.clone(),
            kubelet: kubelet_root(&arguments).unwrap_or_else(|| "/var/lib/kubelet".into()),
            log: Some(config.text("log")).filter(|it| !it.is_empty()).map(PathBuf::from),
            is_worker: config.boolean("agent"),
        }
    }

    /// Adds what K3s' unit and its own files set, which only root can read.
    #[must_use]
    pub fn with_settings_of_k3s(self, paths: &K3sPaths) -> Self {
        let k3s = EffectiveConfig::of_role(paths, BoardRole::worker_if(self.is_worker));
        let counts =
            k3s.is_argument("data-dir") || self.data_dir == k3s_location(keys::DEFAULT_DATA_DIR);
        Self {
            data_dir: k3s.data_dir().filter(|_| counts).unwrap_or(self.data_dir),
            kubelet: kubelet_root(&k3s.values("kubelet-arg")).unwrap_or(self.kubelet),
            log: k3s.values("log").pop().map(PathBuf::from).or(self.log),
            ..self
        }
    }

    pub fn containerd(&self) -> PathBuf {
        of_containerd(&self.data_dir)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generated_config::settings::tests::config;
    use crate::service::effective::tests::Board;

    #[test]
    fn directories_that_only_the_file_of_k3s_names_are_found() {
        let board = Board::new(&[]);
        let paths = K3sPaths { k3s_file: board.path("k3s.yaml"), ..board.paths() };
        board.put("k3s.yaml", "data-dir: /a\nkubelet-arg: [root-dir=/b]\nlog: /c\n");
        let found = StateDirectories::of(&config("", &[])).with_settings_of_k3s(&paths);
        assert_eq!(
            [found.data_dir, found.kubelet, found.log.unwrap()],
            ["/a", "/b", "/c"].map(PathBuf::from)
        );
    }
}
