//! Keeps a change that may have harmed one board from reaching the others.
//!
//! A step is *watched* from its start until its board has stayed healthy for a while. The board is
//! *suspect* if the step has failed, or if the board is unhealthy or gone during that time. Only
//! the operator tries a failed change again, and the suspect board then goes first.

use std::collections::BTreeSet;

use crate::rollout::record::action::{ActionKind, RolloutAction};
use crate::rollout::record::check::{ChangeKind, CheckResult};
use crate::rollout::record::error::CANCELLED_BY_RESTORE;
use crate::rollout::record::job::BoardState;
use crate::rollout::record::plan::{
    Driver, PlannedStep, Rollout, RolloutState, StepResult, WatchedStep,
};
use crate::rollout::record::upgrade::Upgrade;
use crate::rollout::record::view::RolloutView;

/// Returns a sentence that says why the board of a watched step is suspect.
pub fn suspicion(watched: &WatchedStep, view: &RolloutView) -> Option<String> {
    let name = &watched.step.board;
    // A board with an assigned job may see the new card before the leader has recorded it.
    let result = if has_new_card(watched, view) { StepResult::BoardLost } else { watched.result };

    match result {
        StepResult::Failed => Some(format!("the same change has failed on {name}")),
        StepResult::BoardLost => {
            Some(format!("{name} was removed or replaced after the same change"))
        }
        StepResult::Started | StepResult::Succeeded => {
            Some(format!("after the same change, {}", harm(&watched.step, view)?))
        }
    }
}

/// Returns a sentence that says what does not work on the board after this step.
pub fn harm(step: &PlannedStep, view: &RolloutView) -> Option<String> {
    view.board(&step.board)?.unhealthy_reason().or_else(|| failed_check(step, view))
}

/// Returns a sentence about what worked before this upgrade, and is not seen to work now.
pub fn failed_check(step: &PlannedStep, view: &RolloutView) -> Option<String> {
    let kind = if step.action.upgrade()?.uses_apt() { ChangeKind::Apt } else { ChangeKind::K3s };
    let check = view.state(&step.board)?.facts.pod_check.as_ref()?.upgrade.as_ref()?;
    // A board has one check. That of an earlier upgrade shows what was broken before this one.
    if check.before.change != kind && !has_later_upgrade(step, view) {
        return None;
    }

    match &check.result {
        CheckResult::Passed => None,
        CheckResult::Harmed(why) | CheckResult::Unanswered(why) => {
            Some(format!("{} fails its check: {why}", step.board))
        }
    }
}

/// Returns whether the board got another upgrade while this one was still being watched.
fn has_later_upgrade(step: &PlannedStep, view: &RolloutView) -> bool {
    let all = view.backlog.watched.iter().map(|watched| &watched.step);
    let mut later = all.skip_while(|other| *other != step).skip(1);
    later.any(|other| other.board == step.board && other.action.upgrade().is_some())
}

/// Returns whether the board has got another SD card since its step. Root keeps the outcome of its
/// last job on the card.
fn has_new_card(watched: &WatchedStep, view: &RolloutView) -> bool {
    let name = &watched.step.board;
    let has_no_job = view.is_healthy(name) && view.state(name).is_some_and(|it| it.job.is_none());
    has_no_job && watched.result == StepResult::Succeeded
}

/// Returns whether `action` in this rollout could do the same harm as the watched step.
fn repeats(
    watched: &WatchedStep,
    rollout: &Rollout,
    action: &RolloutAction,
    view: &RolloutView,
) -> bool {
    if watched.step.action.kind() != action.kind() {
        return false;
    }

    let is_same_software = match (watched.step.action.upgrade(), action.upgrade()) {
        (Some(Upgrade::K3s(earlier, _)), Some(Upgrade::K3s(version, _))) => earlier == version,
        (Some(earlier), Some(upgrade)) => earlier == upgrade,
        _ => false,
    };
    // The cluster assumes that another version is a correction only if the board has recovered.
    let has_recovered = view.is_healthy(&watched.step.board) && harm(&watched.step, view).is_none();
    let is_doubtful = rollout.is_automatic() && !has_recovered;
    watched.rollout == Some(rollout.id) || is_same_software || is_doubtful
}

/// Returns whether the step's own board is suspect because of the same change.
pub fn is_suspect(rollout: &Rollout, step: &PlannedStep, view: &RolloutView) -> bool {
    rollout.backlog.watched.iter().any(|watched| {
        watched.step.board == step.board
            && repeats(watched, rollout, &step.action, view)
            && suspicion(watched, view).is_some()
    })
}

