//! The jobs that a rollout gives to a node, and the state that a node reports. Other releases read
//! all of these types, so a new field needs a default.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::action::{NodeName, RolloutAction};
use super::check::PodCheckState;
use super::encryption_keys::EncryptionKeys;
use super::settings::{BoardSettings, SettingsChange};
use super::window::WindowState;
use crate::boards::K3sState;
use crate::boards::faults::WorkerFaults;
use crate::boards::probe::ProbeResults;
use k3s_server_k3s::pod_memory::report::MemoryReport;
use k3s_server_k3s::release::K3sVersion;

/// The work that the root unit is to perform.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobTask {
    /// Perform the action of a rollout step.
    Act(RolloutAction),
    /// Reboot, and wait until K3s is ready.
    Reboot,
    /// Cordon the node and evict its pods.
    Drain(NodeName),
    /// Uncordon a node that was drained.
    Uncordon(NodeName),
}

impl JobTask {
    /// Returns whether this is a drain or an uncordon, which does not disrupt the server that runs
    /// it.
    pub const fn runs_on_any_server(&self) -> bool {
        matches!(self, Self::Drain(_) | Self::Uncordon(_))
    }
}

impl fmt::Display for JobTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Act(action) => action.fmt(f),
            Self::Reboot => RolloutAction::Reboot.fmt(f),
            Self::Drain(node) => write!(f, "is draining {node}"),
            Self::Uncordon(node) => write!(f, "is uncordoning {node}"),
        }
    }
}

/// A task assigned to one node. A retry gets a new id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutJob {
    /// The id under which the job's outcome is reported.
    pub id: u64,
    /// The name of the node that runs the job.
    pub board: String,
    pub task: JobTask,
}

/// A job in the form in which the daemon passes it to the root unit. Never log it: it may contain
/// the token.
#[derive(Clone, Serialize, Deserialize)]
pub struct JobOrder {
    /// The job's id.
    pub id: u64,
    pub task: JobTask,
    /// The password of the cluster's token, if the job runs on a worker and needs it.
    #[serde(default)]
    pub token: Option<String>,
    /// The settings that the job writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<SettingsChange>,
    /// Whether a drain may ignore PodDisruptionBudgets.
    #[serde(default)]
    pub ignores_budgets: bool,
    /// The longest `drain-timeout` that a server reports, in seconds.
    #[serde(default)]
    pub drain_seconds: Option<u64>,
    /// The Nodes that have the change of this job's step already.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub changed_nodes: BTreeSet<String>,
}

impl JobOrder {
    /// Creates an order without a token that respects disruption budgets.
    pub const fn new(id: u64, task: JobTask) -> Self {
        Self {
            id,
            task,
            token: None,
            settings: None,
            ignores_budgets: false,
            drain_seconds: None,
            changed_nodes: BTreeSet::new(),
        }
    }
}

impl From<&RolloutJob> for JobOrder {
    fn from(job: &RolloutJob) -> Self {
        Self::new(job.id, job.task.clone())
    }
}

/// The result of a finished job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobOutcome {
    /// The job succeeded.
    Done,
    /// The job succeeded, but takes effect only after a reboot.
    NeedsReboot,
    /// The job failed for the given reason.
    Failed(String),
}

/// The progress of a node's latest job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobState {
    /// The job's id.
    pub id: u64,
    /// The current activity, as a phrase that follows the node's name.
    #[serde(rename = "doing")]
    pub activity: String,
    /// The result, or `None` while the job is running.
    pub outcome: Option<JobOutcome>,
}

/// The details of an action that has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobFailure {
    /// The job's id.
    pub job: u64,
    pub action: RolloutAction,
    /// Whether the action may have changed the board, even if it was undone afterwards.
    pub has_changed: bool,
}

