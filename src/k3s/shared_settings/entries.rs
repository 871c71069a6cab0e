//! Describes a board's shared settings entry by entry, with their files and without secrets.
//!
//! An *entry* is the value of a key, or one item of a list. Entries that exclude each other, such
//! as `max-pods=110` and `max-pods=200`, have the same *slot*.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::shared_values;
use crate::BoardRole;
use k3s_server_settings::config::{
    Assignment, Config, ConfigItem, ConfigKey, ConfigLayer, EnvVariables, MergedSettings,
    ValueKind, ValueOrigin,
};

/// The drop-in for a board's own values, which `config apply` neither spreads nor changes.
pub const BOARD_DROPIN: &str = "zz-this-board.yaml";

/// The drop-in that stands in for a main file that cannot be edited by line, as with JSON.
pub(crate) const CLUSTER_DROPIN: &str = "zz-cluster.yaml";

/// The arguments of Kubernetes' components whose repetitions add up.
const CUMULATIVE_ARGUMENTS: [&str; 10] = [
    "allowed-unsafe-sysctls",
    "api-audiences",
    "disable-admission-plugins",
    "enable-admission-plugins",
    "feature-gates",
    "oidc-required-claim",
    "runtime-config",
    "service-account-issuer",
    "service-account-key-file",
    "tls-sni-cert-key",
];

/// The identity of an entry within its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryId {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub slot: String,
    pub digest: String,
}

impl EntryId {
    pub fn of(key: &ConfigKey, value: &str) -> Self {
        let is_argument = key.kind == ValueKind::Argument;
        let value = if is_argument { value.trim_start_matches('-') } else { value };
        let digest = shared_values::digest(&[value.to_owned()]).unwrap_or_default();

        // K3s adds the value of `name+=` or `name-=` to the other values of that argument.
        let name = shared_values::argument_name(value);
        let is_cumulative = name.ends_with(['+', '-']) || CUMULATIVE_ARGUMENTS.contains(&name);
        let slot = if !key.is_list() {
            String::new()
        } else if is_argument && !is_cumulative {
            name.to_owned()
        } else {
            digest.clone()
        };

        Self { slot, digest }
    }

    pub fn of_all(key: &ConfigKey, values: &[String]) -> Vec<Self> {
        values.iter().map(|value| Self::of(key, value)).collect()
    }
}

/// One entry in a board's files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub id: EntryId,
    /// The value without secrets.
    pub shown: String,
    /// The name of the drop-in that has the entry, or `None` for the main file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropin: Option<String>,
}

impl Entry {
    fn new(key: &ConfigKey, value: &str, origin: &ValueOrigin) -> Self {
        let dropin = match origin {
            ValueOrigin::File(position) => dropin_name(&position.file).map(str::to_owned),
            ValueOrigin::CommandLine | ValueOrigin::Environment(_) | ValueOrigin::Default => None,
        };
        let shown = shared_values::shown(key, &[value.to_owned()]);
        Self { id: EntryId::of(key, value), shown, dropin }
    }
}

/// The entries of one key on one board.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyEntries {
    /// The entries that `config apply` may change.
    pub editable: Vec<Entry>,
    /// The arguments that name this board or its address.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub of_one_board: Vec<Entry>,
    /// The entries in [`BOARD_DROPIN`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pinned: Vec<Entry>,
    /// Whether [`BOARD_DROPIN`] replaces the other entries instead of adding to them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_overridden: bool,
    /// Whether the main file has this list as `key`, and not as `key+`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_plus: bool,
}

impl KeyEntries {
    /// Returns the entries that the board's programs get at their next start.
    pub fn in_force(&self) -> Vec<Entry> {
        if self.is_overridden {
            return self.pinned.clone();
        }
        [&self.editable[..], &self.of_one_board, &self.pinned].concat()
    }
}

/// The entries of one file, by key, in the order of its lines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileOutline(pub Vec<(String, Vec<EntryId>)>);

impl FileOutline {
    pub fn get(&self, key: &str) -> &[EntryId] {
        self.0.iter().find(|(name, _)| name == key).map_or(&[], |(_, ids)| ids)
    }

    pub fn insert(&mut self, key: &str, id: EntryId) {
        match self.0.iter_mut().find(|(name, _)| name == key) {
            Some((_, ids)) if ids.contains(&id) => {}
            Some((_, ids)) => ids.push(id),
            None => self.0.push((key.to_owned(), vec![id])),
        }
    }

    /// Returns every entry with the name of its key.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &EntryId)> {
        self.0.iter().flat_map(|(key, ids)| ids.iter().map(move |id| (key.as_str(), id)))
    }
}

/// The shared settings in a board's files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BoardEntries {
    keys: BTreeMap<String, KeyEntries>,
    /// The main file as it was when the daemon started.
    pub main_at_start: FileOutline,
}

