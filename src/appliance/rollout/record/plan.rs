//! The plan that an operator requests, and the two records in the datastore: the rollout's progress
//! and the registered workers.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::action::{ActionKind, NodeName, RolloutAction};
use super::check::OmittedTest;
use super::job::RolloutJob;
use super::settled::SettledChanges;
use super::upgrade::Upgrade;
use crate::boards::record::ClusterRecord;
use k3s_server_k3s::release::K3sVersion;

/// The name of the rollouts that the window of `auto-upgrade` starts.
pub const AUTO_UPGRADE: &str = "auto-upgrade";

/// The name of the rollouts that give a board what it has missed.
pub const CATCH_UP: &str = "catch-up";

/// The party that has started a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A command, or an edit of every server's file.
    Operator,
    /// The window of `auto-upgrade`.
    Window,
    /// The leader, for a board that has missed a change.
    CatchUp,
    /// The leader, for certificates that are due.
    Renewal,
}

/// The party on whose decision the next step of a rollout runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Driver {
    /// The operator has started or resumed the rollout, and it has not stopped since.
    Operator,
    /// The cluster retries by itself what the operator has asked for.
    RetryOfCommand,
    /// The cluster has started the rollout by itself.
    Cluster,
}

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

    /// Creates a plan that installs each upgrade on all boards.
    pub fn of_upgrades(name: &str, upgrades: Vec<Upgrade>) -> Self {
        let pass =
            |upgrade| RolloutPass { action: RolloutAction::Upgrade(upgrade), on: PassScope::All };
        Self::of(name, upgrades.into_iter().map(pass).collect())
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RolloutState {
    /// The rollout starts steps as soon as it is safe.
    #[default]
    Running,
    /// The current step is finished, but no further step starts.
    Paused,
    /// The rollout failed for the given reason. Its [`StopCause`] decides how it continues.
    Stopped(String),
    /// The rollout was cancelled for the given reason, and cannot be resumed.
    Cancelled(String),
    /// Every step has succeeded, except those that were skipped.
    Done,
}

/// The progress of the current step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepStage {
    /// The step has not started.
    #[default]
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
/// `leader::conversion` implements its [`ClusterRecord`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// A random id.
    pub id: u64,
    /// The name of the plan. Released records have no other field for the [`Origin`], so
    /// [`Self::origin`] and [`Self::is_same_request_as`] read it. No other decision may.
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
    /// The steps that were taken out of `steps`, because their boards were absent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<PlannedStep>,
    /// The cause of the latest stop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_cause: Option<StopCause>,
    /// The step that is being retried, until it has succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry: Option<Retry>,
    /// Whether the operator has resumed the rollout since its last stop, so that it needs no
    /// window.
    #[serde(default)]
    pub is_resumed: bool,
    #[serde(default)]
    pub backlog: Backlog,
    #[serde(default)]
    pub settled: SettledChanges,
    /// The boards whose steps have ended although no new pod was seen starting, with the reasons.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unchecked_pods: BTreeMap<String, String>,
    /// The other tests that the steps have left out, by board.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub omitted_tests: BTreeMap<String, BTreeSet<OmittedTest>>,
    /// The add-ons and other parts that failed before a step, and so were not checked.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub already_failing: BTreeSet<String>,
    /// The state of the boards when the operator asked for a reboot or a release of K3s.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub at_request: BTreeMap<String, BoardAtRequest>,
    /// The drains that have failed after they evicted a pod, by board.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failed_drains: BTreeMap<String, FailedDrain>,
    /// The steps in which an automatic upgrade has changed its first board.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub first_changes: Vec<PlannedStep>,
}

/// The facts by which a rollout notices that the operator has since acted on a board by hand.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoardAtRequest {
    pub boot: Option<String>,
    pub k3s: Option<K3sVersion>,
}

/// A drain that would evict the same apps again at each retry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedDrain {
    pub why: String,
    pub retry: DrainRetry,
}

/// The time at which the cluster repeats a [`FailedDrain`] by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DrainRetry {
    /// The open window has had its attempt.
    AfterThisWindow,
    WhenWindowOpens,
    /// The cluster has no window.
    Never,
}

/// The automatic drains of the open window.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WindowDrains {
    /// The id of the rollout that has drained each board.
    pub boards: BTreeMap<String, u64>,
}

/// The kind of event that has stopped a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StopCause {
    /// The step could not be carried out, and has harmed no board. It is retried automatically.
    Obstacle,
    /// A board has failed, hung or fallen silent after the step may have changed it.
    BoardFailed,
    /// A server has left the cluster.
    ServerLeft,
}

/// A step that has met an obstacle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retry {
    pub step: PlannedStep,
    /// The reason of the latest stop.
    pub why: String,
    /// The number of automatic retries so far.
    pub count: u32,
}