/// Returns the reason why the step's change must not reach its board.
pub fn bar(rollout: &Rollout, step: &PlannedStep, view: &RolloutView) -> Option<String> {
    let has_broken_k3s = view.state(&step.board).is_some_and(BoardState::has_broken_k3s);
    let is_repair = match rollout.driver() {
        Driver::Operator if is_suspect(rollout, step, view) => return None,
        Driver::Operator | Driver::RetryOfCommand => has_broken_k3s,
        Driver::Cluster => false,
    };

    for watched in &rollout.backlog.watched {
        let is_of_this_rollout = watched.rollout == Some(rollout.id);
        let is_exempt =
            if is_of_this_rollout { watched.step.board == step.board } else { is_repair };
        if !is_exempt
            && repeats(watched, rollout, &step.action, view)
            && let Some(why) = suspicion(watched, view)
        {
            return Some(why);
        }
    }
    None
}

/// Records the result of the current step. A failure stays until the step has succeeded.
pub fn watch(rollout: &mut Rollout, mut result: StepResult) {
    let Some(step) = rollout.step().cloned() else { return };
    let all = &mut rollout.backlog.watched;

    let mut is_first = false;
    if let Some(position) = all.iter().position(|watched| watched.step.has_target_of(&step)) {
        let earlier = all.remove(position);
        is_first = earlier.is_first;
        if earlier.result == StepResult::Failed && result == StepResult::Started {
            result = StepResult::Failed;
        }
    }

    let job = rollout.job.as_ref().map(|job| job.id);
    all.push(WatchedStep {
        rollout: Some(rollout.id),
        job,
        is_first,
        ..WatchedStep::new(step, result)
    });
}

/// Lifts the bars that the operator overrides by starting or resuming this rollout: those of lost
/// boards, and those of earlier settings, which the rollout corrects.
pub fn accept(rollout: &mut Rollout) {
    let kinds: Vec<_> = rollout.remaining().iter().map(|step| step.action.kind()).collect();
    let id = Some(rollout.id);
    let done = &rollout.steps[..rollout.done];

    rollout.backlog.watched.retain(|watched| {
        // The rollout would never repeat a step that was found to have failed only after its end.
        if watched.result == StepResult::Failed && watched.rollout == id {
            return !done.contains(&watched.step);
        }

        let action = &watched.step.action;
        let is_corrected = action.upgrade().is_none() && watched.rollout != id;
        let is_accepted = watched.result == StepResult::BoardLost || is_corrected;
        !(is_accepted && kinds.contains(&action.kind()))
    });
}

/// Keeps the bars of silent boards for a new rollout that applies the same settings again, which is
/// no correction. `view` still has the backlog from before that rollout.
pub fn keep_for_same_settings(rollout: &mut Rollout, view: &RolloutView) {
    for watched in &view.backlog.watched {
        let is_silent = view.board(&watched.step.board).is_some_and(|board| board.state.is_none());
        if is_silent && watched.step.action == RolloutAction::ApplySettings {
            // The board lifts the bar by returning healthy.
            let kept = WatchedStep {
                rollout: Some(rollout.id),
                result: StepResult::Started,
                ..watched.clone()
            };
            rollout.backlog.watched.push(kept);
        }
    }
}

/// Updates the watched steps from the boards' reports. `proven` names the boards that have stayed
/// healthy for long enough.
pub fn review(rollout: &mut Rollout, view: &RolloutView, proven: &BTreeSet<String>) {
    for watched in std::mem::take(&mut rollout.backlog.watched) {
        if let Some(result) = reviewed_result(&watched, rollout, view, proven) {
            let job_on_card = job_on_card(&watched, result, view).or(watched.job_on_card);
            rollout.backlog.watched.push(WatchedStep { result, job_on_card, ..watched });
        }
    }

    for board in &view.boards {
        if let Some(state) = &board.state {
            adopt_reported_failure(&mut rollout.backlog.watched, &board.name, state);
        }
    }
}

/// Returns the last job on a card that has completed a watched upgrade.
fn job_on_card(watched: &WatchedStep, result: StepResult, view: &RolloutView) -> Option<u64> {
    if result != StepResult::Succeeded || watched.step.action.upgrade().is_none() {
        return None;
    }
    Some(view.state(&watched.step.board)?.job.as_ref()?.id)
}

