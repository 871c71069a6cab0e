//! Reads from K3s' configuration which cluster a new board belongs to.
//!
//! Playbooks run the installer without flags, and then write `server`, `token` and `cluster-init`
//! to K3s' file or to the environment file of its unit. The rules are those of K3s: `server` wins
//! over `cluster-init`. The exception is a `server` that names this host, so that all servers can
//! share one file.

use std::fs;
use std::path::Path;

use super::effective::EffectiveConfig;
use crate::generated_config::settings::K3sSetting;
use crate::storage::grant;
use k3s_server_settings::config::{Config, HostFacts, ServerUrl, kinds};

/// The keys that decide which cluster a board belongs to.
pub(crate) const MEMBERSHIP_KEYS: [&str; 4] = ["server", "cluster-init", "token", "token-file"];

/// Returns the membership settings that K3s has and our configuration lacks.
pub(super) fn from_k3s(
    own: &Config,
    effective: &EffectiveConfig,
    host: &HostFacts,
) -> Vec<K3sSetting> {
    let mut settings = Vec::new();
    if own.settings().one("server").is_none() {
        settings.extend(join_or_bootstrap(own, effective, host));
    }
    if own.token.is_none() {
        settings.extend(token_of_k3s(own, effective));
    }
    settings
}

/// Returns K3s' `server`, or else its `cluster-init`.
fn join_or_bootstrap(
    own: &Config,
    effective: &EffectiveConfig,
    host: &HostFacts,
) -> Option<K3sSetting> {
    let k3s_cluster_init = effective.values("cluster-init").pop().unwrap_or_default();
    let k3s_bootstraps = kinds::boolean(&k3s_cluster_init) == Ok(true);
    let bootstraps = (k3s_bootstraps || own.boolean("cluster-init")) && !own.boolean("agent");

    let node_name = match effective.values("node-name").pop() {
        Some(name) if own.settings().one("node-name").is_none() => name,
        Some(_) | None => own.node_name.clone(),
    };

    if let Some(url) = effective.values("server").pop() {
        let is_first_server = bootstraps && is_this_host(&url, &node_name, host);
        if !is_first_server {
            return Some(K3sSetting::new("server", vec![url]));
        }
    }

    if bootstraps && own.settings().one("cluster-init").is_none() {
        return Some(K3sSetting::new("cluster-init", vec!["true".to_owned()]));
    }
    None
}

/// Returns K3s' `token-file`, or else its `token`.
fn token_of_k3s(own: &Config, effective: &EffectiveConfig) -> Option<K3sSetting> {
    let (key, value) = match effective.values("token-file").pop() {
        Some(path) => readable_token(own, path),
        None => ("token", effective.values("token").pop()?),
    };
    Some(K3sSetting::new(key, vec![value]))
}

/// Returns the key and the value that give the daemon the token in this file. K3s reads the file as
/// root, so the token itself is copied if the daemon's user cannot read the file.
pub(crate) fn readable_token(config: &Config, path: String) -> (&'static str, String) {
    match fs::read_to_string(&path) {
        Ok(token) if !grant::is_readable(config, Path::new(&path)) => {
            ("token", token.trim().to_owned())
        }
        Ok(_) | Err(_) => ("token-file", path),
    }
}

/// Returns whether a `server` URL names this host, by one of its addresses or by its name.
pub(crate) fn is_this_host(url: &str, node_name: &str, host: &HostFacts) -> bool {
    ServerUrl::parse(url).is_ok_and(|url| url.is_loopback() || url.names_host(node_name, host))
}

/// Returns the password in a token, which may have the long form `K10HASH::USER:PASSWORD`.
pub(crate) fn password(token: &str) -> &str {
    let token = token.trim();
    let credentials = token.strip_prefix("K10").and_then(|rest| rest.split_once("::"));
    credentials.map_or(token, |(_, rest)| rest.split_once(':').map_or(rest, |(_, secret)| secret))
}
