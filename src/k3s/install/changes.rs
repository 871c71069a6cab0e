//! Applies the installer's arguments to the file of a board that is already configured.
//!
//! Playbooks stop K3s and then run the installer with the current arguments, so a refusal leaves
//! K3s stopped. Only a change that one board cannot make by itself is therefore refused.
//!
//! # Invariants
//!
//! - No setting is removed, because the operator and rollouts edit the same file.

use std::path::Path;

use super::arguments::InstallRefusal;
use crate::config_editor;
use crate::generated_config::settings;
use crate::service::effective::texts;
use k3s_server_settings::config::{
    self, Assignment, CommandLineArgument, ConfigKey, ConfigSources, MergedSettings, ValueOrigin,
};
use k3s_server_settings::critical_flags::Flag;

/// The keys that determine the cluster, this board's place in it, or the location of its data.
const MEMBERSHIP_KEYS: [&str; 12] = [
    "agent",
    "agent-token",
    "agent-token-file",
    "cluster-address",
    "cluster-init",
    "data-dir",
    "db-dir",
    "https-listen-port",
    "node-name",
    "token",
    "token-file",
    "with-node-id",
];

fn is_fixed(key: &ConfigKey) -> bool {
    Flag::of_name(key.name).is_some() || MEMBERSHIP_KEYS.contains(&key.name)
}

/// Refuses changes to settings of the cluster, and to those that a drop-in would override.
pub(super) fn check(
    changes: &[CommandLineArgument],
    written: &MergedSettings,
    sources: &ConfigSources,
) -> Result<(), InstallRefusal> {
    let refused: Vec<&str> = changes
        .iter()
        .filter(|setting| !can_change(setting.key, written, sources))
        .map(|setting| setting.key.name)
        .collect();
    if refused.is_empty() {
        return Ok(());
    }

    let path = &sources.paths.default_file;
    let mut fix = format!(
        "edit {} or its drop-ins; if the board has not joined a cluster, remove them and run the \
         installer again",
        path.display()
    );
    if let Some(flag) = refused.iter().find(|name| Flag::of_name(name).is_some()) {
        fix += &format!(
            ". In a running cluster, `k3s-server flags set {flag} VALUE` changes it on all servers"
        );
    }

    let list = refused.join(", ");
    let text = format!("this board is already configured, with other values for: {list}");
    Err(InstallRefusal::new(text, fix))
}

fn can_change(key: &ConfigKey, written: &MergedSettings, sources: &ConfigSources) -> bool {
    let items = written.items(key.name);
    // A board without `server` has bootstrapped a cluster of its own.
    let joins_other_cluster = key.name == "server" && items.is_empty();
    let is_overridden = items.iter().any(|item| is_operators_dropin(&item.origin, sources));

    !is_fixed(key) && !joins_other_cluster && !is_overridden
}

fn is_operators_dropin(origin: &ValueOrigin, sources: &ConfigSources) -> bool {
    let ValueOrigin::File(position) = origin else { return false };
    let file = Path::new(&*position.file);
    file != sources.paths.default_file && Some(file) != config::carried_file(sources).as_deref()
}

fn assignments(text: &str) -> Vec<Assignment> {
    config::read_unnamed_layer(text.as_bytes()).0.assignments
}

/// Returns the text of the file with one setting changed, or `None` if its lines cannot be edited.
pub(super) fn apply(text: &str, setting: &CommandLineArgument) -> Option<String> {
    let name = setting.key.name;
    let given = texts(&setting.items);
    if !settings::is_additive(setting.key) {
        return config_editor::with_key(text, name, &given);
    }

    let mut lines = assignments(text);
    lines.retain(|line| line.key.name == name);
    let mut values: Vec<String> = lines.iter().flat_map(|line| texts(&line.items)).collect();
    // The entry `zone=b` replaces the entry `zone=a`.
    values.retain(|old| given.iter().all(|new| new.split('=').next() != old.split('=').next()));
    values.extend(given);

    // K3s adds a list on its command line to the list in its own file.
    let plus = if lines.iter().all(|line| line.append) { "+" } else { "" };
    config_editor::with_key(text, &format!("{name}{plus}"), &values)
}

/// Returns the keys of this file with a value that the arguments lack. K3s' installer would have
/// removed such a value.
pub(super) fn kept(text: &str, given: &[CommandLineArgument]) -> Vec<&'static str> {
    assignments(text)
        .iter()
        .filter(|line| has_value_beyond(line, given))
        .map(|line| line.key)
        .filter(|key| !is_fixed(key) && key.name != "server")
        .map(|key| key.name)
        .collect()
}

fn has_value_beyond(line: &Assignment, given: &[CommandLineArgument]) -> bool {
    let Some(argument) = given.iter().find(|setting| setting.key.name == line.key.name) else {
        return true;
    };
    let values = texts(&argument.items);
    settings::is_additive(line.key)
        && texts(&line.items).iter().any(|value| !values.contains(value))
}
