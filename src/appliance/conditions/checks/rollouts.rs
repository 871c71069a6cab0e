//! Reports rollouts that have stopped or wait, hung jobs, and the upgrades that boards lack.

use std::time::Duration;

use super::operating_system;
use crate::boards::ReportedBoard;
use crate::conditions::condition::{Kind, Severity};
use crate::conditions::tracker::Finding;
use crate::rollout::leader::rules::{barring, waiting};
use crate::rollout::record::error::harmful_update_fix;
use crate::rollout::record::timeouts::Timeouts;
use crate::rollout::record::upgrade::Upgrade;
use crate::rollout::record::view::UncheckedUpgrade;
use crate::rollout::record::window::OverdueUpgrades;
use crate::rollout::{
    MissCause, MissedUpgrade, Rollout, RolloutBoard, RolloutState, RolloutView, StepResult,
    WatchedStep,
};
use k3s_server_base::fix_steps::Fixable as _;
use k3s_server_base::formatting::one_line;
use k3s_server_base::timings::Timings;

/// The time for which a rollout may wait between two steps without being reported.
const WAITING_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The time for which a paused rollout is a notice rather than a warning.
const PAUSED_WARNING_AFTER: Duration = Duration::from_hours(24);

/// The time in which the first two retries of an automatic rollout can succeed without a warning.
const RETRY_WARNING_AFTER: Duration = Duration::from_hours(1);

/// Returns the findings. Of several with the same kind and board, only the first is shown.
pub(crate) fn evaluate(view: &RolloutView) -> Vec<Finding> {
    let mut found: Vec<_> = unfinished(view).filter_map(|it| stopped(it, view)).collect();
    found.extend(unfinished(view).filter_map(retrying));
    // A warning must not turn into a notice while another rollout's stop hides it.
    if found.len() > 1 {
        found[0].warning_after = Duration::ZERO;
    }

    found.extend(unfinished(view).filter_map(|rollout| waiting(rollout, view)));
    found.extend(view.boards.iter().filter_map(|board| stuck_job(board, view)));
    found.extend(view.backlog.watched.iter().filter_map(|watched| barred(watched, view)));

    let of_members = view.backlog.missed.iter().filter(|it| view.board(&it.board).is_some());
    let unplanned = of_members.filter(|it| !is_planned(it, view));
    let mut lacking: Vec<_> = unplanned.map(|it| missed(it, view)).collect();
    lacking.sort_by_key(|finding| finding.severity == Severity::Notice);
    found.extend(lacking);
    found.extend(view.unchecked_upgrade.as_ref().map(unchecked));
    found
}

fn unchecked(upgrade: &UncheckedUpgrade) -> Finding {
    let notes: Vec<_> = upgrade.notes.iter().map(|note| one_line(note)).collect();
    let sentence = format!(
        "The rollout \"{}\" has left out checks. {}",
        one_line(&upgrade.name),
        notes.join(" ").trim_end_matches('.')
    );
    let fix = "check that your apps work; \"The check around a step\" in the manual's \
               reference/rollouts.md says what each test needs";
    Finding::new(Kind::UpgradeUnchecked, sentence, fix).with(Severity::Notice)
}

/// Returns the unfinished rollouts, in the order in which `rollout resume` reaches them.
fn unfinished(view: &RolloutView) -> impl Iterator<Item = &Rollout> {
    view.rollout.iter().chain(view.backlog.deferred.iter().rev()).filter(|it| !it.has_ended())
}

fn stopped(rollout: &Rollout, view: &RolloutView) -> Option<Finding> {
    let RolloutState::Stopped(why) = &rollout.state else { return None };
    let state =
        if rollout.awaits_retry() { "has stopped, and will be retried" } else { "has stopped" };

    let mut remedy = view.stop_error(rollout)?.fix()?;
    if let Some(upgrade) = rollout.step().and_then(|step| step.action.upgrade()) {
        remedy = with_way_back(remedy, upgrade, view);
    }
    Some(stop_finding(rollout, state, why, &remedy))
}

/// Continues the condition of a stop during a retry, so that each attempt is not notified again.
fn retrying(rollout: &Rollout) -> Option<Finding> {
    if !rollout.is_active() {
        return None;
    }
    let remedy = "follow the attempt with `k3s-server rollout status --watch`";
    Some(stop_finding(rollout, "is being retried", &rollout.retry.as_ref()?.why, remedy))
}

fn stop_finding(rollout: &Rollout, state: &str, why: &str, remedy: &str) -> Finding {
    let sentence = one_line(&format!("The rollout \"{}\" {state}: {why}", rollout.name));
    let mut finding = Finding::new(Kind::RolloutStopped, sentence, remedy);

    if rollout.is_automatic() && rollout.retry.is_some() {
        finding.warning_after = RETRY_WARNING_AFTER;
    }
    finding
}

