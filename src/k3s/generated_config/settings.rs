//! Determines the settings that K3s gets: the operator's settings, the cluster's critical flags,
//! and the address of the datastore.
//!
//! K3s reads `/etc/rancher/k3s/config.yaml` and then the files in `config.yaml.d`, where the last
//! one wins. The settings become one of those files, so they apply to every `k3s` process on the
//! board, however it is started.
//!
//! # Invariants
//!
//! - Only keys that K3s knows are written. `k3s server` warns about other keys, and `k3s agent`
//!   exits. See [`super::key_support`] for the keys in which K3s' releases differ.
//! - A critical flag has the cluster's value, regardless of the board's own file, because K3s
//!   compares nothing when it uses an external datastore.
//! - Every value is quoted, because K3s' YAML parser turns bare words into numbers and booleans.

use std::collections::BTreeMap;
use std::path::Path;

use super::lease_policy::OperatorArguments;
use crate::service::effective::{EffectiveConfig, texts};

use k3s_server_settings::config::keys::find;
use k3s_server_settings::config::{
    Config, ConfigKey, KeyRole, RepeatMode, ServerUrl, UnlistedSetting, ValueKind, default_dns,
};
use k3s_server_settings::critical_flags::{ClusterFlags, CriticalFlags, Flag, FlagValue};

/// The file below `data-dir` from which a worker's K3s reads the cluster's token.
pub(crate) const JOIN_TOKEN_FILE: &str = "agent/join-token";

/// The default port of K3s' API server and supervisor.
const K3S_PORT: u16 = 6443;

/// The settings in K3s' own configuration, by key. A list that the handover writes replaces the
/// list there; see [`keep_extended_lists`].
pub type ExternalSettings = BTreeMap<String, Vec<String>>;

/// The keys that are never passed on. A server's token comes from the datastore, and K3s exits if
/// its API server is disabled on an external datastore.
const NOT_PASSED_ON: [&str; 3] = ["token", "token-file", "disable-apiserver"];

/// A key with the values that K3s should read.
#[derive(Clone, PartialEq, Eq)]
pub struct K3sSetting {
    /// The name of the key in K3s.
    pub key: String,
    /// The values. A key that is not a list has exactly one.
    pub values: Vec<String>,
    /// Whether the key is written as a list.
    list: bool,
}

impl std::fmt::Debug for K3sSetting {
    /// Omits the values, which may be secrets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.key)
    }
}

/// The connection details of this board's datastore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatastoreEndpoint<'a> {
    /// The URL of the client API on loopback.
    pub endpoint: &'a str,
    /// The directory of the client certificate, its key and the CA, or `None` without TLS.
    pub tls: Option<&'a Path>,
    /// The token file, which only root can write.
    pub token_file: &'a Path,
}

/// Returns all settings for `k3s server`. `cluster` holds the cluster's flags if they are known,
/// and `elsewhere` the settings in K3s' own configuration.
pub fn server(
    config: &Config,
    cluster: Option<&ClusterFlags>,
    datastore: &DatastoreEndpoint<'_>,
    elsewhere: &ExternalSettings,
) -> Vec<K3sSetting> {
    let mut settings = Vec::new();
    for (key, values) in config.passthrough.iter() {
        if !key.critical && is_passed_on(key) {
            settings.push(K3sSetting::new(key.name, values.to_vec()));
        }
    }
    settings.extend(flags(config, cluster, elsewhere));

    // A list in the drop-in replaces that in K3s' own files, so the additions start from that list.
    let added = component_arguments(config, elsewhere).added();
    for key in added.iter().map(|(key, _)| *key).chain(["tls-san"]) {
        let is_set = settings.iter().any(|setting| setting.key == key);
        if !is_set && let Some(theirs) = elsewhere.get(key) {
            settings.push(K3sSetting::new(key, theirs.clone()));
        }
    }
    for (key, argument) in added {
        add_value(&mut settings, key, argument);
    }
    // Other hosts use the mDNS name if no DNS server knows the board.
    if !config.node_name.contains('.') {
        add_value(&mut settings, "tls-san", format!("{}.local", config.node_name));
    }

    settings.push(K3sSetting::new("token-file", vec![datastore.token_file.display().to_string()]));
    settings.push(K3sSetting::new("datastore-endpoint", vec![datastore.endpoint.to_owned()]));
    if let Some(tls) = datastore.tls {
        for (key, file) in [
            ("datastore-cafile", "ca.crt"),
            ("datastore-certfile", "client.crt"),
            ("datastore-keyfile", "client.key"),
        ] {
            settings.push(K3sSetting::new(key, vec![tls.join(file).display().to_string()]));
        }
    }
    settings
}

