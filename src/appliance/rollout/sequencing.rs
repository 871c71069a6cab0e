//! Decides how a rollout starts and advances, and when a node may start its job. It does no I/O,
//! and takes the time as an argument.

use std::time::{Duration, Instant};

use super::action::RolloutAction;
use super::error::{LEFT_THE_CLUSTER, RolloutError};
use super::job::{JobOutcome, JobTask, RolloutJob};
use super::plan::{PassScope, PlannedStep, Rollout, RolloutPlan, RolloutState, StepStage};
use super::view::{RolloutBoard, RolloutView};
use crate::boards::K3sState;
use k3s_server_base::mutants::{Mutant, is_planted};

/// The multiple of the step timeout that is allowed to a node that is reachable and working. apt
/// can take an hour on a slow card.
const WORK_FACTOR: u32 = 12;

/// The step timeout divided by this is the delay after which a delegated job is retried or given to
/// another server.
const DELEGATED_RETRY_DIVISOR: u32 = 10;

/// Checks that a rollout may start now, and returns the current [`Rollout::history`].
pub fn check_can_start(before: Option<&Rollout>, view: &RolloutView) -> Result<u32, RolloutError> {
    if let Some(before) = before.filter(|before| !before.has_ended()) {
        return Err(RolloutError::Busy(before.summary()));
    }
    if let Some(older) = view.boards.iter().find(|board| board.is_older) {
        return Err(RolloutError::Older(older.name.clone()));
    }
    view.history.ok_or(RolloutError::Starting)
}

/// Builds the initial record for `plan`. `id` must be a random number.
pub fn begin(
    before: Option<&Rollout>,
    view: &RolloutView,
    plan: &RolloutPlan,
    id: u64,
) -> Result<Rollout, RolloutError> {
    let history = check_can_start(before, view)?;
    let mut boards: Vec<&RolloutBoard> = view.boards.iter().collect();
    // Unhealthy nodes go first, because they block every step but their own. The leader goes last,
    // so that leadership moves only once.
    boards.sort_by_key(|board| (board.is_worker, board.unhealthy_reason().is_none(), board.leads));
    let servers = || boards.iter().filter(|board| !board.is_worker);
    let one =
        servers().min_by_key(|board| board.unhealthy_reason().is_some()).map(|board| &board.name);
    let mut steps = Vec::new();
    for pass in &plan.passes {
        if let PassScope::Boards(names) = &pass.on
            && let Some(name) = names.iter().find(|name| view.board(name).is_none())
        {
            let known: Vec<&str> = view.boards.iter().map(|board| board.name.as_str()).collect();
            let (name, known) = (name.clone(), known.join(", "));
            return Err(RolloutError::Unknown { kind: "board", name, known });
        }
        let chosen = boards.iter().filter(|board| match &pass.on {
            PassScope::All => true,
            PassScope::Servers => !board.is_worker,
            PassScope::Workers => board.is_worker,
            PassScope::OneServer => Some(&board.name) == one,
            PassScope::Boards(names) => names.contains(&board.name),
        });
        let step = |board: &RolloutBoard| PlannedStep {
            board: board.name.clone(),
            action: pass.action.clone(),
        };
        steps.extend(chosen.copied().map(step));
    }
    Ok(Rollout {
        id,
        name: plan.name.clone(),
        history,
        state: if steps.is_empty() { RolloutState::Done } else { RolloutState::Running },
        servers: servers().map(|board| board.name.clone()).collect(),
        steps,
        done: 0,
        stage: StepStage::Waiting,
        job: None,
        // Inherit a pending uncordon, which may be waiting for a K3s that only this rollout can
        // repair.
        delegated_job: before.and_then(|before| before.delegated_job.clone()),
        cordoned: before.and_then(|before| before.cordoned.clone()),
        last_job: id,
        ignores_budgets: plan.ignores_budgets,
    })
}

