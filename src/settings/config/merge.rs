//! Merges the files, the command line and the environment as K3s does, and keeps the origin of
//! every value.
//!
//! The command line overrides files, and files override the environment. K3s puts the file's values
//! in front of the command-line arguments and parses them together. As a result, a later single
//! value replaces an earlier one, while lists from a file and the command line are concatenated. A
//! list from the environment is used only if neither sets one.

use std::collections::{BTreeMap, BTreeSet};

use super::key::ConfigKey;
use super::keys::KEYS;
use super::layer::{self, ConfigItem, ConfigLayer};
use super::origin::ValueOrigin;

/// One configuration key given as a flag.
#[derive(Clone, Debug)]
pub struct CommandLineArgument {
    pub key: &'static ConfigKey,
    /// The values, in order.
    pub items: Vec<ConfigItem>,
}

impl CommandLineArgument {
    /// Creates an argument from its text, splitting it if the key is a list.
    pub fn new(key: &'static ConfigKey, text: &str) -> Self {
        let items = layer::split(key, text)
            .map(|text| ConfigItem { text, origin: ValueOrigin::CommandLine })
            .collect();
        Self { key, items }
    }
}

/// Environment variables by name.
pub type EnvVariables = BTreeMap<String, String>;

/// The merged values of all keys that are set, without defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MergedSettings {
    items: BTreeMap<&'static str, Vec<ConfigItem>>,
    /// The keys that some file sets without `+`.
    assigned: BTreeSet<&'static str>,
}

impl MergedSettings {
    /// Merges all sources. Later files override earlier ones.
    pub fn merge(
        files: &[ConfigLayer],
        command_line: &[CommandLineArgument],
        environment: &EnvVariables,
    ) -> Self {
        let mut items: BTreeMap<&'static str, Vec<ConfigItem>> = BTreeMap::new();
        let mut assigned = BTreeSet::new();
        for assignment in files.iter().flat_map(|file| &file.assignments) {
            let values = items.entry(assignment.key.name).or_default();
            if !assignment.append {
                values.clear();
                assigned.insert(assignment.key.name);
            }
            values.extend_from_slice(&assignment.items);
        }
        for given in command_line {
            items.entry(given.key.name).or_default().extend_from_slice(&given.items);
        }
        for key in KEYS {
            let values = items.entry(key.name).or_default();
            if values.is_empty() {
                *values = from_environment(key, environment);
            }
            if !key.is_list() && 1 < values.len() {
                values.drain(..values.len() - 1);
            }
        }
        items.retain(|_, values| !values.is_empty());
        Self { items, assigned }
    }

