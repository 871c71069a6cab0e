//! Rule 3 for upgrades: what a board has missed is not forgotten.

use crate::rollout::record::action::RolloutAction;
use crate::rollout::record::job::JobOutcome;
use crate::rollout::record::plan::{
    CATCH_UP, MissCause, MissedUpgrade, Origin, PassScope, PlannedStep, Rollout, RolloutPlan,
    StepStage, WatchedStep,
};
use crate::rollout::record::upgrade::Upgrade;
use crate::rollout::record::view::RolloutView;

/// Records the upgrades that a rollout leaves undone as it ends.
pub fn record(rollout: &mut Rollout, cause: MissCause) {
    // The entries of a catch-up exist already.
    if rollout.origin() == Origin::CatchUp && cause != MissCause::Cancelled {
        return;
    }

    // A job that has started is finished even after a cancellation.
    let started = if rollout.stage == StepStage::Waiting { rollout.done } else { rollout.done + 1 };

    for PlannedStep { board, action } in [&rollout.skipped[..], rollout.remaining()].concat() {
        // An upgrade that has reached no board leaves no difference.
        let has_reached_a_board = rollout.origin() == Origin::CatchUp
            || rollout.steps.iter().take(started).any(|step| step.action == action);
        if has_reached_a_board && let RolloutAction::Upgrade(upgrade) = action {
            let missed = &mut rollout.backlog.missed;
            missed.retain(|earlier| earlier.board != board || !upgrade.includes(&earlier.upgrade));
            missed.push(MissedUpgrade { board, upgrade, cause });
        }
    }
}

/// Records the upgrades that a deferred rollout leaves undone as `current` drops it.
pub fn record_dropped(current: &mut Rollout, mut dropped: Rollout, cause: MissCause) {
    dropped.backlog.missed = std::mem::take(&mut current.backlog.missed);
    record(&mut dropped, cause);
    current.backlog.missed = dropped.backlog.missed;
}

/// Updates the missed upgrades after the current step has succeeded.
pub fn settle(rollout: &mut Rollout) {
    let Some(step) = rollout.step().cloned() else { return };
    let Some(upgrade) = step.action.upgrade() else { return };
    let origin = rollout.origin();

    let all = &mut rollout.backlog.missed;
    all.retain(|missed| missed.board != step.board || !upgrade.includes(&missed.upgrade));

    // New files replace the earlier ones, but in a catch-up only on its own board.
    if origin != Origin::CatchUp && !upgrade.files().is_empty() {
        for missed in all {
            if !missed.upgrade.files().is_empty() && missed.upgrade != *upgrade {
                missed.cause = MissCause::FilesDeleted;
            }
        }
    }
}

/// Drops the entries of boards that have left, or that report that they have the upgrade.
pub fn review(rollout: &mut Rollout, view: &RolloutView) {
    rollout.backlog.missed.retain(|missed| {
        let installed = view.state(&missed.board).and_then(|state| state.facts.k3s);
        let is_installed =
            matches!(missed.upgrade, Upgrade::K3s(version, _) if installed >= Some(version));
        let has_finished = rollout.backlog.watched.iter().any(|it| has_supplied(it, missed, view));
        view.board(&missed.board).is_some() && !is_installed && !has_finished
    });
}

/// Returns whether a job that was running at the cancellation has installed the upgrade.
fn has_supplied(watched: &WatchedStep, missed: &MissedUpgrade, view: &RolloutView) -> bool {
    let Some(job) = view.state(&missed.board).and_then(|state| state.job.as_ref()) else {
        return false;
    };
    watched.job == Some(job.id)
        && watched.step.action.upgrade() == Some(&missed.upgrade)
        && job.outcome == Some(JobOutcome::Done)
}

/// Returns a plan for each upgrade that a board which has returned should get now. `steady`
/// names the boards that are ready for one.
pub fn catch_up_plans(record: &Rollout, view: &RolloutView, steady: &[&str]) -> Vec<RolloutPlan> {
    let mut plans = Vec::new();
    if !view.may_disrupt() {
        return plans;
    }

    let mut earlier_steps: Vec<PlannedStep> = Vec::new();
    for rollout in record.unfinished().filter(|it| it.origin() == Origin::CatchUp) {
        earlier_steps.extend_from_slice(rollout.remaining());
    }

    for missed in &record.backlog.missed {
        let action = RolloutAction::Upgrade(missed.upgrade.clone());
        let step = PlannedStep { board: missed.board.clone(), action: action.clone() };

        // A board gets the minor versions of K3s in order.
        let is_next = !earlier_steps.iter().any(|earlier| earlier.has_target_of(&step));
        if is_next && missed.cause == MissCause::Absent && steady.contains(&missed.board.as_str()) {
            plans.push(RolloutPlan::one(
                CATCH_UP,
                action,
                PassScope::Boards(vec![missed.board.clone()]),
            ));
        }
        earlier_steps.push(step);
    }
    plans
}
