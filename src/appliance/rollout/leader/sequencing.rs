//! Decides how a rollout starts and advances, and when a node may start its job. It does no I/O,
//! and takes the time as an argument.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::rules::waiting::{self, current_blocker, is_held_back};
use super::rules::{barring, drains, failures, first_board, missed, superseded};
use crate::boards::K3sState;
use crate::rollout::record::action::{ActionKind, RolloutAction};
use crate::rollout::record::error::{CANCELLED_BY_RESTORE, LEFT_THE_CLUSTER, RolloutError};
use crate::rollout::record::job::{JobOutcome, JobTask, RolloutJob};
use crate::rollout::record::plan::{
    Backlog, MissCause, PassScope, PlannedStep, Rollout, RolloutPlan, RolloutState, StepResult,
    StepStage, StopCause,
};
use crate::rollout::record::timeouts::Timeouts;
use crate::rollout::record::upgrade::Upgrade;
use crate::rollout::record::view::{RolloutBoard, RolloutView};
use crate::rollout::record::window::WindowState;
use k3s_server_base::mutants::{Mutant, is_planted};

/// Checks that a rollout may start now, and returns the current [`Rollout::history`].
pub fn check_can_start(before: Option<&Rollout>, view: &RolloutView) -> Result<u32, RolloutError> {
    if let Some(before) = before.filter(|before| !failures::yields(before, view)) {
        return Err(RolloutError::Busy(before.summary()));
    }
    view.history.ok_or(RolloutError::Starting)
}

/// The id of a rollout that is never stored, because it only shows whether [`begin`] succeeds.
pub(crate) const TRIAL_ID: u64 = 0;

/// Builds the initial record for `plan`. `id` must be a random number.
pub fn begin(
    before: Option<&Rollout>,
    view: &RolloutView,
    plan: &RolloutPlan,
    id: u64,
) -> Result<Rollout, RolloutError> {
    let history = check_can_start(before, view)?;
    let steps = planned_steps(plan, view)?;
    let mut rollout = Rollout {
        id,
        name: plan.name.clone(),
        history,
        state: if steps.is_empty() { RolloutState::Done } else { RolloutState::Running },
        servers: view.servers().map(|board| board.name.clone()).collect(),
        steps,
        last_job: id,
        ignores_budgets: plan.ignores_budgets,
        backlog: Backlog { is_maintained: true, ..Backlog::default() },
        ..Rollout::default()
    };

    if let Some(before) = before {
        let mut before = before.clone();
        cancel_if_restored(&mut before, history);
        rollout = failures::take_over(&before, rollout);
        failures::drop_corrected(&mut rollout);
    } else {
        rollout.inherit_settled(None);
    }
    barring::review(&mut rollout, view, &BTreeSet::new());

    if rollout.is_automatic() {
        // The cluster can try again at any time, so it starts nothing that would have to wait.
        if !waiting::choose_startable(&mut rollout, view)
            && let Some(why) = current_blocker(&rollout, view)
        {
            return Err(RolloutError::Blocked(why));
        }
    } else {
        barring::accept(&mut rollout);
        superseded::note_request(&mut rollout, view);
        if current_bar(&rollout, view).is_some() {
            waiting::choose_startable(&mut rollout, view);
        }
    }
    Ok(rollout)
}

/// The position of a board among the servers or among the workers of a pass.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    /// The board on which a step has failed shows whether the next one is a correction.
    Failed,
    /// The step may repair the board.
    Unhealthy,
    Healthy,
    /// Leadership then moves only once.
    Leader,
    /// The board may return in the meantime.
    Silent,
}

fn precedence(board: &RolloutBoard, view: &RolloutView) -> Precedence {
    let mut watched = view.backlog.watched.iter();
    if board.state.is_none() {
        Precedence::Silent
    } else if watched.any(|it| it.step.board == board.name && it.result == StepResult::Failed) {
        Precedence::Failed
    } else if board.unhealthy_reason().is_some() {
        Precedence::Unhealthy
    } else if board.leads {
        Precedence::Leader
    } else {
        Precedence::Healthy
    }
}

