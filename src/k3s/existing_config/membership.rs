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
    let theirs = |key: &str| effective.values(key).pop();
    let lacks = |key: &str| own.settings().one(key).is_none();
    let mut settings = Vec::new();
    if lacks("server") {
        let they_bootstrap =
            theirs("cluster-init").is_some_and(|it| kinds::boolean(&it) == Ok(true));
        let bootstraps = (they_bootstrap || own.boolean("cluster-init")) && !own.boolean("agent");
        let node_name = theirs("node-name").filter(|_| lacks("node-name"));
        let node_name = node_name.as_deref().unwrap_or(&own.node_name);
        match theirs("server").filter(|url| !(bootstraps && is_this_host(url, node_name, host))) {
            Some(url) => settings.push(("server", url)),
            None if bootstraps && lacks("cluster-init") => {
                settings.push(("cluster-init", "true".to_owned()));
            }
            None => {}
        }
    }
    if own.token.is_none() {
        let from_file = theirs("token-file").map(|path| readable_token(own, path));
        settings.extend(from_file.or_else(|| Some(("token", theirs("token")?))));
    }
    settings.into_iter().map(|(key, value)| K3sSetting::new(key, vec![value])).collect()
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
