//! What an operator asks for, and the records of the datastore: how far it is, and which workers
//! take part.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::action::{Action, NodeName};
use super::job::Job;
use crate::boards::record::ClusterRecord;

/// What to roll out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolloutPlan {
    /// For people: the command that has asked for it.
    pub name: String,
    /// One after the other.
    pub passes: Vec<Pass>,
    /// The owner has said that no disruption budget holds a reboot up.
    pub ignores_budgets: bool,
}

impl RolloutPlan {
    /// With a single pass.
    pub fn one(name: &str, action: Action, on: Scope) -> Self {
        Self::of(name, vec![Pass { action, on }])
    }

    /// With these.
    pub fn of(name: &str, passes: Vec<Pass>) -> Self {
        Self { name: name.to_owned(), passes, ignores_budgets: false }
    }
}

/// One action on some boards: servers before workers, and the leader as the last server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pass {
    /// What.
    pub action: Action,
    /// Where.
    pub on: Scope,
}

/// The boards of a pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Servers and workers.
    All,
    /// Servers.
    Servers,
    /// Workers.
    Workers,
    /// A server that is well, and the same one in every pass.
    OneServer,
    /// By name.
    Boards(Vec<String>),
}

/// One turn.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedStep {
    /// Whose.
    pub board: String,
    /// For what.
    pub action: Action,
}

/// Whether a rollout goes on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RolloutState {
    /// It does.
    Running,
    /// To the end of the turn that has begun.
    Paused,
    /// Not before an operator resumes it, for this reason.
    Stopped(String),
    /// Never, for this reason.
    Cancelled(String),
    /// Every step has ended well.
    Done,
}

/// How far the current step is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepStage {
    /// Its board has not got the turn.
    Waiting,
    /// The board has its action as a job.
    Acting,
    /// Its pods are to move.
    Draining,
    /// It has the job to reboot.
    Rebooting,
    /// It has done its part, and is to be well again.
    Returning,
}

/// The record. It stays when the rollout is over, until the next one begins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// A random number.
    pub id: u64,
    /// The plan's.
    pub name: String,
    /// Stands for the restores and resets that the data had gone through when this was written.
    pub history: u32,
    /// Whether it goes on.
    pub state: RolloutState,
    /// The servers that it counts on. One that is no longer a member stops it once.
    #[serde(default)]
    pub servers: Vec<String>,
    /// All turns.
    pub steps: Vec<PlannedStep>,
    /// How many of them have ended.
    pub done: usize,
    /// Of the next one.
    pub stage: StepStage,
    /// What its board has to do now.
    pub job: Option<Job>,
    /// What a server has to do for a node.
    pub errand: Option<Job>,
    /// The node that an errand may have cordoned.
    pub cordoned: Option<NodeName>,
    /// The id of the last job or errand.
    pub last_job: u64,
    /// The plan's, or that of a resume.
    #[serde(default)]
    pub ignores_budgets: bool,
}

impl ClusterRecord for Rollout {
    const NAME: &'static str = "rollout";
}

impl Rollout {
    /// Whether a turn that has begun is taken to its end.
    pub const fn goes_on(&self) -> bool {
        matches!(self.state, RolloutState::Running | RolloutState::Paused)
    }

    /// Whether no board will get a turn any more, so that another rollout may take its place.
    pub const fn has_ended(&self) -> bool {
        matches!(self.state, RolloutState::Done | RolloutState::Cancelled(_))
    }

    /// Whether no node is left to uncordon either.
    pub const fn is_over(&self) -> bool {
        self.has_ended() && self.cordoned.is_none()
    }

    /// The step that is under way, or next.
    pub fn step(&self) -> Option<&PlannedStep> {
        self.steps.get(self.done)
    }

    /// The board that is expected to be away. None once the rollout has stopped.
    pub fn turn(&self) -> Option<&str> {
        let step = self.step().filter(|_| self.goes_on() && self.stage != StepStage::Waiting)?;
        Some(&step.board)
    }

    /// In one line.
    pub fn summary(&self) -> String {
        let progress = format!("{}: {} of {} done", self.name, self.done, self.steps.len());
        match (&self.state, self.turn()) {
            (RolloutState::Stopped(why), _) => format!("{progress}, stopped: {why}"),
            (RolloutState::Cancelled(why), _) => format!("{progress}, cancelled {why}"),
            (RolloutState::Paused, Some(board)) => {
                format!("{progress}, pauses after the turn of {board}")
            }
            (RolloutState::Paused, None) => format!("{progress}, paused"),
            (_, Some(board)) => format!("{progress}, {board} has its turn"),
            (RolloutState::Running | RolloutState::Done, None) => progress,
        }
    }
}

/// The workers that have proved the token. A cluster without any has no such record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workers {
    /// By name, the SHA-256 of the key with which each one reports.
    pub keys: BTreeMap<String, String>,
}

impl ClusterRecord for Workers {
    const NAME: &'static str = "workers";
}