/// Returns the position of a responding board among those that an earlier rollout has left without
/// apt's updates. They go first, so that windows which end early still reach every board.
fn place_among_left(board: &RolloutBoard, view: &RolloutView) -> Option<usize> {
    board.state.as_ref()?;
    let mut missed = view.backlog.missed.iter().filter(|it| it.cause != MissCause::Cancelled);
    missed.position(|it| it.board == board.name && it.upgrade == Upgrade::Updates)
}

fn planned_steps(plan: &RolloutPlan, view: &RolloutView) -> Result<Vec<PlannedStep>, RolloutError> {
    let mut boards: Vec<&RolloutBoard> = view.boards.iter().collect();
    boards.sort_by_key(|board| (board.is_worker, precedence(board, view)));
    let one_server = view.servers().min_by_key(|it| (it.unhealthy_reason().is_some(), it.leads));

    let mut steps = Vec::new();
    for pass in &plan.passes {
        if let PassScope::Boards(names) = &pass.on
            && let Some(name) = names.iter().find(|name| view.board(name).is_none())
        {
            let known: Vec<&str> = view.boards.iter().map(|board| board.name.as_str()).collect();
            return Err(RolloutError::Unknown {
                kind: "board",
                name: name.clone(),
                known: known.join(", "),
            });
        }

        let chosen = boards.iter().copied().filter(|board| match &pass.on {
            PassScope::All => true,
            PassScope::Servers => !board.is_worker,
            PassScope::Workers => board.is_worker,
            PassScope::OneServer => one_server.is_some_and(|server| server.name == board.name),
            PassScope::Boards(names) => names.contains(&board.name),
        });
        let mut chosen: Vec<_> = chosen.collect();
        if pass.action.kind() == ActionKind::Updates {
            chosen.sort_by_key(|board| place_among_left(board, view).unwrap_or(usize::MAX));
        }
        for board in chosen {
            steps.push(PlannedStep { board: board.name.clone(), action: pass.action.clone() });
        }
    }
    Ok(steps)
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
    let record = rollout.ok_or(RolloutError::Idle)?;
    let addressed = addressed_rollout(record, request).ok_or(RolloutError::Idle)?;
    let mut next = if addressed.id == record.id {
        record.clone()
    } else {
        failures::take_over(record, addressed.clone())
    };

    match request {
        OperatorRequest::Pause => next.pause(),
        OperatorRequest::Resume => next.resume(),
        OperatorRequest::ResumePastBudgets => {
            next.resume();
            next.ignores_budgets = true;
            // Restart a drain that is waiting for a disruption budget.
            next.delegated_job
                .take_if(|delegated_job| matches!(delegated_job.task, JobTask::Drain(_)));
        }
        OperatorRequest::Cancel => next.cancel(MissCause::Cancelled, "by the operator"),
    }
    Ok(next)
}

/// Returns the rollout that a request means: the current one, or else the deferred one that the
/// condition `rollout-stopped` names, or else the newest deferred one.
pub(crate) fn addressed_rollout(record: &Rollout, request: OperatorRequest) -> Option<&Rollout> {
    let is_idle = record.state == RolloutState::Running && record.stage == StepStage::Waiting;
    let has_no_use_for_request =
        record.has_ended() || (is_idle && request == OperatorRequest::Resume);
    if !has_no_use_for_request {
        return Some(record);
    }
    record.unfinished().find(|it| it.is_stopped()).or_else(|| record.unfinished().next())
}

