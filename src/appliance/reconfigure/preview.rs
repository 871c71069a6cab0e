//! Decides what applying a set of shared settings changes, and which boards restart. It does no
//! I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use super::file_check::FileOnBoards;
use super::plans::{self, encrypts};
use super::preview_lines::{self, Effect, SummaryLines};
use crate::boards::K3sState;
use crate::cluster_address::setting::AddressSetting;
use crate::rollout::record::settings::{BoardSettings, SettingsChange, Transition};
use crate::rollout::{
    PassScope, RolloutAction, RolloutBoard, RolloutPass, RolloutPlan, RolloutView,
};
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::shared_settings::shared_values::{self, SharedValues, digest, is_read_by_k3s};
use k3s_server_k3s::shared_settings::three_way::AppliedFile;
use k3s_server_settings::config::{self, CLUSTER_SERVERS, ChangeNeeds, ChangeProcedure, ConfigKey};
use k3s_server_settings::critical_flags::{self, ChangeRefused, ClusterFlags, Flag, FlagValue};

/// The name of the rollout.
pub const NAME: &str = "config apply";

pub(super) const CLUSTER_ADDRESS: &str = "cluster-address";

/// The size limit of the values. Root reads at most 64 KiB of a job.
const VALUES_BYTES_MAX: usize = 48 * 1024;

/// The number of replaced values that are remembered for each key.
const REPLACED_MAX: usize = 8;

/// The state with which the wanted settings are compared.
#[derive(Clone, Default)]
pub struct ClusterSettings {
    pub view: RolloutView,
    pub flags: ClusterFlags,
    pub address: AddressSetting,
    /// The change that was applied last.
    pub last: SettingsChange,
    /// Whether the last change has reached some boards, but not all.
    pub is_last_partial: bool,
    /// Whether the last change has not been completed on any board.
    pub is_last_reverted: bool,
    /// Whether a server lacks a key, or Secrets are unencrypted, although the cluster's flag is on.
    pub is_encryption_unfinished: bool,
}

/// The reason why none of the settings is applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApplyRefused {
    pub why: String,
    pub fix: String,
}

fn refuse<T>(why: impl Into<String>, fix: impl Into<String>) -> Result<T, ApplyRefused> {
    Err(ApplyRefused { why: why.into(), fix: fix.into() })
}

/// One key that changes.
#[derive(Clone, PartialEq, Eq)]
pub struct KeyChange {
    pub key: &'static ConfigKey,
    /// The new values, which are empty for a removal. They may be secret.
    pub values: Vec<String>,
    /// The responding boards that have another value.
    pub boards: Vec<String>,
    /// Whether the value takes back a change that may be newer than the file.
    pub takes_back: bool,
}

/// The boards that differ from the wanted value of one key.
#[derive(Default)]
struct KeyDifference {
    boards: Vec<String>,
    k3s_restarts: Vec<String>,
    /// The digests of the values that are replaced. `None` stands for a key that is not set.
    old_digests: BTreeSet<Option<String>>,
    /// Whether some board already runs with the wanted value.
    is_on_some_board: bool,
}

/// The effect of applying settings.
#[derive(Default)]
pub struct Preview {
    pub keys: Vec<KeyChange>,
    pub lines: SummaryLines,
    /// The files that the changed keys name, with the boards on which those values take effect.
    pub input_files: Vec<FileOnBoards>,
    /// The boards on which a new line of the file replaces a value of their own, by key.
    pub replaced_own_values: BTreeMap<&'static str, Vec<String>>,
    /// The shared keys of the file's previous version, in the order of their lines.
    pub previous_keys: Vec<String>,
    /// The keys that the file lacks, and that the cluster keeps nevertheless.
    pub kept: Vec<&'static str>,
    /// The boards on which k3s-server restarts, and those on which K3s restarts too.
    pub daemon_restarts: BTreeSet<String>,
    pub k3s_restarts: BTreeSet<String>,
    pub change: SettingsChange,
    /// The rollout, or `None` if nothing changes.
    pub plan: Option<RolloutPlan>,
}

