//! The common interface to all kinds of K3s datastores: key changes in revision order, and some
//! metadata.

use std::path::PathBuf;

use thiserror::Error;

use crate::etcd_file::database::{self, DatabaseFacts};
use k3s_server_base::types::{LogIndex, Term};
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::KeyChange;

/// An entry of a source's log that follows its last stored change.
#[derive(Clone, Debug, PartialEq)]
pub struct LoggedEntry {
    pub term: Term,
    pub index: LogIndex,
    /// The entry's command, or `None` if it concerns the cluster rather than keys.
    pub command: Option<Command>,
}

/// A K3s datastore that is open for reading.
pub trait ConversionSource {
    /// Returns the datastore's metadata.
    fn facts(&self) -> &DatabaseFacts;

    /// Returns the next page of changes in revision order, which is empty at the end.
    fn page(&mut self) -> Result<Vec<KeyChange>, SourceReadError>;

    /// Returns the next log entry, or `None` at the end. Call it after all changes have been read.
    fn command(&mut self) -> Result<Option<LoggedEntry>, SourceReadError> {
        Ok(None)
    }

    /// Restarts reading at the first change.
    fn rewind(&mut self);

    /// Returns a warning if the datastore's last writes may be missing.
    fn loss_warning(&self) -> Option<String> {
        None
    }
}

/// A snapshot is a database file without a log.
impl ConversionSource for database::EtcdDatabase {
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

/// An error while reading a source datastore. Nothing was changed.
#[derive(Debug, Error)]
pub enum SourceReadError {
    /// An etcd file cannot be read.
    #[error(transparent)]
    Etcd(#[from] database::DatabaseReadError),
    /// SQLite returned an error.
    #[error("{}: {source}", path.display())]
    Sqlite { path: PathBuf, source: rusqlite::Error },
    /// A write-ahead log has lost writes.
    #[error("{}: found {found}, expected a write-ahead log without damage", path.display())]
    Log {
        path: PathBuf,
        /// The description of the damage.
        found: String,
    },
    /// The SQLite file does not belong to K3s.
    #[error(
        "{}: found an SQLite file without a table `kine`, expected the datastore of K3s",
        path.display()
    )]
    NotKine { path: PathBuf },
}

impl SourceReadError {
    /// Returns the suggested fix.
    pub const fn fix(&self) -> &'static str {
        match self {
            Self::Etcd(database::DatabaseReadError::Io { .. }) => {
                "check that the card is neither full nor read-only, and see `journalctl -k -g \
                 mmc`"
            }
            Self::Etcd(database::DatabaseReadError::WrongToken { .. }) => {
                "nothing was changed; run the same command with `--token=` and the token that the \
                 cluster had when the backup was made"
            }
            Self::Log { .. } => {
                "nothing was changed; import another server's datastore or a snapshot; to \
                 continue without the lost writes, import a copy of only the database file \
                 (`k3s-server import FILE`)"
            }
            Self::Etcd(_) | Self::Sqlite { .. } | Self::NotKine { .. } => {
                "nothing was changed; if K3s can still start with this datastore, stop it \
                 cleanly (`systemctl stop k3s`) and try again; otherwise import a snapshot \
                 or a copy of it"
            }
        }
    }
}
