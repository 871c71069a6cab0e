//! Decides how a rollout begins and goes on, and when a board may begin its job. No I/O; time is an
//! argument.

use std::time::{Duration, Instant};

use super::action::Action;
use super::error::RolloutError;
use super::job::{Job, JobOutcome, JobTask};
use super::plan::{PlannedStep, Rollout, RolloutPlan, RolloutState, Scope, StepStage};
use super::view::{RolloutBoard, RolloutView};
use crate::boards::K3sState;
use k3s_server_base::mutants::{Mutant, is_planted};

/// A board that answers and works may take this many times as long as one that is silent: apt on a
/// slow card needs an hour.
const WORK_FACTOR: u32 = 12;

/// An errand is tried again, or by another server, after this share of the patience.
const ERRAND_DIVISOR: u32 = 10;

/// Why a rollout may not begin now. Returns the data's history.
pub fn admits(before: Option<&Rollout>, view: &RolloutView) -> Result<u32, RolloutError> {
    if let Some(before) = before.filter(|before| !before.has_ended()) {
        return Err(RolloutError::Busy(before.summary()));
    }
    if let Some(older) = view.boards.iter().find(|board| board.is_older) {
        return Err(RolloutError::Older(older.name.clone()));
    }
    view.history.ok_or(RolloutError::Starting)
}

/// The record with which a plan begins. `id` is a random number.
pub fn begin(
    before: Option<&Rollout>,
    view: &RolloutView,
    plan: &RolloutPlan,
    id: u64,
) -> Result<Rollout, RolloutError> {
    let history = admits(before, view)?;
    let mut boards: Vec<&RolloutBoard> = view.boards.iter().collect();
    // A board that is not well holds up all turns but its own. With the leader last, leadership
    // has to move only once.
    boards.sort_by_key(|board| (board.is_worker, board.unwell().is_none(), board.leads));
    let servers = || boards.iter().filter(|board| !board.is_worker);
    let one = servers().min_by_key(|board| board.unwell().is_some()).map(|board| &board.name);
    let mut steps = Vec::new();
    for pass in &plan.passes {
        if let Scope::Boards(names) = &pass.on
            && let Some(name) = names.iter().find(|name| view.board(name).is_none())
        {
            let known: Vec<&str> = view.boards.iter().map(|board| board.name.as_str()).collect();
            let (name, known) = (name.clone(), known.join(", "));
            return Err(RolloutError::Unknown { kind: "board", name, known });
        }
        let chosen = boards.iter().filter(|board| match &pass.on {
            Scope::All => true,
            Scope::Servers => !board.is_worker,
            Scope::Workers => board.is_worker,
            Scope::OneServer => Some(&board.name) == one,
            Scope::Boards(names) => names.contains(&board.name),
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
        // A cordon may wait for a K3s that only this rollout can repair.
        errand: before.and_then(|before| before.errand.clone()),
        cordoned: before.and_then(|before| before.cordoned.clone()),
        last_job: id,
        ignores_budgets: plan.ignores_budgets,
    })
}

/// What an operator asks of a rollout that is under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperatorRequest {
    /// No further turn for now.
    Pause,
    /// Go on. A step that has failed is tried again.
    Resume,
    /// The same, and no disruption budget holds a reboot up any more.
    ResumePastBudgets,
    /// No further turn. A drain ends; another job that has begun is not interrupted.
    Cancel,
}

/// The record after that.
pub fn grant(rollout: Option<&Rollout>, wish: OperatorRequest) -> Result<Rollout, RolloutError> {
    let mut next = rollout.filter(|one| !one.has_ended()).ok_or(RolloutError::Idle)?.clone();
    match wish {
        OperatorRequest::Pause if next.goes_on() => next.state = RolloutState::Paused,
        // It has stopped already, and the reason stays.
        OperatorRequest::Pause => {}
        OperatorRequest::Resume => next.state = RolloutState::Running,
        OperatorRequest::ResumePastBudgets => {
            (next.state, next.ignores_budgets) = (RolloutState::Running, true);
            // One that waits for a budget begins again.
            next.errand.take_if(|errand| matches!(errand.task, JobTask::Drain(_)));
        }
        OperatorRequest::Cancel => cancel(&mut next, "by a command"),
    }
    Ok(next)
}

