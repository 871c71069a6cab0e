//! Merges the cluster's file, its previous version and one board's entries. It does no I/O.
//!
//! The summary of `config apply` calls [`merge_key`] with a board's report, and the rollout step
//! calls it with that board's files, so both follow the same rules:
//!
//! | an entry that | result |
//! |---|---|
//! | is new in the file | replaces the board's entries in its slot |
//! | is unchanged in the file | is added if its slot is empty, unless only some boards ever had it |
//! | was deleted from the file just now | is removed |
//! | was deleted earlier, and is in the board's main file | is removed, as the board is outdated |
//! | was never in the file | stays |
//!
//! # Invariants
//!
//! - A second merge changes nothing, so a step can be repeated after a power cut.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::entries::{Entry, EntryId, FileOutline, KeyEntries};
use super::shared_values::{self, SharedValues};
use crate::BoardRole;
use k3s_server_settings::config::{ConfigKey, MergedSettings, keys};

/// The number of deleted entries that are remembered for each key.
const RETIRED_MAX: usize = 32;

/// The shared settings of the cluster's file. Never log them: they may contain secrets.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AppliedFile {
    /// The keys that have a value.
    pub values: SharedValues,
    /// The names of those keys, in the order of their lines.
    pub order: Vec<String>,
    /// The lists that are written as `key+`.
    pub appended: Vec<String>,
    /// The digests of the entries that only earlier versions of the file had, oldest first.
    pub retired: BTreeMap<String, Vec<String>>,
    /// The entries that only some boards had before the first apply, and that were not edited
    /// since. They may describe the board from which the file was copied, so they are not spread.
    pub of_some_boards: FileOutline,
}

impl AppliedFile {
    pub fn of(settings: &MergedSettings) -> Self {
        let mut values = shared_values::of(settings, BoardRole::Server);
        values.retain(|_, values| !values.is_empty());

        let mut order: Vec<_> = values.keys().cloned().collect();
        order.sort_by_key(|name| settings.origin(name));
        let mut appended = order.clone();
        appended.retain(|name| settings.is_only_appended(name));

        Self { values, order, appended, ..Self::default() }
    }

    pub fn get(&self, key: &str) -> &[String] {
        self.values.get(key).map_or(&[], Vec::as_slice)
    }

    pub fn set(&mut self, key: &str, values: Vec<String>) {
        if values.is_empty() {
            self.values.remove(key);
            self.order.retain(|name| name != key);
            return;
        }

        if !self.values.contains_key(key) {
            self.order.push(key.to_owned());
        }
        self.values.insert(key.to_owned(), values);
    }

    pub fn outline(&self) -> FileOutline {
        let keys = self.order.iter().filter_map(|name| keys::find(name));
        let lines = keys.map(|key| (key.name.to_owned(), EntryId::of_all(key, self.get(key.name))));
        FileOutline(lines.collect())
    }

    /// Forgets all other keys, so that a merge leaves them alone.
    pub fn retain_keys(&mut self, names: &[&str]) {
        self.values.retain(|name, _| names.contains(&name.as_str()));
        self.order.retain(|name| names.contains(&name.as_str()));
        self.appended.retain(|name| names.contains(&name.as_str()));
        self.of_some_boards.0.retain(|(name, _)| names.contains(&name.as_str()));
        self.retired.retain(|name, _| names.contains(&name.as_str()));
    }

    /// Remembers deleted entries, by which a board with an outdated file is recognized later.
    pub fn retire(&mut self, deleted: &FileOutline) {
        for (key, id) in deleted.entries() {
            let digests = self.retired.entry(key.to_owned()).or_default();
            digests.retain(|digest| *digest != id.digest);
            digests.push(id.digest.clone());
            digests.drain(..digests.len().saturating_sub(RETIRED_MAX));
        }
    }

    fn is_retired(&self, key: &str, id: &EntryId) -> bool {
        self.retired.get(key).is_some_and(|digests| digests.contains(&id.digest))
    }
}

/// The changes that the operator asks for with one `config apply`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileEdits {
    pub added: FileOutline,
    pub deleted: FileOutline,
    /// The keys of `--make-equal`, of which a board keeps no entry that the file lacks.
    pub made_equal: BTreeSet<String>,
}

