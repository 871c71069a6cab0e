//! The inputs that a command takes from its process: arguments, environment variables and facts
//! about the host.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::server;
use k3s_server_settings::config::keys::KEYS;
use k3s_server_settings::config::{ConfigPaths, EnvVariables, HostFacts};

/// All inputs that determine what a command line does. This type is not `Debug`, because it may
/// contain secrets.
#[derive(Clone)]
pub struct CommandEnvironment {
    /// The command-line arguments, starting with the program name.
    pub arguments: Vec<OsString>,
    /// The environment variables that a configuration key, a proxy setting or K3s' installer uses.
    pub variables: EnvVariables,
    /// The name and addresses of this host.
    pub host: HostFacts,
    /// The default locations of the configuration files.
    pub paths: ConfigPaths,
    /// The width of help text in columns, or `None` for the terminal's width.
    pub width: Option<usize>,
}

impl CommandEnvironment {
    /// Captures the environment of the current process.
    pub fn of_process() -> Self {
        let known = |name: &str| {
            KEYS.iter().any(|key| key.environment.contains(&name))
                || ["K3S_", "INSTALL_K3S_", "CONTAINERD_"].iter().any(|it| name.starts_with(it))
        };
        let text = |text: OsString| text.to_string_lossy().into_owned();
        let variables = std::env::vars_os()
            .map(|(name, value)| (text(name), text(value)))
            .filter(|(name, _)| known(name) || name.to_uppercase().ends_with("_PROXY"))
            .collect();

        let host = HostFacts {
            name: nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()),
            address: server::address_of_default_route(),
            addresses: server::addresses_of_host().unwrap_or_default(),
            interfaces: server::addresses_of_interfaces(),
            token_credential: std::env::var_os("CREDENTIALS_DIRECTORY")
                .and_then(|directory| token_credential(Path::new(&directory))),
        };

        Self {
            arguments: std::env::args_os().collect(),
            variables,
            host,
            paths: ConfigPaths::default(),
            width: None,
        }
    }
}

/// The names of the unit's credentials that may contain the token: first the plain one, then the
/// one encrypted for this machine.
const TOKEN_CREDENTIALS: [&str; 2] = ["token", "token-sealed"];

/// The content that the units give a credential that the operator has not stored.
const NO_CREDENTIAL: &[u8] = b"(none)";

/// Returns the path of the first token credential that systemd has provided.
fn token_credential(directory: &Path) -> Option<PathBuf> {
    let is_fallback = |path: &Path| std::fs::read(path).is_ok_and(|bytes| bytes == NO_CREDENTIAL);
    let mut paths = TOKEN_CREDENTIALS.iter().map(|name| directory.join(name));
    paths.find(|path| path.exists() && !is_fallback(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_credential_comes_before_the_sealed_one() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("token"), NO_CREDENTIAL).unwrap();
        assert_eq!(token_credential(dir.path()), None);
        std::fs::write(dir.path().join("token-sealed"), "x").unwrap();
        assert_eq!(token_credential(dir.path()), Some(dir.path().join("token-sealed")));
        std::fs::write(dir.path().join("token"), "x").unwrap();
        assert_eq!(token_credential(dir.path()), Some(dir.path().join("token")));
    }
}