pub(super) fn cancel(rollout: &mut Rollout, why: &str) {
    (rollout.state, rollout.job) = (RolloutState::Cancelled(why.to_owned()), None);
}

/// The errand, unless it is the drain of a rollout that no longer goes on. That one is still given
/// to its server, which ends it at once: so the record knows that it will cordon nothing later.
pub fn wanted_errand(rollout: &Rollout) -> Option<&Job> {
    let drains = rollout.goes_on() && rollout.stage == StepStage::Draining;
    rollout.errand.as_ref().filter(|errand| drains || !matches!(errand.task, JobTask::Drain(_)))
}

/// The job or errand that this board may begin now.
pub fn due<'r>(rollout: &'r Rollout, view: &RolloutView, name: &str) -> Option<&'r Job> {
    let own = view.state(name).filter(|own| own.hindrance().is_none())?;
    let is_new = |job: &&Job| job.board == name && !own.has_begun(job.id);
    let job = rollout.job.as_ref().filter(is_new).filter(|job| {
        let knows = |board: &RolloutBoard| board.is_worker || board.knows == Some(job.id);
        let is_safe = view.unwell(Some(name)).is_none() && view.boards.iter().all(knows);
        rollout.goes_on() && (is_safe || is_planted(Mutant::TurnUnchecked))
    });
    rollout.errand.as_ref().filter(is_new).or(job).filter(|_| view.history == Some(rollout.history))
}

/// What a rollout that goes on is at, or waits for.
pub fn doing(rollout: &Rollout, view: &RolloutView) -> Option<String> {
    let board = &rollout.step().filter(|_| rollout.goes_on())?.board;
    if let Some(errand) = &rollout.errand {
        let working = view.state(&errand.board).and_then(|state| state.working());
        let doing = working.map_or_else(|| errand.task.to_string(), |job| job.doing.clone());
        return Some(format!("{} {doing}", errand.board));
    }
    if let Some(working) = view.state(board).and_then(|state| state.working()) {
        return Some(format!("{board} {}", working.doing));
    }
    let why = match rollout.stage {
        StepStage::Returning => view.board(board)?.unwell(),
        StepStage::Waiting if rollout.state == RolloutState::Paused => None,
        StepStage::Waiting | StepStage::Acting | StepStage::Draining | StepStage::Rebooting => {
            view.unwell(Some(board))
        }
    };
    why.map(|why| format!("waiting, because {why}"))
}

/// Whether the board has its job and rightly does not begin.
fn is_held_back(rollout: &Rollout, view: &RolloutView) -> bool {
    let is_new = |job: &Job| view.state(&job.board).is_some_and(|own| !own.has_begun(job.id));
    rollout.job.as_ref().is_some_and(is_new)
}

/// What stops the rollout if it lasts.
fn lateness(rollout: &Rollout, view: &RolloutView) -> Option<String> {
    let board = view.board(rollout.turn()?)?;
    match rollout.stage {
        StepStage::Acting | StepStage::Rebooting if board.state.is_none() => board.unwell(),
        // Its node is drained meanwhile.
        StepStage::Rebooting if is_held_back(rollout, view) => view.unwell(Some(&board.name)),
        StepStage::Returning => board.unwell(),
        StepStage::Draining if board.state.is_none() => board.unwell(),
        StepStage::Draining if rollout.errand.is_none() => view.unwell(Some(&board.name)),
        StepStage::Waiting | StepStage::Acting | StepStage::Draining | StepStage::Rebooting => None,
    }
}

/// How long the leader has waited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WaitTimes {
    /// For the record's next change.
    pub unchanged: Duration,
    /// For a board that is away or not well in its turn.
    pub late: Duration,
}

/// Measures that. A new leader begins at zero, which only makes it more patient.
#[derive(Debug, Default)]
pub struct Stopwatch {
    changed: Option<(i64, Instant)>,
    late_since: Option<Instant>,
}

