//! Reads the configuration again, and says of each key that has changed what that means.
//!
//! Only what cannot make this server differ from its cluster, and needs no port or file opened
//! again, holds at once: the names in its certificates. Everything else waits for the next start,
//! which checks it against the cluster; it is named, so that the operator does not believe it in
//! force.

use crate::server::names::names;
use k3s_server_base::env::threads::blocking;
use k3s_server_cluster::pki::Names;
use k3s_server_settings::config::keys::KEYS;
use k3s_server_settings::config::{self, Config, ConfigSources};

/// Keys that only name this server in its certificates.
const AT_ONCE: [&str; 2] = ["tls-san", "node-external-ip"];

/// What reading gave.
pub(crate) struct Reload {
    /// The configuration now.
    pub(crate) config: Config,
    /// Names for certificates.
    pub(crate) names: Names,
    /// A line for each key that has changed.
    pub(crate) said: Vec<String>,
}

/// Reads and compares. The error lists everything that is wrong; then nothing changes.
pub(crate) fn reload(request: &ConfigSources, before: &Config) -> Result<Reload, String> {
    let loaded = blocking(|| config::load(request)).map_err(|problems| problems.to_string())?;
    let config = loaded.config;
    let names = names(&config).map_err(|error| error.to_string())?;
    let changed = KEYS.iter().filter(|key| config.texts(key.name) != before.texts(key.name));
    let said = changed.map(|key| {
        let when = if AT_ONCE.contains(&key.name) { "holds now" } else { "needs a restart" };
        format!("{}: {when}", key.name)
    });
    Ok(Reload { said: said.collect(), names, config })
}

/// For the journal.
pub(crate) fn sentence(said: &[String]) -> String {
    if said.is_empty() { "nothing has changed".to_owned() } else { said.join("; ") }
}
