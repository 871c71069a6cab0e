//! Rule 2: a failure blocks only itself.
//!
//! A rollout that has stopped or has to wait *yields* the record to the next one, and is *deferred*
//! in its backlog. It is dropped if the next one corrects it. Otherwise it continues when it can,
//! or when the operator resumes it if a board has failed.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{barring, missed, waiting};
use crate::rollout::record::action::{ActionKind, RolloutAction};
use crate::rollout::record::plan::{
    Backlog, MissCause, Origin, Retry, Rollout, RolloutState, StepResult, StepStage,
};
use crate::rollout::record::upgrade::Upgrade;
use crate::rollout::record::view::RolloutView;

/// The number of times that the delay before a retry doubles: from ten minutes to 21 hours.
const DOUBLINGS_MAX: u32 = 7;

/// Returns whether another rollout may take the place of this one now.
pub fn yields(rollout: &Rollout, view: &RolloutView) -> bool {
    match rollout.state {
        RolloutState::Done | RolloutState::Cancelled(_) | RolloutState::Stopped(_) => true,
        RolloutState::Paused => false,
        RolloutState::Running => {
            waiting::is_between_steps(rollout, view)
                && waiting::first_startable(rollout, view).is_none()
        }
    }
}

/// Returns the record in which `next`, a new or a deferred rollout, has taken the place of
/// `before`.
pub fn take_over(before: &Rollout, mut next: Rollout) -> Rollout {
    next.inherit_settled(Some(before));

    let mut before = before.clone();
    next.backlog = Backlog { is_maintained: true, ..std::mem::take(&mut before.backlog) };
    next.backlog.deferred.retain(|deferred| deferred.id != next.id);

    // A pending uncordon may be waiting for a K3s that only the next rollout can repair.
    next.delegated_job = before.delegated_job.take();
    next.cordoned = before.cordoned.take();

    if before.has_ended() {
        next.backlog.previous = Some(Box::new(before));
        return next;
    }

    // Later jobs overwrite the outcome of this one, so it will have to be repeated.
    before.withdraw_job();
    next.backlog.deferred.push(before);
    next
}

/// Drops the deferred rollouts that this new one replaces.
pub fn drop_corrected(rollout: &mut Rollout) {
    for earlier in std::mem::take(&mut rollout.backlog.deferred) {
        if !corrects(rollout, &earlier) {
            rollout.backlog.deferred.push(earlier);
            continue;
        }

        if rollout.is_automatic() {
            // The condition lasts from one window to the next, so that it is notified only once.
            rollout.retry = earlier.retry.clone().map(|retry| Retry { count: 0, ..retry });
            rollout.failed_drains.extend(earlier.failed_drains.clone());
        }
        // The boards still differ if the new rollout is cancelled before its first step.
        let cause =
            if earlier.is_automatic() { MissCause::WindowClosed } else { MissCause::Cancelled };
        missed::record_dropped(rollout, earlier, cause);
    }
}

/// Returns whether the new rollout makes the rest of an unfinished one obsolete.
fn corrects(new: &Rollout, earlier: &Rollout) -> bool {
    let Some(current) = earlier.step() else { return true };
    let repeats_all = earlier.remaining().iter().all(|step| new.steps.contains(step));

    if new.is_automatic() && !new.is_same_request_as(earlier) {
        return false;
    }
    // The cluster stores the settings of only one rollout.
    if current.action == RolloutAction::ApplySettings {
        let is_same_command = !new.is_automatic() && new.is_same_request_as(earlier);
        return new.has_step(ActionKind::Settings) || is_same_command;
    }
    if earlier.has_step(ActionKind::Encryption) {
        return new.has_step(ActionKind::Encryption);
    }

    match current.action.upgrade() {
        _ if new.origin() == Origin::CatchUp => repeats_all,
        Some(packages @ Upgrade::Packages(_)) => {
            let mut upgrades = new.steps.iter().filter_map(|step| step.action.upgrade());
            upgrades.any(|upgrade| upgrade.includes(packages))
        }
        Some(_) => new.has_step(current.action.kind()),
        None => repeats_all,
    }
}

/// Returns the record with which a stopped or deferred rollout continues without the operator.
/// `idle` is the time since the record last changed.
pub fn retry(
    record: &Rollout,
    view: &RolloutView,
    absent: &BTreeSet<String>,
    idle: Duration,
    step_timeout: Duration,
) -> Option<Rollout> {
    let mut candidates = Vec::new();
    if yields(record, view) {
        let deferred = record.backlog.deferred.iter().cloned();
        candidates.extend(deferred.map(|deferred| take_over(record, deferred)));
    }
    if record.awaits_retry() {
        candidates.push(record.clone());
    }

    for mut candidate in candidates {
        if candidate.awaits_retry() && idle >= retry_delay(&candidate, step_timeout) {
            prepare_retry(&mut candidate, view);
        }
        if candidate.state == RolloutState::Running
            && may_continue_now(&candidate, view)
            && waiting::can_advance(&candidate, view, absent)
        {
            return Some(candidate);
        }
    }
    None
}

fn retry_delay(rollout: &Rollout, step_timeout: Duration) -> Duration {
    let count = rollout.retry.as_ref().map_or(0, |retry| retry.count);
    step_timeout * 2_u32.pow(count.min(DOUBLINGS_MAX))
}

fn prepare_retry(rollout: &mut Rollout, view: &RolloutView) {
    rollout.begin_retry();

    // One board's broken repository or budget need not hold up the others.
    let Some(step) = rollout.step() else { return };
    let independent = waiting::count_independent_steps(rollout, view);
    let has_failed = rollout
        .backlog
        .watched
        .iter()
        .any(|it| it.step == *step && it.result == StepResult::Failed);
    if independent > 0
        && !has_failed
        && barring::failed_check(step, view).is_none()
        && matches!(rollout.stage, StepStage::Waiting | StepStage::Draining)
    {
        rollout.restart_step();
        rollout.steps[rollout.done..][..independent].rotate_left(1);
    }
}

/// Returns whether the window allows the cluster to continue this rollout by itself.
fn may_continue_now(rollout: &Rollout, view: &RolloutView) -> bool {
    let Some(step) = rollout.step() else { return false };
    let is_disruptive = rollout.origin() == Origin::CatchUp
        || matches!(step.action, RolloutAction::Reboot | RolloutAction::Upgrade(_));
    !is_disruptive || waiting::is_allowed_by_window(rollout, view)
}