/// The state that each rollout inherits from its predecessor. It is part of the same record, so
/// that both change in one write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backlog {
    /// The mark of today's form. A stored rollout without it is converted when it is read.
    pub is_maintained: bool,
    /// The unfinished rollouts that have yielded to others, oldest first. Their backlogs are empty.
    pub deferred: Vec<Rollout>,
    /// The steps after which the board has not yet stayed healthy for long enough.
    pub watched: Vec<WatchedStep>,
    /// The upgrades that single boards lack, oldest first.
    pub missed: Vec<MissedUpgrade>,
    /// The previous rollout if it has ended, for a command that is still following it.
    pub previous: Option<Box<Rollout>>,
    pub window_drains: WindowDrains,
    /// Whether a single server has waited long enough for its workers, which are all silent.
    pub are_workers_absent: bool,
    /// The [`Rollout::history`] in which the watched steps of a backup were last discarded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored_in: Option<u32>,
}

/// A step that may have harmed its board.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedStep {
    pub step: PlannedStep,
    /// The id of the rollout, if it is known.
    pub rollout: Option<u64>,
    /// The id of the step's latest job, if it is known.
    pub job: Option<u64>,
    pub result: StepResult,
    /// Whether this is the first board that an automatic upgrade has changed, for which the others
    /// wait.
    #[serde(default)]
    pub is_first: bool,
    /// The last job that the board has reported since, by which its card is recognized.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job_on_card: Option<u64>,
}

impl WatchedStep {
    /// Creates an entry whose rollout and job are unknown.
    pub(crate) const fn new(step: PlannedStep, result: StepResult) -> Self {
        Self { step, rollout: None, job: None, result, is_first: false, job_on_card: None }
    }
}

/// What is known about the effect of a step on its board.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepResult {
    Started,
    /// The step has succeeded, or its rollout has ended while the board was silent. In both cases,
    /// only the board's health can still show a harm.
    Succeeded,
    Failed,
    /// The board was removed or got a new card, so it can no longer show that the step is harmless.
    BoardLost,
}

/// An upgrade that other boards have, and that this board lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissedUpgrade {
    pub board: String,
    pub upgrade: Upgrade,
    pub cause: MissCause,
    /// Whether only `auto-upgrade` has asked for the upgrade, so that it ends with that setting.
    #[serde(default)]
    pub is_of_window: bool,
}

/// The reason why a board lacks an upgrade, which decides how it gets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MissCause {
    /// The board catches up when it is back.
    Absent,
    /// The next window upgrades the board.
    WindowClosed,
    /// Only the operator starts the upgrade again.
    Cancelled,
    /// A later upgrade has deleted the uploaded files, so the operator has to provide them again.
    FilesDeleted,
}

impl PlannedStep {
    /// Returns whether the step may need a drain and a reboot.
    pub(crate) fn may_drain(&self) -> bool {
        self.action == RolloutAction::Reboot || self.action.upgrade().is_some_and(Upgrade::uses_apt)
    }

    /// Returns whether both steps change the same thing on the same board.
    pub(crate) fn has_target_of(&self, other: &Self) -> bool {
        self.board == other.board && self.action.kind() == other.action.kind()
    }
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

    pub const fn is_stopped(&self) -> bool {
        matches!(self.state, RolloutState::Stopped(_))
    }

    /// Returns whether the rollout has stopped although no board has failed.
    pub(crate) fn has_met_obstacle(&self) -> bool {
        self.is_stopped() && self.stop_cause == Some(StopCause::Obstacle)
    }

    /// Returns whether the rollout has stopped, and will be retried without the operator.
    pub fn awaits_retry(&self) -> bool {
        let mut drains = self.remaining().iter().map(|step| self.failed_drains.get(&step.board));
        self.has_met_obstacle()
            && drains.any(|drain| drain.is_none_or(|it| it.retry != DrainRetry::Never))
    }

    pub fn origin(&self) -> Origin {
        match self.name.as_str() {
            AUTO_UPGRADE => Origin::Window,
            CATCH_UP => Origin::CatchUp,
            _ if self.has_step(ActionKind::Certificates) => Origin::Renewal,
            _ => Origin::Operator,
        }
    }

    /// Returns whether the same command, or the same automatic task, has started both rollouts.
    pub(crate) fn is_same_request_as(&self, other: &Self) -> bool {
        self.name == other.name
    }

    /// Returns whether the cluster has started this rollout by itself.
    pub fn is_automatic(&self) -> bool {
        self.origin() != Origin::Operator
    }

    pub(crate) fn driver(&self) -> Driver {
        if self.is_resumed {
            Driver::Operator
        } else if self.is_automatic() {
            Driver::Cluster
        } else if self.stop_cause.is_some() {
            Driver::RetryOfCommand
        } else {
            Driver::Operator
        }
    }