/// Cancels all work in a record that predates a restore or a reset, because the nodes have moved
/// on.
fn cancel_if_restored(rollout: &mut Rollout, history: u32) {
    if rollout.history == history {
        return;
    }

    barring::forget_restored(rollout, history);
    for deferred in std::mem::take(&mut rollout.backlog.deferred) {
        missed::record_dropped(rollout, deferred, MissCause::Cancelled);
    }
    for missed in &mut rollout.backlog.missed {
        missed.cause = MissCause::Cancelled;
    }

    if !rollout.is_over() {
        rollout.history = history;
        rollout.delegated_job = None;
        // The nodes may already have used the next job ids.
        rollout.last_job = rollout.last_job.wrapping_add(u64::from(history) << 32);
        rollout.cancel(MissCause::Cancelled, CANCELLED_BY_RESTORE);
    }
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
    let own = view.state(name)?;
    if own.busy_reason().is_some() || view.history != Some(rollout.history) {
        return None;
    }

    let is_new = |job: &&RolloutJob| job.board == name && !own.has_begun(job.id);
    if let Some(delegated_job) = rollout.delegated_job.as_ref().filter(is_new) {
        // A drain starts again after a power cut, when the other boards may still be off.
        let evicts = matches!(delegated_job.task, JobTask::Drain(_))
            && wanted_delegated_job(rollout).is_some();
        if evicts && waiting::would_strand_pods(rollout, view) {
            return None;
        }
        return Some(delegated_job);
    }

    let job = rollout.job.as_ref().filter(is_new)?;
    if rollout.stage == StepStage::Acting
        && superseded::reason(rollout, rollout.step()?, &rollout.backlog.missed, view).is_some()
    {
        return None;
    }

    // A report that names the job is newer than the previous step.
    let has_fresh_reports =
        view.servers().all(|it| it.state.is_none() || it.known_job == Some(job.id));
    let is_safe = has_fresh_reports && current_blocker(rollout, view).is_none();
    let may_start =
        rollout.is_active() && !waits_for_window(rollout, view) && !needs_new_drain(rollout, view);
    if may_start && (is_safe || is_planted(Mutant::TurnUnchecked)) { Some(job) } else { None }
}

/// Returns whether the next step is an automatic upgrade, and the window is not open.
fn waits_for_window(rollout: &Rollout, view: &RolloutView) -> bool {
    rollout.is_automatic_upgrade()
        && !waiting::is_allowed_by_window(rollout, view)
        && waiting::is_between_steps(rollout, view)
}

/// Returns whether a reboot has not started, and its node may have pods again. A stop uncordons the
/// node, but has to keep the job of a silent board, which may be rebooting.
fn needs_new_drain(rollout: &Rollout, view: &RolloutView) -> bool {
    if rollout.stage != StepStage::Rebooting || !is_held_back(rollout, view) {
        return false;
    }

    let state = rollout.step().and_then(|step| view.state(&step.board));
    let has_node = state.is_some_and(|state| state.facts.node.is_some());
    let can_drain = has_node
        && choose_delegate(rollout, view).is_some()
        && !drains::is_only_node(rollout, view);
    let is_being_uncordoned = rollout.delegated_job.is_some();

    is_being_uncordoned || (rollout.cordoned.is_none() && can_drain)
}

/// Returns the reason why a suspect board holds up the current step, which may be its own.
fn current_bar(rollout: &Rollout, view: &RolloutView) -> Option<String> {
    let step = rollout.step()?;
    if barring::is_suspect(rollout, step, view) {
        return Some(format!("after the same change, {}", view.board(&step.board)?.busy_reason()?));
    }
    barring::bar(rollout, step, view)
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
        StepStage::Returning => barring::harm(rollout.step()?, view),
        StepStage::Waiting if rollout.state == RolloutState::Paused => None,
        StepStage::Waiting | StepStage::Acting | StepStage::Draining | StepStage::Rebooting => {
            current_blocker(rollout, view)
        }
    };
    why.map(|why| format!("waiting, because {why}"))
}

