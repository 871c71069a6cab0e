//! Reloads the configuration, and reports for each changed key whether it was applied.
//!
//! Only the names in this server's certificates are applied immediately, because they cannot make
//! the server differ from its cluster and need no port or file to be reopened. All other keys take
//! effect at the next start, which compares them with the cluster. They are reported so that the
//! operator does not assume that they are active.

use crate::server::names::names;
use k3s_server_base::env::threads::blocking;
use k3s_server_cluster::pki::Names;
use k3s_server_settings::config::keys::KEYS;
use k3s_server_settings::config::{self, Config, ConfigSources};

/// The keys that affect only the names in this server's certificates.
const CERTIFICATE_NAME_KEYS: [&str; 2] = ["tls-san", "node-external-ip"];

/// The result of a reload.
pub(crate) struct ReloadOutcome {
    /// The new configuration.
    pub(crate) config: Config,
    /// The new names for this server's certificates.
    pub(crate) names: Names,
    /// One line for each key that has changed.
    pub(crate) changes: Vec<String>,
}

/// Loads the configuration and compares it with the previous one. The error lists every problem,
/// and nothing is applied in that case.
pub(crate) fn reload(request: &ConfigSources, before: &Config) -> Result<ReloadOutcome, String> {
    let loaded = blocking(|| config::load(request)).map_err(|problems| problems.to_string())?;
    let config = loaded.config;
    let names = names(&config).map_err(|error| error.to_string())?;
    let changed = KEYS.iter().filter(|key| config.texts(key.name) != before.texts(key.name));
    let changes = changed.map(|key| {
        let when =
            if CERTIFICATE_NAME_KEYS.contains(&key.name) { "applied" } else { "needs a restart" };
        format!("{}: {when}", key.name)
    });
    Ok(ReloadOutcome { changes: changes.collect(), names, config })
}

/// Joins the per-key lines into one log message.
pub(crate) fn sentence(changes: &[String]) -> String {
    if changes.is_empty() { "nothing has changed".to_owned() } else { changes.join("; ") }
}
