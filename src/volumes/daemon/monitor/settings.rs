//! The part of a server's configuration that the monitor needs. The daemon passes it on, because
//! the files may have been edited since its start.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::model::secrets::StoreFacts;
use k3s_server_settings::config::{Config, S3Texts};

#[derive(Clone, Serialize, Deserialize)]
pub struct MonitorSettings {
    pub(super) cluster_id: String,
    pub(super) db_dir: PathBuf,
    pub(super) data_dir: PathBuf,
    /// The value of `default-local-storage-path`.
    pub(super) storage_path: String,
    pub(super) facts: StoreFacts,
    /// The keys and values for S3, which include secrets.
    s3: Vec<(String, String)>,
}

impl MonitorSettings {
    pub fn new(config: &Config, cluster_id: String) -> Self {
        let s3 = config.backups.s3.pairs().map(|(key, text)| (key.into(), text.into()));
        Self {
            cluster_id,
            db_dir: config.db_dir.clone(),
            data_dir: config.data_dir.clone(),
            storage_path: config.text("default-local-storage-path").to_owned(),
            facts: StoreFacts::of(config),
            s3: s3.collect(),
        }
    }

    pub(super) fn s3(&self) -> S3Texts {
        S3Texts::given(self.s3.iter().cloned())
    }
}
