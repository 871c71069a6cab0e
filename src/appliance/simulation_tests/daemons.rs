//! Advances the time, and calls the product's decisions in the order in which its tasks do.

use super::board::{Board, MINOR, k3s_release};
use super::reports::UPGRADE_WINDOW;
use super::script::{DAY, HOUR, Seconds, Topic, WINDOW_CLOSES, WINDOW_OPENS, next_daily};
use super::world::{STEP_TIMEOUT, Violation, World, WrongRule};
use crate::reconfigure::catch_up;
use crate::rollout::leader::decisions::Leader;
use crate::rollout::leader::sequencing;
use crate::rollout::record::upgrade::Upgrade;
use crate::rollout::{AUTO_UPGRADE, JobTask, Rollout, RolloutPlan, RolloutState};
use crate::upgrade::window;

/// The time without a change after which the leader compares the boards with the records.
const STEADY_TIME: Seconds = 10;

/// The shortest interval between two iterations in which nothing happens.
const IDLE_INTERVAL: Seconds = 40;

/// The number of writes of the rollout record that only an endless loop reaches.
const REVISIONS_MAX: i64 = 5_000;

impl World {
    pub(super) fn run_until(&mut self, end: Seconds) {
        while self.now < end && self.violation.is_none() {
            self.iterate();
            self.now = self.next_iteration().min(end);

            if self.has_window && matches!(self.now % DAY, WINDOW_OPENS | WINDOW_CLOSES) {
                self.started_in_window.clear();
                self.notes.refused_drains.clear();
                self.mark_all_changed();
            }
        }
        self.refresh_boards();
    }

    /// Returns the next time at which something may happen. The intervals grow while nothing does,
    /// so the product's timeouts expire late, but never early.
    fn next_iteration(&self) -> Seconds {
        let idle_for = self.now - self.changed_at;
        if idle_for == 0 {
            return self.now + 1;
        }

        let mut next = self.now + (3 * idle_for).max(IDLE_INTERVAL);
        if self.has_window {
            next = next
                .min(next_daily(WINDOW_OPENS, self.now))
                .min(next_daily(WINDOW_CLOSES, self.now));
        }
        self.boards.iter().map(Board::next_timer).fold(next, Seconds::min).max(self.now + 1)
    }

    fn iterate(&mut self) {
        for at in 0..self.boards.len() {
            self.advance_board(at);
        }
        if !self.has_quorum() {
            self.leader.step_down();
            return;
        }
        if !self.boards[self.leading_board].is_on() {
            self.move_leadership();
        }

        self.refresh_boards();
        let now = self.instant();
        self.leader.observe(&self.view, now);
        self.abort_unwanted_drains();
        if self.start_due_job() {
            return;
        }

        let id = self.new_id();
        if let Some(next) =
            self.leader.decide(self.store.rollout.as_ref(), self.revision, &self.view, now, id)
        {
            self.write_unattended(next);
        } else if self.now >= self.changed_at + STEADY_TIME
            && !self.boards.iter().any(Board::is_working)
        {
            self.schedule_upgrades();
            self.catch_up();
            self.review_workers();
        }
    }

    fn move_leadership(&mut self) {
        let previous = self.leading_board;
        let successor = self
            .servers()
            .find(|server| server.is_on() && server.name != self.boards[previous].name);
        let Some(successor) = successor else { return };

        // A server that has just started has not been measuring any time.
        let has_just_started = self.now < successor.booted_at + HOUR;
        self.leading_board = self.position(&successor.name);
        if has_just_started {
            self.leader = Leader::new(STEP_TIMEOUT);
        }

        self.leader.step_down();
        self.changed_boards.extend([previous, self.leading_board]);
    }

    fn abort_unwanted_drains(&mut self) {
        let wanted = self
            .store
            .rollout
            .as_ref()
            .and_then(sequencing::wanted_delegated_job)
            .map(|job| job.id);

        for at in 0..self.boards.len() {
            if let Some(job) = &self.boards[at].job
                && matches!(job.task, JobTask::Drain(_))
                && wanted != Some(job.id)
            {
                self.abort_job(at);
            }
        }
    }

    /// Returns whether a board has started a job.
    fn start_due_job(&mut self) -> bool {
        let Some(rollout) = &self.view.rollout else { return false };
        let mut assigned = rollout.delegated_job.iter().chain(&rollout.job);
        let due = assigned.find_map(|job| sequencing::due(rollout, &self.view, &job.board));
        let Some(job) = due.cloned() else { return false };

        if self.wrong_rule == Some(WrongRule::WaitsForEveryBoard)
            && self.view.unhealthy_reason(Some(&job.board)).is_some()
        {
            return false;
        }

        let at = self.position(&job.board);
        if at == self.leading_board && !job.task.runs_on_any_server() {
            self.move_leadership();
        }
        self.start_job(at, job);
        true
    }

