//! Checks the second property: once the faults end, every reachable board gets what was asked for
//! without an operator, or a condition names the difference and its printed fix ends it.
//!
//! A condition is not always enough. The cluster may wait for the operator only on a topic that is
//! *excused*: by a cancellation, a pause, a restore, a removed server, or a board that has failed
//! during or soon after its step.

use super::board::{Board, KEY, MINOR};
use super::script::{DAY, HOUR, Seconds, Topic, WINDOW_CLOSES, next_daily};
use super::world::{Violation, World, topics_of};
use crate::boards::K3sState;
use crate::conditions::{Finding, Kind};
use crate::rollout::Rollout;
use crate::rollout::leader::rules::waiting;

/// The time that the cluster gets without an operator. Updates are overdue after two windows.
const UNATTENDED_DAYS: usize = 3;

/// The number of times that the operator reads the conditions and follows their fixes.
const VISITS_MAX: usize = 6;

/// The time after its step in which the cluster may blame a board's failure on that step.
const SOON: Seconds = 2 * HOUR;

/// The number of minor versions by which Kubernetes allows a kubelet to lag.
const SKEW_MAX: u64 = 3;

/// Something that a reachable board lacks.
#[derive(Clone, Copy, Debug)]
struct Lack {
    board: usize,
    topic: Topic,
}

const fn may_drain(topic: Topic) -> bool {
    matches!(topic, Topic::Reboot | Topic::Updates | Topic::Package)
}

impl World {
    pub(super) fn check_outcome(&mut self) {
        for _ in 0..UNATTENDED_DAYS {
            if self.is_complete() {
                break;
            }
            self.run_one_day();
        }

        if self.has_quorum() {
            self.check_unattended_result();
        }
        if !self.is_complete() && self.violation.is_none() {
            self.check_fixes();
        }
    }

    /// Runs through the next window, and until its rollout has ended.
    pub(super) fn run_one_day(&mut self) {
        self.run_until(next_daily(WINDOW_CLOSES + HOUR, self.now + DAY / 4));
    }

    fn is_complete(&self) -> bool {
        let is_unfinished = |board: &Board| {
            if board.is_removed {
                self.store.workers.keys.contains_key(&board.name)
            } else {
                board.is_on() && (board.is_cordoned || board.job.is_some())
            }
        };
        self.all_lacks().is_empty() && !self.boards.iter().any(is_unfinished)
    }

    fn all_lacks(&self) -> Vec<Lack> {
        let mut lacks = Vec::new();
        for (at, board) in self.boards.iter().enumerate().filter(|(_, board)| board.is_on()) {
            let topics = Topic::ALL.into_iter().filter(|topic| self.lacks(board, *topic));
            lacks.extend(topics.map(|topic| Lack { board: at, topic }));
        }
        lacks
    }

    pub(super) fn lacks(&self, board: &Board, topic: Topic) -> bool {
        let wanted = self.store.wanted[topic];
        match topic {
            Topic::Updates if self.has_window => board.on_card[topic] < self.outside.newest[topic],
            Topic::Settings if board.choices.has_own_settings => false,
            // A cancelled upgrade leaves a difference only if it has reached a board.
            _ if topic.is_software() && self.store.cancelled.contains(&topic) => {
                board.on_card[topic] < wanted.min(self.store.installed[topic])
            }
            Topic::Updates | Topic::Package | Topic::K3s | Topic::Settings => {
                board.on_card[topic] < wanted
            }
            Topic::Flags if board.is_worker => board.in_k3s[topic] != wanted,
            Topic::Flags | Topic::Token => {
                board.on_card[topic] != wanted || board.in_k3s[topic] != wanted
            }
            Topic::Encryption => {
                let is_unfinished = board.in_k3s[topic] != KEY || self.store.has_plain_secrets;
                self.store.encrypts && !board.is_worker && is_unfinished
            }
            Topic::Restart | Topic::Reboot | Topic::Certificates => board.due.contains(&topic),
        }
    }

    fn check_unattended_result(&mut self) {
        // `restart` and `reboot` print that they skip a board with a hung job, and then end.
        for board in self.boards.iter_mut().filter(|board| board.hangs()) {
            board.due.retain(|topic| *topic == Topic::Certificates);
        }

        let conditions = self.conditions();
        for lack in self.all_lacks() {
            if !self.may_wait_for_operator(lack) {
                self.violate(Violation::OperatorNeeded, lack);
            } else if !self.is_reported(lack, &conditions) {
                self.violate(Violation::DifferenceUnreported, lack);
            }
        }

        let oldest_server =
            self.servers().map(|server| server.on_card[Topic::K3s] / MINOR).min().unwrap();
        for at in 0..self.boards.len() {
            let board = &self.boards[at];
            let is_too_old = board.on_card[Topic::K3s] / MINOR + SKEW_MAX < oldest_server;
            let has_warning = conditions
                .iter()
                .any(|it| it.kind == Kind::K3sVersionsMixed && it.sentence.contains(&board.name));
            if is_too_old && !board.is_removed && !has_warning {
                self.violate(Violation::SkewUnreported, at);
            }
        }
    }