/// Returns the settings in K3s' own unit and files.
pub fn elsewhere(effective: &EffectiveConfig) -> ExternalSettings {
    effective.all.set().map(|(key, _)| (key.name.to_owned(), effective.values(key.name))).collect()
}

/// Returns the arguments that the operator passes to Kubernetes' components in either
/// configuration.
pub fn component_arguments(config: &Config, elsewhere: &ExternalSettings) -> OperatorArguments {
    let here = config.passthrough.iter().map(|(key, values)| (key.name, values));
    OperatorArguments::of(
        here.chain(elsewhere.iter().map(|(key, values)| (key.as_str(), &values[..]))),
    )
}

/// Returns whether K3s can combine the values in its files with those on its command line. K3s
/// concatenates every list, but exits if it gets two networks or addresses of one IP family.
pub(crate) const fn is_additive(key: &ConfigKey) -> bool {
    key.is_list() && !matches!(key.kind, ValueKind::Cidr | ValueKind::Address)
}

/// Returns whether our configuration adds to the list in K3s' files instead of replacing it, as
/// `key+` does. The installer writes its flags that way, because K3s would add them to that list.
pub(crate) fn extends_k3s_list(config: &Config, key: &ConfigKey) -> bool {
    let is_own_list = is_additive(key) && is_passed_on(key) && !key.critical;
    is_own_list && config.settings().is_only_appended(key.name)
}

/// Puts the values of K3s' files in front of every list that our configuration only extends.
pub(crate) fn keep_extended_lists(
    settings: &mut [K3sSetting],
    config: &Config,
    effective: &EffectiveConfig,
) {
    let is_extended = |name: &str| find(name).is_some_and(|key| extends_k3s_list(config, key));
    for setting in settings.iter_mut().filter(|setting| is_extended(&setting.key)) {
        let mut theirs = texts(effective.files.items(&setting.key));
        theirs.retain(|value| !setting.values.contains(value));
        setting.values.splice(..0, theirs);
    }
}

/// Removes from every list the values that K3s' command line adds anyway.
pub(crate) fn remove_argument_values(settings: &mut [K3sSetting], effective: &EffectiveConfig) {
    for setting in settings.iter_mut().filter(|setting| setting.list) {
        let added = texts(effective.arguments.items(&setting.key));
        let is_part = added.iter().all(|value| setting.values.contains(value));
        let keeps = is_part || find(&setting.key).is_some_and(is_additive);
        setting.values.retain(|value| keeps && !added.contains(value));
    }
}

/// Returns whether the operator's value of this key is passed on to K3s.
pub(crate) fn is_passed_on(key: &ConfigKey) -> bool {
    matches!(key.role, KeyRole::Both | KeyRole::Upstream) && !NOT_PASSED_ON.contains(&key.name)
}

/// Returns all settings for `k3s agent`. The token is passed in a file that only root can read.
pub fn agent(config: &Config, token_file: &Path) -> Vec<K3sSetting> {
    let given = config.passthrough.iter().filter(|(key, _)| key.agent);
    let mut settings: Vec<_> =
        given.map(|(key, values)| K3sSetting::new(key.name, values.to_vec())).collect();
    let first = server_urls(config).into_iter().next();
    settings.extend(first.map(|url| K3sSetting::new("server", vec![url.to_string()])));
    settings.push(K3sSetting::new("token-file", vec![token_file.display().to_string()]));
    settings
}