    /// Returns whether the current step is an upgrade that no command has asked for.
    pub(crate) fn is_automatic_upgrade(&self) -> bool {
        match self.driver() {
            Driver::Cluster => self.step().is_some_and(|step| step.action.upgrade().is_some()),
            Driver::Operator | Driver::RetryOfCommand => false,
        }
    }

    pub(crate) fn has_step(&self, kind: ActionKind) -> bool {
        self.steps.iter().any(|step| step.action.kind() == kind)
    }

    /// Returns the steps that have not finished.
    pub fn remaining(&self) -> &[PlannedStep] {
        self.steps.get(self.done..).unwrap_or_default()
    }

    /// Returns this rollout unless it has ended, and then the deferred ones, newest first.
    pub fn unfinished(&self) -> impl Iterator<Item = &Self> {
        let all = std::iter::once(self).chain(self.backlog.deferred.iter().rev());
        all.filter(|rollout| !rollout.has_ended())
    }

    /// Returns the names of the boards whose steps were skipped.
    pub fn skipped_boards(&self) -> Vec<&str> {
        let mut names: Vec<&str> = self.skipped.iter().map(|step| step.board.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Returns whether a job belongs to this rollout, which numbers its jobs upwards from its id.
    pub const fn has_issued(&self, job: u64) -> bool {
        job.wrapping_sub(self.id) <= self.last_job.wrapping_sub(self.id)
    }

    /// Returns the step that is in progress or comes next.
    pub fn step(&self) -> Option<&PlannedStep> {
        self.steps.get(self.done)
    }

    /// Returns the boards that have the change of the current step, including that step's board.
    pub fn changed_boards(&self) -> Vec<&str> {
        let Some(current) = self.step() else { return Vec::new() };
        let same = self.steps[..=self.done].iter().filter(|step| step.action == current.action);
        let mut boards: Vec<_> = same.map(|step| step.board.as_str()).collect();

        // A catch-up has steps only for the boards that lack what the servers have.
        if self.origin() == Origin::CatchUp {
            let planned = || self.steps.iter().chain(&self.skipped).map(|step| &step.board);
            let servers = self.servers.iter().filter(|name| planned().all(|it| it != *name));
            boards.extend(servers.map(String::as_str));
        }
        boards
    }

    /// Returns the name of the node whose step is in progress, and which is therefore expected to
    /// be unavailable. Returns `None` once the rollout has stopped.
    pub fn current_node(&self) -> Option<&str> {
        let step = self.step().filter(|_| self.is_active() && self.stage != StepStage::Waiting)?;
        Some(&step.board)
    }

    /// Returns the sentences that say what the steps have not checked.
    pub fn unchecked_notes(&self) -> Vec<String> {
        let mut boards_by_reason = BTreeMap::<_, Vec<&str>>::new();
        for (board, reason) in &self.unchecked_pods {
            boards_by_reason.entry(reason).or_default().push(board);
        }

        let mut notes = Vec::new();
        for (reason, boards) in boards_by_reason {
            let boards = boards.join(", ");
            notes.push(format!("It was not checked that a new pod starts on {boards}: {reason}."));
        }

        let mut boards_by_test = BTreeMap::<_, Vec<&str>>::new();
        for (board, tests) in &self.omitted_tests {
            for test in tests {
                boards_by_test.entry(&test.phrase).or_default().push(board);
            }
        }
        for (phrase, boards) in boards_by_test {
            notes.push(format!("Not checked on {}: {phrase}.", boards.join(", ")));
        }

        for part in &self.already_failing {
            notes.push(format!("Not checked, because it already failed before a step: {part}."));
        }
        notes
    }

    pub(crate) fn is_upgrade(&self) -> bool {
        self.steps.iter().any(|step| step.action.upgrade().is_some())
    }

    /// Returns whether a step has left out a test that its board does not run later.
    pub(crate) fn has_omitted_checks(&self) -> bool {
        !self.unchecked_pods.is_empty()
            || !self.already_failing.is_empty()
            || self.omitted_tests.values().flatten().any(|test| !test.is_postponed)
    }

    /// Returns a one-line summary of the progress.
    pub fn summary(&self) -> String {
        let mut progress = format!("{}: {} of {} done", self.name, self.done, self.steps.len());
        if !self.skipped.is_empty() {
            progress = format!("{progress}, without {}", self.skipped_boards().join(" and "));
        }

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
    /// The workers that `token rotate --without` has left out, each with the id of the token with
    /// which it may not register again.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub excluded: BTreeMap<String, String>,
    /// The Node that each worker was last seen to have, by worker name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<String, WorkerNode>,
}

/// What the cluster remembers of a worker's Node while the worker is off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerNode {
    pub name: String,
    /// The version of its kubelet.
    pub k3s: Option<K3sVersion>,
}

impl ClusterRecord for RegisteredWorkers {
    const NAME: &'static str = "workers";
}
