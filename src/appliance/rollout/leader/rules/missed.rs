//! Rule 3 for upgrades: what a board has missed is not forgotten. It catches up only while the
//! servers still have that release, or the window that it has missed is still open.

use std::cmp::Ordering;

use crate::rollout::record::action::RolloutAction;
use crate::rollout::record::job::{JobOutcome, RootFacts};
use crate::rollout::record::plan::{
    CATCH_UP, MissCause, MissedUpgrade, Origin, PassScope, PlannedStep, Rollout, RolloutPlan,
    StepStage, WatchedStep,
};
use crate::rollout::record::upgrade::Upgrade;
use crate::rollout::record::view::RolloutView;
use crate::rollout::record::window::WindowState;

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
            let is_of_window = rollout.origin() == Origin::Window;
            add(&mut rollout.backlog.missed, MissedUpgrade { board, upgrade, cause, is_of_window });
        }
    }
}

/// Adds an entry in place of those that it includes.
fn add(all: &mut Vec<MissedUpgrade>, new: MissedUpgrade) {
    // The operator's request must outlast the window.
    let mut same = all.iter().filter(|it| it.board == new.board && it.upgrade == new.upgrade);
    if new.is_of_window && new.cause != MissCause::Cancelled && same.any(|it| !it.is_of_window) {
        return;
    }

    all.retain(|earlier| earlier.board != new.board || !new.upgrade.includes(&earlier.upgrade));
    all.push(new);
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

/// Drops the entries that a board no longer needs, and leaves those of a closed window to the next.
pub fn review(rollout: &mut Rollout, view: &RolloutView) {
    let all = std::mem::take(&mut rollout.backlog.missed);

    for mut missed in all.iter().cloned() {
        // After a restore, a server is gone only until it has joined again.
        let may_return =
            rollout.backlog.restored_in == view.history && missed.cause == MissCause::Cancelled;
        let has_left = view.board(&missed.board).is_none() && !may_return;
        let has_finished = rollout.backlog.watched.iter().any(|it| has_supplied(it, &missed, view));
        let needs_window = missed.is_of_window && missed.cause != MissCause::Cancelled;
        let is_turned_off = needs_window && view.is_without_window();
        if has_left || has_finished || is_turned_off || is_obsolete_k3s(&missed, &all, view) {
            continue;
        }

        if needs_window && view.window() == Some(WindowState::Closed) {
            missed.cause = MissCause::WindowClosed;
        }
        rollout.backlog.missed.push(missed);
    }
}

/// Returns the facts of the responding servers that have not missed this upgrade themselves.
fn source_servers<'v>(
    upgrade: &Upgrade,
    all: &[MissedUpgrade],
    view: &'v RolloutView,
) -> Vec<&'v RootFacts> {
    let mut sources = Vec::new();
    for server in view.servers() {
        let has_missed = all.iter().any(|it| it.board == server.name && it.upgrade == *upgrade);
        if !has_missed && let Some(state) = &server.state {
            sources.push(&state.facts);
        }
    }
    sources
}

/// Returns whether the board has the release of K3s, or the operator has chosen another one.
fn is_obsolete_k3s(missed: &MissedUpgrade, all: &[MissedUpgrade], view: &RolloutView) -> bool {
    let Upgrade::K3s(version, _) = missed.upgrade else { return false };
    let servers = source_servers(&missed.upgrade, all, view);
    if servers.iter().any(|server| server.k3s < Some(version) && server.has_withdrawn(version)) {
        return true;
    }

    let Some(own) = view.state(&missed.board).map(|state| &state.facts) else { return false };
    let Some(installed) = own.k3s else { return false };
    match installed.cmp(&version) {
        Ordering::Equal => true,
        Ordering::Less => own.has_withdrawn(version),
        // A board goes back only from a release that the servers have left too.
        Ordering::Greater => {
            let is_unknown = servers.iter().all(|server| server.k3s.is_none());
            let is_left =
                servers.iter().any(|it| it.k3s == Some(version) && it.has_withdrawn(installed));
            missed.upgrade.is_scheduled() || !(is_left || is_unknown)
        }
    }
}

/// Returns whether the cluster may install the missed upgrade by itself now.
fn is_due(missed: &MissedUpgrade, all: &[MissedUpgrade], view: &RolloutView) -> bool {
    let is_on_a_server = match missed.upgrade {
        Upgrade::K3s(version, _) => {
            source_servers(&missed.upgrade, all, view).iter().any(|it| it.k3s >= Some(version))
        }
        Upgrade::Updates | Upgrade::Packages(_) => true,
    };
    let has_its_window = !missed.is_of_window || view.window() == Some(WindowState::Open);
    missed.cause == MissCause::Absent && is_on_a_server && has_its_window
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
        if is_next
            && is_due(missed, &record.backlog.missed, view)
            && steady.contains(&missed.board.as_str())
        {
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