/// An operator's request concerning the current rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperatorRequest {
    /// Start no further step for now.
    Pause,
    /// Continue, and retry a step that failed.
    Resume,
    /// Resume, and ignore PodDisruptionBudgets from now on.
    ResumePastBudgets,
    /// Start no further step. A running drain is aborted, but any other running job is not
    /// interrupted.
    Cancel,
}

/// Returns the rollout after the operator's request to pause, resume or cancel it.
pub fn apply_request(
    rollout: Option<&Rollout>,
    request: OperatorRequest,
) -> Result<Rollout, RolloutError> {
    let mut next = rollout.filter(|one| !one.has_ended()).ok_or(RolloutError::Idle)?.clone();
    match request {
        OperatorRequest::Pause if next.is_active() => next.state = RolloutState::Paused,
        // The rollout has already stopped; keep the reason.
        OperatorRequest::Pause => {}
        OperatorRequest::Resume => next.state = RolloutState::Running,
        OperatorRequest::ResumePastBudgets => {
            (next.state, next.ignores_budgets) = (RolloutState::Running, true);
            // Restart a drain that is waiting for a disruption budget.
            next.delegated_job
                .take_if(|delegated_job| matches!(delegated_job.task, JobTask::Drain(_)));
        }
        OperatorRequest::Cancel => cancel(&mut next, "by the operator"),
    }
    Ok(next)
}

pub(super) fn cancel(rollout: &mut Rollout, why: &str) {
    (rollout.state, rollout.job) = (RolloutState::Cancelled(why.to_owned()), None);
}

/// Returns the delegated job, unless it is a drain that the rollout no longer needs.
///
/// Such a drain is still delivered to its server, which aborts it immediately. The reported outcome
/// proves that the server will not cordon the node later.
pub fn wanted_delegated_job(rollout: &Rollout) -> Option<&RolloutJob> {
    let drains = rollout.is_active() && rollout.stage == StepStage::Draining;
    rollout
        .delegated_job
        .as_ref()
        .filter(|delegated_job| drains || !matches!(delegated_job.task, JobTask::Drain(_)))
}

/// Returns the job, delegated or not, that the node `name` may start now.
pub fn due<'r>(rollout: &'r Rollout, view: &RolloutView, name: &str) -> Option<&'r RolloutJob> {
    let own = view.state(name).filter(|own| own.busy_reason().is_none())?;
    let is_new = |job: &&RolloutJob| job.board == name && !own.has_begun(job.id);
    let job = rollout.job.as_ref().filter(is_new).filter(|job| {
        let knows_job = |board: &RolloutBoard| board.is_worker || board.known_job == Some(job.id);
        let is_safe =
            view.step_blocker(rollout, name).is_none() && view.boards.iter().all(knows_job);
        rollout.is_active() && (is_safe || is_planted(Mutant::TurnUnchecked))
    });
    rollout
        .delegated_job
        .as_ref()
        .filter(is_new)
        .or(job)
        .filter(|_| view.history == Some(rollout.history))
}

/// Describes what a running or paused rollout is currently doing or waiting for.
pub fn describe_activity(rollout: &Rollout, view: &RolloutView) -> Option<String> {
    let board = &rollout.step().filter(|_| rollout.is_active())?.board;
    if let Some(delegated_job) = &rollout.delegated_job {
        let working = view.state(&delegated_job.board).and_then(|state| state.working());
        let activity =
            working.map_or_else(|| delegated_job.task.to_string(), |job| job.activity.clone());
        return Some(format!("{} {activity}", delegated_job.board));
    }
    if let Some(working) = view.state(board).and_then(|state| state.working()) {
        return Some(format!("{board} {}", working.activity));
    }
    let why = match rollout.stage {
        StepStage::Returning => view.board(board)?.unhealthy_reason(),
        StepStage::Waiting if rollout.state == RolloutState::Paused => None,
        StepStage::Waiting | StepStage::Acting | StepStage::Draining | StepStage::Rebooting => {
            view.step_blocker(rollout, board)
        }
    };
    why.map(|why| format!("waiting, because {why}"))
}

