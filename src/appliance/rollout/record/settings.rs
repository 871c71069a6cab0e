//! The settings that a rollout carries to the boards, and those that each board reports.
//!
//! # Invariants
//!
//! - The datastore holds the values only encrypted with the CA key, and a report no secret.
//! - A worker receives only the keys that a worker uses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::baseline;
use super::fetched_flags;
use crate::boards::record::ClusterRecord;
use k3s_server_base::env::Entropy;
use k3s_server_base::run_dir;
use k3s_server_cluster::token::rotation;
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::config_editor::ConfigFiles;
use k3s_server_k3s::handover::config_owner;
use k3s_server_k3s::shared_settings::entries::{BoardEntries, KeyEntries};
use k3s_server_k3s::shared_settings::shared_values::{
    self, K3sStart, SettingDigests, SharedValues,
};
use k3s_server_k3s::shared_settings::three_way::{self, AppliedFile, FileEdits};
use k3s_server_settings::config::{CLUSTER_SERVERS, Config};

/// The associated data that distinguishes this ciphertext from that of a token.
const PURPOSE: &[u8] = b"settings";

/// A value in one of the cluster's records, before and after a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transition<T> {
    pub from: T,
    pub to: T,
}

/// A change of shared settings. Never log it: it may contain secrets.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsChange {
    /// The exact values to write. A key without values is removed, and an absent key is left alone.
    pub values: SharedValues,
    /// The lists in `values` to write as `key+`. Only a change of an earlier release has any.
    pub appended: Vec<String>,
    /// The latest version of the cluster's file. A change that applies none carries it along.
    pub file: Option<AppliedFile>,
    /// Whether `file` was derived from exact values, which may also have come from drop-ins.
    #[serde(skip)]
    pub is_file_derived: bool,
    /// The version before this change, which stays in force until a board has completed its step.
    pub previous_file: Option<AppliedFile>,
    /// The operator's edits of `file`. A step merges that file only if this is set.
    pub edits: Option<FileEdits>,
    /// The critical flags that change in the cluster's record, in a valid order.
    pub flags: Vec<(String, Transition<String>)>,
    /// The change of the stored cluster address.
    pub address: Option<Transition<Option<Ipv4Addr>>>,
    /// Whether the workers' K3s must restart to fetch critical flags from a server.
    pub restarts_workers: bool,
    /// The digests of the values that this and earlier changes have replaced, oldest first.
    pub replaced: BTreeMap<String, Vec<Option<String>>>,
    /// Whether this change has replaced one that had reached only some boards.
    pub follows_partial: bool,
    /// Whether no board has completed the change yet, so that a failure also reverts the records.
    pub is_first_step: bool,
}

impl SettingsChange {
    /// Returns the part of the change that one board needs.
    pub(crate) fn for_step(mut self, is_worker: bool, is_first_step: bool) -> Self {
        if is_worker {
            let used: Vec<_> = shared_values::keys(BoardRole::Worker).map(|key| key.name).collect();
            self.retain_keys(&used);
        }
        if self.edits.is_none() {
            self.file = None;
        }
        Self { replaced: BTreeMap::new(), previous_file: None, is_first_step, ..self }
    }

    /// Limits the change to these keys. The result no longer has the cluster's whole file.
    pub fn retain_keys(&mut self, names: &[&str]) {
        self.values.retain(|name, _| names.contains(&name.as_str()));
        if let Some(file) = &mut self.file {
            file.retain_keys(names);
        }
        if let Some(edits) = &mut self.edits {
            edits.retain_keys(names);
        }
    }

    /// Returns a board's files after this change.
    pub fn apply_to(&self, files: &ConfigFiles) -> Result<ConfigFiles, String> {
        match self.file.as_ref().zip(self.edits.as_ref()) {
            Some((file, edits)) => files.with_cluster_file(file, edits, &self.values),
            None => files.with_shared(&self.values, &self.appended),
        }
    }

