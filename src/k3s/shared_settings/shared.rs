//! The settings that the servers of a cluster share, besides the critical flags.
//!
//! `config new-board` prints all of them. The servers also compare those whose difference changes
//! what the cluster does. They exchange digests, because a value may be secret.

use std::path::Path;
use std::{fs, io};

use super::entries;
use super::shared_values::{self, SettingDigests};
use crate::BoardRole;
use crate::generated_config::settings::{self, K3sSetting};
use crate::generated_config::vxlan::VxlanVariables;
use crate::service::effective::EffectiveConfig;
use k3s_server_base::env::small_file;
use k3s_server_settings::config::keys::KEYS;
use k3s_server_settings::config::{
    CLUSTER_SERVERS, Comparison, Config, ConfigKey, KeyScope, ServerUrl, UnlistedSetting,
};

/// The file in the handover's runtime directory. Only root can read K3s' own configuration.
const FILE: &str = "shared-settings";

/// Returns the values that are in force, without those that name this board.
fn values(key: &ConfigKey, config: &Config, k3s: Option<&EffectiveConfig>) -> Vec<String> {
    let ours = config.settings().items(key.name);
    let mut values = match k3s.filter(|_| settings::is_passed_on(key)) {
        Some(k3s) if ours.is_empty() || settings::extends_k3s_list(config, key) => {
            k3s.values(key.name)
        }
        Some(_) | None => Vec::new(),
    };
    values.extend(ours.iter().map(|item| item.text.clone()));
    let local: Vec<_> = config.node_ips.iter().map(|address| format!("={address}")).collect();
    values.retain(|value| !value.is_empty() && !local.iter().any(|end| value.ends_with(end)));
    values.retain(|value| !shared_values::is_of_one_board(key, value));
    values
}

/// The keys that every server needs, wherever this one has them: workers join through any server.
const AGENT_TOKEN_KEYS: [&str; 2] = ["agent-token", "agent-token-file"];

/// The settings of this server that `config new-board` prints.
#[derive(Default)]
pub struct InheritedSettings {
    /// The settings that another server needs in order to do the same jobs as this one.
    pub common: Vec<K3sSetting>,
    /// The keys in `common` whose lists add to those in K3s' own configuration.
    pub extending_keys: Vec<&'static str>,
    /// The values in K3s' own configuration that may be meant only for this board.
    pub of_own_k3s: Vec<K3sSetting>,
    /// The variables of K3s' unit that every server needs.
    pub vxlan: VxlanVariables,
}

/// Returns the settings for another board. All servers are known to agree on `agreed_keys`.
pub fn settings(
    config: &Config,
    k3s: &EffectiveConfig,
    agreed_keys: &[String],
) -> InheritedSettings {
    // The caller takes the critical flags, the servers and the address from the cluster.
    let shared = KEYS
        .iter()
        .filter(|key| matches!(key.scope, KeyScope::Shared | KeyScope::Inherited))
        .filter(|key| !key.critical && ![CLUSTER_SERVERS, "cluster-address"].contains(&key.name));
    let pinned = entries::pinned_keys(config);
    let mut inherited = InheritedSettings { vxlan: VxlanVariables::of(k3s), ..Default::default() };

    for key in shared {
        let mut in_force = values(key, config, Some(k3s));
        // `config apply` spreads no key with the scope `Inherited`.
        let suits_all_boards = key.scope == KeyScope::Inherited
            || AGENT_TOKEN_KEYS.contains(&key.name)
            || agreed_keys.iter().any(|name| name == key.name);

        let common = if pinned.iter().any(|name| name == key.name) {
            overridden_values(key, config)
        } else if suits_all_boards {
            in_force
        } else {
            let ours = values(key, config, None);
            in_force.retain(|value| !ours.contains(value));
            inherited.of_own_k3s.push(K3sSetting::new(key.name, in_force));
            // Without the `+`, applying the file would replace the list in K3s' own file.
            if settings::extends_k3s_list(config, key) {
                inherited.extending_keys.push(key.name);
            }
            ours
        };
        inherited.common.push(K3sSetting::new(key.name, common));
    }

    inherited.common.retain(|setting| !setting.values.is_empty());
    inherited.of_own_k3s.retain(|setting| !setting.values.is_empty());
    inherited
}

/// Returns those of the `unchecked` settings that are not meant for this board alone.
pub fn unchecked_for_all_boards(unchecked: &[UnlistedSetting]) -> Vec<K3sSetting> {
    let shared = unchecked.iter().filter(|setting| !is_only_for_this_board(setting));
    shared.filter_map(K3sSetting::unlisted).collect()
}

/// Returns whether the drop-in for this board's own values sets a key.
pub fn is_only_for_this_board(setting: &UnlistedSetting) -> bool {
    setting.positions.iter().any(|position| entries::is_board_dropin(&position.file))
}

/// Returns the cluster's values of a key that this board overrides with its own.
fn overridden_values(key: &ConfigKey, config: &Config) -> Vec<String> {
    let common = entries::editable_settings(&shared_values::read_layers_again(config));
    shared_values::of(&common, BoardRole::Server).remove(key.name).unwrap_or_default()
}

/// Returns the keys that this server sets only for itself, except for its name.
pub fn local_keys(config: &Config) -> Vec<&'static str> {
    let set =
        config.settings().set().map(|(key, _)| key).filter(|key| key.scope == KeyScope::Board);
    set.map(|key| key.name).filter(|name| *name != "node-name").collect()
}

/// Returns the digest of a key's values in any order, or `None` if the key has its default.
fn digest_of(key: &ConfigKey, config: &Config, k3s: Option<&EffectiveConfig>) -> Option<String> {
    let mut values = match key.name {
        CLUSTER_SERVERS => config.cluster_servers.iter().map(ServerUrl::listed).collect(),
        _ => values(key, config, k3s),
    };
    values.sort();
    values.dedup();

    let text = values.join("\n");
    let text = text.trim_end_matches('/');
    if text.is_empty() || text == key.default {
        return None;
    }
    shared_values::digest(&[text.to_owned()])
}

fn digests(config: &Config, k3s: Option<&EffectiveConfig>) -> SettingDigests {
    let is_compared = |key: &&ConfigKey| key.comparison != Comparison::Never;
    KEYS.iter()
        .filter(is_compared)
        .filter_map(|key| Some((key.name.to_owned(), digest_of(key, config, k3s)?)))
        .collect()
}

/// Publishes the digests of the settings that K3s gets, for the daemon.
pub(crate) fn publish(directory: &Path, config: &Config, k3s: &EffectiveConfig) -> io::Result<()> {
    shared_values::publish_start(directory, config)?;
    let mut digests = digests(config, Some(k3s));
    digests
        .retain(|name, _| KEYS.iter().any(|key| key.name == name && settings::is_passed_on(key)));
    small_file::publish(&directory.join(FILE), &serde_json::to_vec(&digests)?, 0o644)
}

/// Returns the digests of the daemon's settings, and of those that the last handover gave K3s.
pub fn in_force(config: &Config, handover: Option<&Path>) -> SettingDigests {
    let bytes = handover.and_then(|directory| fs::read(directory.join(FILE)).ok());
    let of_k3s = bytes.and_then(|bytes| serde_json::from_slice::<SettingDigests>(&bytes).ok());
    digests(config, None).into_iter().chain(of_k3s.into_iter().flatten()).collect()
}
