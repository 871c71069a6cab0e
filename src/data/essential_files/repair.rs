//! The repair of one lost file, and the error if there is none.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use k3s_server_base::announce;
use k3s_server_base::env::kept_file::{self, Cause, Content, Unusable};
use k3s_server_base::env::{Env, small_file};
use k3s_server_base::events::{EventId, fields};

/// The fix for a server that has also lost its log or its state.
pub(super) const JOIN_OR_RESTORE: &str = "if other servers have the cluster's data, run `k3s-server \
    join`; otherwise run `k3s-server restore BACKUP`; both keep the present files in quarantine";

/// The reason why a lost file was not rebuilt.
#[derive(Debug, Error)]
#[error("{what}")]
pub struct RebuildError {
    what: String,
    /// The suggested fix, which keeps the data.
    pub fix: String,
    /// Whether another server has refused this one, so that a restart cannot help.
    pub is_refused: bool,
}

impl RebuildError {
    pub(super) fn no_source(lost: &Unusable, why: &str, fix: String) -> Self {
        Self {
            what: format!("{lost}; it cannot be rebuilt, because {why}"),
            fix,
            is_refused: false,
        }
    }
}

/// A lost file and what replaces it.
pub struct Repair {
    pub(super) lost: Unusable,
    pub(super) replacement: Replacement,
    /// The origin of the replacement, for messages.
    pub(super) source: String,
}

pub(super) enum Replacement {
    Bytes(Vec<u8>),
    /// The start issues a new certificate in place of this one.
    Certificate(PathBuf),
}

impl fmt::Display for Repair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; the server rebuilds it from {}", self.lost, self.source)
    }
}

impl Repair {
    pub(super) fn new(lost: Unusable, bytes: impl Into<Vec<u8>>, source: &str) -> Self {
        Self { lost, replacement: Replacement::Bytes(bytes.into()), source: source.to_owned() }
    }

    /// Replaces the file, and logs that.
    pub async fn carry_out(&self, env: &Env) -> Result<(), RebuildError> {
        if let Err(error) = self.write(env).await {
            let fix = "free space on the card if it is full; otherwise see `journalctl -k -g mmc`";
            let why = format!("the write failed: {error}");
            return Err(RebuildError::no_source(&self.lost, &why, fix.to_owned()));
        }
        announce!(EventId::FileDamaged, { fields::PATH } = %self.lost.path.display(), "{self}");
        Ok(())
    }

    async fn write(&self, env: &Env) -> io::Result<()> {
        let path = &self.lost.path;
        let directory = path.parent().unwrap_or(path);
        match &self.replacement {
            Replacement::Bytes(bytes) => {
                env.disk.create_dir_all(directory)?;
                kept_file::rebuild(env, path, bytes).await
            }
            Replacement::Certificate(certificate) => {
                // The certificate goes first, because a start refuses one that has no key.
                if certificate != path {
                    small_file::remove(&*env.disk, certificate)?;
                    env.disk.sync_dir(directory)?;
                }
                kept_file::quarantine(&*env.disk, path)
            }
        }
    }
}

/// Returns the damage of a file, if it has any.
pub(super) fn damage<T>(content: Content<T>) -> Option<Unusable> {
    content.into_result().err().filter(Unusable::is_damage)
}

/// Describes a file that must exist and does not, as after a repair of the file system.
pub(super) fn missing(path: &Path) -> Unusable {
    Unusable { path: path.to_owned(), cause: Cause::damaged("it is missing") }
}
