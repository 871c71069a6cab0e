//! Starts root's volume agent on the boards that have a backup or a restore to do.
//!
//! The package `k3s-server-volumes` decides which boards these are. A server reads its own report,
//! and a worker gets the result in the response to its next report.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::server_report::ReportSection;
use k3s_server_base::env::small_file;
use k3s_server_base::run_dir;
use k3s_server_k3s::credentials::read_below;

/// The file in the daemon's runtime directory for which `k3s-server-volume-agent.path` waits.
const FILE: &str = "volume-jobs";

/// The section that a server reports once volume backups have been turned on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeJobs {
    /// The servers and workers that have a job.
    pub boards: BTreeSet<String>,
    /// A claim that is being restored or moved. Rollouts wait for that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored_claim: Option<String>,
    /// Whether this server has usable settings for S3.
    pub has_s3: bool,
    /// The bucket and the folder of those settings.
    pub bucket: Option<String>,
}

impl ReportSection for VolumeJobs {
    const NAME: &'static str = "volume-jobs";
}

/// The credentials with which the agent requests this board's jobs from the servers.
#[derive(Clone, Serialize, Deserialize)]
pub struct AgentRequest {
    /// The name of this board.
    pub board: String,
    /// The key of this board.
    pub key: String,
    /// The hash of the cluster's CA certificate.
    pub authority: String,
    /// The peer URLs of the servers.
    pub servers: Vec<String>,
}

impl AgentRequest {
    /// Starts the agent. Does nothing in a daemon that systemd has not started.
    pub fn submit(&self) -> io::Result<()> {
        let Some(own) = run_dir::own() else { return Ok(()) };
        small_file::publish_json(&own.join(FILE), Some(self), 0o600)
    }

    /// Reads and removes the request in the daemon's runtime directory.
    pub fn take(directory: &Path) -> io::Result<Self> {
        let bytes = read_below(directory, &[FILE]);
        small_file::withdraw(&directory.join(FILE))?;
        Ok(serde_json::from_slice(&bytes?)?)
    }
}
