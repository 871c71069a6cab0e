//! Models the operator, who runs commands, and at the very end does what the conditions print.

use super::board::{Board, MINOR, is_allowed_k3s_change, k3s_number, k3s_release, topic_of};
use super::reports::FLAG;
use super::script::{Command, Defect, HOUR, Target, Topic};
use super::world::World;
use crate::conditions::Finding;
use crate::reconfigure::plans;
use crate::rollout::leader::rules::missed_settings;
use crate::rollout::leader::sequencing::{self, OperatorRequest};
use crate::rollout::record::upgrade::{K3sSource, SignedStatement, Upgrade};
use crate::rollout::{PassScope, RolloutAction, RolloutPlan};
use k3s_server_settings::critical_flags::{ClusterFlags, Flag, FlagValue};

/// The phrases with which a fix asks for work on the board that its condition names.
const REPAIR_PHRASES: [&str; 3] = ["repair ", "resolve that", "remove the cause"];

impl World {
    pub(super) fn run_command(&mut self, command: Command) {
        match command {
            Command::Upgrade => self.upgrade(Upgrade::Updates, self.outside.newest[Topic::Updates]),
            Command::UpgradePackage(defect) => {
                let version = self.publish(Topic::Package, defect);
                self.upgrade_package(version);
            }
            Command::UpgradeK3s { is_minor, defect } => self.upgrade_to_new_k3s(is_minor, defect),
            Command::ApplyFile(defect) => {
                let version = self.publish(Topic::Settings, defect);
                self.apply_file(version);
            }
            Command::ApplyEditedFile => self.apply_file(self.outside.newest[Topic::Settings]),
            Command::DowngradeK3s => {
                if let Some(version) = self.previous_patch() {
                    self.upgrade_k3s(version);
                    self.backup.wanted[Topic::K3s] = 0;
                }
            }
            Command::SetFlag => {
                let version = self.publish(Topic::Flags, None);
                let plan = plans::of_flag(FLAG, &ClusterFlags::default(), &self.view);
                self.roll_out(&plan, Topic::Flags, version);
            }
            Command::RotateToken => {
                let version = self.publish(Topic::Token, None);
                self.roll_out(&plans::of_token(), Topic::Token, version);
            }
            Command::Encrypt => self.turn_encryption_on(),
            Command::Restart(target) => {
                self.restart("restart", RolloutAction::RestartK3s, self.names(target))
            }
            Command::Reboot(target) => {
                self.restart("reboot", RolloutAction::Reboot, self.names(target))
            }
            Command::Pause => {
                if self.request(OperatorRequest::Pause) {
                    self.notes.excused.extend(Topic::ALL);
                }
            }
            Command::Cancel => self.cancel(),
        }
    }

    fn names(&self, only: Option<Target>) -> Vec<String> {
        match only {
            Some(target) => vec![self.boards[self.resolve(target)].name.clone()],
            None => self.view.boards.iter().map(|board| board.name.clone()).collect(),
        }
    }

    /// Returns whether the cluster has accepted the plan.
    fn begin(&mut self, plan: &RolloutPlan) -> bool {
        if !self.has_quorum() {
            return false;
        }

        match sequencing::begin(self.store.rollout.as_ref(), &self.view, plan, self.new_id()) {
            Ok(rollout) => {
                self.write(rollout);
                self.note_request();
                true
            }
            Err(why) => {
                self.log(format_args!("refused: {why}"));
                false
            }
        }
    }

    /// Returns whether there was a rollout to pause, resume or cancel.
    fn request(&mut self, request: OperatorRequest) -> bool {
        if self.has_quorum()
            && let Ok(next) = sequencing::apply_request(self.store.rollout.as_ref(), request)
        {
            self.write(next);
            return true;
        }
        false
    }

    fn roll_out(&mut self, plan: &RolloutPlan, topic: Topic, version: u64) {
        if self.begin(plan) {
            self.store.wanted[topic] = version;
            self.store.cancelled.remove(&topic);
        }
    }

    fn upgrade(&mut self, upgrade: Upgrade, version: u64) {
        let plan = RolloutPlan::of_upgrades("upgrade", vec![upgrade]);
        self.roll_out(&plan, topic_of(&plan.passes[0].action), version);
    }

    fn upgrade_package(&mut self, version: u64) {
        self.upgrade(Upgrade::Packages(vec![package(version)]), version);
    }

    fn upgrade_to_new_k3s(&mut self, is_minor: bool, defect: Option<Defect>) {
        if is_minor {
            let next_minor = (self.on_servers(Topic::K3s) / MINOR + 1) * MINOR;
            self.outside.newest.raise(Topic::K3s, next_minor);
        }

        let version = self.publish(Topic::K3s, defect);
        self.upgrade_k3s(version);
    }

    fn upgrade_k3s(&mut self, version: u64) {
        if self.servers().all(|server| is_allowed_k3s_change(server.on_card[Topic::K3s], version)) {
            self.upgrade(Upgrade::K3s(k3s_release(version), K3sSource::Release), version);
        }
    }

    fn apply_file(&mut self, version: u64) {
        let mut names = self.names(None);
        names.retain(|name| !self.has_file(&self.boards[self.position(name)], version));

        let plan = RolloutPlan::one(
            "config apply",
            RolloutAction::ApplySettings,
            PassScope::Boards(names),
        );
        if !self.begin(&plan) {
            return;
        }

        self.store.wanted[Topic::Settings] = version;
        self.replace_choices(Topic::Settings);
        missed_settings::overrule_edits(self.store.rollout.as_mut().unwrap(), &self.view);
    }