impl BoardEntries {
    /// Describes the files of a board whose daemon was started with the settings `started`.
    pub fn of(layers: &[ConfigLayer], started: &MergedSettings, role: BoardRole) -> Self {
        let editable = editable_settings(layers);
        let pinned = merge_where(layers, is_pinned);

        let mut keys = BTreeMap::new();
        for key in shared_values::keys(role) {
            let mut entries = KeyEntries {
                editable: shared_entries(key, editable.items(key.name)),
                ..KeyEntries::default()
            };
            for item in editable.items(key.name) {
                if shared_values::is_of_one_board(key, &item.text) {
                    entries.of_one_board.push(Entry::new(key, &item.text, &item.origin));
                }
            }
            for item in pinned.items(key.name) {
                entries.pinned.push(Entry::new(key, &item.text, &item.origin));
            }

            let assignments = layers.iter().flat_map(|layer| &layer.assignments);
            for assignment in assignments.filter(|it| it.key.name == key.name && !it.append) {
                entries.is_overridden |= is_pinned(assignment);
                entries.lacks_plus |= key.is_list() && !is_dropin(&assignment.position.file);
            }

            if entries != KeyEntries::default() {
                keys.insert(key.name.to_owned(), entries);
            }
        }

        Self { keys, main_at_start: main_at_start(layers, started, role) }
    }

    pub fn of_key(&self, key: &str) -> KeyEntries {
        self.keys.get(key).cloned().unwrap_or_default()
    }

    /// Returns whether [`BOARD_DROPIN`] sets a key.
    pub fn is_pinned(&self, key: &str) -> bool {
        self.keys.get(key).is_some_and(|it| it.is_overridden || !it.pinned.is_empty())
    }
}

fn main_at_start(layers: &[ConfigLayer], started: &MergedSettings, role: BoardRole) -> FileOutline {
    let values_now = shared_values::of(&merge_where(layers, |_| true), role);
    let values_at_start = shared_values::of(started, role);
    let main = main_settings(layers);

    // Only the file itself shows the lines that a drop-in overrides, so it is preferred.
    let mut lines = Vec::new();
    for key in shared_values::keys(role) {
        let was_edited = values_now.get(key.name) != values_at_start.get(key.name);
        lines.push((key, if was_edited { started } else { &main }));
    }
    lines.sort_by_key(|(key, settings)| settings.origin(key.name));

    let mut outline = FileOutline::default();
    for (key, settings) in lines {
        for entry in shared_entries(key, settings.items(key.name)) {
            if entry.dropin.is_none() {
                outline.insert(key.name, entry.id);
            }
        }
    }
    outline
}

fn shared_entries(key: &ConfigKey, items: &[ConfigItem]) -> Vec<Entry> {
    let mut entries = Vec::new();
    for item in items.iter().filter(|item| matches!(item.origin, ValueOrigin::File(_))) {
        for value in shared_values::canonical(key, [item.text.as_str()].into_iter()) {
            entries.push(Entry::new(key, &value, &item.origin));
        }
    }
    entries
}

/// Returns the keys that [`BOARD_DROPIN`] sets on this board.
pub fn pinned_keys(config: &Config) -> Vec<String> {
    if !config.files().iter().any(|path| is_board_dropin(path)) {
        return Vec::new();
    }

    let layers = shared_values::read_layers_again(config);
    let assignments = layers.iter().flat_map(|layer| &layer.assignments);
    assignments.filter(|it| is_pinned(it)).map(|it| it.key.name.to_owned()).collect()
}

/// Returns the settings of the main file alone.
pub fn main_settings(layers: &[ConfigLayer]) -> MergedSettings {
    merge_where(layers, |assignment| dropin_name(&assignment.position.file).is_none())
}

/// Returns the settings without the board's own values in [`BOARD_DROPIN`].
pub fn editable_settings(layers: &[ConfigLayer]) -> MergedSettings {
    merge_where(layers, |assignment| !is_pinned(assignment))
}

fn merge_where(layers: &[ConfigLayer], is_included: fn(&Assignment) -> bool) -> MergedSettings {
    let mut layers = layers.to_vec();
    for layer in &mut layers {
        layer.assignments.retain(is_included);
    }
    MergedSettings::merge(&layers, &[], &EnvVariables::new())
}

fn is_pinned(assignment: &Assignment) -> bool {
    is_board_dropin(&assignment.position.file) && !shared_values::has_one_value(assignment.key)
}

pub(crate) fn is_board_dropin(path: &str) -> bool {
    dropin_name(path) == Some(BOARD_DROPIN)
}

pub(crate) fn is_dropin(path: &str) -> bool {
    Path::new(path).parent().is_some_and(|directory| directory.extension() == Some("d".as_ref()))
}

/// Returns the name of a drop-in, or `None` for the main file and for [`CLUSTER_DROPIN`].
fn dropin_name(path: &str) -> Option<&str> {
    let name = Path::new(path).file_name()?.to_str()?;
    if is_dropin(path) && name != CLUSTER_DROPIN { Some(name) } else { None }
}