/// Returns whether the node has been assigned its job but has not started it, because that is not
/// safe yet.
fn is_held_back(rollout: &Rollout, view: &RolloutView) -> bool {
    let is_new =
        |job: &RolloutJob| view.state(&job.board).is_some_and(|own| !own.has_begun(job.id));
    rollout.job.as_ref().is_some_and(is_new)
}

/// Returns the problem that will stop the rollout if it lasts for the step timeout.
fn delay_reason(rollout: &Rollout, view: &RolloutView) -> Option<String> {
    let board = view.board(rollout.current_node()?)?;
    match rollout.stage {
        StepStage::Acting | StepStage::Rebooting if board.state.is_none() => {
            board.unhealthy_reason()
        }
        // The node stays drained during this wait, so the wait must be bounded.
        StepStage::Rebooting if is_held_back(rollout, view) => {
            view.unhealthy_reason(Some(&board.name))
        }
        StepStage::Returning => board.unhealthy_reason(),
        StepStage::Draining if board.state.is_none() => board.unhealthy_reason(),
        StepStage::Draining if rollout.delegated_job.is_none() => {
            view.unhealthy_reason(Some(&board.name))
        }
        StepStage::Waiting | StepStage::Acting | StepStage::Draining | StepStage::Rebooting => None,
    }
}

/// The times for which the leader has been waiting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WaitTimes {
    /// The time since the record last changed.
    pub unchanged: Duration,
    /// The time for which the current step has been delayed by an unreachable or unhealthy node.
    pub late: Duration,
}

/// A timer that measures [`WaitTimes`]. A new leader starts at zero, which can only lengthen a
/// timeout.
#[derive(Debug, Default)]
pub struct Stopwatch {
    changed: Option<(i64, Instant)>,
    late_since: Option<Instant>,
}

impl Stopwatch {
    /// Returns the wait times at `now`, given the record and its revision.
    pub fn read(
        &mut self,
        rollout: &Rollout,
        revision: i64,
        view: &RolloutView,
        now: Instant,
    ) -> WaitTimes {
        let is_same = self.changed.is_some_and(|(known, _)| known == revision);
        if !is_same || (rollout.delegated_job.is_none() && is_held_back(rollout, view)) {
            self.changed = Some((revision, now));
        }
        let since = self.late_since.filter(|_| is_same).unwrap_or(now);
        self.late_since = delay_reason(rollout, view).map(|_| since);
        let passed = |since: Option<Instant>| now.saturating_duration_since(since.unwrap_or(now));
        WaitTimes {
            unchanged: passed(self.changed.map(|(_, at)| at)),
            late: passed(self.late_since),
        }
    }
}

/// Returns the next version of the record that the leader should write, if it changes.
pub fn step(
    rollout: &Rollout,
    view: &RolloutView,
    waited: WaitTimes,
    step_timeout: Duration,
) -> Option<Rollout> {
    let history = view.history.filter(|_| !rollout.is_over())?;
    let mut next = rollout.clone();
    if history != next.history {
        // The record predates a restore or reset: the nodes have moved on, and may already have
        // used its next job ids.
        (next.history, next.delegated_job) = (history, None);
        next.last_job = next.last_job.wrapping_add(u64::from(history) << 32);
        cancel(&mut next, "by a restore or a reset");
    }
    follow_delegated_job(&mut next, view, waited, step_timeout);
    follow_job(&mut next, view);
    stop_if_server_left(&mut next, view);
    if next == *rollout {
        stop_if_overdue(&mut next, view, waited, step_timeout);
    }
    if next.is_active() {
        advance(&mut next, view);
    }
    uncordon(&mut next, view);
    (next != *rollout).then_some(next)
}

fn new_job(rollout: &mut Rollout, board: &str, task: JobTask) -> Option<RolloutJob> {
    rollout.last_job = rollout.last_job.wrapping_add(1);
    Some(RolloutJob { id: rollout.last_job, board: board.to_owned(), task })
}