    /// Returns the values that this change puts into force on a board with the `edited` files.
    pub fn values_on(&self, edited: &ConfigFiles) -> SharedValues {
        let mut values = self.values.clone();
        if self.edits.is_some() {
            let mut in_files = edited.shared_values();
            let merged = three_way::merged_keys(BoardRole::Server);
            values.extend(merged.filter_map(|key| in_files.remove_entry(key.name)));
        }
        values
    }

    /// Supplies [`Self::file`] for a change that was made by or beside release 0.6.0, which has an
    /// exact value for every key instead. Those values stay for the remaining steps of its rollout.
    fn converted(mut self) -> Self {
        let mut merged_keys = three_way::merged_keys(BoardRole::Server);
        if !merged_keys.any(|key| self.values.contains_key(key.name)) {
            return self;
        }

        self.is_file_derived = self.file.is_none();
        let file = self.file.get_or_insert_default();
        for key in shared_values::keys(BoardRole::Server) {
            let mut values = self.values.get(key.name).cloned().unwrap_or_default();
            values.retain(|value| !shared_values::is_of_one_board(key, value));

            // That release also removed a board's own lines and items, which may be back. So only
            // a single value that has a successor counts as outdated.
            let has_single_value = !values.is_empty() && !key.is_list();
            if has_single_value && let Some(earlier) = self.replaced.get(key.name) {
                let digests = earlier.iter().flatten().cloned().collect();
                file.retired.insert(key.name.to_owned(), digests);
            }
            file.set(key.name, values);
        }
        self
    }

    /// Returns the change that takes a board from any earlier version of the file to this one.
    #[must_use]
    pub fn catching_up(&self) -> Self {
        let file = self.file.clone();
        let mut values = file.as_ref().map(|file| file.values.clone()).unwrap_or_default();
        values.retain(|name, _| name == CLUSTER_SERVERS);

        Self {
            values,
            previous_file: file.clone(),
            file,
            edits: Some(FileEdits::default()),
            replaced: self.replaced.clone(),
            ..Self::default()
        }
    }

    /// Returns the keys that [`Self::catching_up`] would change in a board's files.
    pub fn missed_keys(&self, board: &BoardSettings, is_worker: bool) -> Vec<&'static str> {
        let Some(file) = &self.file else { return Vec::new() };
        let Some(entries) = &board.entries else { return Vec::new() };
        let no_edits = FileEdits::default();
        let mut missed = Vec::new();

        let servers = shared_values::digest(file.get(CLUSTER_SERVERS));
        if servers.is_some() && servers.as_ref() != board.files.get(CLUSTER_SERVERS) {
            missed.push(CLUSTER_SERVERS);
        }
        for key in three_way::merged_keys(BoardRole::worker_if(is_worker)) {
            if three_way::merge_key(key, file, &no_edits, &entries.of_key(key.name)).is_change() {
                missed.push(key.name);
            }
        }

        missed
    }
}

/// The record with the latest [`SettingsChange`]. It is written together with its rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedChange {
    /// The id of the rollout.
    pub rollout: u64,
    sealed: String,
    #[serde(default)]
    pub version: ChangeVersion,
}

/// The position of a change among all that were stored. Release 0.7.0 has stored none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeVersion {
    /// A number that grows with each change.
    pub number: u64,
    /// The cluster's history in which the change was made.
    pub history: Option<u32>,
}

impl ClusterRecord for SealedChange {
    const NAME: &'static str = "settings";
}

impl SealedChange {
    /// Encrypts a change. `key` is the contents of `ca.key`.
    pub fn new(
        entropy: &dyn Entropy,
        key: &[u8],
        rollout: u64,
        version: ChangeVersion,
        change: &SettingsChange,
    ) -> Self {
        let plain = serde_json::to_vec(change).unwrap_or_default();
        Self {
            rollout,
            version,
            sealed: hex::encode(rotation::seal_bytes(entropy, key, PURPOSE, plain)),
        }
    }

