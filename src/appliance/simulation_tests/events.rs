//! Carries out the events of a script.

use super::board::{Board, Change, JobFault, NEVER};
use super::script::{Command, Defect, Event, MINUTE, Target, Topic};
use super::world::{STEP_TIMEOUT, World};
use crate::boards::K3sState;
use crate::rollout::leader::decisions::Leader;
use crate::rollout::leader::rules::barring;

impl World {
    pub(super) fn handle(&mut self, event: Event) {
        self.log(format_args!("{event:?}"));
        self.notes.failures.clear();
        let now = self.now;

        match event {
            Event::Command(command) => self.run_command(command),
            Event::RepeatStoppedUpgrade { cancels_first } => {
                if self.store.rollout.as_ref().is_some_and(|rollout| rollout.is_stopped()) {
                    if cancels_first {
                        self.run_command(Command::Cancel);
                    }
                    self.run_command(Command::Upgrade);
                }
            }
            Event::Manual(action) => self.act_by_hand(action),
            Event::QueriesFail(target, count) => self.target_mut(target).failing_queries = count,
            Event::NewUpdates { needs_reboot, defect } => {
                let version = self.publish(Topic::Updates, defect);
                if needs_reboot {
                    self.outside.kernel = version;
                }
            }
            Event::NewK3sPatch(defect) => {
                self.publish(Topic::K3s, defect);
            }
            Event::CertificatesDue(target) => {
                self.target_mut(target).due.insert(Topic::Certificates);
            }
            Event::Off(target, length) => self.switch_off(self.resolve(target), now + length),
            Event::OffForGood(target) => self.switch_off(self.resolve(target), NEVER),
            Event::RemoveDeadBoards => self.remove_dead_boards(),
            Event::NewCard(target) => self.replace_card(self.resolve(target)),
            Event::PowerCut(length) => {
                for at in 0..self.boards.len() {
                    self.switch_off(at, now + length + 20 * at as u64);
                }
            }
            Event::K3sFails(target) => {
                self.excuse_recent_steps(self.resolve(target));
                self.target_mut(target).k3s = K3sState::Down;
            }
            Event::AddOnCrashesElsewhere(length) => self.outside.next_add_on_crash = Some(length),
            Event::NextJobFails(target) => {
                self.target_mut(target).next_job_fault = Some(JobFault::Fails)
            }
            Event::NextJobHangs(target) => {
                self.target_mut(target).next_job_fault = Some(JobFault::Hangs)
            }
            Event::NoInternet(length) => self.outside.offline_until = now + length,
            Event::BudgetRefuses(length) => self.outside.budget_refuses_until = now + length,
            Event::Backup => self.backup = self.store.clone(),
            Event::Restore => self.restore(),
        }
    }

    pub(super) const fn resolve(&self, target: Target) -> usize {
        match target {
            Target::Board(at) => at,
            Target::Latest => self.latest,
        }
    }

    fn target_mut(&mut self, target: Target) -> &mut Board {
        self.board_mut(self.resolve(target))
    }

    /// Creates the next version of a topic, and returns it.
    pub(super) fn publish(&mut self, topic: Topic, defect: Option<Defect>) -> u64 {
        self.outside.newest[topic] += 1;
        let version = self.outside.newest[topic];

        if let Some(defect) = defect {
            self.outside.defects.insert(Change { topic, version }, defect);
        }
        version
    }

    fn remove_dead_boards(&mut self) {
        if !self.has_quorum() {
            return;
        }

        for at in 0..self.boards.len() {
            if !self.boards[at].is_dead() {
                continue;
            }

            self.board_mut(at).is_removed = true;
            if !self.boards[at].is_worker {
                self.excuse_unfinished_rollouts();
            }
        }
    }