/// Reports a rollout that makes no progress.
fn waiting(rollout: &Rollout, view: &RolloutView) -> Option<Finding> {
    if !rollout.is_active() {
        return None;
    }
    let timeouts = Timeouts::of_process();
    let finding = |state: &str, fix: &str| {
        let sentence = one_line(&format!("The rollout \"{}\" {state}", rollout.name));
        let remedy = format!("{fix}, or end the rollout with `k3s-server rollout cancel`");
        Finding::new(Kind::RolloutWaiting, sentence, &remedy)
    };

    if let Some(board) = rollout.current_node() {
        let stuck = finding(
            &format!("is stuck on {board}"),
            "resolve what `k3s-server rollout status` shows",
        );
        return Some(Finding { grace_period: timeouts.stuck_step, ..stuck.on(&one_line(board)) });
    }
    if rollout.state == RolloutState::Paused {
        let paused = finding("is paused", "run `k3s-server rollout resume`");
        return Some(Finding { warning_after: PAUSED_WARNING_AFTER, ..paused });
    }

    let with_backlog = Rollout { backlog: view.backlog.clone(), ..rollout.clone() };
    let is_barred = barring::bar(&with_backlog, rollout.step()?, view).is_some();
    if !is_barred && waiting::planned_wait(&with_backlog, rollout.step()?, view).is_some() {
        return None;
    }

    let blocked = match waiting::current_blocker(&with_backlog, view) {
        // The bar of a board that was removed or replaced ends only by a command.
        Some(why) if is_barred => finding(
            &format!("is waiting because {why}"),
            "repair or remove that board if it is still down, then run `k3s-server rollout resume`",
        ),
        Some(why) if view.operator_work.as_ref() == Some(&why) => {
            finding(&format!("is waiting because {why}"), "wait until that has ended")
                .with(Severity::Notice)
        }
        Some(why) => finding(&format!("is waiting because {why}"), "resolve that"),
        None if rollout.cordoned.is_some() => {
            finding("is waiting because a node has not been uncordoned yet", "resolve that")
        }
        None => {
            let state = "is waiting for another rollout or for the upgrade window";
            finding(state, "continue it now with `k3s-server rollout resume`")
                .with(Severity::Notice)
        }
    };
    Some(Finding { grace_period: WAITING_GRACE_PERIOD, warning_after: timeouts.step, ..blocked })
}

/// Reports a running job that no active rollout assigns. A hung one is reported sooner.
fn stuck_job(board: &RolloutBoard, view: &RolloutView) -> Option<Finding> {
    let state = board.state.as_ref()?;
    let job = state.working()?;

    let active = view.rollout.iter().filter(|rollout| rollout.is_active());
    let mut assigned = active.flat_map(|rollout| rollout.job.iter().chain(&rollout.delegated_job));
    if assigned.any(|assigned| assigned.id == job.id) {
        return None;
    }

    let name = one_line(&board.name);
    let sentence = one_line(&format!("A job has not ended: {name} {}", job.activity));
    let remedy = format!(
        "`systemctl status k3s-server-turn` on {name} shows its processes; if it makes no progress, \
         end it there with `k3s-server rollout abort-job`"
    );

    let mut finding = Finding::new(Kind::JobStuck, sentence, &remedy).on(&name);
    if !state.is_job_hung {
        let timings = Timings::of_process();
        finding.grace_period = timings.pause(WAITING_GRACE_PERIOD);
        finding.warning_after = timings.rollout_step_timeout;
    }
    Some(finding)
}

/// Reports an upgrade that is kept from the other boards, unless its rollout still says so.
fn barred(watched: &WatchedStep, view: &RolloutView) -> Option<Finding> {
    let upgrade = watched.step.action.upgrade()?;
    let why = barring::suspicion(watched, view)?;
    let name = one_line(&watched.step.board);

    let affects_schedule = match upgrade {
        Upgrade::Packages(_) => false,
        Upgrade::Updates | Upgrade::K3s(..) => upgrade.is_scheduled() || !view.is_healthy(&name),
    };
    let has_failed = watched.result == StepResult::Failed;
    let delays_catch_up = view.backlog.missed.iter().any(|missed| missed.upgrade == *upgrade);
    let matters = delays_catch_up || (affects_schedule && (has_failed || view.window().is_some()));
    if !matters || unfinished(view).any(|rollout| watched.rollout == Some(rollout.id)) {
        return None;
    }

    let command = upgrade.command();
    let remedy = if watched.result == StepResult::BoardLost {
        format!("if the upgrade was not the cause, run `{command}`")
    } else if *upgrade == Upgrade::Updates {
        let last_step = format!("on a server, run `{command}`");
        let boards = view.updated_boards(&boards_with_update(watched, view), &watched.step.board);
        harmful_update_fix(&boards, &last_step)
    } else {
        let fix = format!("repair {name} or remove it from the cluster, and then run `{command}`");
        with_way_back(fix, upgrade, view)
    };
    let sentence = one_line(&format!("No other board gets {upgrade}: {why}"));
    let mut finding = Finding::new(Kind::UpgradeBarred, sentence, &remedy).on(&name);

    // The board may only be rebooting.
    if matches!(watched.result, StepResult::Started | StepResult::Succeeded) {
        finding.grace_period = Timings::of_process().rollout_step_timeout;
    }
    Some(finding)
}