impl Preview {
    /// Adds a changed key, and remembers the digests of its old values.
    pub(super) fn add_key(&mut self, change: KeyChange, mut old: BTreeSet<Option<String>>) {
        let new = digest(&change.values);
        old.remove(&new);

        let replaced = self.change.replaced.entry(change.key.name.to_owned()).or_default();
        replaced.retain(|digest| *digest != new && !old.contains(digest));
        replaced.extend(old);
        replaced.drain(..replaced.len().saturating_sub(REPLACED_MAX));

        self.daemon_restarts.extend(change.boards.iter().cloned());
        self.keys.push(change);
    }
}

impl ClusterSettings {
    /// Returns the latest version of the cluster's file that has reached a board.
    pub fn file_in_force(&self) -> Option<&AppliedFile> {
        if self.is_last_reverted {
            self.last.previous_file.as_ref()
        } else if self.last.is_file_derived {
            // The next file would delete the imported settings that it lacks.
            None
        } else {
            self.last.file.as_ref()
        }
    }

    pub(super) fn responding(&self) -> impl Iterator<Item = (&RolloutBoard, &BoardSettings)> {
        self.view.boards.iter().filter_map(|it| Some((it, it.state.as_ref()?.settings.as_ref()?)))
    }

    /// Returns the effect of giving all boards these values.
    pub fn preview(&self, values: SharedValues) -> Result<Preview, ApplyRefused> {
        self.with_plan(self.compare_exact_values(values)?)
    }

    /// Returns a preview that has the changed keys, but no plan yet.
    pub(super) fn compare_exact_values(
        &self,
        values: SharedValues,
    ) -> Result<Preview, ApplyRefused> {
        self.check_boards()?;
        check_size(&values)?;

        let change = SettingsChange {
            values,
            file: self.file_in_force().cloned(),
            previous_file: self.file_in_force().cloned(),
            replaced: self.last.replaced.clone(),
            follows_partial: self.is_last_partial,
            ..SettingsChange::default()
        };
        let mut preview = Preview { change, ..Preview::default() };
        self.keep_what_boards_depend_on(&mut preview);

        let starts_encrypting = self.starts_encrypting(&preview.change.values)?;
        self.compare_records(&mut preview.change)?;
        for key in shared_values::keys(BoardRole::Server) {
            let is_encryption = starts_encrypting && key.name == Flag::SecretsEncryption.name();
            self.compare(key, is_encryption, &mut preview)?;
        }
        Ok(preview)
    }

    /// Completes a preview with the rollout that its changes need.
    pub(super) fn with_plan(&self, mut preview: Preview) -> Result<Preview, ApplyRefused> {
        let starts_encrypting = self.starts_encrypting(&preview.change.values)?;

        // The job of a cancelled rollout may still take back what its board now reports.
        for board in &self.view.boards {
            let is_working = board.state.as_ref().is_some_and(|state| state.working().is_some());
            if self.is_last_partial && is_working {
                preview.daemon_restarts.insert(board.name.clone());
            }
        }

        if preview.change.restarts_workers {
            for (worker, _) in self.responding().filter(|(board, _)| board.is_worker) {
                preview.daemon_restarts.insert(worker.name.clone());
                preview.k3s_restarts.insert(worker.name.clone());
            }
        }

        let is_any_board_off = self.view.boards.iter().any(|board| board.state.is_none());
        let makes_equal =
            preview.change.edits.as_ref().is_some_and(|edits| !edits.made_equal.is_empty());
        let concerns_absent_board = is_any_board_off && (self.is_last_partial || makes_equal);
        if !preview.daemon_restarts.is_empty() || concerns_absent_board {
            preview.plan = Some(self.plan(&preview, starts_encrypting));
        }
        // The plan's last passes turn encryption on, so it is not applied with the other keys.
        if starts_encrypting {
            preview.change.values.remove(Flag::SecretsEncryption.name());
        }
        Ok(preview)
    }