fn stop(rollout: &mut Rollout, why: String) {
    if rollout.is_active() {
        rollout.state = RolloutState::Stopped(why);
    }
}

/// Stops the rollout if a server has left the cluster. A server with a damaged card leaves
/// automatically, and the remaining members would look like a complete cluster.
fn stop_if_server_left(rollout: &mut Rollout, view: &RolloutView) {
    while let Some(at) = rollout.servers.iter().position(|name| view.board(name).is_none()) {
        let name = rollout.servers.remove(at);
        stop(rollout, format!("{name} {LEFT_THE_CLUSTER}"));
    }
}

fn follow_delegated_job(
    rollout: &mut Rollout,
    view: &RolloutView,
    waited: WaitTimes,
    step_timeout: Duration,
) {
    let Some(delegated_job) = rollout.delegated_job.clone() else { return };
    let may_retry = step_timeout / DELEGATED_RETRY_DIVISOR <= waited.unchanged;
    let has_ended = match view.outcome(&delegated_job) {
        Some(_) if wanted_delegated_job(rollout).is_none() => true,
        Some(JobOutcome::Failed(why)) => {
            let was_active = rollout.is_active();
            stop(
                rollout,
                format!("the job \"{} {}\" failed: {why}", delegated_job.board, delegated_job.task),
            );
            was_active || may_retry
        }
        Some(JobOutcome::Done | JobOutcome::NeedsReboot) => {
            if matches!(delegated_job.task, JobTask::Uncordon(_)) {
                rollout.cordoned = None;
            } else if rollout.is_active() && rollout.stage == StepStage::Draining {
                order_reboot(rollout);
            }
            true
        }
        None => match view.state(&delegated_job.board) {
            Some(state) if state.has_begun(delegated_job.id) => {
                let drain = Duration::from_secs(view.drain_seconds().unwrap_or_default());
                (step_timeout * WORK_FACTOR).max(drain.saturating_add(step_timeout))
                    <= waited.unchanged
            }
            Some(_) => step_timeout <= waited.unchanged,
            None => may_retry,
        },
    };
    if has_ended {
        rollout.delegated_job = None;
    }
}

fn order_reboot(rollout: &mut Rollout) {
    let Some(PlannedStep { board, .. }) = rollout.step().cloned() else { return };
    (rollout.stage, rollout.job) =
        (StepStage::Rebooting, new_job(rollout, &board, JobTask::Reboot));
}

/// Applies the outcome of the node's job. This also runs for a stopped rollout, because the node
/// may come back late.
fn follow_job(rollout: &mut Rollout, view: &RolloutView) {
    let Some(job) = rollout.job.clone() else { return };
    rollout.stage = match view.outcome(&job) {
        None => return,
        Some(JobOutcome::Done) => StepStage::Returning,
        Some(JobOutcome::NeedsReboot) => StepStage::Draining,
        Some(JobOutcome::Failed(why)) => {
            rollout.state = RolloutState::Stopped(format!("{}: {why}", job.board));
            // Do not repeat a failed reboot after the operator has repaired the node.
            if job.task == JobTask::Reboot { StepStage::Returning } else { StepStage::Waiting }
        }
    };
    rollout.job = None;
}

fn stop_if_overdue(
    rollout: &mut Rollout,
    view: &RolloutView,
    waited: WaitTimes,
    step_timeout: Duration,
) {
    let overdue = |why: &str, after: Duration| match after.as_secs() {
        seconds @ ..120 => format!("{why} (timed out after {seconds} s)"),
        seconds => format!("{why} (timed out after {} minutes)", seconds / 60),
    };
    if let Some(why) = delay_reason(rollout, view).filter(|_| step_timeout <= waited.late) {
        if is_planted(Mutant::TurnExpires) {
            return end_step(rollout);
        }
        if is_held_back(rollout, view) {
            // Stopping uncordons the node, so it has to be drained again.
            (rollout.stage, rollout.job) = (StepStage::Draining, None);
        }
        stop(rollout, overdue(&why, step_timeout));
    } else if let Some(job) = &rollout.job
        && step_timeout * WORK_FACTOR <= waited.unchanged
    {
        let why = overdue(&format!("{} {}", job.board, job.task), step_timeout * WORK_FACTOR);
        stop(rollout, why);
    }
}