/// Returns K3s' URLs of the servers that a worker's configuration names.
pub(crate) fn server_urls(config: &Config) -> Vec<ServerUrl> {
    let port = config.text("https-listen-port").parse().unwrap_or(K3S_PORT);
    config.k3s_urls(port)
}

/// Returns the critical flags with the cluster's values. A flag with K3s' default value is included
/// only if K3s' own configuration also sets it.
fn flags(
    config: &Config,
    cluster: Option<&ClusterFlags>,
    elsewhere: &ExternalSettings,
) -> Vec<K3sSetting> {
    let own = CriticalFlags::of(config);
    let value = |flag| match cluster {
        Some(cluster) => cluster.value(flag),
        None => own.value(flag).cloned(),
    };
    let usual_dns = match value(Flag::ServiceCidr) {
        Some(FlagValue::Networks(services)) => Some(FlagValue::Addresses(default_dns(&services))),
        _ => None,
    };
    let written = |flag: Flag| {
        let value = value(flag)?;
        let usual = if matches!(flag, Flag::ClusterCidr | Flag::ServiceCidr) {
            // K3s' own default depends on the IP family of the address that it detects.
            None
        } else if flag == Flag::ClusterDns {
            usual_dns.clone()
        } else {
            FlagValue::default_of(flag)
        };
        let has_effect = usual.as_ref() != Some(&value) || elsewhere.contains_key(flag.name());
        has_effect.then(|| setting_of(flag, &value))
    };
    Flag::ALL.into_iter().filter_map(written).collect()
}

fn setting_of(flag: Flag, value: &FlagValue) -> K3sSetting {
    let text = value.text();
    let values = match value {
        FlagValue::Set(words) => words.iter().cloned().collect(),
        FlagValue::Networks(_) | FlagValue::Addresses(_) => {
            text.split(',').map(str::to_owned).collect()
        }
        FlagValue::Switch(_) | FlagValue::Text(_) => vec![text],
    };
    K3sSetting::new(flag.name(), values)
}

pub(crate) fn add_value(settings: &mut Vec<K3sSetting>, key: &str, value: String) {
    match settings.iter_mut().find(|setting| setting.key == key) {
        Some(setting) if setting.values.contains(&value) => {}
        Some(setting) => setting.values.push(value),
        None => settings.push(K3sSetting::new(key, vec![value])),
    }
}

impl K3sSetting {
    /// Creates a setting for a key in the table of keys.
    pub fn new(key: &str, values: Vec<String>) -> Self {
        let list = find(key).is_some_and(|key| key.repeat != RepeatMode::Once);
        Self { key: key.to_owned(), values, list }
    }

    /// Creates a setting for a key that the table lacks, unless it has no value.
    pub fn unlisted(setting: &UnlistedSetting) -> Option<Self> {
        let UnlistedSetting { name, values, append, .. } = setting;
        if values.is_empty() {
            return None;
        }
        let key = if *append { format!("{name}+") } else { name.clone() };
        Some(Self { key, values: values.clone(), list: values.len() > 1 })
    }
}

/// Returns the text of a configuration file. The lines of `head` become comments.
pub fn file(head: &[String], settings: &[K3sSetting]) -> String {
    // A JSON string is also a valid YAML string.
    let quoted = |text: &String| serde_json::Value::from(text.as_str()).to_string();
    let mut text: String = head.iter().map(|line| format!("# {line}\n")).collect();
    for K3sSetting { key, values, list } in settings {
        let values: Vec<_> = values.iter().map(quoted).collect();
        if *list {
            text.push_str(&format!("{key}: [{}]\n", values.join(", ")));
        } else {
            text.push_str(&format!("{key}: {}\n", values.join("")));
        }
    }
    text
}

#[cfg(test)]
#[path = "settings_tests.rs"]
pub(crate) mod tests;
