//! Models what the operator does by hand, and checks the third property: no automatic action
//! reverts the operator's last one.

use super::board::{Change, MINOR, RunningJob, setting_digests};
use super::script::{MINUTE, ManualAction, Target, Topic};
use super::world::{World, WrongRule};
use crate::rollout::record::baseline;
use crate::rollout::{JobTask, RolloutAction};

impl World {
    pub(super) fn act_by_hand(&mut self, action: ManualAction) {
        match action {
            ManualAction::TryValue => {
                let version = self.publish(Topic::Settings, None);
                for at in 0..self.boards.len() {
                    self.edit(at, version);
                }
            }
            ManualAction::EditBack(target) => self.edit_back(target),
            ManualAction::NewerCard(target) => self.write_newer_card(self.resolve(target)),
            ManualAction::DowngradeK3s => self.downgrade_by_hand(),
            ManualAction::Reboot(target) => self.reboot_by_hand(self.resolve(target)),
            ManualAction::TurnWindowOff | ManualAction::TurnWindowOn => {
                self.has_window = matches!(action, ManualAction::TurnWindowOn);
                self.started_in_window.clear();
                self.mark_all_changed();
            }
        }
    }

    fn is_idle(&self, at: usize) -> bool {
        self.boards[at].is_on() && self.boards[at].job.is_none()
    }

    fn idle_servers(&self) -> Vec<usize> {
        (0..self.boards.len())
            .filter(|at| !self.boards[*at].is_worker && self.is_idle(*at))
            .collect()
    }

    fn edit_back(&mut self, target: Option<Target>) {
        let Some(version) = self.store.wanted[Topic::Settings].checked_sub(1) else { return };
        let boards = target.map_or_else(|| self.idle_servers(), |it| vec![self.resolve(it)]);
        for at in boards {
            self.edit(at, version);
        }
    }

    fn edit(&mut self, at: usize, version: u64) {
        // An unfinished `config apply` writes its file until the operator cancels it.
        let is_applying = self.unfinished_topics().contains(&Topic::Settings);
        if is_applying || !self.is_idle(at) || self.boards[at].on_card[Topic::Settings] == version {
            return;
        }

        let notes_edits = self.wrong_rule != Some(WrongRule::ForgetsEdits);
        let board = self.board_mut(at);
        board.on_card[Topic::Settings] = version;
        board.choices.has_own_settings = true;
        if notes_edits {
            baseline::observe(&mut board.baseline, &setting_digests(version), |_| false);
        }
    }

    fn write_newer_card(&mut self, at: usize) {
        let version = self.on_servers(Topic::Settings);
        let is_chosen = self.servers().all(|server| server.choices.has_own_settings);
        self.replace_card(at);

        let board = self.board_mut(at);
        board.on_card[Topic::Settings] = version;
        board.baseline = setting_digests(version);
        board.choices.has_own_settings = is_chosen;
    }

    /// Returns the patch release before that of the servers, if they all have one and it is good.
    pub(super) fn previous_patch(&self) -> Option<u64> {
        let newest = self.on_servers(Topic::K3s);
        let previous = Change { topic: Topic::K3s, version: newest - 1 };
        let has_one_minor =
            self.servers().all(|it| it.on_card[Topic::K3s] / MINOR == previous.version / MINOR);
        if has_one_minor && !self.outside.defects.contains_key(&previous) {
            Some(previous.version)
        } else {
            None
        }
    }

    fn downgrade_by_hand(&mut self) {
        let Some(version) = self.previous_patch() else { return };
        for at in self.idle_servers() {
            self.board_mut(at).replace_k3s(version);
            self.start_k3s(at);
        }

        // The other boards are now the operator's task.
        self.store.wanted[Topic::K3s] = 0;
        self.backup.wanted[Topic::K3s] = 0;
    }

    fn reboot_by_hand(&mut self, at: usize) {
        let was_refused = self.store.rollout.as_ref().is_some_and(|rollout| {
            rollout.awaits_retry() && self.notes.refused_drains.contains(&(at, rollout.id))
        });
        self.switch_off(at, self.now + MINUTE);
        self.board_mut(at).choices.is_rebooted = was_refused;
    }

    /// Notes that a command replaces what the operator has done by hand on this topic.
    pub(super) fn replace_choices(&mut self, topic: Topic) {
        for board in &mut self.boards {
            board.choices.has_own_settings &= topic != Topic::Settings;
            board.choices.is_rebooted &= topic != Topic::Reboot;
            if topic == Topic::K3s {
                board.choices.left_k3s = None;
            }
        }
    }

    /// Returns whether a job that is starting reverts the operator's last action.
    pub(super) fn reverts_operator(&self, at: usize, job: &RunningJob) -> bool {
        if let JobTask::Drain(node) = &job.task {
            let step = self.store.rollout.as_ref().and_then(|rollout| rollout.step());
            return step.is_some_and(|step| step.action == RolloutAction::Reboot)
                && self.boards[self.position(node.as_str())].choices.is_rebooted;
        }
        let Some(Change { topic, version }) = job.change else { return false };

        let overwrites_edit = topic == Topic::Settings && self.boards[at].choices.has_own_settings;
        let repeats_release = topic == Topic::K3s
            && self.servers().any(|it| it.is_on() && it.choices.left_k3s == Some(version));
        let is_unwanted = topic.is_software()
            && !self.has_window
            && !self.notes.requested_topics.contains(&topic);
        job.is_new && (overwrites_edit || repeats_release || is_unwanted)
    }

    /// Returns whether a catch-up of the settings would have to go against the servers' files.
    pub(super) fn lacks_source_of_settings(&self) -> bool {
        let wanted = self.store.wanted[Topic::Settings];
        self.servers().any(|server| server.choices.has_own_settings)
            || !self.servers().any(|it| it.is_on() && it.on_card[Topic::Settings] == wanted)
    }
}