impl FileEdits {
    pub fn between(previous: &FileOutline, current: &FileOutline) -> Self {
        let mut edits = Self::default();
        for (key, id) in current.entries().filter(|(key, id)| !previous.get(key).contains(id)) {
            edits.added.insert(key, id.clone());
        }
        for (key, id) in previous.entries().filter(|(key, id)| !current.get(key).contains(id)) {
            edits.deleted.insert(key, id.clone());
        }
        edits
    }

    /// Adds the edits of an unfinished rollout, as far as the current file still has them.
    pub fn resume(&mut self, unfinished: &Self, current: &FileOutline) {
        for (key, id) in unfinished.added.entries() {
            if current.get(key).contains(id) {
                self.added.insert(key, id.clone());
            }
        }
        for (key, id) in unfinished.deleted.entries() {
            if !current.get(key).contains(id) {
                self.deleted.insert(key, id.clone());
            }
        }
    }

    pub fn touches(&self, key: &str) -> bool {
        !self.added.get(key).is_empty() || !self.deleted.get(key).is_empty()
    }

    pub fn retain_keys(&mut self, names: &[&str]) {
        self.added.0.retain(|(name, _)| names.contains(&name.as_str()));
        self.deleted.0.retain(|(name, _)| names.contains(&name.as_str()));
        self.made_equal.retain(|name| names.contains(&name.as_str()));
    }
}

/// The effect of the cluster's file on one key of one board.
#[derive(Default)]
pub struct KeyMerge {
    /// The values that the board gets. They may be secret.
    pub added: Vec<String>,
    pub removed: Vec<Entry>,
    /// The values in [`AppliedFile::of_some_boards`] that the board lacks. They may be secret.
    pub withheld: Vec<String>,
    /// The board's own entries, which the file lacks and which stay.
    pub kept: Vec<Entry>,
    /// Whether one of the removed entries never came from the cluster's file.
    pub replaces_own_entry: bool,
    /// Whether the board's `key` becomes `key+`.
    pub gains_plus: bool,
}

impl KeyMerge {
    pub fn is_change(&self) -> bool {
        !self.added.is_empty() || !self.removed.is_empty() || self.gains_plus
    }

    /// Returns the values that a board has after the merge.
    pub fn applied_to(&self, key: &ConfigKey, current: &[String]) -> Vec<String> {
        let removed: Vec<_> = self.removed.iter().map(|entry| entry.id.clone()).collect();
        let mut values = current.to_vec();
        values.retain(|value| !removed.contains(&EntryId::of(key, value)));
        values.extend_from_slice(&self.added);
        values
    }
}

/// Returns the keys that are merged board by board.
pub fn merged_keys(role: BoardRole) -> impl Iterator<Item = &'static ConfigKey> {
    shared_values::keys(role).filter(|key| !shared_values::has_one_value(key))
}

/// Decides which entries of a key a board gains, loses and keeps.
pub fn merge_key(
    key: &ConfigKey,
    file: &AppliedFile,
    edits: &FileEdits,
    board: &KeyEntries,
) -> KeyMerge {
    let name = key.name;
    let wanted = EntryId::of_all(key, file.get(name));
    let mut merge = KeyMerge::default();

    for entry in board.editable.iter().filter(|entry| !wanted.contains(&entry.id)) {
        let is_deleted = edits.deleted.get(name).contains(&entry.id);
        let is_outdated = entry.dropin.is_none() && file.is_retired(name, &entry.id);
        let is_displaced = edits.added.get(name).iter().any(|added| added.slot == entry.id.slot);

        if is_deleted || is_outdated {
            merge.removed.push(entry.clone());
        } else if is_displaced || edits.made_equal.contains(name) {
            merge.removed.push(entry.clone());
            merge.replaces_own_entry = true;
        } else {
            merge.kept.push(entry.clone());
        }
    }

    for (value, id) in file.get(name).iter().zip(&wanted) {
        let is_present = board.editable.iter().any(|entry| entry.id == *id);
        let mut own_entries = merge.kept.iter().chain(&board.of_one_board);
        let is_slot_taken = own_entries.any(|entry| entry.id.slot == id.slot);
        if is_present || is_slot_taken {
            continue;
        }

        if file.of_some_boards.get(name).contains(id) {
            merge.withheld.push(value.clone());
        } else {
            merge.added.push(value.clone());
        }
    }

    let file_has_plus = file.appended.iter().any(|appended| appended == name);
    merge.gains_plus = file_has_plus && board.lacks_plus && shared_values::can_extend_k3s_list(key);
    merge
}