fn end_step(rollout: &mut Rollout) {
    (rollout.done, rollout.stage, rollout.job) = (rollout.done + 1, StepStage::Waiting, None);
    if rollout.step().is_none() {
        rollout.state = RolloutState::Done;
    }
}

/// Skips the step of a node that has been removed. If the step acts on the whole cluster, another
/// server takes it over.
fn skip_removed_node(rollout: &mut Rollout, view: &RolloutView) {
    let substitute = view.boards.iter().find(|board| !board.is_worker);
    match (&mut rollout.steps[rollout.done], substitute) {
        (PlannedStep { board, action: RolloutAction::SecretsEncrypt(_) }, Some(substitute)) => {
            board.clone_from(&substitute.name);
            (rollout.stage, rollout.job) = (StepStage::Waiting, None);
        }
        _ => end_step(rollout),
    }
}

/// Chooses a server with a ready K3s to run a delegated job, preferring one that is not the subject
/// of the current step.
fn choose_delegate<'v>(rollout: &Rollout, view: &'v RolloutView) -> Option<&'v str> {
    let is_able = |board: &&RolloutBoard| {
        let is_ready = board.state.as_ref().is_some_and(|state| state.k3s == K3sState::Ready);
        !board.is_worker && is_ready && board.unhealthy_reason().is_none()
    };
    let is_current =
        |board: &&RolloutBoard| rollout.step().is_some_and(|step| step.board == board.name);
    view.boards.iter().filter(is_able).min_by_key(is_current).map(|board| board.name.as_str())
}

fn advance(rollout: &mut Rollout, view: &RolloutView) {
    let Some(PlannedStep { board: name, action }) = rollout.step().cloned() else { return };
    if rollout.delegated_job.is_some() {
        return;
    }
    let Some(board) = view.board(&name) else { return skip_removed_node(rollout, view) };
    let is_safe = view.step_blocker(rollout, &name).is_none();
    let runner = choose_delegate(rollout, view);
    let is_clear = rollout.cordoned.is_none() || runner.is_none();
    match rollout.stage {
        StepStage::Waiting if is_safe && is_clear && rollout.state == RolloutState::Running => {
            if action == RolloutAction::Reboot {
                rollout.stage = StepStage::Draining;
            } else {
                rollout.stage = StepStage::Acting;
                rollout.job = new_job(rollout, &name, JobTask::Act(action));
            }
        }
        StepStage::Draining if is_safe && is_clear => {
            let node = board.state.as_ref().and_then(|state| state.facts.node.clone());
            match node.zip(runner) {
                Some((node, server)) => {
                    rollout.delegated_job = new_job(rollout, server, JobTask::Drain(node.clone()));
                    rollout.cordoned = Some(node);
                }
                None => order_reboot(rollout),
            }
        }
        StepStage::Returning if is_clear && board.unhealthy_reason().is_none() => end_step(rollout),
        StepStage::Waiting
        | StepStage::Acting
        | StepStage::Draining
        | StepStage::Rebooting
        | StepStage::Returning => {}
    }
}

fn uncordon(rollout: &mut Rollout, view: &RolloutView) {
    let is_kept = match rollout.is_active() {
        true => rollout.stage == StepStage::Rebooting,
        false => is_planted(Mutant::CordonLeft),
    };
    if let Some(node) =
        rollout.cordoned.clone().filter(|_| !is_kept && rollout.delegated_job.is_none())
        && let Some(server) = choose_delegate(rollout, view)
    {
        rollout.delegated_job = new_job(rollout, server, JobTask::Uncordon(node));
    }
}

#[cfg(test)]
#[path = "sequencing_tests.rs"]
mod tests;
