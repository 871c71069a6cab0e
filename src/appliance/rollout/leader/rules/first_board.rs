//! Lets an upgrade that runs without the operator watch the first board that it has changed before
//! it changes another, because some harm shows only after minutes.

use crate::rollout::record::action::ActionKind;
use crate::rollout::record::plan::{Driver, Origin, PlannedStep, Rollout, StepResult};
use crate::rollout::record::view::RolloutView;
use crate::rollout::record::window::WindowState;

/// Records that the job of the current step has changed its board.
pub fn note_change(rollout: &mut Rollout) {
    let Some(step) = rollout.step().cloned() else { return };

    let is_untried = match rollout.driver() {
        Driver::Operator => false,
        // A catch-up installs what the servers have, except that apt may have newer packages.
        Driver::Cluster if rollout.origin() == Origin::CatchUp => {
            step.action.kind() == ActionKind::Updates
        }
        Driver::Cluster | Driver::RetryOfCommand => step.action.upgrade().is_some(),
    };
    if !is_untried || has_first_board(rollout, &step) {
        return;
    }

    for watched in &mut rollout.backlog.watched {
        watched.is_first |= watched.step == step;
    }
    if !rollout.first_changes.contains(&step) {
        rollout.first_changes.push(step);
    }
}

/// Returns whether another board has been watched for the change of this step.
fn has_first_board(rollout: &Rollout, step: &PlannedStep) -> bool {
    // A board that has not finished its step, as without its reboot, has not shown every harm.
    let done = rollout.steps.iter().take(rollout.done);
    let watched: Vec<_> =
        done.filter(|it| it.action == step.action && rollout.first_changes.contains(it)).collect();

    // Nor has a board without a test pod. Only one more is watched, so that all fit in the window.
    watched.len() > 1 || watched.iter().any(|it| !rollout.unchecked_pods.contains_key(&it.board))
}

/// Returns the reason why the step of an automatic upgrade waits for another board.
pub fn wait(rollout: &Rollout, step: &PlannedStep) -> Option<String> {
    let first = rollout.backlog.watched.iter().find(|watched| {
        watched.is_first
            && watched.step.action == step.action
            && watched.step.board != step.board
            && matches!(watched.result, StepResult::Started | StepResult::Succeeded)
    })?;
    Some(format!("{} was upgraded first, and must stay healthy for 30 minutes", first.step.board))
}

/// Ends the wait with its window. Otherwise a board that is never steady would end all updates.
pub fn review(rollout: &mut Rollout, view: &RolloutView) {
    if view.window() == Some(WindowState::Closed) {
        for watched in &mut rollout.backlog.watched {
            watched.is_first = false;
        }
        rollout.first_changes.clear();
        for deferred in &mut rollout.backlog.deferred {
            deferred.first_changes.clear();
        }
    }
}
