//! Limits the drains that the cluster starts by itself, because each one interrupts apps.

use std::collections::BTreeSet;

use crate::rollout::apps::MissingApp;
use crate::rollout::record::plan::{DrainRetry, FailedDrain, PlannedStep, Rollout, WindowDrains};
use crate::rollout::record::view::RolloutView;
use crate::rollout::record::window::WindowState;

/// Records that the board of the current step is being drained.
pub fn note_start(rollout: &mut Rollout, view: &RolloutView) {
    let Some(step) = rollout.step().cloned() else { return };
    rollout.failed_drains.remove(&step.board);
    if rollout.is_automatic_upgrade() && view.window() == Some(WindowState::Open) {
        rollout.backlog.window_drains.boards.insert(step.board, rollout.id);
    }
}

/// Records that this drain has failed after it evicted a pod.
pub fn note_failure(rollout: &mut Rollout, view: &RolloutView, why: String) {
    let Some(step) = rollout.step().cloned() else { return };
    let retry = next_retry(DrainRetry::AfterThisWindow, view);
    rollout.failed_drains.insert(step.board, FailedDrain { why, retry });
}

fn next_retry(retry: DrainRetry, view: &RolloutView) -> DrainRetry {
    match view.window() {
        None => DrainRetry::Never,
        Some(WindowState::Closed) => DrainRetry::WhenWindowOpens,
        Some(_) if retry == DrainRetry::Never => DrainRetry::AfterThisWindow,
        Some(WindowState::Open | WindowState::Unknown) => retry,
    }
}

/// Returns the failure because of which the step's board may not be drained again now.
pub fn earlier_failure(
    rollout: &Rollout,
    step: &PlannedStep,
    view: &RolloutView,
) -> Option<String> {
    let drain = rollout.failed_drains.get(&step.board)?;
    let has_started = rollout.current_node() == Some(&step.board);
    let is_due = drain.retry == DrainRetry::WhenWindowOpens
        && (has_started || view.window() == Some(WindowState::Open));
    if is_due || !step.may_drain() { None } else { Some(drain.why.clone()) }
}

/// Returns the apps that have not returned from a drain of this window. One that was missing before
/// the window must not end the updates.
fn missing_apps<'v>(
    drains: &'v WindowDrains,
    view: &'v RolloutView,
) -> impl Iterator<Item = &'v MissingApp> {
    let all = view.apps.iter().flat_map(|report| &report.drained);
    all.filter(|app| drains.boards.get(&app.board) == Some(&app.rollout))
}

/// Returns whether the step is skipped, because an app of this window is overdue. The board catches
/// up once the app is back, or else in the next window.
pub fn is_postponed(rollout: &Rollout, step: &PlannedStep, view: &RolloutView) -> bool {
    rollout.is_automatic_upgrade()
        && step.may_drain()
        && missing_apps(&rollout.backlog.window_drains, view).any(|app| app.is_overdue)
}

/// Returns the reason why an automatic upgrade does not start a step that may drain its board.
pub fn wait_for_apps(rollout: &Rollout, step: &PlannedStep, view: &RolloutView) -> Option<String> {
    if !step.may_drain() {
        return None;
    }

    let drains = &rollout.backlog.window_drains;
    if view.apps.is_none() && !drains.boards.is_empty() {
        return Some("it is unknown whether the apps have returned from the last drain".to_owned());
    }

    let missing = missing_apps(drains, view).next()?;
    Some(format!("{} is not ready yet after the drain of {}", missing.app, missing.board))
}

/// Returns whether the cluster is one server whose workers are all silent.
fn are_all_workers_silent(view: &RolloutView) -> bool {
    let Some((_server, others)) = view.boards.split_first() else { return false };
    !others.is_empty() && others.iter().all(|board| board.is_worker && board.state.is_none())
}

/// Returns whether a single server reboots like one without workers, which is not drained. Its
/// workers may be off during every window.
pub fn is_only_node(rollout: &Rollout, view: &RolloutView) -> bool {
    rollout.backlog.are_workers_absent && are_all_workers_silent(view)
}

/// Updates the records about drains from the window and the `absent` boards.
pub fn review(rollout: &mut Rollout, view: &RolloutView, absent: &BTreeSet<String>) {
    let mut workers = view.boards.iter().filter(|board| board.is_worker);
    let has_waited =
        rollout.backlog.are_workers_absent || workers.all(|it| absent.contains(&it.name));
    let may_drain = rollout.unfinished().flat_map(Rollout::remaining).any(PlannedStep::may_drain);
    rollout.backlog.are_workers_absent = may_drain && has_waited && are_all_workers_silent(view);

    let backlog = &mut rollout.backlog;
    if view.window() == Some(WindowState::Closed) || view.is_without_window() {
        backlog.window_drains = WindowDrains::default();
    }

    // A server that is starting does not report its window yet.
    if view.window().is_none() && !view.is_without_window() {
        return;
    }
    let deferred = backlog.deferred.iter_mut().flat_map(|it| it.failed_drains.values_mut());
    for drain in rollout.failed_drains.values_mut().chain(deferred) {
        drain.retry = next_retry(drain.retry, view);
    }
}