    /// Returns the values of a key, which are empty if it is not set.
    pub fn items(&self, name: &str) -> &[ConfigItem] {
        self.items.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns whether a key is set, and no file starts its list anew.
    pub fn is_only_appended(&self, name: &str) -> bool {
        self.items.contains_key(name) && !self.assigned.contains(name)
    }

    /// Returns the value of a single-valued key, unless it is unset or empty.
    pub fn one(&self, name: &str) -> Option<&ConfigItem> {
        self.items(name).last().filter(|item| !item.text.is_empty())
    }

    /// Returns the origin of the key's last value.
    pub fn origin(&self, name: &str) -> ValueOrigin {
        self.items(name).last().map_or(ValueOrigin::Default, |item| item.origin.clone())
    }

    /// Removes a key, as if it had not been set.
    pub(super) fn unset(&mut self, name: &str) {
        self.items.remove(name);
    }

    /// Returns the keys that are set and their values, in the order of the key table.
    pub fn set(&self) -> impl Iterator<Item = (&'static ConfigKey, &[ConfigItem])> {
        KEYS.iter().map(|key| (key, self.items(key.name))).filter(|(_, items)| !items.is_empty())
    }
}

fn from_environment(key: &'static ConfigKey, environment: &EnvVariables) -> Vec<ConfigItem> {
    for name in key.environment {
        let Some(text) = environment.get(*name).filter(|text| !text.is_empty()) else {
            continue;
        };
        // systemd separates several state directories with colons, and ours is the first.
        let text =
            if *name == "STATE_DIRECTORY" { text.split(':').next().unwrap_or(text) } else { text };
        return layer::split(key, text)
            .map(|text| ConfigItem { text, origin: ValueOrigin::Environment(name) })
            .collect();
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::keys::find;

    fn merged(
        files: &[&str],
        arguments: &[(&str, &str)],
        variables: &[(&str, &str)],
    ) -> MergedSettings {
        let files: Vec<ConfigLayer> = files
            .iter()
            .map(|text| {
                let (layer, problems) = layer::read("f", text.as_bytes());
                assert!(!problems.has_errors(), "{problems}");
                layer
            })
            .collect();
        let arguments: Vec<CommandLineArgument> = arguments
            .iter()
            .map(|(key, text)| CommandLineArgument::new(find(key).unwrap(), text))
            .collect();
        let variables =
            variables.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect();
        MergedSettings::merge(&files, &arguments, &variables)
    }

    fn texts<'a>(settings: &'a MergedSettings, name: &str) -> Vec<&'a str> {
        settings.items(name).iter().map(|item| item.text.as_str()).collect()
    }

    #[test]
    fn command_line_wins_over_file_wins_over_environment() {
        let env = [("K3S_TOKEN", "env"), ("K3S_CLUSTER_INIT", "true"), ("K3S_NODE_NAME", "env")];
        let settings = merged(
            &["token: file\ncluster-init: false\n"],
            &[("token", "arg1"), ("token", "arg2")],
            &env,
        );

        assert_eq!(texts(&settings, "token"), ["arg2"]);
        assert_eq!(texts(&settings, "cluster-init"), ["false"]);
        assert_eq!(texts(&settings, "node-name"), ["env"]);
        assert_eq!(settings.origin("node-name"), ValueOrigin::Environment("K3S_NODE_NAME"));
        assert_eq!(settings.origin("token"), ValueOrigin::CommandLine);
    }

    #[test]
    fn lists_of_file_and_command_line_are_joined() {
        let settings = merged(&["tls-san: [a, b]\n"], &[("tls-san", "c,d")], &[]);

        assert_eq!(texts(&settings, "tls-san"), ["a", "b", "c", "d"]);
    }

    #[test]
    fn plus_appends_and_a_plain_key_starts_again() {
        let first = "tls-san: a\ntls-san+: [b]\n";

        assert_eq!(texts(&merged(&[first, "tls-san+: c\n"], &[], &[]), "tls-san"), ["a", "b", "c"]);
        assert_eq!(texts(&merged(&[first, "tls-san: c\n"], &[], &[]), "tls-san"), ["c"]);
        assert_eq!(texts(&merged(&["tls-san+: c\n"], &[], &[]), "tls-san"), ["c"]);
        assert_eq!(texts(&merged(&["token: a\ntoken+: b\n"], &[], &[]), "token"), ["b"]);
    }

    #[test]
    fn state_directory_has_the_lowest_precedence_for_db_dir() {
        let systemd = ("STATE_DIRECTORY", "/var/lib/private/x:/var/lib/y");

        assert_eq!(texts(&merged(&[], &[], &[systemd]), "db-dir"), ["/var/lib/private/x"]);
        assert_eq!(texts(&merged(&[], &[], &[systemd, ("K3S_DB_DIR", "/z")]), "db-dir"), ["/z"]);
        assert_eq!(texts(&merged(&["db-dir: /f\n"], &[], &[systemd]), "db-dir"), ["/f"]);
    }

    #[test]
    fn empty_variables_do_not_count() {
        assert_eq!(merged(&[], &[], &[("K3S_TOKEN", "")]), MergedSettings::default());
    }
}