impl Stopwatch {
    /// As of now, with the record of this revision.
    pub fn read(
        &mut self,
        rollout: &Rollout,
        revision: i64,
        view: &RolloutView,
        now: Instant,
    ) -> WaitTimes {
        let is_same = self.changed.is_some_and(|(known, _)| known == revision);
        if !is_same || (rollout.errand.is_none() && is_held_back(rollout, view)) {
            self.changed = Some((revision, now));
        }
        let since = self.late_since.filter(|_| is_same).unwrap_or(now);
        self.late_since = lateness(rollout, view).map(|_| since);
        let passed = |since: Option<Instant>| now.saturating_duration_since(since.unwrap_or(now));
        WaitTimes {
            unchanged: passed(self.changed.map(|(_, at)| at)),
            late: passed(self.late_since),
        }
    }
}

/// The record that the leader writes next, if any.
pub fn step(
    rollout: &Rollout,
    view: &RolloutView,
    waited: WaitTimes,
    patience: Duration,
) -> Option<Rollout> {
    let history = view.history.filter(|_| !rollout.is_over())?;
    let mut next = rollout.clone();
    if history != next.history {
        // The boards are no longer as this record knows them, and may have used its next ids.
        (next.history, next.errand) = (history, None);
        next.last_job = next.last_job.wrapping_add(u64::from(history) << 32);
        cancel(&mut next, "by a restore or a reset");
    }
    follow_errand(&mut next, view, waited, patience);
    follow_job(&mut next, view);
    miss_servers(&mut next, view);
    if next == *rollout {
        stop_if_overdue(&mut next, view, waited, patience);
    }
    if next.goes_on() {
        advance(&mut next, view);
    }
    uncordon(&mut next, view);
    (next != *rollout).then_some(next)
}

fn new_job(rollout: &mut Rollout, board: &str, task: JobTask) -> Option<Job> {
    rollout.last_job = rollout.last_job.wrapping_add(1);
    Some(Job { id: rollout.last_job, board: board.to_owned(), task })
}

fn stop(rollout: &mut Rollout, why: String) {
    if rollout.goes_on() {
        rollout.state = RolloutState::Stopped(why);
    }
}

/// A server with a damaged card leaves the members by itself, and the rest only looks complete.
fn miss_servers(rollout: &mut Rollout, view: &RolloutView) {
    while let Some(at) = rollout.servers.iter().position(|name| view.board(name).is_none()) {
        let name = rollout.servers.remove(at);
        stop(rollout, format!("{name} is no longer a member"));
    }
}

fn follow_errand(rollout: &mut Rollout, view: &RolloutView, waited: WaitTimes, patience: Duration) {
    let Some(errand) = rollout.errand.clone() else { return };
    let has_rested = patience / ERRAND_DIVISOR <= waited.unchanged;
    let has_ended = match view.outcome(&errand) {
        Some(_) if wanted_errand(rollout).is_none() => true,
        Some(JobOutcome::Failed(why)) => {
            let was_going = rollout.goes_on();
            stop(rollout, format!("{}, which {}: {why}", errand.board, errand.task));
            was_going || has_rested
        }
        Some(JobOutcome::Done | JobOutcome::NeedsReboot) => {
            if matches!(errand.task, JobTask::Uncordon(_)) {
                rollout.cordoned = None;
            } else if rollout.goes_on() && rollout.stage == StepStage::Draining {
                order_reboot(rollout);
            }
            true
        }
        None => match view.state(&errand.board) {
            Some(state) if state.has_begun(errand.id) => patience * WORK_FACTOR <= waited.unchanged,
            Some(_) => patience <= waited.unchanged,
            None => has_rested,
        },
    };
    if has_ended {
        rollout.errand = None;
    }
}

fn order_reboot(rollout: &mut Rollout) {
    let Some(PlannedStep { board, .. }) = rollout.step().cloned() else { return };
    (rollout.stage, rollout.job) =
        (StepStage::Rebooting, new_job(rollout, &board, JobTask::Reboot));
}

/// Also in a rollout that has stopped: its board may come back late.
fn follow_job(rollout: &mut Rollout, view: &RolloutView) {
    let Some(job) = rollout.job.clone() else { return };
    rollout.stage = match view.outcome(&job) {
        None => return,
        Some(JobOutcome::Done) => StepStage::Returning,
        Some(JobOutcome::NeedsReboot) => StepStage::Draining,
        Some(JobOutcome::Failed(why)) => {
            rollout.state = RolloutState::Stopped(format!("{}: {why}", job.board));
            // An operator who has repaired it needs no second reboot.
            if job.task == JobTask::Reboot { StepStage::Returning } else { StepStage::Waiting }
        }
    };
    rollout.job = None;
}

