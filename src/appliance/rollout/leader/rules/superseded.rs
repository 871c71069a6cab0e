//! Rule 4: a stored step does not outlast the operator's wish.
//!
//! A step may wait for days. Before it starts, it is compared with what the boards have now,
//! because the operator also acts outside rollouts.

use super::waiting;
use crate::rollout::record::action::{ActionKind, RolloutAction};
use crate::rollout::record::plan::{
    BoardAtRequest, Driver, MissCause, MissedUpgrade, Origin, PlannedStep, Rollout, StepStage,
};
use crate::rollout::record::upgrade::{K3sSource, Upgrade};
use crate::rollout::record::view::RolloutView;
use k3s_server_k3s::release::K3sVersion;

/// Records the state of the boards in a rollout that the operator has just requested.
pub fn note_request(rollout: &mut Rollout, view: &RolloutView) {
    for step in &rollout.steps {
        if matches!(step.action.kind(), ActionKind::Reboot | ActionKind::K3s)
            && let Some(state) = view.state(&step.board)
        {
            let facts = BoardAtRequest { boot: state.facts.boot.clone(), k3s: state.facts.k3s };
            rollout.at_request.insert(step.board.clone(), facts);
        }
    }
}

/// Drops the superseded steps of the current rollout and of the deferred ones.
pub fn review(record: &mut Rollout, view: &RolloutView) {
    let missed = record.backlog.missed.clone();
    drop_steps(record, &missed, view);

    for deferred in &mut record.backlog.deferred {
        drop_steps(deferred, &missed, view);
    }
    record.backlog.deferred.retain(|deferred| !deferred.has_ended());
}

fn drop_steps(rollout: &mut Rollout, missed: &[MissedUpgrade], view: &RolloutView) {
    let is_waiting = rollout.is_active() && waiting::is_between_steps(rollout, view);
    let would_be_retried = rollout.has_met_obstacle()
        && matches!(rollout.stage, StepStage::Waiting | StepStage::Draining);
    if !is_waiting && !would_be_retried {
        return;
    }

    for position in (rollout.done..rollout.steps.len()).rev() {
        if let Some(why) = reason(rollout, &rollout.steps[position], missed, view) {
            rollout.drop_step(position, &why);
        }
    }
}

/// Returns the reason why a step that has not started is no longer wanted.
pub fn reason(
    rollout: &Rollout,
    step: &PlannedStep,
    missed: &[MissedUpgrade],
    view: &RolloutView,
) -> Option<String> {
    if step.action == RolloutAction::Reboot && rollout.is_stopped() {
        return later_boot(rollout, &step.board, view);
    }

    let upgrade = step.action.upgrade()?;
    let origin = match rollout.driver() {
        Driver::Operator | Driver::RetryOfCommand => Origin::Operator,
        Driver::Cluster => rollout.origin(),
    };
    if origin == Origin::Window && view.is_without_window() {
        return Some("because auto-upgrade was turned off".to_owned());
    }
    if origin == Origin::CatchUp {
        let mut own = missed.iter().filter(|it| it.board == step.board && it.upgrade == *upgrade);
        if !own.any(|it| it.cause == MissCause::Absent) {
            return Some(format!("because {} no longer needs to catch up", step.board));
        }
    }

    let Upgrade::K3s(version, source) = upgrade else { return None };
    if upgrade.is_scheduled() && has_later_patch_begun(*version, view) {
        return Some("because a later patch release is being installed".to_owned());
    }
    let board = board_with_other_k3s(rollout, *version, source, view)?;
    Some(format!("because K3s on {board} was replaced by another release in the meantime"))
}

/// Returns whether a later window has begun another patch, whose steps end the watch of this one.
fn has_later_patch_begun(version: K3sVersion, view: &RolloutView) -> bool {
    let mut upgrades = view.backlog.watched.iter().filter_map(|it| it.step.action.upgrade());
    upgrades.any(|it| matches!(it, Upgrade::K3s(other, K3sSource::Patch) if *other > version))
}

fn later_boot(rollout: &Rollout, board: &str, view: &RolloutView) -> Option<String> {
    let requested_in = rollout.at_request.get(board)?.boot.as_ref()?;
    let current = view.state(board)?.facts.boot.as_ref()?;
    if current == requested_in {
        return None;
    }
    Some(format!("because {board} was rebooted in the meantime"))
}

/// Returns a board on which the operator has chosen another release since the rollout began.
fn board_with_other_k3s<'v>(
    rollout: &Rollout,
    version: K3sVersion,
    source: &K3sSource,
    view: &'v RolloutView,
) -> Option<&'v str> {
    for board in &view.boards {
        let Some(state) = &board.state else { continue };
        let Some(present) = state.facts.k3s.filter(|present| *present != version) else { continue };

        let is_replaced = if *source == K3sSource::Patch {
            state.facts.has_withdrawn(version)
        } else {
            let mut done = rollout.steps.iter().take(rollout.done);
            let earlier = rollout.at_request.get(&board.name).and_then(|facts| facts.k3s);
            done.any(|step| step.board == board.name && step.action.kind() == ActionKind::K3s)
                || (present > version && earlier.is_some_and(|earlier| earlier != present))
                || (state.facts.has_withdrawn(version) && earlier.is_some_and(|it| it > present))
        };
        if is_replaced {
            return Some(&board.name);
        }
    }
    None
}
