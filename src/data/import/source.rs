//! What every datastore of K3s is read as: changes of keys in the order of their revisions, and a
//! few facts around them.

use std::path::PathBuf;

use thiserror::Error;

use crate::etcd_file::database::{self, DatabaseFacts};
use k3s_server_base::types::{LogIndex, Term};
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::KeyChange;

/// An entry of a datastore's log, behind its last change.
#[derive(Clone, Debug, PartialEq)]
pub struct LoggedEntry {
    /// Its term.
    pub term: Term,
    /// Its index.
    pub index: LogIndex,
    /// What it does; nothing, if it is about the cluster and not about keys.
    pub command: Option<Command>,
}

/// A datastore of K3s, open for reading.
pub trait ImportSource {
    /// What it says of itself.
    fn facts(&self) -> &DatabaseFacts;

    /// The next changes, in the order of their revisions; none at the end.
    fn page(&mut self) -> Result<Vec<KeyChange>, SourceReadError>;

    /// The next entry of its log, once there are no more changes; none at the end.
    fn command(&mut self) -> Result<Option<LoggedEntry>, SourceReadError> {
        Ok(None)
    }

    /// Begins again with the first change.
    fn rewind(&mut self);

    /// Why its last writes may be missing.
    fn doubt(&self) -> Option<String> {
        None
    }
}

/// A database file without a log: a snapshot.
impl ImportSource for database::Database {
    fn facts(&self) -> &DatabaseFacts {
        self.facts()
    }

    fn page(&mut self) -> Result<Vec<KeyChange>, SourceReadError> {
        Ok(self.page()?)
    }

    fn rewind(&mut self) {
        self.rewind();
    }
}

/// Why a datastore cannot be read. Nothing was changed.
#[derive(Debug, Error)]
pub enum SourceReadError {
    /// A file of an etcd.
    #[error(transparent)]
    Etcd(#[from] database::DatabaseReadError),
    /// SQLite said no.
    #[error("{}: {source}", path.display())]
    Sqlite {
        /// The file.
        path: PathBuf,
        /// What it said.
        source: rusqlite::Error,
    },
    /// A write-ahead log has lost writes.
    #[error("{}: found {found}, expected a write-ahead log without damage", path.display())]
    Log {
        /// The log.
        path: PathBuf,
        /// What is wrong with it.
        found: String,
    },
    /// Another program's data.
    #[error(
        "{}: found an SQLite file without a table `kine`, expected the datastore of K3s",
        path.display()
    )]
    NotKine {
        /// The file.
        path: PathBuf,
    },
}

impl SourceReadError {
    /// What the owner can do.
    pub const fn remedy(&self) -> &'static str {
        match self {
            Self::Etcd(database::DatabaseReadError::Io { .. }) => {
                "check that the card is neither full nor read-only, and `journalctl -k -g mmc`"
            }
            Self::Log { .. } => {
                "nothing was changed; import another server's datastore or a snapshot; to go on without the lost writes, import a copy of the database file alone (`k3s-server import FILE`)"
            }
            Self::Etcd(_) | Self::Sqlite { .. } | Self::NotKine { .. } => {
                "nothing was changed; if K3s itself still starts with it, stop it in an orderly way (`systemctl stop k3s`) and try again; otherwise import a snapshot or a copy of it"
            }
        }
    }
}
