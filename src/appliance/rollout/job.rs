//! What one board is asked to do, and what it says of itself. Other releases read all of it, so a
//! new field needs a default.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::action::{Action, NodeName};
use crate::boards::K3sState;

/// What root is asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobTask {
    /// The action of a step.
    Act(Action),
    /// Reboot, and wait until K3s is ready.
    Reboot,
    /// Cordon this node and move its pods.
    Drain(NodeName),
    /// Take the cordon of a drain back.
    Uncordon(NodeName),
}

impl JobTask {
    /// Whether it is a drain or an uncordon, which does not disturb the server that runs it.
    pub const fn runs_on_any_server(&self) -> bool {
        matches!(self, Self::Drain(_) | Self::Uncordon(_))
    }
}

impl fmt::Display for JobTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Act(action) => action.fmt(f),
            Self::Reboot => Action::Reboot.fmt(f),
            Self::Drain(node) => write!(f, "drains {node}"),
            Self::Uncordon(node) => write!(f, "uncordons {node}"),
        }
    }
}

/// A task for one board. Another attempt has another id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// By which its outcome is known.
    pub id: u64,
    /// The board's name.
    pub board: String,
    /// What it does.
    pub task: JobTask,
}

/// A job as the daemon hands it to root. Not to be printed: it may hold the token.
#[derive(Clone, Serialize, Deserialize)]
pub struct JobOrder {
    /// The job's.
    pub id: u64,
    /// What to do.
    pub task: JobTask,
    /// For a worker: the password of the cluster's token.
    #[serde(default)]
    pub token: Option<String>,
    /// For a drain: the rollout's.
    #[serde(default)]
    pub ignores_budgets: bool,
}

impl JobOrder {
    /// With nothing but its task.
    pub const fn new(id: u64, task: JobTask) -> Self {
        Self { id, task, token: None, ignores_budgets: false }
    }
}

impl From<&Job> for JobOrder {
    fn from(job: &Job) -> Self {
        Self::new(job.id, job.task.clone())
    }
}

/// How a job has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobOutcome {
    /// Well.
    Done,
    /// Well, and it takes effect with a reboot.
    NeedsReboot,
    /// Not well, and why.
    Failed(String),
}

/// How far a board's last job is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobState {
    /// The job's.
    pub id: u64,
    /// What it does now, to follow its name.
    pub doing: String,
    /// `None` until it has ended.
    pub outcome: Option<JobOutcome>,
}

/// What only root can read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RootFacts {
    /// The board's Node, if it runs pods.
    pub node: Option<NodeName>,
    /// When the first of K3s' certificates ends, in seconds since 1970.
    pub certificates_end: Option<i64>,
    /// The same for K3s' CAs, which no restart renews.
    pub authority_end: Option<i64>,
    /// The packages whose updates apt has kept back in the last upgrade.
    pub kept_back: Vec<String>,
}

/// What root tells the daemon.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RootState {
    /// As of its last look.
    pub facts: RootFacts,
    /// Its last job.
    pub job: Option<JobState>,
}

/// What a board says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BoardState {
    /// Why its datastore is not to be counted on, to follow its name.
    pub trouble: Option<String>,
    /// Root's unit has not run in this boot, as on a host without the package.
    pub lacks_root: bool,
    /// Units of the package and files under `/run` that are gone.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
    /// What its K3s does.
    pub k3s: K3sState,
    /// From root.
    pub facts: RootFacts,
    /// Its last job.
    pub job: Option<JobState>,
    /// By its own clock and configuration, K3s' certificates are to be renewed.
    pub wants_renewal: bool,
    /// It shuts down.
    pub goes_down: bool,
}

impl BoardState {
    /// The job that it is at.
    pub fn working(&self) -> Option<&JobState> {
        self.job.as_ref().filter(|job| job.outcome.is_none())
    }

    /// Whether root has got this job, and may have ended it.
    pub fn has_begun(&self, id: u64) -> bool {
        self.job.as_ref().is_some_and(|job| job.id == id)
    }

    /// Why it can take no job now.
    pub fn hindrance(&self) -> Option<&str> {
        let root = self.lacks_root.then_some("has not run k3s-server-turn.service");
        self.working().map(|job| job.doing.as_str()).or(self.trouble.as_deref()).or(root)
    }

    /// Why the cluster cannot spare another board now.
    pub fn unwell(&self) -> Option<&str> {
        let is_missed = matches!(self.k3s, K3sState::Down | K3sState::Starting);
        self.hindrance().or(is_missed.then_some("has a K3s that is not ready"))
    }
}
