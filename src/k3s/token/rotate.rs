//! Changes the one token of the cluster: that of K3s, and that of the store.
//!
//! The new token is announced in the datastore, sealed, before K3s gets it, and becomes the
//! cluster's afterwards. If a power cut comes in between, the next start of K3s on any server finds
//! by [`super::bootstrap`] which of the two K3s has, and finishes or forgets the rotation.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use super::store::{TokenStoreError, Tokens};
use super::supervisor::Supervisor;
use super::take::{self, K3sCredentials, TakeError};
use crate::{K3sPaths, server_file};
use k3s_server_base::env::Env;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::{Password, Token, TokenError, rotation};
use k3s_server_settings::config::{Config, Secret};

/// Why the token stays what it is.
#[derive(Debug, Error)]
pub enum RotateError {
    /// The store's files.
    #[error(transparent)]
    Take(#[from] TakeError),
    /// The new one is none.
    #[error("the new token: {0}")]
    Token(#[from] TokenError),
    /// K3s.
    #[error("{0}")]
    K3s(io::Error),
    /// A file of K3s.
    #[error("{path}: {source}")]
    Io {
        /// Which.
        path: PathBuf,
        /// The kernel's answer.
        source: io::Error,
    },
    /// The datastore.
    #[error(transparent)]
    Store(#[from] TokenStoreError),
    /// K3s would go on with the old one.
    #[error("K3s has the same token, and none that k3s-server configures runs on this board")]
    Elsewhere,
}

/// Changes it everywhere; a random one if none is given. Returns whether K3s has it already.
pub async fn rotate(
    env: &Env,
    config: &Config,
    places: &K3sPaths,
    wanted: Option<&str>,
) -> Result<bool, RotateError> {
    let new = match wanted {
        Some(text) => Token::parse(text)?.password,
        None => Password::random(env),
    };
    let taken = take::take(&config.db_dir)?;
    let store = ClientTarget::of(config);
    let ca = server_file(&config.data_dir, "tls/server-ca.crt");
    let by_k3s = places.is_handed_over() && ca.exists();
    if !by_k3s && store.look().await?.bootstrap.opens_with(&taken.password.text()) {
        return Err(RotateError::Elsewhere);
    }
    store.announce(sealed(env, &taken, &new)).await?;
    if by_k3s {
        let read =
            |path: PathBuf| fs::read(&path).map_err(|source| RotateError::Io { path, source });
        let authority = read(ca)?;
        let line = read(server_file(&config.data_dir, "token"))?;
        let now = password_of(&String::from_utf8_lossy(&line));
        let port = config.text("https-listen-port").parse().unwrap_or(6443);
        let supervisor = Supervisor { port, authority: &authority, password: &now };
        // The same file again finishes a rotation whose rollout did not begin.
        if !store.look().await?.bootstrap.opens_with(&new.text()) {
            supervisor.rotate(&Secret::new(new.text())).await.map_err(RotateError::K3s)?;
        }
    }
    store.settle(sealed(env, &taken, &new)).await?;
    Ok(by_k3s)
}

/// As only the cluster's servers can read it.
pub(crate) fn sealed(env: &Env, taken: &K3sCredentials, password: &Password) -> Vec<u8> {
    rotation::seal(&*env.entropy, &taken.key, taken.hash, password)
}

/// The password that K3s on this board has; `None` if it has never run.
pub fn token_of_k3s(data_dir: &Path) -> Option<Secret> {
    let line = fs::read_to_string(server_file(data_dir, "token")).ok()?;
    Some(password_of(&line)).filter(|password| !password.expose().is_empty())
}

/// What K3s' own token file ends with; K3s may have a shorter password than this program takes.
pub(crate) fn password_of(line: &str) -> Secret {
    let line = line.trim();
    let password = line.strip_prefix("K10").and_then(|rest| rest.split_once("::server:"));
    Secret::new(password.map_or(line, |(_, password)| password))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_is_what_follows_the_user() {
        assert_eq!(password_of("K10ab::server:a:b::c\n").expose(), "a:b::c");
        assert_eq!(password_of("short\n").expose(), "short");
    }
}