    /// Gives a board a card with current packages and the first day's file. In order to join, it
    /// needs the cluster's token and flags, and it installs the servers' K3s.
    pub(super) fn replace_card(&mut self, at: usize) {
        if self.boards[at].is_removed {
            return;
        }
        self.excuse_recent_steps(at);

        let mut versions = self.store.wanted;
        versions[Topic::Settings] = 0;
        versions[Topic::K3s] = self.on_servers(Topic::K3s);

        let old = &self.boards[at];
        self.notes.cancelled_steps.retain(|step| step.board != old.name);
        *self.board_mut(at) = Board {
            off_until: Some(self.now + 15 * MINUTE),
            is_cordoned: old.is_cordoned,
            is_drained: old.is_drained,
            ..Board::new(old.name.clone(), old.is_worker, versions)
        };
    }

    /// Goes back to the backup, including its token. The boards keep their cards, and the other
    /// servers are no members until they have restarted.
    fn restore(&mut self) {
        let Some(first) = self.servers().find(|server| server.is_on()) else { return };
        let first = self.position(&first.name);
        let settings = self.store.wanted[Topic::Settings];
        let suspect = barring::suspect_upgrades(self.store.rollout.as_ref(), &self.view);

        self.history += 1;
        self.store = self.backup.clone();
        let restored = self.store.rollout.as_ref();
        if restored.is_some() || !suspect.is_empty() {
            self.store.rollout = Some(barring::carry_over(restored, &suspect, self.history));
        }
        self.store.wanted[Topic::Settings] = settings;
        self.store.cancelled.extend(Topic::ALL);

        self.leading_board = first;
        self.revision += 1;
        self.leader = Leader::new(STEP_TIMEOUT);
        self.refresh_record();

        let cordoned = self.store.rollout.as_ref().and_then(|rollout| rollout.cordoned.clone());
        for at in 0..self.boards.len() {
            let board = self.board_mut(at);
            board.due.retain(|topic| *topic == Topic::Certificates);
            board.is_cordoned = cordoned.as_ref().is_some_and(|node| node.as_str() == board.name);
            // The backup cannot know what an update has done since.
            board.dies = None;
            if let Some(fault) = board.pod_fault
                && board.check.failure.is_none()
            {
                self.notes.victims.remove(&fault.change);
            }

            if at == first {
                self.start_k3s(at);
            } else if !self.boards[at].is_worker && !self.boards[at].is_removed {
                self.switch_off(at, self.now + 2 * MINUTE);
                self.boards[at].is_removed = true;
                self.boards[at].rejoins = true;
            }
        }

        self.notes.cancelled_steps.clear();
        self.notes.excused.extend(Topic::ALL);
    }

    /// Makes a server a member again. No rollout since the restore has known of it, so the operator
    /// gives it their software.
    pub(super) fn rejoin(&mut self, at: usize) {
        let board = &mut self.boards[at];
        board.rejoins = false;
        board.is_removed = false;

        for topic in Topic::ALL {
            let was_requested = !self.store.cancelled.contains(&topic)
                || self.store.wanted[topic] != self.backup.wanted[topic];
            if topic.is_software() && was_requested {
                board.on_card.raise(topic, self.store.wanted[topic]);
            }
        }
    }

    /// Lets the temporary faults pass, and withdraws the bad versions. Dead boards, hung jobs and
    /// failed K3s stay as they are.
    pub(super) fn end_faults(&mut self) {
        let returns =
            self.boards.iter().filter(|board| !board.is_dead()).filter_map(|board| board.off_until);
        let outages = [self.outside.offline_until, self.outside.budget_refuses_until];
        let end = returns.chain(outages).fold(self.now, u64::max);
        self.run_until(end + 30 * MINUTE);

        // A bad version gets another window in which it could spread.
        if self.has_window && !self.outside.defects.is_empty() {
            self.run_one_day();
        }

        self.log(format_args!("the faults end"));
        self.outside.defects.clear();
        self.notes.victims.clear();
        for board in &mut self.boards {
            board.next_job_fault = None;
            board.failing_queries = 0;
            board.dies = None;
        }
    }
}
