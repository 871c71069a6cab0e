//! Gives the servers' `agent-token` to the workers that have the cluster's token.
//!
//! K3s' agent always logs in as the user `node`. Once the servers have an `agent-token`, they
//! therefore refuse a new worker with the cluster's token, which its daemon needs for reporting.
//! Root on a server publishes the password, the daemon sends it to registered workers, and their
//! handover gives it to K3s. The cluster's token already grants more than this password.

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::pki::password_file;
use crate::storage::grant;
use k3s_server_base::run_dir;
use k3s_server_settings::config::Config;

fn path() -> PathBuf {
    Path::new(run_dir::TURN).join("agent-password")
}

/// Lets this server's daemon read the password with which its K3s runs. Requires root.
pub fn publish(config: &Config) -> io::Result<()> {
    match password_file::agent_password(&config.data_dir) {
        Some(password) => grant::file(config, &path(), &password),
        None => Ok(()),
    }
}

/// Returns the published password, which is empty without an `agent-token`, or `None` if it is not
/// known yet.
pub fn published() -> Option<String> {
    fs::read_to_string(path()).ok()
}

/// The password that a worker has received.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentPassword {
    password: String,
    /// The digest of the worker's token at that time. Another token may be for another cluster.
    token_digest: String,
}

impl fmt::Debug for AgentPassword {
    /// Omits the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AgentPassword")
    }
}

fn digest(token: &str) -> String {
    hex::encode(Sha256::digest(token.trim()))
}

impl AgentPassword {
    /// Returns what a worker with this token stores for a [`published`] password.
    pub fn received(password: &str, token: &str) -> Option<Self> {
        if password.is_empty() {
            return None;
        }
        Some(Self { password: password.to_owned(), token_digest: digest(token) })
    }

    /// Returns the token with this password, or `None` if the worker's token has changed since.
    pub(super) fn replace_in(&self, token: &str) -> Option<String> {
        if digest(token) != self.token_digest {
            return None;
        }

        // K3s accepts the long form without a hash too, and then never misreads the password.
        let parts = token.trim().strip_prefix("K10").and_then(|rest| rest.split_once("::"));
        let hash = parts.map_or("", |(hash, _)| hash);
        Some(format!("K10{hash}::node:{}", self.password))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_replaces_only_that_of_the_token_for_which_it_was_received() {
        for (token, expected) in
            [("short\n", "K10::node:pw"), ("K10ab::server:long", "K10ab::node:pw")]
        {
            let received = AgentPassword::received("pw", token).unwrap();
            assert_eq!(received.replace_in(token.trim()).unwrap(), expected);
            assert_eq!(received.replace_in("another"), None);
        }
        assert_eq!(AgentPassword::received("", "short"), None);
    }
}
