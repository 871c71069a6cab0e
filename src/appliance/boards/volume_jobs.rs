//! Starts root's volume agent on the boards that have a backup or a restore to do.
//!
//! The package `k3s-server-volumes` decides which boards these are. A server reads its own report,
//! and a worker gets the result in the response to its next report. A worker whose agent reaches no
//! store says so in its reports, because the agent itself cannot.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::reports::ReportedBoard;
use super::server_report::ReportSection;
use k3s_server_base::env::small_file;
use k3s_server_base::run_dir;
use k3s_server_cluster::status::NODE_IP_FIX;
use k3s_server_k3s::credentials::read_below;

/// The file in the daemon's runtime directory for which `k3s-server-volume-agent.path` waits.
const FILE: &str = "volume-jobs";

/// The file in root's directory with the stores that the agent has tried in vain.
const UNREACHABLE_FILE: &str = "unreachable-stores";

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
    /// Whether the monitor that has published this section has stopped or failed since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_outdated: bool,
}

impl ReportSection for VolumeJobs {
    const NAME: &'static str = "volume-jobs";
}

impl VolumeJobs {
    /// Returns the sections of the responding servers. That of a stopped monitor may name a restore
    /// that has ended, so it counts only if no monitor runs.
    pub(crate) fn believed(servers: &[ReportedBoard]) -> Vec<Arc<Self>> {
        let responding = servers.iter().filter(|server| server.is_responding());
        let mut sections: Vec<Arc<Self>> =
            responding.filter_map(ReportedBoard::shared_section).collect();
        if sections.iter().any(|jobs| !jobs.is_outdated) {
            sections.retain(|jobs| !jobs.is_outdated);
        }
        sections
    }

    /// Returns whether a worker has a job. A worker stays with a server whose monitor has stopped,
    /// so the other servers' monitors then decide.
    pub(crate) fn is_due_on(servers: &[ReportedBoard], worker: &str) -> bool {
        let own = servers.iter().find(|server| server.is_own);
        match own.and_then(ReportedBoard::shared_section::<Self>) {
            Some(jobs) if !jobs.is_outdated => jobs.boards.contains(worker),
            Some(_) | None => {
                Self::believed(servers).iter().any(|jobs| jobs.boards.contains(worker))
            }
        }
    }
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

/// The addresses of the volume stores, while the agent of this board reaches none of them.
#[derive(Debug)]
pub struct UnreachableStores {
    /// Root's directory next to the daemon's.
    directory: PathBuf,
}

impl UnreachableStores {
    pub fn beside(daemon_directory: &Path) -> Self {
        let name = Path::new(run_dir::TURN).file_name().unwrap_or_default();
        Self { directory: daemon_directory.with_file_name(name) }
    }

    /// Records that the agent has reached none of these stores.
    pub fn publish(&self, stores: &[SocketAddr]) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        small_file::publish_json(&self.directory.join(UNREACHABLE_FILE), Some(&stores), 0o644)
    }

    /// Records that the agent has reached a store.
    pub fn withdraw(&self) -> io::Result<()> {
        small_file::withdraw(&self.directory.join(UNREACHABLE_FILE)).map(drop)
    }

    pub fn read(&self) -> Vec<SocketAddr> {
        small_file::read_json(&self.directory.join(UNREACHABLE_FILE)).unwrap_or_default()
    }
}

/// Returns the choices for a board that cannot connect to the volume store at this address.
pub fn unreachable_store_fix(store: SocketAddr) -> String {
    let port = store.port();
    let server = store.ip();
    format!(
        "if {server} has a firewall, open TCP port {port} in it: `ufw allow {port}/tcp`\n\
         or, if the board is in another network and has no route to {server}, {NODE_IP_FIX}\n\
         or else see `journalctl -u k3s-server-volume-store` on that server"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::boards::ReportRegistry;
    use k3s_server_base::testkit::ManualClock;
    use k3s_server_raft::{Member, Status};

    /// Returns the reports of this server and of one other.
    fn servers(own: &VolumeJobs, other: &VolumeJobs) -> [ReportedBoard; 2] {
        let report = |jobs| {
            let members = [Member::default()].into();
            let status = tokio::sync::watch::channel(Status { members, ..Status::default() }).1;
            let registry = ReportRegistry::new(status, Arc::new(ManualClock::new()), 1);
            registry.publish(jobs);
            registry.all()[0].clone()
        };
        [report(own), ReportedBoard { is_own: false, has_reported: true, ..report(other) }]
    }

    #[test]
    fn worker_of_a_server_whose_monitor_has_stopped_gets_its_job_from_another_server() {
        let due = VolumeJobs { boards: ["worker".to_owned()].into(), ..VolumeJobs::default() };
        let stopped = VolumeJobs { is_outdated: true, ..VolumeJobs::default() };

        assert!(VolumeJobs::is_due_on(&servers(&stopped, &due), "worker"));
        assert!(!VolumeJobs::is_due_on(&servers(&VolumeJobs::default(), &due), "worker"));
    }

    #[test]
    fn restore_that_a_stopped_monitor_names_counts_only_while_no_monitor_runs() {
        let restored_claim = Some("home/photos".to_owned());
        let stopped = VolumeJobs { restored_claim, is_outdated: true, ..VolumeJobs::default() };
        let names_restore = |other| {
            let believed = VolumeJobs::believed(&servers(&stopped, other));
            believed.iter().any(|jobs| jobs.restored_claim.is_some())
        };

        assert!(names_restore(&stopped));
        assert!(!names_restore(&VolumeJobs::default()));
    }
}