/// Returns the new result of a watched step, or `None` if it needs no more watching.
fn reviewed_result(
    watched: &WatchedStep,
    rollout: &Rollout,
    view: &RolloutView,
    proven: &BTreeSet<String>,
) -> Option<StepResult> {
    let name = &watched.step.board;
    let is_gone = view.board(name).is_none();

    // The operator has removed the failed board, and wants to continue without it.
    let is_resumed =
        rollout.is_resumed && rollout.is_active() && watched.rollout == Some(rollout.id);
    if is_gone && is_resumed && watched.result == StepResult::Failed {
        return None;
    }

    // After a restore, a board is gone only until it has joined again with the same card.
    let reported_job = view.state(name).and_then(|state| state.job.as_ref());
    let has_same_card =
        reported_job.is_some_and(|job| [watched.job, watched.job_on_card].contains(&Some(job.id)));
    if watched.result == StepResult::BoardLost && has_same_card {
        return Some(StepResult::Succeeded);
    }

    let is_unfinished = rollout.unfinished().any(|it| watched.rollout == Some(it.id));
    if is_gone || has_new_card(watched, view) || watched.result == StepResult::BoardLost {
        let may_be_repeated = is_unfinished || watched.step.action.upgrade().is_some();
        return if may_be_repeated { Some(StepResult::BoardLost) } else { None };
    }

    // A package's step begins a new check, which would take the harm of the updates as given.
    let mut next_steps = rollout.remaining().iter().filter(|step| step.board == *name);
    if watched.step.action.kind() == ActionKind::Updates
        && rollout.is_active()
        && next_steps.any(|step| step.action.kind() == ActionKind::Packages)
        && matches!(view.upgrade_check(name), Some(CheckResult::Harmed(_)))
    {
        return Some(StepResult::Failed);
    }

    let is_proven = proven.contains(name) && failed_check(&watched.step, view).is_none();
    if watched.result != StepResult::Failed && is_proven {
        return None;
    }

    // No rollout will time this step out, and `has_new_card` must recognize a replacement.
    if watched.result == StepResult::Started && !is_unfinished && view.state(name).is_none() {
        return Some(StepResult::Succeeded);
    }
    Some(watched.result)
}

/// Returns the watched upgrades whose boards are suspect. A restore must not forget them.
pub fn suspect_upgrades(record: Option<&Rollout>, view: &RolloutView) -> Vec<WatchedStep> {
    let mut steps = record.map(|record| record.backlog.watched.clone()).unwrap_or_default();
    steps.retain(|watched| {
        watched.step.action.upgrade().is_some() && suspicion(watched, view).is_some()
    });
    steps
}

/// Returns whether the record's watched steps describe the cards as they were at a backup.
fn is_from_backup(record: &Rollout, history: u32) -> bool {
    record.history != history && record.backlog.restored_in != Some(history)
}

/// Stops watching the steps of a backup. Its failures stay, because new cards know no better.
pub fn forget_restored(record: &mut Rollout, history: u32) {
    if is_from_backup(record, history) {
        record.backlog.restored_in = Some(history);
        let watched = &mut record.backlog.watched;
        watched.retain(|it| matches!(it.result, StepResult::Failed | StepResult::BoardLost));
    }
}

/// Returns a restored record with the [`suspect_upgrades`] from before the restore. Those of the
/// first server replace the backup's, and later servers add theirs.
pub fn carry_over(restored: Option<&Rollout>, suspect: &[WatchedStep], history: u32) -> Rollout {
    let mut record = restored.cloned().unwrap_or_else(|| Rollout {
        name: "upgrade".to_owned(),
        state: RolloutState::Cancelled(CANCELLED_BY_RESTORE.to_owned()),
        ..Rollout::default()
    });

    if is_from_backup(&record, history) {
        record.backlog.restored_in = Some(history);
        record.backlog.watched.clear();
    }

    let all = &mut record.backlog.watched;
    for watched in suspect {
        let has_same_target = |other: &WatchedStep| other.step.has_target_of(&watched.step);
        // A server that was off during the restore must not replace a later failure.
        if all.iter().any(|other| has_same_target(other) && other.result == StepResult::Failed) {
            continue;
        }

        all.retain(|other| !has_same_target(other));
        all.push(watched.clone());
    }
    record
}

/// Records a failure that no rollout has seen, because it was cancelled or a restore has replaced
/// its record.
fn adopt_reported_failure(all: &mut Vec<WatchedStep>, name: &str, state: &BoardState) {
    let Some(failure) = &state.facts.failure else { return };
    if !failure.has_changed || failure.action.upgrade().is_none() || !state.has_begun(failure.job) {
        return;
    }

    if state.facts.pod_check.as_ref().is_some_and(|it| it.job == failure.job && it.is_unanswered) {
        return;
    }

    let step = PlannedStep { board: name.to_owned(), action: failure.action.clone() };
    let job = Some(failure.job);
    match all.iter_mut().find(|watched| watched.step.has_target_of(&step)) {
        Some(watched) if watched.job == job => watched.result = StepResult::Failed,
        Some(_) => {}
        None => all.push(WatchedStep { job, ..WatchedStep::new(step, StepResult::Failed) }),
    }
}
