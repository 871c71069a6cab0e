//! Decides what K3s is told: the owner's settings, the cluster's critical flags, and where the
//! datastore is.
//!
//! K3s reads `/etc/rancher/k3s/config.yaml` and then the files of `config.yaml.d`, of which the
//! last one wins. What is decided here becomes one of those files, so that it holds for everything
//! that is called `k3s` on the board, however it is started.
//!
//! # Invariants
//!
//! - Only keys that K3s knows are written: `k3s server` warns about others, and `k3s agent` ends on
//!   them.
//! - A critical flag has the cluster's value, whatever the board's own file says: with an external
//!   datastore K3s compares nothing by itself.
//! - Every value is written in quotes: K3s' YAML reader makes numbers and booleans of bare words.

use std::collections::BTreeMap;
use std::path::Path;

use super::lease_policy::Owners;
use crate::existing_config::effective::{Effective, texts};

use k3s_server_settings::config::keys::find;
use k3s_server_settings::config::{
    Config, ConfigKey, KeyRole, PEER_PORT, Repeat, ValueKind, default_dns,
};
use k3s_server_settings::critical_flags::{ClusterFlags, CriticalFlags, Flag, FlagValue};

/// Port of K3s' API server and supervisor.
const K3S_PORT: u16 = 6443;

/// What K3s is told apart from this, by key. K3s reads them, too; a list that is written here
/// replaces theirs.
pub type ExternalSettings = BTreeMap<String, Vec<String>>;

/// Keys of K3s that it does not get from the owner: the servers' token comes from the store, and
/// without an API server K3s ends where the datastore is not its own.
const ELSEWHERE: [&str; 3] = ["token", "token-file", "disable-apiserver"];

/// One key with what K3s shall read.
#[derive(Clone, PartialEq, Eq)]
pub struct K3sSetting {
    /// K3s' name.
    pub key: String,
    /// Its values. One for a key that takes one.
    pub values: Vec<String>,
    /// Whether it is written as a list.
    list: bool,
}

impl std::fmt::Debug for K3sSetting {
    /// Without the values, which may be secrets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.key)
    }
}

/// Where K3s finds the datastore of this board.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatastoreEndpoint<'a> {
    /// URL of the client API on loopback.
    pub endpoint: &'a str,
    /// Directory of the client's certificate, key and CA; `None` without TLS.
    pub tls: Option<&'a Path>,
    /// The token's file, which only root can write.
    pub token_file: &'a Path,
}

/// Everything `k3s server` is told. `cluster`: its flags, if they are known. `elsewhere` is
/// what the owner has in K3s' own files.
pub fn server(
    config: &Config,
    cluster: Option<&ClusterFlags>,
    datastore: &DatastoreEndpoint<'_>,
    elsewhere: &ExternalSettings,
) -> Vec<K3sSetting> {
    let mut settings = Vec::new();
    let is_theirs = |key: &ConfigKey| !key.critical && is_owners(key);
    let given = config.passthrough.iter().filter(|(key, _)| is_theirs(key));
    for (key, values) in given {
        settings.push(K3sSetting::new(key.name, values.to_vec()));
    }
    settings.extend(flags(config, cluster, elsewhere));
    let added = owners(config, elsewhere).added();
    for key in added.iter().map(|(key, _)| *key).chain(["tls-san"]) {
        let is_set = settings.iter().any(|setting| setting.key == key);
        if let Some(theirs) = elsewhere.get(key).filter(|_| !is_set) {
            settings.push(K3sSetting::new(key, theirs.clone()));
        }
    }
    for (key, argument) in added {
        add_value(&mut settings, key, argument);
    }
    // The name by which the board is found where no DNS server knows it.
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

/// What K3s' own unit and files tell it.
pub fn elsewhere(effective: &Effective) -> ExternalSettings {
    effective.all.set().map(|(key, _)| (key.name.to_owned(), effective.values(key.name))).collect()
}

/// The arguments that the owner gives to Kubernetes' components, wherever they are written.
pub fn owners(config: &Config, elsewhere: &ExternalSettings) -> Owners {
    let here = config.passthrough.iter().map(|(key, values)| (key.name, values));
    Owners::of(here.chain(elsewhere.iter().map(|(key, values)| (key.as_str(), &values[..]))))
}

/// Whether K3s can use the values of its files and of its command line together. It adds up every
/// list, but ends on two networks or addresses of one family.
pub(crate) const fn adds_up(key: &ConfigKey) -> bool {
    key.is_list() && !matches!(key.kind, ValueKind::Cidr | ValueKind::Address)
}

/// Leaves out of every list what K3s' command line adds to it.
pub(crate) fn beside_arguments(settings: &mut [K3sSetting], effective: &Effective) {
    for setting in settings.iter_mut().filter(|setting| setting.list) {
        let added = texts(effective.arguments.items(&setting.key));
        let is_part = added.iter().all(|value| setting.values.contains(value));
        let keeps = is_part || find(&setting.key).is_some_and(adds_up);
        setting.values.retain(|value| keeps && !added.contains(value));
    }
}

/// Whether K3s gets this key from its owner.
pub(crate) fn is_owners(key: &ConfigKey) -> bool {
    matches!(key.role, KeyRole::Both | KeyRole::Upstream) && !ELSEWHERE.contains(&key.name)
}

/// Everything `k3s agent` is told, on a board that holds no datastore. The token is in a file that
/// only root can read.
pub fn agent(config: &Config, token_file: &Path) -> Vec<K3sSetting> {
    let given = config.passthrough.iter().filter(|(key, _)| key.agent);
    let mut settings: Vec<_> =
        given.map(|(key, values)| K3sSetting::new(key.name, values.to_vec())).collect();
    settings.push(K3sSetting::new("server", vec![server_url(config.text("server"))]));
    settings.push(K3sSetting::new("token-file", vec![token_file.display().to_string()]));
    settings
}

/// K3s' own address of a server that the owner named for joining: there port 2380, or none, is
/// ours.
fn server_url(text: &str) -> String {
    let text = text.trim_end_matches('/');
    let text = text.strip_suffix(&format!(":{PEER_PORT}")).unwrap_or(text);
    let after_host = text.rsplit_once(']').map_or(text, |(_, after)| after);
    let authority = after_host.rsplit_once('/').map_or(after_host, |(_, authority)| authority);
    if authority.contains(':') { text.to_owned() } else { format!("{text}:{K3S_PORT}") }
}

/// The critical flags as the cluster has them. One at K3s' own default is written only if one of
/// K3s' files says otherwise.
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
            // K3s' own default depends on the address that it finds.
            None
        } else if flag == Flag::ClusterDns {
            usual_dns.clone()
        } else {
            FlagValue::default_of(flag)
        };
        let says_something = usual.as_ref() != Some(&value) || elsewhere.contains_key(flag.name());
        says_something.then(|| setting_of(flag, &value))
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
    /// A key of the table.
    pub fn new(key: &str, values: Vec<String>) -> Self {
        let list = find(key).is_some_and(|key| key.repeat != Repeat::Once);
        Self { key: key.to_owned(), values, list }
    }
}

/// The file. `head` are lines of comment.
pub fn file(head: &[String], settings: &[K3sSetting]) -> String {
    // JSON's way of quoting is one of YAML's.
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
