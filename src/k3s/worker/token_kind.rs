//! Reads a worker's token and the servers' agent token, and describes what each kind of token
//! costs.

use std::fs;
use std::io;
use std::path::Path;

use k3s_server_cluster::token;
use k3s_server_settings::config::{Config, MergedSettings, TokenSource};

/// The cost of a worker with the servers' token, as a phrase that follows the worker's name.
pub const WITH_SERVER_TOKEN: &str =
    "has the servers' token, so its card gives full access to the cluster";

/// The cost of a worker with an agent token, as a phrase that follows the worker's name.
pub const WITH_AGENT_TOKEN: &str =
    "has an agent token, so upgrades, settings, volume backups and `poweroff` skip it";

/// The file below `data-dir` from which a worker's K3s reads an agent token.
pub const AGENT_TOKEN_FILE: &str = "agent/agent-token";

fn read_line(path: &Path) -> io::Result<String> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(text.trim().to_owned()),
        Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
    }
}

/// Returns the text of this board's `token`, which is empty if it has none.
pub fn configured_token(config: &Config) -> io::Result<String> {
    match &config.token {
        Some(TokenSource::Inline(secret)) => Ok(secret.expose().trim().to_owned()),
        Some(TokenSource::File(path) | TokenSource::Credential(path)) => read_line(path),
        None => Ok(String::new()),
    }
}

/// Returns whether this board's `token` has the format of an agent token or a bootstrap token.
pub fn has_agent_token(config: &Config) -> bool {
    configured_token(config).is_ok_and(|text| token::is_for_agents(&text))
}

/// Returns the agent token in a server's settings. As in K3s, the file takes precedence.
pub fn agent_password(settings: &MergedSettings) -> io::Result<Option<String>> {
    match settings.one("agent-token-file") {
        Some(file) => read_line(Path::new(&file.text)).map(Some),
        None => Ok(settings.one("agent-token").map(|item| item.text.clone())),
    }
}