/// Information about a node that only root can read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RootFacts {
    /// The name of the host's Kubernetes Node, if it runs pods.
    pub node: Option<NodeName>,
    /// The version of the K3s binary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub k3s: Option<K3sVersion>,
    /// The newer patch release of K3s from which the operator has gone back on this board.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub withdrawn_k3s: Option<K3sVersion>,
    /// The latest start of the validity of a K3s certificate, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificates_start: Option<i64>,
    /// The latest start of the validity of a K3s CA certificate, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authority_start: Option<i64>,
    /// The hash with which a token pins the CA of a server's K3s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authority_hash: Option<String>,
    /// The earliest expiry of a K3s certificate that a restart renews, in Unix seconds.
    pub certificates_end: Option<i64>,
    /// The earliest expiry of a K3s CA certificate, in Unix seconds.
    pub authority_end: Option<i64>,
    /// The names of the keys with which a server's K3s encrypts Secrets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption_keys: Option<EncryptionKeys>,
    /// The number of the board's release of Debian, or `None` on another system.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub debian: Option<u8>,
    /// The packages whose updates apt kept back during the last upgrade.
    pub kept_back: Vec<String>,
    /// The URLs of the apt repositories that the last upgrade had to leave out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failing_repositories: Vec<String>,
    /// The time at which apt's updates were last installed, in Unix seconds of the node's clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub updated: Option<i64>,
    /// The failure of the latest finished job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<JobFailure>,
    /// The id of the latest finished job, if that job has provably changed nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unchanged_job: Option<u64>,
    /// The node's `drain-timeout` in seconds, if it is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain_seconds: Option<u64>,
    /// The id of the current boot. A request to power off is valid only for the boot that it names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub boot: Option<String>,
    /// The latest check that a new pod starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_check: Option<PodCheckState>,
}

impl RootFacts {
    /// Returns whether the operator has gone back from this release of K3s on this board.
    pub fn has_withdrawn(&self, release: K3sVersion) -> bool {
        crate::k3s_history::excludes(self.withdrawn_k3s, release)
    }

    /// Returns the reason why the latest test pod has not started, if it has not.
    pub fn pod_failure(&self) -> Option<&str> {
        self.pod_check.as_ref()?.failure.as_deref()
    }
}

/// The state that the root unit publishes to the daemon.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RootState {
    /// The facts as of their last refresh.
    pub facts: RootFacts,
    /// The latest job.
    pub job: Option<JobState>,
}

/// The state that a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BoardState {
    /// The reason why the node's datastore is not healthy, as a phrase that follows the node's
    /// name.
    #[serde(rename = "trouble")]
    pub datastore_problem: Option<String>,
    /// Whether the root unit has not run since boot, as on a host without the package.
    pub lacks_root: bool,
    /// The package's units and files under `/run` that are missing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
    /// The settings in K3s' own configuration that contradict k3s-server's.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<String>,
    /// The changed settings that are fully in effect only after a reboot.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reboot_keys: Vec<String>,
    #[serde(flatten)]
    pub probe: ProbeResults,
    /// The faults of a worker's hardware and system. A server reports its own as conditions.
    #[serde(skip_serializing_if = "WorkerFaults::is_empty")]
    pub faults: WorkerFaults,
    /// The state of the memory reserve, and the pods that were killed for lack of memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<MemoryReport>,
    /// The shared settings, or `None` if the root unit has not run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settings: Option<BoardSettings>,
    pub k3s: K3sState,
    /// The facts from the root unit.
    pub facts: RootFacts,
    /// The latest job.
    pub job: Option<JobState>,
    /// Whether that job has been running for longer than any job should.
    pub is_job_hung: bool,
    /// The state of the node's `auto-upgrade` window, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<WindowState>,
    /// Whether K3s' certificates need renewal, according to the node's own clock and configuration.
    pub wants_renewal: bool,
    /// Whether the host is shutting down.
    #[serde(rename = "goes_down")]
    pub is_shutting_down: bool,
    /// The MAC address of the board's router, by which boards at other sites are recognized.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub router: Option<String>,
}

impl BoardState {
    /// Returns the job that is currently running.
    pub fn working(&self) -> Option<&JobState> {
        self.job.as_ref().filter(|job| job.outcome.is_none())
    }

    /// Returns whether a job is running that is expected to end.
    pub fn is_making_progress(&self) -> bool {
        self.working().is_some() && !self.is_job_hung
    }

    /// Returns whether K3s is installed, but does not serve.
    pub const fn has_broken_k3s(&self) -> bool {
        matches!(self.k3s, K3sState::Down | K3sState::Starting)
    }

    /// Returns whether the root unit has received the job `id`. The job may have finished.
    pub fn has_begun(&self, id: u64) -> bool {
        self.job.as_ref().is_some_and(|job| job.id == id)
    }

    /// Returns the reason why this node cannot accept a job now.
    pub fn busy_reason(&self) -> Option<&str> {
        let root = self.lacks_root.then_some("has not run k3s-server-turn.service");
        self.working()
            .map(|job| job.activity.as_str())
            .or(self.datastore_problem.as_deref())
            .or(root)
    }

    /// Returns the reason why this node is unhealthy, in which case no other node may be taken
    /// down.
    pub fn unhealthy_reason(&self) -> Option<&str> {
        self.busy_reason().or(self.has_broken_k3s().then_some("has a K3s that is not ready"))
    }
}
