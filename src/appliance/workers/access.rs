//! Takes a worker's key away, for `rollout forget` and `token rotate --without`.
//!
//! The key lets a worker report and receive the next token, and the current token gets it a new
//! key. A running worker therefore loses its access only if the token changes while it cannot
//! register.

use thiserror::Error;

use crate::boards::record::{self, RecordError};
use crate::rollout::command;
use crate::rollout::record::error::RolloutError;
use crate::rollout::record::plan::RegisteredWorkers;
use crate::rollout::record::view::RolloutView;
use k3s_server_base::fix_steps::Fixable;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::Password;
use k3s_server_k3s::token::bootstrap;

/// The reason why a board's access was not taken away.
#[derive(Debug, Error)]
pub enum RevocationError {
    #[error(transparent)]
    Rollout(#[from] RolloutError),
    #[error("the worker {0} is reporting, and would register again; nothing was changed")]
    Reporting(String),
    #[error("{0} is a server, and every member receives the token; nothing was changed")]
    Server(String),
}

impl From<RecordError> for RevocationError {
    fn from(error: RecordError) -> Self {
        Self::Rollout(error.into())
    }
}

impl Fixable for RevocationError {
    fn fix(&self) -> Option<String> {
        match self {
            Self::Rollout(RolloutError::Unknown { .. }) => Some(
                "check the name; a worker that was forgotten is no longer listed, and a plain \
                 `k3s-server token rotate --new-token-file FILE` locks it out"
                    .to_owned(),
            ),
            Self::Rollout(error) => error.fix(),
            Self::Reporting(name) => Some(format!(
                "to lock it out, save a new token as FILE, and run \
                 `k3s-server token rotate --new-token-file FILE --without {name}`; if you have just \
                 switched it off, try again in a minute"
            )),
            Self::Server(name) => Some(format!(
                "run `k3s-server member remove {name}`, and then \
                 `k3s-server token rotate --new-token-file FILE` with a new token in FILE"
            )),
        }
    }
}

/// Identifies a token by the name of K3s' bootstrap key, which the datastore reveals already.
fn token_id(password: &Password) -> String {
    bootstrap::name(&password.text())
}

impl RegisteredWorkers {
    /// Returns whether the operator has barred this worker from registering with this token.
    pub(super) fn is_excluded(&self, name: &str, password: &Password) -> bool {
        self.excluded.get(name) == Some(&token_id(password))
    }

    fn unknown(&self, name: &str) -> RevocationError {
        let names: Vec<&str> = self.keys.keys().map(String::as_str).collect();
        let known = if names.is_empty() { "(none)".to_owned() } else { names.join(", ") };
        RolloutError::Unknown { kind: "worker", name: name.to_owned(), known }.into()
    }

    /// Deletes a worker's key, and bars it from registering while `current` is the token.
    fn exclude(&mut self, name: &str, current: &Password) -> Result<(), RevocationError> {
        if self.keys.remove(name).is_some() {
            self.excluded.insert(name.to_owned(), token_id(current));
        }

        // A command that was interrupted can be repeated.
        if self.excluded.contains_key(name) { Ok(()) } else { Err(self.unknown(name)) }
    }
}

/// Deletes the key of a worker that does not report. It may register again with the current token.
pub async fn forget(connection: &ClientTarget, name: &str) -> Result<(), RevocationError> {
    let view = command::view(connection).await?;
    if view.board(name).is_some_and(|board| board.is_worker && board.state.is_some()) {
        return Err(RevocationError::Reporting(name.to_owned()));
    }

    loop {
        let before = record::get_through::<RegisteredWorkers>(connection).await?;
        let mut workers = before.value.unwrap_or_default();
        if workers.keys.remove(name).is_none() {
            return Err(workers.unknown(name));
        }
        if record::swap_through(connection, before.revision, Some(&workers)).await? {
            return Ok(());
        }
    }
}

/// A board that receives the next token.
#[derive(Debug, PartialEq, Eq)]
pub struct TokenRecipient {
    pub name: String,
    pub is_worker: bool,
    pub is_responding: bool,
}

/// The operator's choice of the workers that get no further token.
pub struct Exclusion<'a> {
    pub names: &'a [String],
    /// The token that is about to be replaced.
    pub current: &'a Password,
    pub is_dry_run: bool,
}

impl Exclusion<'_> {
    /// Locks the workers out, and returns the remaining boards. Call it before the token changes.
    pub async fn apply(
        &self,
        connection: &ClientTarget,
    ) -> Result<Vec<TokenRecipient>, RevocationError> {
        let view = command::view(connection).await?;
        self.check_servers(&view)?;

        loop {
            let before = record::get_through::<RegisteredWorkers>(connection).await?;
            let mut workers = before.value.unwrap_or_default();
            for name in self.names {
                workers.exclude(name, self.current)?;
            }

            let needs_write = !self.is_dry_run && !self.names.is_empty();
            if !needs_write
                || record::swap_through(connection, before.revision, Some(&workers)).await?
            {
                return Ok(recipients(&view, &workers));
            }
        }
    }

    fn check_servers(&self, view: &RolloutView) -> Result<(), RevocationError> {
        match view.servers().find(|server| self.names.contains(&server.name)) {
            Some(server) => Err(RevocationError::Server(server.name.clone())),
            None => Ok(()),
        }
    }
}

/// Lists the members and the registered workers. The view may lack a worker that has just
/// registered.
fn recipients(view: &RolloutView, workers: &RegisteredWorkers) -> Vec<TokenRecipient> {
    let servers =
        view.boards.iter().filter(|board| !board.is_worker).map(|server| TokenRecipient {
            name: server.name.clone(),
            is_worker: false,
            is_responding: server.state.is_some(),
        });
    let workers = workers.keys.keys().map(|name| TokenRecipient {
        name: name.clone(),
        is_worker: true,
        is_responding: view.state(name).is_some(),
    });
    servers.chain(workers).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::env::host;

    #[test]
    fn worker_is_excluded_only_with_the_token_that_it_had_also_if_the_command_is_repeated() {
        let leaked = Password::random(&host::env());
        let next = Password::random(&host::env());
        let mut workers = RegisteredWorkers::default();
        workers.keys.insert("pi-4".to_owned(), "digest".to_owned());

        for current in [&leaked, &leaked, &next] {
            workers.exclude("pi-4", current).unwrap();
        }

        assert!(workers.keys.is_empty());
        assert!(workers.is_excluded("pi-4", &leaked));
        assert!(!workers.is_excluded("pi-4", &next));
        assert!(!workers.is_excluded("pi-5", &leaked));
        assert!(workers.exclude("mistyped", &leaked).is_err());
    }
}