/// Returns the problem that will stop the rollout if it lasts for the step timeout.
fn delay_reason(rollout: &Rollout, view: &RolloutView) -> Option<(StopCause, String)> {
    let step = rollout.step()?;
    let board = view.board(&step.board)?;
    let is_silent = board.state.is_none();
    let obstacle = || Some((StopCause::Obstacle, current_blocker(rollout, view)?));

    match rollout.stage {
        _ if !rollout.is_active() => None,
        StepStage::Waiting if rollout.state == RolloutState::Paused => None,
        StepStage::Waiting => Some((StopCause::Obstacle, current_bar(rollout, view)?)),
        // Nothing has been done to the board yet.
        StepStage::Draining if is_silent && step.action == RolloutAction::Reboot => obstacle(),
        StepStage::Returning if view.is_healthy(&step.board) && view.awaits_answer(&step.board) => {
            Some((StopCause::Obstacle, barring::harm(step, view)?))
        }
        stage if is_silent || stage == StepStage::Returning => {
            Some((StopCause::BoardFailed, barring::harm(step, view)?))
        }
        StepStage::Acting
            if rollout.state == RolloutState::Running && is_held_back(rollout, view) =>
        {
            Some((StopCause::Obstacle, barring::bar(rollout, step, view)?))
        }
        // The node stays drained during this wait, so the wait must be bounded.
        StepStage::Rebooting if is_held_back(rollout, view) => obstacle(),
        StepStage::Draining if rollout.delegated_job.is_none() => obstacle(),
        StepStage::Acting | StepStage::Draining | StepStage::Rebooting | StepStage::Returning => {
            None
        }
    }
}

/// The times for which the leader has been waiting.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WaitTimes {
    /// The time since the record last changed.
    pub unchanged: Duration,
    /// The time for which the current step has been delayed by an unreachable or unhealthy node.
    pub late: Duration,
    /// The boards that have been silent or hung for so long that a rollout goes on without them.
    pub absent: BTreeSet<String>,
    /// The boards that have been healthy for so long that their last steps count as harmless.
    pub proven: BTreeSet<String>,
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
            ..WaitTimes::default()
        }
    }
}

/// Returns the next version of the record that the leader should write, if it changes.
pub fn step(
    rollout: &Rollout,
    view: &RolloutView,
    waited: &WaitTimes,
    timeouts: &Timeouts,
) -> Option<Rollout> {
    let mut next = rollout.clone();
    cancel_if_restored(&mut next, view.history?);
    barring::review(&mut next, view, &waited.proven);
    // These three reviews depend on their order. A catch-up's step is superseded once its missed
    // upgrade is gone, and only the steps that remain may drain. The other two are independent.
    missed::review(&mut next, view);
    superseded::review(&mut next, view);
    drains::review(&mut next, view, &waited.absent);
    first_board::review(&mut next, view);

    if !next.is_over() {
        follow_delegated_job(&mut next, view, waited, timeouts);
        follow_job(&mut next, view);
        if needs_new_drain(&next, view) {
            next.withdraw_job();
        }
        stop_if_server_left(&mut next, view);
        // `waited` describes the stored record, so it says nothing about one that has just changed.
        if next == *rollout {
            stop_if_overdue(&mut next, view, waited, timeouts);
        }
        if next == *rollout {
            avoid_waiting(&mut next, view, waited, timeouts);
        }
        if next.is_active() {
            advance(&mut next, view);
        }
        uncordon(&mut next, view);
    }

    if next == *rollout { None } else { Some(next) }
}

/// Handles a step that cannot start: ends the rollout if its window has closed, and otherwise takes
/// another board first, or skips an absent one.
fn avoid_waiting(
    rollout: &mut Rollout,
    view: &RolloutView,
    waited: &WaitTimes,
    timeouts: &Timeouts,
) {
    if rollout.state != RolloutState::Running {
        return;
    }
    if waits_for_window(rollout, view) && view.window() == Some(WindowState::Closed) {
        return rollout.close_window();
    }

    let is_absent = rollout.step().is_some_and(|step| waited.absent.contains(&step.board));
    let has_waited = is_absent || waited.unchanged >= timeouts.absent;
    if rollout.stage != StepStage::Waiting || !has_waited {
        return;
    }

    if waiting::choose_startable(rollout, view) {
        return;
    }
    if waiting::may_skip(rollout, view, &waited.absent) {
        rollout.skip_step();
    } else if let Some(step) = rollout.step()
        && let Some(why) = drains::earlier_failure(rollout, step, view)
    {
        rollout.stop(StopCause::Obstacle, why);
    }
}