    /// Returns the record that replaces the restored one, unless that is newer. It may be, because
    /// the server that has kept this one may have been off.
    pub(crate) fn carried_over(&self, stored: Option<&Self>, history: u32) -> Option<Self> {
        let stored = stored.map(|change| change.version).unwrap_or_default();
        if stored.history == Some(history) || stored.number > self.version.number {
            return None;
        }
        // The restored rollout record does not know how far this change has got.
        Some(Self { rollout: 0, ..self.clone() })
    }

    /// Decrypts the change. Returns `None` after a restore into a cluster with another CA.
    pub fn open(&self, key: &[u8]) -> Option<SettingsChange> {
        let plain = rotation::open_bytes(key, PURPOSE, &hex::decode(&self.sealed).ok()?)?;
        serde_json::from_slice(&plain).map(SettingsChange::converted).ok()
    }
}

/// The digests of a board's shared settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BoardSettings {
    /// The settings in the board's files.
    pub files: SettingDigests,
    /// The entries in those files, or `None` while the server is starting.
    pub entries: Option<BoardEntries>,
    /// The settings with which the daemon was started.
    pub daemon: SettingDigests,
    /// The settings with which K3s was started, if k3s-server configures it.
    pub k3s: Option<K3sStart>,
    /// Whether k3s-server configures K3s on this board.
    pub configures_k3s: bool,
    /// The token in the board's files.
    pub token: Option<String>,
    /// The keys that were edited by hand, if that is known; see [`baseline`].
    pub edited: Option<BTreeSet<String>>,
    /// The critical flags that a worker's running K3s has fetched, if they are known.
    pub fetched_flags: Option<SettingDigests>,
}

impl BoardSettings {
    /// Reads the settings of the daemon that runs with `config`.
    pub(crate) fn read(config: &Config) -> Self {
        let role = BoardRole::of(config);
        let digests = |settings| shared_values::digests(&shared_values::of(settings, role));
        let files = shared_values::read_again(config);
        let layers = shared_values::read_layers_again(config);
        let k3s = last_k3s_start();

        Self {
            files: digests(&files),
            entries: Some(BoardEntries::of(&layers, config.settings(), role)),
            daemon: digests(config.settings()),
            configures_k3s: k3s.is_some() || config_owner::was_handed_over_at_start(),
            k3s,
            token: baseline::token_digest(&files),
            edited: baseline::edited_keys(&files),
            fetched_flags: fetched_flags::read(),
        }
    }

    /// Returns whether the first handover has happened since these settings were read. It only
    /// reads a file in `/run`, and so never waits for the SD card.
    pub(crate) fn predates_handover(&self) -> bool {
        self.k3s.is_none() && last_k3s_start().is_some()
    }

    pub fn entries_of(&self, key: &str) -> KeyEntries {
        self.entries.as_ref().map(|entries| entries.of_key(key)).unwrap_or_default()
    }
}

fn last_k3s_start() -> Option<K3sStart> {
    K3sStart::read(&run_dir::of_handover()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_change_replaces_only_an_earlier_one() {
        let change = |number, history| SealedChange {
            rollout: 7,
            sealed: String::new(),
            version: ChangeVersion { number, history: Some(history) },
        };
        let of_0_7_0 = serde_json::from_str(r#"{"rollout":7,"sealed":"00"}"#).unwrap();

        for (case, stored, is_replaced) in [
            ("a backup from before the first apply", None, true),
            ("a backup of 0.7.0", Some(of_0_7_0), true),
            ("an earlier file", Some(change(4, 1)), true),
            ("a file that this server has missed", Some(change(6, 1)), false),
            ("a file from after the restore", Some(change(1, 2)), false),
        ] {
            let carried = change(5, 1).carried_over(stored.as_ref(), 2);
            assert_eq!(carried.is_some(), is_replaced, "{case}");
        }
    }
}
