//! Checks the first property: no job does harm. The checks read the boards' true state, and call
//! none of the product's rules.

use super::board::{Board, Change, RunningJob, topic_of};
use super::script::{BoardPart, HOUR, Topic};
use super::world::{IDS_PER_ROLLOUT, Violation, World};
use crate::conditions::Kind;
use crate::conditions::checks::rollouts;
use crate::rollout::leader::sequencing;
use crate::rollout::{JobTask, Origin, PlannedStep, RolloutAction};

const FAILURES_PER_HOUR_MAX: usize = 8;

impl World {
    pub(super) fn check_job_is_harmless(&mut self, at: usize, job: &RunningJob) {
        if let Some(harm) = self.harm_of(at, job) {
            self.violate(harm, &job.task);
        }
    }

    fn harm_of(&self, at: usize, job: &RunningJob) -> Option<Violation> {
        let board = &self.boards[at];
        if board.job.is_some() {
            return Some(Violation::JobInterrupted);
        }

        let victim = job.change.and_then(|change| self.notes.victims.get(&change));
        if job.is_new && victim.is_some_and(|victim| *victim != at) {
            return Some(Violation::BadChangeSpread);
        }

        if self.reverts_operator(at, job) {
            return Some(Violation::OperatorReverted);
        }

        match &job.task {
            JobTask::Act(action) => self
                .harm_to_servers(board, topic_of(action))
                .or_else(|| self.unwanted_start(board, action)),
            JobTask::Reboot if self.has_evictable_pods(board) => {
                Some(Violation::RebootWithoutDrain)
            }
            JobTask::Reboot => self.harm_to_servers(board, Topic::Reboot),
            JobTask::Drain(node) => self.harm_of_drain(&self.boards[self.position(node.as_str())]),
            JobTask::Uncordon(_) => None,
        }
    }

    fn harm_to_servers(&self, board: &Board, topic: Topic) -> Option<Violation> {
        let others: Vec<_> = self.servers().filter(|server| server.name != board.name).collect();
        if board.is_worker || others.is_empty() {
            return None;
        }

        // Two servers lose their quorum in every such step.
        let voting = others.iter().filter(|server| {
            server.is_on() && !server.job_topic().is_some_and(Topic::stops_datastore)
        });
        if topic.stops_datastore() && others.len() > 1 && !self.is_majority(voting.count()) {
            return Some(Violation::QuorumLost);
        }

        if board.serves() && !others.iter().any(|server| server.serves()) {
            return Some(Violation::LastApiServerStopped);
        }
        None
    }

    fn has_evictable_pods(&self, board: &Board) -> bool {
        let is_only_node = self.servers().count() == 1
            && self.boards.iter().all(|other| other.name == board.name || !other.is_on());
        board.serves() && !board.is_drained && !is_only_node && self.servers().any(Board::serves)
    }

    fn harm_of_drain(&self, drained: &Board) -> Option<Violation> {
        let rollout = self.store.rollout.as_ref()?;
        // A drain that is no longer wanted is delivered only to be aborted.
        sequencing::wanted_delegated_job(rollout)?;
        if self.notes.refused_drains.contains(&(self.position(&drained.name), rollout.id)) {
            return Some(Violation::EvictedAgain);
        }
        if rollout.ignores_budgets {
            return Some(Violation::RebootWithoutDrain);
        }

        let others: Vec<_> = self
            .boards
            .iter()
            .filter(|board| !board.is_removed && board.name != drained.name)
            .collect();
        let has_destination = others.iter().any(|board| board.serves() && !board.is_cordoned);
        if drained.serves() && !others.is_empty() && !has_destination {
            return Some(Violation::NoNodeForPods);
        }
        None
    }

    /// Checks a step that the cluster has started by itself.
    fn unwanted_start(&self, board: &Board, action: &RolloutAction) -> Option<Violation> {
        let rollout = self.store.rollout.as_ref()?;
        if self.notes.requested.contains(&rollout.id) {
            return None;
        }

        let topic = topic_of(action);
        if topic.is_software() && self.has_window && !self.is_window_open() {
            return Some(Violation::OutsideWindow);
        }

        // The other actions are the same in every rollout, so another one may have asked for them.
        let is_identifiable = matches!(topic, Topic::Settings | Topic::Token | Topic::Package)
            || (topic == Topic::K3s && !self.has_window);
        let step = PlannedStep { board: board.name.clone(), action: action.clone() };
        if rollout.origin() == Origin::CatchUp
            && is_identifiable
            && self.notes.cancelled_steps.contains(&step)
        {
            return Some(Violation::StartedAfterCancel);
        }
        None
    }

    /// Checks that failures are rare, and that their condition lasts through each retry. One that
    /// ended in between would be notified again.
    pub(super) fn check_failure_is_quiet(&mut self, job: u64) {
        let rollout = job / IDS_PER_ROLLOUT;
        let is_retry = self.notes.failures.last().is_some_and(|(_, earlier)| *earlier == rollout);
        if is_retry
            && !rollouts::evaluate(&self.view).iter().any(|it| it.kind == Kind::RolloutStopped)
        {
            self.violate(Violation::ConditionFlapped, job);
        }

        self.notes.failures.push((self.now, rollout));
        let in_last_hour =
            self.notes.failures.iter().filter(|(time, _)| self.now < time + HOUR).count();
        if in_last_hour > FAILURES_PER_HOUR_MAX {
            self.violate(Violation::RetriedTooOften, in_last_hour);
        }
    }

    fn current_id(&self) -> Option<u64> {
        Some(self.store.rollout.as_ref()?.id)
    }

    pub(super) fn note_victim(&mut self, at: usize, change: Change) {
        self.notes.victims.entry(change).or_insert(at);
        self.notes.excused.insert(change.topic);
        self.excuse_recent_steps(at);
    }

    /// Plants the fault of a harmful update. Each of the operator's commands may harm one board.
    pub(super) fn break_part(&mut self, at: usize, part: BoardPart) {
        self.board_mut(at).broken_part = Some(part);
        self.notes.excused.insert(Topic::Updates);

        let harmed = self.boards.iter().filter(|board| board.broken_part.is_some()).count();
        if harmed > self.notes.update_requests {
            self.violate(Violation::TooManyBoardsHarmed, harmed);
        }
    }

    /// Notes that the operator has started or resumed the current rollout.
    pub(super) fn note_request(&mut self) {
        let topics = self.current_topics();
        self.notes.requested.extend(self.current_id());
        if topics.contains(&Topic::Updates) {
            self.notes.update_requests += 1;
        }
        self.notes.failures.clear();
        self.notes.refused_drains.clear();
        for topic in &topics {
            self.notes.requested_topics.insert(*topic);
            self.replace_choices(*topic);
        }
        self.notes.cancelled_steps.retain(|step| !topics.contains(&topic_of(&step.action)));

        // The operator may insist on a change, unless its victim is still a dead member.
        self.notes.victims.retain(|change, victim| {
            let victim = &self.boards[*victim];
            !topics.contains(&change.topic) || (victim.is_dead() && !victim.is_removed)
        });
    }
}