    fn check_boards(&self) -> Result<(), ApplyRefused> {
        for RolloutBoard { name, state, .. } in &self.view.boards {
            let Some(state) = state else { continue };
            if state.lacks_root {
                return refuse(
                    format!("{name} has not run k3s-server-turn.service, which writes its file"),
                    "if that board has just started, try again; without the package's units, edit \
                     each server's file and restart it, and change a critical flag with \
                     `k3s-server flags set FLAG VALUE`",
                );
            }
            if state.settings.as_ref().is_none_or(|settings| settings.entries.is_none()) {
                return refuse(
                    format!("{name} is starting, and has not reported its settings yet"),
                    "run this command again in a moment",
                );
            }
        }
        Ok(())
    }

    /// Keeps the list through which workers find the servers, and an address that no file has set.
    fn keep_what_boards_depend_on(&self, preview: &mut Preview) {
        let is_written = |key| self.responding().any(|(_, it)| it.daemon.contains_key(key));
        for (key, is_kept) in [
            (CLUSTER_SERVERS, is_written(CLUSTER_SERVERS)),
            (CLUSTER_ADDRESS, self.address.address.is_some() && !is_written(CLUSTER_ADDRESS)),
        ] {
            if is_kept && preview.change.values.get(key).is_some_and(Vec::is_empty) {
                preview.change.values.remove(key);
                preview.kept.push(key);
            }
        }
    }

    fn starts_encrypting(&self, values: &SharedValues) -> Result<bool, ApplyRefused> {
        match (
            values.get(Flag::SecretsEncryption.name()).map(|it| !it.is_empty()),
            encrypts(&self.flags),
        ) {
            (Some(false), true) => refuse(
                "the cluster encrypts its Secrets, and this file would turn that off",
                "write `secrets-encryption: true` into the file; or turn it off first with \
                 `k3s-server flags set secrets-encryption false`",
            ),
            (wanted, is_on) => {
                Ok(wanted == Some(true) && (!is_on || self.is_encryption_unfinished))
            }
        }
    }

    /// Fills in the changes of the critical flags and of the cluster address.
    fn compare_records(&self, change: &mut SettingsChange) -> Result<(), ApplyRefused> {
        let mut record = self.flags.clone();
        for flag in Flag::ALL.into_iter().filter(|flag| !plans::records_itself(*flag)) {
            let is_new = |values: &&Vec<String>| self.stored(flag.name()).as_ref() != Some(values);
            let Some(values) = change.values.get(flag.name()).filter(is_new) else { continue };
            // This copy of the record is never stored, so its time and author are placeholders.
            match critical_flags::change(&record, flag.name(), &values.join(","), UNIX_EPOCH, "") {
                Ok(one) if flag == Flag::SecretsEncryptionProvider && encrypts(&record) => {
                    return refuse(
                        "this file would change the cipher of Secrets that are encrypted",
                        format!(
                            "write `{flag}: {}` into the file; or run \
                             `k3s-server flags set secrets-encryption false` first",
                            one.old
                        ),
                    );
                }
                Ok(one) => {
                    change.flags.push((
                        flag.name().to_owned(),
                        Transition { from: one.old.text(), to: one.new.text() },
                    ));
                    record = one.record;
                }
                Err(ChangeRefused::Same { .. }) => {}
                Err(error) => {
                    return refuse(error.to_string(), format!("correct `{flag}` in the file"));
                }
            }
        }
        change.restarts_workers =
            !change.flags.is_empty() || (self.is_last_partial && self.last.restarts_workers);
        // `None` leaves the address unchanged, and `Some(None)` removes it.
        let wanted = change.values.get(CLUSTER_ADDRESS).map(|it| it.first()?.parse().ok());
        let from = self.address.address;
        change.address = wanted.filter(|to| *to != from).map(|to| Transition { from, to });
        Ok(())
    }

    /// Returns the value of a key that the cluster stores itself.
    pub(super) fn stored(&self, key: &str) -> Option<Vec<String>> {
        if key == CLUSTER_ADDRESS {
            return Some(self.address.address.iter().map(ToString::to_string).collect());
        }
        let flag = Flag::of_name(key)?;
        Some(shared_values::of_flag(flag, &self.flags.value(flag)?))
    }