    fn schedule_upgrades(&mut self) {
        if !self.has_window {
            return;
        }
        let wall = self.wall();
        self.store.update_log.observe(&self.view, wall);
        if !self.is_window_open() {
            return;
        }

        let last = self.store.rollout.as_ref();
        let mut wanted = self.scheduled_upgrades();
        wanted.retain(|upgrade| !self.started_in_window.contains(upgrade));
        if wanted.is_empty() {
            return;
        }

        let unclaimed = window::due(&UPGRADE_WINDOW, wall, self.store.claimed_window);
        let is_cancelled =
            last.is_some_and(|last| matches!(last.state, RolloutState::Cancelled(_)));
        if unclaimed.is_none() && is_cancelled {
            return;
        }

        let Ok(upgrades) = window::startable(last, &self.view, wanted) else { return };
        let plan = RolloutPlan::of_upgrades(AUTO_UPGRADE, upgrades.clone());
        if let Ok(next) = sequencing::begin(last, &self.view, &plan, self.new_id()) {
            self.store.claimed_window = unclaimed.or(self.store.claimed_window);
            self.started_in_window.extend(upgrades);
            self.write_unattended(next);
        }
    }

    fn scheduled_upgrades(&self) -> Vec<Upgrade> {
        let patch = self.outside.newest[Topic::K3s];
        let is_in_channel = patch / MINOR == self.on_servers(Topic::K3s) / MINOR;
        let is_offered = is_in_channel && self.now >= self.outside.offline_until;

        let newest = if is_offered { Some(k3s_release(patch)) } else { None };
        window::wanted(&self.view, &self.store.update_log, newest)
    }

    fn catch_up(&mut self) {
        // The decisions read no clock, so they need not be repeated until something has changed.
        if self.compared_at > self.changed_at {
            return;
        }
        self.compared_at = self.now;

        let Some(last) = &self.store.rollout else { return };
        let differences = self.reported_differences();
        let next = match catch_up::decide(&differences, last, &self.view) {
            Some(catch_up) => catch_up.begin(last, &self.view, self.new_id()).ok(),
            None => catch_up::newly_settled(&differences, last, &self.view),
        };

        if let Some(next) = next {
            self.write_unattended(next);
        }
    }

    fn review_workers(&mut self) {
        let workers = self.boards.iter().filter(|board| board.is_worker && !board.is_removed);
        let nodes = workers
            .map(|worker| (worker.name.clone(), Some(k3s_release(worker.in_k3s[Topic::K3s]))))
            .collect();

        if let Some(next) =
            self.leader.review_workers(&self.store.workers, &self.view, &nodes, self.instant())
        {
            self.store.workers = next;
            self.mark_all_changed();
        }
    }

    /// Stores a record that no command has asked for.
    fn write_unattended(&mut self, next: Rollout) {
        let ends_stop =
            self.store.rollout.as_ref().is_some_and(Rollout::is_stopped) && next.is_active();
        if ends_stop && self.wrong_rule == Some(WrongRule::StopBlocksEverything) {
            return;
        }
        self.write(next);
    }

    pub(super) fn write(&mut self, mut next: Rollout) {
        if let Some(rule) = self.wrong_rule {
            forget(&mut next, rule);
        }
        // Only commands read the previous rollout, and copying it would slow every decision down.
        next.backlog.previous = None;

        if self.log.is_some() {
            self.log_progress(&next);
        }
        self.store.rollout = Some(next);
        self.revision += 1;
        self.changed_at = self.now;
        self.refresh_record();

        if self.revision > REVISIONS_MAX {
            self.violate(Violation::NeverIdle, self.revision);
        }
    }

    fn log_progress(&mut self, next: &Rollout) {
        let before = self.store.rollout.as_ref();
        if before.is_none_or(|before| before.id != next.id || before.state != next.state) {
            self.log(format_args!("{}", next.summary()));
        }
    }
}

/// Removes from the record what a wrong rule would not store.
fn forget(record: &mut Rollout, rule: WrongRule) {
    let backlog = &mut record.backlog;
    if rule == WrongRule::ForgetsMissedChanges {
        backlog.missed.clear();
    } else if rule == WrongRule::ForgetsHarmedBoards {
        backlog.watched.clear();
    } else if rule == WrongRule::WatchesNoBoard {
        backlog.watched.iter_mut().for_each(|watched| watched.is_first = false);
    } else if rule == WrongRule::OutlastsWindow {
        backlog.missed.iter_mut().for_each(|missed| missed.is_of_window = false);
    } else if rule == WrongRule::RepeatsDrains {
        record.failed_drains.clear();
    }
}
