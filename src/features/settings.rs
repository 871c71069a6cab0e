//! The first message from the daemon to its feature process.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use k3s_server_appliance::feature_client::Leadership;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::pki::ClientPaths;
use k3s_server_undelete::records::recorder::WriteLimit;
use k3s_server_volumes::daemon::monitor::MonitorSettings;

/// What the tasks need of the daemon's configuration. It has secrets, so it is no argument.
#[derive(Serialize, Deserialize)]
pub(crate) struct FeatureSettings {
    pub(crate) debug: bool,
    pub(crate) endpoints: Vec<String>,
    /// The paths of the CA certificate, the client certificate and its key.
    pub(crate) tls_files: [PathBuf; 3],
    pub(crate) leadership: Leadership,
    /// The time for which the previous processes have not worked.
    pub(crate) stopped_for: Duration,
    pub(crate) quota_bytes: Option<u64>,
    pub(crate) write_limit: WriteLimit,
    pub(crate) monitor: MonitorSettings,
}

impl FeatureSettings {
    pub(super) fn target(&self) -> ClientTarget {
        let [authority, certificate, key] = self.tls_files.clone();
        let files = ClientPaths { authority, certificate, key };
        ClientTarget { endpoints: self.endpoints.clone(), files }
    }
}