    /// Returns whether the cluster's records had this value before it was changed.
    pub(super) fn had(&self, key: &str, values: &[String]) -> bool {
        match Flag::of_name(key) {
            Some(flag) => self
                .flags
                .previous_values(flag)
                .iter()
                .any(|it| shared_values::of_flag(flag, it) == values),
            None => {
                key == CLUSTER_ADDRESS
                    && self.address.previous.is_some_and(|it| values == [it.to_string()])
            }
        }
    }

    /// Adds the change of one key to the preview, if any board has another value.
    fn compare(
        &self,
        key: &'static ConfigKey,
        is_forced: bool,
        preview: &mut Preview,
    ) -> Result<(), ApplyRefused> {
        let Some(values) = preview.change.values.get(key.name).cloned() else { return Ok(()) };
        let changes_record = is_forced || self.stored(key.name).is_some_and(|it| it != values);
        let difference = self.difference(key, &values, changes_record)?;
        if difference.boards.is_empty() {
            return Ok(());
        }

        for (board, settings) in self.responding() {
            if difference.boards.contains(&board.name) {
                let entries = settings.entries_of(key.name).editable;
                let effect = self.effect_on(settings, key, &values);
                preview.lines.add(key.name, effect, &board.name, &entries);
            }
        }

        let takes_back = self.takes_back(key.name, &values, changes_record, &difference);
        let KeyDifference { boards, k3s_restarts, old_digests, .. } = difference;
        preview.k3s_restarts.extend(k3s_restarts);
        preview.add_key(KeyChange { key, values, boards, takes_back }, old_digests);
        Ok(())
    }

    /// Describes how an exact value differs from the cluster's record, or else from a board's
    /// files.
    fn effect_on(&self, board: &BoardSettings, key: &ConfigKey, values: &[String]) -> Effect {
        let new = shared_values::shown(key, values);
        let in_files = board.files.get(key.name);

        let old = match self.stored(key.name) {
            Some(stored) if stored != values => shared_values::shown(key, &stored),
            _ if in_files == digest(values).as_ref() => return Effect::Activated(new),
            _ => preview_lines::shown(&board.entries_of(key.name).editable),
        };
        Effect::Replaced { old, new }
    }

    /// Returns whether new values of `disable` only enable add-ons that the file had disabled.
    fn enables_add_ons(&self, key: &str, values: &[String]) -> bool {
        let Some(file) = self.file_in_force() else { return false };
        let disabled = self.stored(key).unwrap_or_default();

        key == Flag::Disable.name()
            && values.iter().all(|add_on| disabled.contains(add_on))
            && disabled.iter().all(|it| values.contains(it) || file.get(key).contains(it))
    }

    /// Compares the wanted values of a key with each board's files, daemon and K3s.
    fn difference(
        &self,
        key: &ConfigKey,
        values: &[String],
        changes_record: bool,
    ) -> Result<KeyDifference, ApplyRefused> {
        let wanted = digest(values);
        let mut difference = KeyDifference::default();
        difference.old_digests.extend(self.stored(key.name).map(|stored| digest(&stored)));

        for (board, settings) in self.responding() {
            if board.is_worker && !config::is_used_by_worker(key) {
                continue;
            }

            let mut found = vec![settings.files.get(key.name), settings.daemon.get(key.name)];
            if let Some(k3s) = &settings.k3s
                && is_read_by_k3s(key, board.role())
            {
                found.push(k3s.given.get(key.name));
                if changes_record || k3s.given.get(key.name) != wanted.as_ref() {
                    difference.k3s_restarts.push(board.name.clone());
                }
            }
            if !changes_record && found.iter().all(|it| *it == wanted.as_ref()) {
                difference.is_on_some_board = true;
                continue;
            }

            check_change(key, board, settings, &self.view)?;
            difference.old_digests.extend(found.into_iter().map(|it| it.cloned()));
            difference.boards.push(board.name.clone());
        }

        difference.old_digests.remove(&wanted);
        Ok(difference)
    }

