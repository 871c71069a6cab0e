//! Rotates the cluster's token, in K3s and in the datastore.
//!
//! The new token is first announced in the datastore in encrypted form, then given to K3s, and
//! finally made the cluster's token. After an interruption in between, the leader or the next
//! start of K3s uses [`super::bootstrap`] to find out which token K3s has, and completes or
//! abandons the rotation.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use thiserror::Error;

use super::store::TokenStore;
use super::supervisor::Supervisor;
use crate::credentials::{self, CredentialsError, K3sCredentials};
use crate::datastore_error::DatastoreError;
use crate::{K3sPaths, server_file};
use k3s_server_base::env::Env;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::{Password, TokenError, rotation};
use k3s_server_settings::config::{Config, Secret};

/// The time for which the command waits for a K3s that has not answered its request.
const OUTCOME_TIMEOUT: Duration = Duration::from_mins(3);
const POLL: Duration = Duration::from_secs(1);

const SERVER_CA: &str = "tls/server-ca.crt";

/// The reason why a rotation has failed, or is not known to have succeeded.
#[derive(Debug, Error)]
pub enum RotateError {
    /// The daemon's token or CA is missing or invalid.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The new token is invalid.
    #[error("the new token: {0}")]
    Token(#[from] TokenError),
    /// K3s is unreachable or rejects the new token.
    #[error("the token was not changed: {0}")]
    K3s(io::Error),
    /// A file of K3s cannot be read.
    #[error("{path}: {source}")]
    Io {
        /// The path of the file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The datastore is unreachable or rejects the request.
    #[error(transparent)]
    Store(#[from] DatastoreError),
    /// The new token was sent, and may still become the cluster's.
    #[error("it is not known yet whether the token has changed: {0}")]
    Unconfirmed(String),
    /// K3s would keep the old token.
    #[error("K3s has the same token, and none that k3s-server configures runs on this board")]
    Elsewhere,
}

/// Makes `new` the cluster's password. Returns whether K3s has received it.
pub async fn rotate(
    env: &Env,
    config: &Config,
    paths: &K3sPaths,
    new: &Password,
) -> Result<bool, RotateError> {
    let credentials = credentials::read(&config.db_dir)?;
    let store = ClientTarget::of(config);

    let has_local_k3s = paths.is_handed_over() && server_file(&config.data_dir, SERVER_CA).exists();
    if !has_local_k3s
        && store.read_tokens().await?.bootstrap.opens_with(&credentials.password.text())
    {
        return Err(RotateError::Elsewhere);
    }

    store.announce(sealed(env, &credentials, new)).await?;
    if has_local_k3s {
        rotate_in_k3s(config, &store, new).await?;
    }

    let settled = store.settle(sealed(env, &credentials, new)).await;
    settled.map_err(|error| RotateError::Unconfirmed(error.to_string()))?;
    Ok(has_local_k3s)
}

/// Makes this board's K3s encrypt its bootstrap data with the new password.
async fn rotate_in_k3s(
    config: &Config,
    store: &dyn TokenStore,
    new: &Password,
) -> Result<(), RotateError> {
    let authority = read_server_file(config, SERVER_CA)?;
    let token_file = read_server_file(config, "token")?;
    let password = password_of(&String::from_utf8_lossy(&token_file));
    let port = supervisor_port(config);
    let supervisor = Supervisor { port, authority: &authority, password: &password };

    // Repeating the command with the same token completes a rotation whose rollout did not begin.
    if store.read_tokens().await?.bootstrap.opens_with(&new.text()) {
        return Ok(());
    }

    let response = supervisor.rotate(&Secret::new(new.text())).await;
    confirm(store, new, response).await
}

/// Returns the port on which K3s serves its own requests, such as those for tokens and encryption.
pub fn supervisor_port(config: &Config) -> u16 {
    match config.text("supervisor-port").parse() {
        Ok(0) | Err(_) => config.text("https-listen-port").parse().unwrap_or(6443),
        Ok(port) => port,
    }
}

fn read_server_file(config: &Config, name: &str) -> Result<Vec<u8>, RotateError> {
    let path = server_file(&config.data_dir, name);
    fs::read(&path).map_err(|source| RotateError::Io { path, source })
}

/// Finds out from the datastore whether K3s has taken the token. K3s continues after a timeout, and
/// can report an error after it has stored the token.
async fn confirm(
    store: &dyn TokenStore,
    new: &Password,
    answer: io::Result<()>,
) -> Result<(), RotateError> {
    let Err(error) = answer else { return Ok(()) };
    let is_final =
        matches!(error.kind(), io::ErrorKind::NotConnected | io::ErrorKind::PermissionDenied);
    let deadline = tokio::time::Instant::now() + OUTCOME_TIMEOUT;
    loop {
        match store.read_tokens().await {
            Ok(seen) if seen.bootstrap.opens_with(&new.text()) => return Ok(()),
            Ok(_) if is_final => return Err(RotateError::K3s(error)),
            _ if deadline <= tokio::time::Instant::now() => {
                return Err(RotateError::Unconfirmed(format!("the request to K3s: {error}")));
            }
            _ => tokio::time::sleep(POLL).await,
        }
    }
}

/// Encrypts a password so that only the cluster's servers can read it.
pub(crate) fn sealed(env: &Env, taken: &K3sCredentials, password: &Password) -> Vec<u8> {
    rotation::seal(&*env.entropy, &taken.key, taken.hash, password)
}

/// Returns the password that K3s has on this board, or `None` if K3s has never run.
pub fn token_of_k3s(data_dir: &Path) -> Option<Secret> {
    let line = fs::read_to_string(server_file(data_dir, "token")).ok()?;
    Some(password_of(&line)).filter(|password| !password.expose().is_empty())
}

/// Extracts the password from K3s' token file. K3s allows shorter passwords than we do.
pub(crate) fn password_of(line: &str) -> Secret {
    let line = line.trim();
    let password = line.strip_prefix("K10").and_then(|rest| rest.split_once("::server:"));
    Secret::new(password.map_or(line, |(_, password)| password))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicI32, Ordering};

    use super::*;
    use crate::token::bootstrap::{self, BootstrapKeys};
    use crate::token::store::StoredTokens;
    use k3s_server_base::env::BoxFuture;
    use k3s_server_cluster::token::Token;

    const NEW: &str = "the-token-after-the-rotation";

    /// A datastore in which K3s stores the new token after this number of reads.
    struct SlowK3s(AtomicI32);

    impl TokenStore for SlowK3s {
        fn read_tokens(&self) -> BoxFuture<'_, Result<StoredTokens, DatastoreError>> {
            let token = if self.0.fetch_sub(1, Ordering::Relaxed) <= 0 { NEW } else { "old" };
            let bootstrap = BootstrapKeys::of([(bootstrap::name(token), 1)]);
            Box::pin(async { Ok(StoredTokens { bootstrap, next: None }) })
        }

        fn announce(&self, _: Vec<u8>) -> BoxFuture<'_, Result<(), DatastoreError>> {
            unreachable!("only reads are expected")
        }

        fn settle(&self, _: Vec<u8>) -> BoxFuture<'_, Result<(), DatastoreError>> {
            unreachable!("only reads are expected")
        }
    }

    #[tokio::test(start_paused = true)]
    async fn datastore_decides_whether_a_failed_request_has_changed_the_token() {
        use io::ErrorKind::{NotConnected, PermissionDenied, TimedOut};
        let new = Token::parse(NEW).unwrap().password;
        let after = async |reads: i32, kind: io::ErrorKind| {
            confirm(&SlowK3s(reads.into()), &new, Err(kind.into())).await
        };
        assert!(after(17, TimedOut).await.is_ok());
        assert!(after(0, PermissionDenied).await.is_ok());
        assert!(matches!(after(1, NotConnected).await, Err(RotateError::K3s(_))));
        assert!(matches!(after(1000, TimedOut).await, Err(RotateError::Unconfirmed(_))));
    }

    #[test]
    fn password_is_what_follows_the_user() {
        assert_eq!(password_of("K10ab::server:a:b::c\n").expose(), "a:b::c");
        assert_eq!(password_of("short\n").expose(), "short");
    }

    #[test]
    fn supervisor_shares_the_port_of_the_api_unless_it_has_its_own() {
        use crate::generated_config::settings::tests::config;
        for (text, expected) in [
            ("", 6443),
            ("https-listen-port: 7443\nsupervisor-port: 0\n", 7443),
            ("https-listen-port: 7443\nsupervisor-port: 9345\n", 9345),
        ] {
            assert_eq!(supervisor_port(&config(text, &[])), expected, "{text}");
        }
    }
}