    fn may_wait_for_operator(&self, Lack { board, topic }: Lack) -> bool {
        let board = &self.boards[board];
        let excused = &self.notes.excused;
        let is_excused = excused.contains(&topic)
            // The cluster's file includes the flags.
            || (topic == Topic::Flags && excused.contains(&Topic::Settings));

        is_excused
            || (topic == Topic::Settings && self.lacks_source_of_settings())
            || (!self.has_window && may_drain(topic) && self.outside.budget_refuses_until > 0)
            || board.hangs()
            || self.k3s_needs_operator(board)
            || self.would_endanger_cluster(topic)
    }

    /// Returns whether the board's K3s has failed, or cannot start because the rollout of the token
    /// was cancelled or has failed.
    fn k3s_needs_operator(&self, board: &Board) -> bool {
        let is_left_without_token =
            self.notes.excused.contains(&Topic::Token) && self.lacks(board, Topic::Token);
        board.k3s == K3sState::Down || (board.is_worker && is_left_without_token)
    }

    /// Returns whether too few boards work for the steps of `topic`.
    fn would_endanger_cluster(&self, topic: Topic) -> bool {
        let servers = self.servers().count();
        let working = self.servers().filter(|server| server.serves() && !server.hangs()).count();

        let nodes = self
            .boards
            .iter()
            .filter(|board| !board.is_removed && (board.is_on() || !board.is_worker))
            .count();
        let ready_nodes = self.boards.iter().filter(|board| board.serves()).count();
        if may_drain(topic) && nodes > 1 && ready_nodes < 2 {
            return true;
        }

        if working == servers {
            return false;
        }
        working < 2
            || topic == Topic::Encryption
            || (topic.stops_datastore() && !self.is_majority(working - 1))
    }

    fn is_reported(&self, Lack { board, topic }: Lack, conditions: &[Finding]) -> bool {
        let board = &self.boards[board];
        let naming_kinds: &[Kind] = match topic {
            Topic::Updates => &[Kind::UpgradeMissed, Kind::AutoUpgradeOverdue, Kind::JobStuck],
            Topic::Package => &[Kind::UpgradeMissed],
            Topic::K3s => &[Kind::UpgradeMissed, Kind::K3sVersionsMixed],
            Topic::Settings => &[Kind::SettingsOutdated],
            Topic::Flags => &[Kind::EditNotApplied, Kind::WorkerFlagsOutdated],
            Topic::Token => &[Kind::TokenOutdated],
            Topic::Encryption => &[Kind::EncryptionUnfinished],
            Topic::Restart | Topic::Reboot => &[],
            // The board's own last resort renews them, provided that nothing keeps it waiting.
            Topic::Certificates => return waiting::may_renew_alone(&self.view, &board.name),
        };
        let has_rollout = self.unfinished_topics().contains(&topic);

        conditions.iter().any(|condition| {
            let names_board =
                naming_kinds.contains(&condition.kind) && condition.sentence.contains(&board.name);
            let names_rollout = has_rollout
                && matches!(condition.kind, Kind::RolloutStopped | Kind::RolloutWaiting);
            // Workers fetch the flags from the servers, so those come first.
            let names_source =
                topic == Topic::Flags && board.is_worker && condition.kind == Kind::EditNotApplied;
            names_board || names_rollout || names_source
        })
    }

    fn check_fixes(&mut self) {
        // A dead worker stays dead, unless a condition about a rollout asks for its repair.
        for at in 0..self.boards.len() {
            if !self.boards[at].is_worker || self.boards[at].is_on() {
                self.repair(at);
            }
        }

        for _ in 0..VISITS_MAX {
            for condition in self.conditions() {
                if self.is_complete() || self.violation.is_some() {
                    return;
                }
                self.follow_fix(&condition);
                self.run_until(self.now + HOUR);
            }

            if !self.is_complete() {
                self.run_one_day();
            }
            if self.is_complete() {
                return;
            }
        }

        self.violate(Violation::FixDoesNotWork, self.all_lacks());
    }

    pub(super) fn unfinished_topics(&self) -> Vec<Topic> {
        self.store.rollout.iter().flat_map(Rollout::unfinished).flat_map(topics_of).collect()
    }

    /// Notes that a board starts a step of the current rollout.
    pub(super) fn note_step(&mut self, at: usize) {
        for topic in self.current_topics() {
            self.notes.recent_steps.insert((at, topic), self.now);
        }

        // The step may fail because of a K3s that had failed before.
        if self.k3s_needs_operator(&self.boards[at]) || self.boards[at].pod_fault.is_some() {
            self.excuse_recent_steps(at);
        }
    }

    /// Excuses the topics that the cluster may suspect of a failure of this board.
    pub(super) fn excuse_recent_steps(&mut self, at: usize) {
        let board = &self.boards[at];
        let is_assigned =
            self.store.rollout.as_ref().and_then(Rollout::current_node) == Some(&board.name);
        if is_assigned {
            self.notes.excused.extend(self.current_topics());
        }

        for (&(stepped, topic), &time) in &self.notes.recent_steps {
            if stepped == at && self.now < time + SOON {
                self.notes.excused.insert(topic);
            }
        }
    }

    pub(super) fn excuse_unfinished_rollouts(&mut self) {
        self.notes.excused.extend(self.unfinished_topics());
    }
}