    /// Returns whether the values undo a change that may be newer than the file.
    fn takes_back(
        &self,
        key: &str,
        values: &[String],
        changes_record: bool,
        difference: &KeyDifference,
    ) -> bool {
        let was_applied_last = self.last.values.get(key).is_some_and(|last| last == values);
        if self.stored(key).is_some() {
            let is_retry = self.is_last_reverted && was_applied_last;
            let is_intended = is_retry || self.enables_add_ons(key, values);
            return !is_intended && changes_record && self.had(key, values);
        }

        let replaced = self.last.replaced.get(key).cloned().unwrap_or_default();
        let is_in_force = was_applied_last || difference.is_on_some_board;
        let has_unknown_value =
            difference.old_digests.iter().any(|old| old.is_some() && !replaced.contains(old));
        replaced.contains(&digest(values)) || (is_in_force && has_unknown_value)
    }

    fn plan(&self, preview: &Preview, starts_encrypting: bool) -> RolloutPlan {
        let mut servers = Vec::new();
        let mut workers = Vec::new();
        let mut absent_workers = Vec::new();
        for board in &self.view.boards {
            let is_responding = board.state.is_some();
            if is_responding && !preview.daemon_restarts.contains(&board.name) {
                continue;
            }

            if !board.is_worker {
                servers.push(board.name.clone());
            } else if is_responding {
                workers.push(board.name.clone());
            } else {
                absent_workers.push(board.name.clone());
            }
        }

        let pass = |boards| RolloutPass {
            action: RolloutAction::ApplySettings,
            on: PassScope::Boards(boards),
        };
        let mut passes = vec![pass(servers), pass(workers), pass(absent_workers)];

        // Encryption cannot be reverted by a step, so it starts only after all other keys work.
        if starts_encrypting {
            if preview.keys.len() == 1 && !self.is_last_partial {
                passes.clear();
            }
            let flag = Flag::SecretsEncryption;
            let mut wanted = self.flags.clone();
            // This copy is never stored, so its time and author are placeholders.
            wanted.set(flag, FlagValue::Switch(true), UNIX_EPOCH, "");
            passes.extend(plans::of_flag(flag, &wanted, &self.view).passes);
        }
        RolloutPlan::of(NAME, passes)
    }
}

pub(super) fn check_size(settings: &impl serde::Serialize) -> Result<(), ApplyRefused> {
    let bytes = serde_json::to_vec(settings).unwrap_or_default().len();
    if bytes > VALUES_BYTES_MAX {
        return refuse(
            format!("the shared settings have {bytes} bytes, expected at most {VALUES_BYTES_MAX}"),
            "put long values, such as certificates, into files on the boards",
        );
    }
    Ok(())
}

/// Refuses a change of a key that this board could not follow.
pub(super) fn check_change(
    key: &ConfigKey,
    board: &RolloutBoard,
    settings: &BoardSettings,
    view: &RolloutView,
) -> Result<(), ApplyRefused> {
    let name = key.name;
    let has_k3s = board.state.as_ref().is_some_and(|it| it.k3s != K3sState::Absent);
    let needs_k3s =
        name == Flag::SecretsEncryption.name() || (has_k3s && is_read_by_k3s(key, board.role()));
    if needs_k3s && !settings.configures_k3s {
        return refuse(
            format!(
                "{name} is a setting of K3s, which k3s-server does not configure on {}",
                board.name
            ),
            format!(
                "if that board has just started, try again; otherwise run `k3s-server k3s {}` \
                 there first",
                if has_k3s { "adopt" } else { "install" }
            ),
        );
    }

    // A worker depends on the servers' port even if it is off, or does not have the key itself.
    if key.needs == ChangeNeeds::Procedure(ChangeProcedure::JoinPort)
        && !board.is_worker
        && let Some(worker) = view.boards.iter().find(|it| it.is_worker)
    {
        return refuse(
            format!("with another {name}, the worker {} would lose all servers", worker.name),
            "keep the port; or edit the file on every board, and reboot all of them",
        );
    }
    Ok(())
}

#[cfg(test)]
#[path = "preview_tests.rs"]
mod tests;
