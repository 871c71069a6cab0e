//! The plan that an operator requests, and the two records in the datastore: the rollout's progress
//! and the registered workers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::action::{NodeName, RolloutAction};
use super::error::REFUSED_BY_BUDGET;
use super::job::RolloutJob;
use crate::boards::record::ClusterRecord;

/// The description of a rollout before it starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolloutPlan {
    /// The display name, usually the command that requested the rollout.
    pub name: String,
    /// The passes, which run in order.
    pub passes: Vec<RolloutPass>,
    /// Whether the operator allowed drains to ignore PodDisruptionBudgets.
    pub ignores_budgets: bool,
}

impl RolloutPlan {
    /// Creates a plan with a single pass.
    pub fn one(name: &str, action: RolloutAction, on: PassScope) -> Self {
        Self::of(name, vec![RolloutPass { action, on }])
    }

    /// Creates a plan from several passes.
    pub fn of(name: &str, passes: Vec<RolloutPass>) -> Self {
        Self { name: name.to_owned(), passes, ignores_budgets: false }
    }
}

/// One action applied to a set of nodes. Servers go before workers, and the leader is the last
/// server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolloutPass {
    pub action: RolloutAction,
    /// The nodes to apply the action to.
    pub on: PassScope,
}

/// The set of nodes that a pass applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PassScope {
    /// All servers and workers.
    All,
    Servers,
    Workers,
    /// One healthy server, which is the same in every pass.
    OneServer,
    /// The nodes with these names.
    Boards(Vec<String>),
}

/// One action on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedStep {
    /// The node's name.
    pub board: String,
    pub action: RolloutAction,
}

/// The overall state of a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RolloutState {
    /// The rollout starts steps as soon as it is safe.
    Running,
    /// The current step is finished, but no further step starts.
    Paused,
    /// The rollout failed for the given reason, and continues only if the operator resumes it.
    Stopped(String),
    /// The rollout was cancelled for the given reason, and cannot be resumed.
    Cancelled(String),
    /// Every step succeeded.
    Done,
}

/// The progress of the current step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepStage {
    /// The step has not started.
    Waiting,
    /// The node has been given the step's action as a job.
    Acting,
    /// The node's pods are being evicted.
    Draining,
    /// The node has been given the job to reboot.
    Rebooting,
    /// The node has finished its job, and the rollout is waiting for it to become healthy.
    Returning,
}

/// The stored record of a rollout. It remains after the rollout ends, until the next one starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// A random id.
    pub id: u64,
    /// The name of the plan.
    pub name: String,
    /// A checksum that identifies the cluster and its last restore or reset at the time of writing.
    pub history: u32,
    pub state: RolloutState,
    /// The servers that the rollout relies on. If one leaves the cluster, the rollout stops once.
    #[serde(default)]
    pub servers: Vec<String>,
    pub steps: Vec<PlannedStep>,
    /// The number of finished steps.
    pub done: usize,
    /// The progress of the first unfinished step.
    pub stage: StepStage,
    /// The job that the current step's node has to run now.
    pub job: Option<RolloutJob>,
    /// The drain or uncordon that a server has to run on behalf of a node.
    #[serde(rename = "errand")]
    pub delegated_job: Option<RolloutJob>,
    /// The node that a delegated job may have cordoned.
    pub cordoned: Option<NodeName>,
    /// The id of the latest job, delegated or not.
    pub last_job: u64,
    /// Whether drains ignore PodDisruptionBudgets, as set by the plan or by a resume.
    #[serde(default)]
    pub ignores_budgets: bool,
}

impl ClusterRecord for Rollout {
    const NAME: &'static str = "rollout";
}

impl Rollout {
    /// Returns whether the rollout is running or paused. In both states, a step in progress is
    /// completed.
    pub const fn is_active(&self) -> bool {
        matches!(self.state, RolloutState::Running | RolloutState::Paused)
    }

    /// Returns whether no further step will start, so that another rollout may replace this one.
    pub const fn has_ended(&self) -> bool {
        matches!(self.state, RolloutState::Done | RolloutState::Cancelled(_))
    }

    /// Returns whether the rollout has ended and no node is left to uncordon.
    pub const fn is_over(&self) -> bool {
        self.has_ended() && self.cordoned.is_none()
    }

    /// Returns whether the rollout has stopped because a disruption budget blocked a drain. No
    /// board has failed in that case, so it is safe to try again.
    pub fn is_stopped_by_budget(&self) -> bool {
        matches!(&self.state, RolloutState::Stopped(why) if why.contains(REFUSED_BY_BUDGET))
    }

    /// Returns whether the rollout is unfinished and rewrites the boards' files, which are then
    /// expected to differ.
    pub fn is_reconfiguring(&self) -> bool {
        use RolloutAction::{ApplyFlags, ApplySettings, ApplyToken};
        !self.has_ended()
            && self
                .steps
                .iter()
                .any(|it| matches!(it.action, ApplyFlags | ApplySettings | ApplyToken))
    }

    /// Returns the step that is in progress or comes next.
    pub fn step(&self) -> Option<&PlannedStep> {
        self.steps.get(self.done)
    }

    /// Returns the name of the node whose step is in progress, and which is therefore expected to
    /// be unavailable. Returns `None` once the rollout has stopped.
    pub fn current_node(&self) -> Option<&str> {
        let step = self.step().filter(|_| self.is_active() && self.stage != StepStage::Waiting)?;
        Some(&step.board)
    }

    /// Returns a one-line summary of the progress.
    pub fn summary(&self) -> String {
        let progress = format!("{}: {} of {} done", self.name, self.done, self.steps.len());
        match (&self.state, self.current_node()) {
            (RolloutState::Stopped(why), _) => format!("{progress}, stopped: {why}"),
            (RolloutState::Cancelled(why), _) => format!("{progress}, cancelled {why}"),
            (RolloutState::Paused, Some(board)) => {
                format!("{progress}, pausing after {board}")
            }
            (RolloutState::Paused, None) => format!("{progress}, paused"),
            (_, Some(board)) => format!("{progress}, working on {board}"),
            (RolloutState::Running | RolloutState::Done, None) => progress,
        }
    }
}

/// The record of the workers that have authenticated with the token. A cluster without workers has
/// no such record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisteredWorkers {
    /// The SHA-256 of the key with which each worker reports, by worker name.
    pub keys: BTreeMap<String, String>,
    /// The id of each worker's replaced node password, once the previous Secret is deleted.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub password_ids: BTreeMap<String, u64>,
}

impl ClusterRecord for RegisteredWorkers {
    const NAME: &'static str = "workers";
}