/// Returns the boards that have the apt updates of a watched step.
fn boards_with_update<'v>(watched: &WatchedStep, view: &'v RolloutView) -> Vec<&'v str> {
    let missed = view.backlog.missed.iter().filter(|it| it.upgrade == Upgrade::Updates);

    // A cancellation lists the boards that are left, including the failed one, only if the upgrade
    // has reached a board. Other entries, as of a worker that is off, may be older.
    let is_listed =
        missed.clone().any(|it| it.board == watched.step.board && it.cause == MissCause::Cancelled);
    let has_spread = is_listed || watched.result == StepResult::Succeeded;
    let missed: Vec<_> = missed.map(|it| it.board.as_str()).collect();

    let mut names: Vec<_> = view.boards.iter().map(|board| board.name.as_str()).collect();
    names.retain(|name| *name == watched.step.board || (has_spread && !missed.contains(name)));
    names
}

/// Adds the command that gives up a release of K3s, if a board still has an earlier patch.
fn with_way_back(fix: String, upgrade: &Upgrade, view: &RolloutView) -> String {
    let Upgrade::K3s(version, _) = upgrade else { return fix };
    let installed = view.boards.iter().filter_map(|board| board.state.as_ref()?.facts.k3s);

    match installed.filter(|it| it.has_minor_of(*version) && it < version).max() {
        Some(earlier) => {
            format!("{fix}\nor go back on all boards with `k3s-server upgrade --k3s {earlier}`")
        }
        None => fix,
    }
}

/// Returns whether an unfinished rollout is going to handle the missed upgrade.
fn is_planned(missed: &MissedUpgrade, view: &RolloutView) -> bool {
    let steps = unfinished(view).flat_map(|it| it.remaining().iter().chain(&it.skipped));
    let own_steps = steps.filter(|step| step.board == missed.board);
    own_steps.filter_map(|step| step.action.upgrade()).any(|it| it.includes(&missed.upgrade))
}

fn missed(missed: &MissedUpgrade, view: &RolloutView) -> Finding {
    let (reason, severity) = match missed.cause {
        MissCause::Absent if view.window().is_some() => {
            ("and catches up when it is on during an upgrade window", Severity::Notice)
        }
        MissCause::Absent => ("and catches up when it is back", Severity::Notice),
        MissCause::WindowClosed => ("because the upgrade window has closed", Severity::Notice),
        MissCause::Cancelled => ("because the upgrade was cancelled", Severity::Warning),
        MissCause::FilesDeleted => ("and a later upgrade has deleted the files", Severity::Warning),
    };

    let name = one_line(&missed.board);
    let sentence = one_line(&format!("{name} has missed {}, {reason}", missed.upgrade));
    let newest = view.servers().filter_map(|server| server.state.as_ref()?.facts.k3s).max();
    let remedy = match missed.upgrade {
        // `upgrade` would refuse this version, or take the servers back to it.
        Upgrade::K3s(version, _) if newest > Some(version) => {
            format!("run `{}` on {name}", version.install_command())
        }
        Upgrade::Updates | Upgrade::Packages(_) | Upgrade::K3s(..) => {
            format!("while {name} is on, run `{}` on a server", missed.upgrade.command())
        }
    };
    Finding::new(Kind::UpgradeMissed, sentence, &remedy).with(severity).on(&name)
}

/// Reports what `auto-upgrade` has not achieved in two windows.
pub(crate) fn overdue(reports: &[ReportedBoard]) -> Option<Finding> {
    let with_section = reports.iter().filter_map(|it| Some((it, it.section::<OverdueUpgrades>()?)));
    let (_, overdue) = with_section.min_by_key(|(server, _)| server.silent_for)?;

    if !overdue.boards.is_empty() {
        let boards = one_line(&overdue.boards.join(", "));
        let view = RolloutView::shared(reports);
        let late = view.boards.iter().filter(|board| overdue.boards.contains(&board.name));
        if let Some(cause) = operating_system::failing_repositories(late) {
            let sentence = format!(
                "The last two upgrade windows have not installed all updates on {boards}. {}",
                cause.sentence
            );
            return Some(Finding::new(Kind::AutoUpgradeOverdue, sentence, &cause.remedy));
        }

        let sentence =
            format!("The last two upgrade windows have installed no updates on {boards}");
        let remedy = "run `k3s-server upgrade` while the boards are on\nor, if a board is always off \
             during the window, choose another time for `auto-upgrade`";
        return Some(Finding::new(Kind::AutoUpgradeOverdue, sentence, remedy));
    }

    let sentence = one_line(&format!("K3s gets no patch releases: {}", overdue.channel_error?));
    let remedy =
        "let the servers reach that address, or set `k3s-mirror`; they try again every 30 minutes";
    Some(Finding::new(Kind::AutoUpgradeOverdue, sentence, remedy))
}

#[cfg(test)]
#[path = "rollouts_tests.rs"]
mod tests;
