//! The tokens with which a server can try to open a backup.

use std::path::Path;

use k3s_server_base::env::Env;
use k3s_server_base::layout::FORMER;
use k3s_server_cluster::token::{self, Password, Token};
use k3s_server_k3s::token::rotate;
use k3s_server_settings::config::{Config, Secret, TokenSource};

use super::error::RestoreError;

/// The tokens outside of the data directory, which are read with the caller's privileges.
#[derive(Debug)]
pub struct KnownTokens {
    /// The token from the configuration or the command line.
    pub(super) given: Option<Password>,
    /// The token that K3s on this board has.
    pub(super) of_k3s: Option<Secret>,
}

impl KnownTokens {
    /// Reads the configured token, and that of K3s.
    pub async fn read(config: &Config, env: &Env) -> Result<Self, RestoreError> {
        let has_stored_token = matches!(token::load(env, &config.db_dir), Ok(Some(_)));
        let given = match &config.token {
            // A server that has its own token does not wait for the file.
            Some(TokenSource::File(path)) if has_stored_token && !path.exists() => None,
            Some(source) => Some(token::obtain(env, source).await?.password),
            None => None,
        };
        Ok(Self { given, of_k3s: rotate::token_of_k3s(&config.data_dir) })
    }

    /// Returns the passwords to try, without duplicates, and how many of them are current. The
    /// order is: the given token, this server's token, tokens from before a rotation, tokens of
    /// quarantined data, and K3s' token.
    pub fn passwords(&self, env: &Env, dir: &Path) -> (Vec<Password>, usize) {
        let kept = |dir: &Path| Some(token::load(env, dir).ok()??.password);
        let mut all = Vec::new();
        add_new(&mut all, self.given.iter().cloned().chain(kept(dir)));
        let current = all.len();
        add_new(&mut all, token::former(env, dir));
        for path in env.disk.list(dir).unwrap_or_default() {
            if path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(FORMER)) {
                add_new(&mut all, kept(&path).into_iter().chain(token::former(env, &path)));
            }
        }
        let of_k3s = self.of_k3s.as_ref().and_then(|secret| Token::parse(secret.expose()).ok());
        add_new(&mut all, of_k3s.map(|token| token.password));
        (all, current)
    }
}

/// Adds passwords without duplicates, because trying one takes a second on a Pi.
fn add_new(all: &mut Vec<Password>, more: impl IntoIterator<Item = Password>) {
    for password in more {
        if !all.iter().any(|known| known.equals(&password)) {
            all.push(password);
        }
    }
}