/// Stops the rollout if a server has left the cluster. A server with a damaged card leaves
/// automatically, and the remaining members would look like a complete cluster.
fn stop_if_server_left(rollout: &mut Rollout, view: &RolloutView) {
    while let Some(at) = rollout.servers.iter().position(|name| view.board(name).is_none()) {
        let name = rollout.servers.remove(at);
        if rollout.is_active() || rollout.has_met_obstacle() {
            rollout.stop(StopCause::ServerLeft, format!("{name} {LEFT_THE_CLUSTER}"));
        }
    }
}

fn follow_delegated_job(
    rollout: &mut Rollout,
    view: &RolloutView,
    waited: &WaitTimes,
    timeouts: &Timeouts,
) {
    let Some(delegated_job) = rollout.delegated_job.clone() else { return };
    let may_retry = waited.unchanged >= timeouts.delegated_retry;
    let has_ended = match view.outcome(&delegated_job) {
        Some(_) if wanted_delegated_job(rollout).is_none() => true,
        Some(JobOutcome::Failed(why)) => {
            let was_active = rollout.is_active();
            let why =
                format!("the job \"{} {}\" failed: {why}", delegated_job.board, delegated_job.task);
            if matches!(delegated_job.task, JobTask::Drain(_))
                && !view.has_changed_nothing(&delegated_job)
            {
                drains::note_failure(rollout, view, why.clone());
            }
            rollout.stop_if_active(StopCause::Obstacle, why);
            was_active || may_retry
        }
        Some(JobOutcome::Done | JobOutcome::NeedsReboot) => {
            if matches!(delegated_job.task, JobTask::Uncordon(_)) {
                rollout.cordoned = None;
            } else if rollout.is_active() && rollout.stage == StepStage::Draining {
                rollout.assign_reboot();
            }
            true
        }
        None => match view.state(&delegated_job.board) {
            Some(state) if state.has_begun(delegated_job.id) => {
                let drain = Duration::from_secs(view.drain_seconds().unwrap_or_default());
                timeouts.job.max(drain.saturating_add(timeouts.step)) <= waited.unchanged
            }
            Some(_) => timeouts.step <= waited.unchanged,
            None => may_retry,
        },
    };
    if has_ended {
        rollout.delegated_job = None;
    }
}

/// Lets a step be retried whose board was off before the job reached it. The proof is that the
/// board's card still has an earlier job.
fn retry_undelivered_job(rollout: &mut Rollout, job: &RolloutJob, view: &RolloutView) {
    let RolloutState::Stopped(why) = rollout.state.clone() else { return };
    let on_card = view.state(&job.board).and_then(|state| state.job.as_ref());
    let is_undelivered = on_card.is_some_and(|last| last.id != job.id);

    if is_undelivered && rollout.stop_cause == Some(StopCause::BoardFailed) {
        rollout.restart_step();
        rollout.stop(StopCause::Obstacle, why);
    }
}

/// Applies the outcome of the node's job. This also runs for a stopped rollout, because the node
/// may come back late.
fn follow_job(rollout: &mut Rollout, view: &RolloutView) {
    let Some(job) = rollout.job.clone() else { return };
    let Some(outcome) = view.outcome(&job) else {
        retry_undelivered_job(rollout, &job, view);
        return;
    };

    let is_unchanged = job.task != JobTask::Reboot && view.has_changed_nothing(&job);
    if !is_unchanged {
        first_board::note_change(rollout);
    }

    if let JobOutcome::Failed(why) = outcome {
        // A board without an answer stays suspect, and keeps the change from the others.
        let is_harmless = view.has_changed_nothing(&job) || view.is_unanswered(&job);
        let cause = if is_harmless { StopCause::Obstacle } else { StopCause::BoardFailed };
        rollout.stop(cause, format!("{}: {why}", job.board));
    } else if let RolloutState::Stopped(why) = rollout.state.clone()
        && rollout.stop_cause == Some(StopCause::BoardFailed)
    {
        // The board was only slow, or had no power.
        barring::watch(rollout, StepResult::Succeeded);
        rollout.stop(StopCause::Obstacle, why);
    }

    if let Some(check) = view.state(&job.board).and_then(|state| state.facts.pod_check.as_ref())
        && check.job == job.id
    {
        rollout.already_failing.extend(check.already_failing(&job.board));
        if let Some(reason) = check.printable_reason() {
            rollout.unchecked_pods.insert(job.board.clone(), reason);
        }
        for test in check.printable_omissions() {
            rollout.omitted_tests.entry(job.board.clone()).or_default().insert(test);
        }
    }

    rollout.finish_job(outcome);
}