fn stop_if_overdue(
    rollout: &mut Rollout,
    view: &RolloutView,
    waited: WaitTimes,
    patience: Duration,
) {
    let overdue = |why: &str, after: Duration| match after.as_secs() {
        seconds @ ..120 => format!("{why}, for {seconds} s"),
        seconds => format!("{why}, for {} minutes", seconds / 60),
    };
    if let Some(why) = lateness(rollout, view).filter(|_| patience <= waited.late) {
        if is_planted(Mutant::TurnExpires) {
            return end_step(rollout);
        }
        if is_held_back(rollout, view) {
            // Its node is uncordoned now, so it needs another drain.
            (rollout.stage, rollout.job) = (StepStage::Draining, None);
        }
        stop(rollout, overdue(&why, patience));
    } else if let Some(job) = &rollout.job
        && patience * WORK_FACTOR <= waited.unchanged
    {
        let why = overdue(&format!("{} {}", job.board, job.task), patience * WORK_FACTOR);
        stop(rollout, why);
    }
}

fn end_step(rollout: &mut Rollout) {
    (rollout.done, rollout.stage, rollout.job) = (rollout.done + 1, StepStage::Waiting, None);
    if rollout.step().is_none() {
        rollout.state = RolloutState::Done;
    }
}

/// An operator has removed the board, or resumed without it. What it was to do for the whole
/// cluster, another server does.
fn pass_over(rollout: &mut Rollout, view: &RolloutView) {
    let heir = view.boards.iter().find(|board| !board.is_worker);
    match (&mut rollout.steps[rollout.done], heir) {
        (PlannedStep { board, action: Action::SecretsEncrypt(_) }, Some(heir)) => {
            board.clone_from(&heir.name);
            (rollout.stage, rollout.job) = (StepStage::Waiting, None);
        }
        _ => end_step(rollout),
    }
}

/// A server that can talk to Kubernetes; if possible, not the one that has the turn.
fn errand_runner<'v>(rollout: &Rollout, view: &'v RolloutView) -> Option<&'v str> {
    let is_able = |board: &&RolloutBoard| {
        let is_ready = board.state.as_ref().is_some_and(|state| state.k3s == K3sState::Ready);
        !board.is_worker && is_ready && board.unwell().is_none()
    };
    let has_turn =
        |board: &&RolloutBoard| rollout.step().is_some_and(|step| step.board == board.name);
    view.boards.iter().filter(is_able).min_by_key(has_turn).map(|board| board.name.as_str())
}

fn advance(rollout: &mut Rollout, view: &RolloutView) {
    let Some(PlannedStep { board: name, action }) = rollout.step().cloned() else { return };
    if rollout.errand.is_some() {
        return;
    }
    let Some(board) = view.board(&name) else { return pass_over(rollout, view) };
    let is_safe = view.unwell(Some(&name)).is_none();
    let runner = errand_runner(rollout, view);
    let is_clear = rollout.cordoned.is_none() || runner.is_none();
    match rollout.stage {
        StepStage::Waiting if is_safe && is_clear && rollout.state == RolloutState::Running => {
            if action == Action::Reboot {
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
                    rollout.errand = new_job(rollout, server, JobTask::Drain(node.clone()));
                    rollout.cordoned = Some(node);
                }
                None => order_reboot(rollout),
            }
        }
        StepStage::Returning if is_clear && board.unwell().is_none() => end_step(rollout),
        StepStage::Waiting
        | StepStage::Acting
        | StepStage::Draining
        | StepStage::Rebooting
        | StepStage::Returning => {}
    }
}

fn uncordon(rollout: &mut Rollout, view: &RolloutView) {
    let is_kept = match rollout.goes_on() {
        true => rollout.stage == StepStage::Rebooting,
        false => is_planted(Mutant::CordonLeft),
    };
    if let Some(node) = rollout.cordoned.clone().filter(|_| !is_kept && rollout.errand.is_none())
        && let Some(server) = errand_runner(rollout, view)
    {
        rollout.errand = new_job(rollout, server, JobTask::Uncordon(node));
    }
}

#[cfg(test)]
#[path = "sequencing_tests.rs"]
mod tests;
