//! Looks for the input files of this board's settings, and for those of a file that is about to be
//! applied. The daemon cannot do that, because its sandbox hides paths that K3s can read.
//!
//! `config apply` stores a [`FileQuery`] as a record. Each server passes it to its probe and to its
//! workers, and each board's report returns the response.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::k3s_settings::K3sSettings;
use crate::boards::record::ClusterRecord;
use k3s_server_base::env::small_file;
use k3s_server_base::run_dir;
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::credentials::read_below;
use k3s_server_k3s::service::in_force;
use k3s_server_settings::config::input_files::InputFile;
use k3s_server_settings::config::{self, ConfigPaths, ConfigSources, EnvVariables, HostFacts};

const QUERY: &str = "file-query.json";

/// The number of missing files in a report, whose size is limited.
const REPORTED_MAX: usize = 4;

/// The request that all boards look for these files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileQuery {
    pub id: u64,
    pub files: Vec<InputFile>,
}

impl ClusterRecord for FileQuery {
    const NAME: &'static str = "file-query";
}

impl FileQuery {
    /// Passes a query to this board's probe, or withdraws it. Does nothing without systemd.
    pub fn publish(query: Option<&Self>) {
        let Some(directory) = run_dir::own() else { return };
        if let Err(error) = small_file::publish_json(&directory.join(QUERY), query, 0o600) {
            tracing::debug!(%error, "cannot write {QUERY}");
        }
    }

    /// Returns the query that this daemon has published.
    pub fn published() -> Option<Self> {
        small_file::read_json(&run_dir::own()?.join(QUERY))
    }

    fn read_as_root() -> Option<Self> {
        serde_json::from_slice(&read_below(Path::new(run_dir::DAEMON), &[QUERY]).ok()?).ok()
    }
}

/// The input files that a board lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MissingFiles {
    /// The missing files of the board's current settings.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub configured: Vec<InputFile>,
    /// The latest query, with only those of its files that are missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queried: Option<FileQuery>,
}

impl MissingFiles {
    pub(super) fn find(settings: &K3sSettings) -> Self {
        let ours = config::written(&installed_files());
        let k3s = settings.of_role(BoardRole::worker_if(in_force::is_worker(&ours)));
        let mut configured = in_force::missing_files(&ours, k3s);
        configured.truncate(REPORTED_MAX);

        let mut queried = FileQuery::read_as_root();
        if let Some(query) = &mut queried {
            query.files.retain(InputFile::is_missing);
        }

        Self { configured, queried }
    }
}

/// Returns the first of this board's configuration files that has lost its settings.
pub(super) fn find_lost_config() -> Option<PathBuf> {
    config::lost_files(&installed_files()).into_iter().next()
}

fn installed_files() -> ConfigSources {
    ConfigSources {
        command_line: Vec::new(),
        environment: EnvVariables::new(),
        host: HostFacts::default(),
        paths: ConfigPaths::default(),
    }
}