fn stop_if_overdue(
    rollout: &mut Rollout,
    view: &RolloutView,
    waited: &WaitTimes,
    timeouts: &Timeouts,
) {
    let overdue = |why: &str, after: Duration| match after.as_secs() {
        seconds @ ..120 => format!("{why} (timed out after {seconds} s)"),
        seconds => format!("{why} (timed out after {} minutes)", seconds / 60),
    };

    if waited.late >= timeouts.step
        && let Some((cause, why)) = delay_reason(rollout, view)
    {
        if is_planted(Mutant::TurnExpires) {
            return rollout.end_step();
        }
        if is_held_back(rollout, view) {
            // Stopping uncordons the node, so it has to be drained again.
            rollout.withdraw_job();
        }
        rollout.stop_if_active(cause, overdue(&why, timeouts.step));
    } else if let Some(job) = &rollout.job
        && (waited.unchanged >= timeouts.job
            || view.state(&job.board).is_some_and(|it| it.is_job_hung && it.has_begun(job.id)))
    {
        let why = overdue(&format!("{} {}", job.board, job.task), timeouts.job);
        rollout.stop_if_active(StopCause::BoardFailed, why);
    }
}

/// Skips the step of a node that has been removed. If the step acts on the whole cluster, another
/// server takes it over.
fn skip_removed_node(rollout: &mut Rollout, view: &RolloutView) {
    let substitute = view.boards.iter().find(|board| !board.is_worker);
    match (&mut rollout.steps[rollout.done], substitute) {
        (PlannedStep { board, action: RolloutAction::SecretsEncrypt(_) }, Some(substitute)) => {
            board.clone_from(&substitute.name);
            rollout.restart_step();
        }
        _ => rollout.end_step(),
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
    let Some(step) = rollout.step().cloned() else { return };
    if rollout.delegated_job.is_some() {
        return;
    }
    let Some(board) = view.board(&step.board) else { return skip_removed_node(rollout, view) };

    let is_safe = current_blocker(rollout, view).is_none() && !waits_for_window(rollout, view);
    let runner = choose_delegate(rollout, view);
    let is_clear = rollout.cordoned.is_none() || runner.is_none();
    match rollout.stage {
        StepStage::Waiting if is_safe && is_clear && rollout.state == RolloutState::Running => {
            if step.action == RolloutAction::Reboot {
                rollout.begin_draining();
            } else {
                rollout.assign_action(step.action);
            }
        }
        StepStage::Draining if is_safe && is_clear => {
            let node = board.state.as_ref().and_then(|state| state.facts.node.clone());
            match node.zip(runner) {
                Some((node, server)) if !drains::is_only_node(rollout, view) => {
                    drains::note_start(rollout, view);
                    rollout.delegate(server, JobTask::Drain(node.clone()));
                    rollout.cordoned = Some(node);
                }
                Some(_) | None => rollout.assign_reboot(),
            }
        }
        StepStage::Returning if is_clear && barring::harm(&step, view).is_none() => {
            barring::watch(rollout, StepResult::Succeeded);
            missed::settle(rollout);
            rollout.end_step();
        }
        StepStage::Waiting
        | StepStage::Acting
        | StepStage::Draining
        | StepStage::Rebooting
        | StepStage::Returning => {}
    }
}

fn uncordon(rollout: &mut Rollout, view: &RolloutView) {
    let is_kept = if rollout.is_active() {
        rollout.stage == StepStage::Rebooting
    } else {
        is_planted(Mutant::CordonLeft)
    };
    if is_kept || rollout.delegated_job.is_some() {
        return;
    }

    if let Some(node) = rollout.cordoned.clone()
        && let Some(server) = choose_delegate(rollout, view)
    {
        rollout.delegate(server, JobTask::Uncordon(node));
    }
}

#[cfg(test)]
#[path = "sequencing_tests.rs"]
mod tests;
