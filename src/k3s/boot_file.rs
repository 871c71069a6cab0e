//! Merges an edited `k3s-server.yaml` from the boot partition with the board's configuration.
//!
//! Commands change only `/etc/k3s/config.yaml`, so the file on the boot partition becomes outdated.
//! An edit of one line there must not take those changes back. The script `k3s-server-adopt` does
//! the I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::config_editor;
use crate::existing_config::lost_settings::ADOPTED_COPY;
use k3s_server_settings::config::{Config, EnvVariables, MergedSettings, parse_text};

/// The script's files beside the configuration: the checksum and a copy of the adopted file, the
/// last result, and the previous configuration.
pub const RECORDS: [&str; 4] =
    [".adopted", ADOPTED_COPY, ".adopted.txt", "config.yaml.before-boot-file"];

/// Returns whether this board has taken its configuration from the boot partition.
pub fn is_adopted(config: &Config) -> bool {
    config.files().iter().any(|file| Path::new(file).with_file_name(RECORDS[0]).exists())
}

/// Returns the settings of the file that this board has last taken from the boot partition.
pub fn adopted_settings(config: &Config) -> Option<MergedSettings> {
    let mut copies = config.files().iter().map(|file| Path::new(file).with_file_name(RECORDS[1]));
    let bytes = copies.find_map(|path| std::fs::read(path).ok())?;
    let (layer, _) = parse_text("", &bytes).ok()?;
    Some(MergedSettings::merge(&[layer], &[], &EnvVariables::new()))
}

/// The values of each key, and whether they only extend a list.
type Settings = BTreeMap<&'static str, (Vec<String>, bool)>;

fn by_key(merged: &MergedSettings) -> Settings {
    let mut all = Settings::new();
    for (key, items) in merged.set() {
        let values = items.iter().map(|item| item.text.clone()).collect();
        let values = config_editor::in_significant_order(key, values);
        all.insert(key.name, (values, merged.is_only_appended(key.name)));
    }
    all
}

fn settings(text: &str) -> Option<Settings> {
    let (layer, _) = parse_text("", text.as_bytes()).ok()?;
    Some(by_key(&MergedSettings::merge(&[layer], &[], &EnvVariables::new())))
}

fn differences(one: &Settings, other: &Settings) -> BTreeSet<&'static str> {
    one.keys().chain(other.keys()).copied().filter(|key| one.get(key) != other.get(key)).collect()
}

/// Returns the keys whose values differ between two files, or `None` if one has errors.
pub fn differing_keys(one: &str, other: &str) -> Option<BTreeSet<&'static str>> {
    Some(differences(&settings(one)?, &settings(other)?))
}

/// Returns the keys of a file that have another value in the loaded configuration.
pub fn overridden_keys(file: &str, config: &Config) -> BTreeSet<&'static str> {
    let written = settings(file).unwrap_or_default();
    let mut keys = differences(&written, &by_key(config.settings()));
    keys.retain(|key| written.contains_key(key));
    keys
}

/// Returns `edited` with the changes that `current` has made to `adopted`. For a key that both have
/// changed, `edited` wins. Returns `None` if a file has errors or cannot be edited by line.
pub fn merge(adopted: &str, current: &str, edited: &str) -> Option<String> {
    let adopted = settings(adopted)?;
    let current = settings(current)?;
    let changed_on_board = differences(&adopted, &current);
    let changed_in_file = differences(&adopted, &settings(edited)?);
    let kept = &changed_on_board - &changed_in_file;

    let mut merged = edited.to_owned();
    for key in &kept {
        merged = match current.get(key) {
            Some((values, true)) => config_editor::with_key(&merged, &format!("{key}+"), values)?,
            Some((values, false)) => config_editor::with_key(&merged, key, values)?,
            None => config_editor::without_key(&merged, key)?,
        };
    }

    let differing = differences(&settings(&merged)?, &current);
    if differing.is_disjoint(&kept) { Some(merged) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_keys_that_were_edited_on_the_boot_partition_change() {
        let adopted = "node-name: a\ndebug: true\n";
        for (current, edited, expected) in [
            (adopted, "node-name: b # new\n", Some("node-name: b # new\n")),
            ("node-name: a\n", "node-name: b\ndebug: true\n", Some("node-name: b\n")),
            ("node-name: c\ndebug: true\n", "node-name: b\n", Some("node-name: b\n")),
            ("node-name: c\ndisable: ccm\n", adopted, Some("node-name: c\ndisable: [ccm]\n")),
            ("node-name: a\ntls-san+: x\n", adopted, Some("node-name: a\ntls-san+: [x]\n")),
            ("node-name: [\n", adopted, None),
        ] {
            assert_eq!(merge(adopted, current, edited).as_deref(), expected, "{current}{edited}");
        }
    }
}