    fn has_file(&self, board: &Board, version: u64) -> bool {
        let has_flags = board.is_worker || !self.lacks(board, Topic::Flags);
        board.is_on() && has_flags && board.on_card[Topic::Settings] == version
    }

    fn turn_encryption_on(&mut self) {
        let mut flags = ClusterFlags::default();
        flags.set(Flag::SecretsEncryption, FlagValue::Switch(true), self.wall(), "");
        self.begin(&plans::of_flag(Flag::SecretsEncryption, &flags, &self.view));
    }

    fn restart(&mut self, command: &str, action: RolloutAction, names: Vec<String>) {
        let topic = topic_of(&action);
        if !self.begin(&RolloutPlan::one(command, action, PassScope::Boards(names.clone()))) {
            return;
        }

        for name in names {
            self.board_mut(self.position(&name)).due.insert(topic);
        }
    }

    fn cancel(&mut self) {
        if !self.request(OperatorRequest::Cancel) {
            return;
        }

        let topics = self.current_topics();
        for board in &mut self.boards {
            board.due.retain(|topic| *topic == Topic::Certificates || !topics.contains(topic));
        }
        self.store.cancelled.extend(&topics);
        self.notes.excused.extend(topics);
        self.notes
            .cancelled_steps
            .extend_from_slice(self.store.rollout.as_ref().unwrap().remaining());
    }

    /// Follows the fixes of `server-away`, `worker-away` and `k3s-not-ready`, which are manual
    /// work.
    pub(super) fn repair(&mut self, at: usize) {
        if self.boards[at].broken_part.is_some() {
            self.board_mut(at).broken_part = None;
        }
        let board = &self.boards[at];
        if board.is_removed || board.starts_pods(self.now) {
            return;
        }

        if board.is_dead() {
            self.replace_card(at);
        } else {
            self.board_mut(at).broken_by = None;
            self.board_mut(at).pod_fault = None;
            self.start_k3s(at);
        }
        self.log(format_args!("the operator repairs board {at}"));
        self.run_until(self.now + HOUR);
    }

    /// Does what a condition prints: the repair, if it asks for one, and then its first command.
    pub(super) fn follow_fix(&mut self, condition: &Finding) {
        if REPAIR_PHRASES.iter().any(|phrase| condition.remedy.contains(phrase)) {
            for at in 0..self.boards.len() {
                if condition.sentence.contains(&self.boards[at].name) {
                    self.repair(at);
                }
            }
        }

        // Cancelling would end a difference by giving up what was asked for. The reboot after a
        // downgrade is part of the repair.
        let quoted = condition.remedy.split('`').skip(1).step_by(2);
        let mut commands = quoted.filter_map(|text| text.strip_prefix("k3s-server "));
        let only_shows = |it: &str| it.contains("status") || it == "address";
        let is_skipped =
            |it: &str| only_shows(it) || it == "rollout cancel" || it.starts_with("reboot ");
        if let Some(command) = commands.find(|it| !is_skipped(it)) {
            self.log(format_args!("the operator runs `{command}`"));
            self.type_command(command, condition.board.as_deref());
        }
    }

    fn type_command(&mut self, command: &str, board: Option<&str>) {
        let wanted = self.store.wanted;
        let board = board.map(|name| self.position(name));

        match command.split(' ').collect::<Vec<_>>()[..] {
            ["rollout", "resume"] => {
                if self.request(OperatorRequest::Resume) {
                    self.note_request();
                }
            }
            ["rollout", "abort-job"] => self.abort_job(board.unwrap()),
            ["upgrade"] => self.run_command(Command::Upgrade),
            ["upgrade", "--deb", "FILE"] => self.upgrade_package(wanted[Topic::Package]),
            ["upgrade", "--k3s", release] => self.upgrade_k3s(k3s_number(release)),
            ["k3s", "install", "--version", release, "--replace"] => {
                self.board_mut(board.unwrap()).replace_k3s(k3s_number(release));
                self.start_k3s(board.unwrap());
            }
            ["config", "apply", ..] => self.apply_file(wanted[Topic::Settings]),
            ["token", ..] => self.roll_out(&plans::of_token(), Topic::Token, wanted[Topic::Token]),
            ["flags", "set", "secrets-encryption", "true"] => self.turn_encryption_on(),
            ["restart", ref names @ ..] => {
                let names = names.iter().map(ToString::to_string).collect();
                self.restart("restart", RolloutAction::RestartK3s, names);
            }
            _ => panic!("the simulated operator does not know `k3s-server {command}`"),
        }
    }
}

/// Returns an uploaded package. Only the root unit would check its signature.
fn package(version: u64) -> SignedStatement {
    let statement = serde_json::json!({
        "kind": "deb",
        "label": format!("k3s-server {version}"),
        "checksum": "0".repeat(64),
        "length": 1,
        "holder": [],
    });
    let key = format!("ed25519:{}", "A".repeat(43));
    serde_json::from_value(
        serde_json::json!({ "statement": statement, "key": key, "signature": "" }),
    )
    .unwrap()
}
