//! The errors of the store, grouped by how the caller must react.

use std::io;

use thiserror::Error;

use super::backend::{self, BackendFailure, FailureKind, StateOpenError};
use k3s_server_base::types::LogId;

/// A failure of the store itself, as opposed to an invalid client request.
#[derive(Debug, Error)]
pub enum StoreError {
    /// Stored data differs from what was written. The node must stop serving it and resync from its
    /// peers.
    #[error("state table {table} is damaged: {what}")]
    Damaged {
        /// The name of the table.
        table: &'static str,
        /// A description of the damage and its location.
        what: String,
    },
    /// The file is intact, but was written by a newer release.
    #[error("state file has format version {found}, this release reads up to {supported}")]
    Format {
        /// The file's version.
        found: u32,
        /// The newest version this build reads.
        supported: u32,
    },
    /// The state file or one of its temporary files cannot be created, renamed or removed.
    #[error("an operation on the state file failed: {0}")]
    Io(#[from] io::Error),
    /// The store was closed.
    #[error("state file is closed")]
    Closed,
    /// The file cannot be opened.
    #[error(transparent)]
    Open(#[from] StateOpenError),
    /// Writing to the card failed, or a block read from it is not what was written.
    #[error(transparent)]
    Card(BackendFailure),
    /// A write arrived while the file was being replaced, so the replacement was abandoned.
    #[error("state file was written while it was being replaced; nothing was changed, try again")]
    Overtaken,
    /// This release cannot apply an entry of the log.
    #[error("cannot apply entry {id}: {what}")]
    Entry {
        /// The id of the entry.
        id: LogId,
        /// A description of the problem.
        what: String,
    },
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
    /// A snapshot stream is invalid, truncated or inconsistent. The receiver's store is unchanged.
    #[error("snapshot transfer failed: {0}")]
    Stream(String),
    /// redb rejected an operation, which indicates a bug in the store or in redb.
    #[error("internal error in the state database: {0}")]
    Engine(String),
}

impl StoreError {
    /// Returns the consequence for the node, or `None` if the store remains usable.
    pub fn fault(&self) -> Option<FailureKind> {
        match self {
            Self::Damaged { .. } => Some(FailureKind::Damaged),
            Self::Card(failure) => Some(failure.fault()),
            Self::Io(error) | Self::Open(StateOpenError::Io(error)) => {
                Some(if backend::is_full(error) { FailureKind::Full } else { FailureKind::Card })
            }
            Self::Open(
                StateOpenError::Length { .. } | StateOpenError::Root | StateOpenError::Map,
            ) => Some(FailureKind::Damaged),
            Self::Format { .. }
            | Self::Closed
            | Self::Overtaken
            | Self::Entry { .. }
            | Self::Stopping
            | Self::Stream(_)
            | Self::Engine(_) => None,
        }
    }

    /// Returns whether the card is full. Deletes and compaction may then help, and the card need
    /// not be replaced.
    pub fn is_no_space(&self) -> bool {
        self.fault() == Some(FailureKind::Full)
    }

    /// Returns whether stored data is damaged, so that this node's copy must no longer be served.
    pub fn is_damage(&self) -> bool {
        self.fault() == Some(FailureKind::Damaged)
    }

    /// Returns the failure that made the state file unusable, if this error is one.
    pub(super) fn failure(&self) -> Option<BackendFailure> {
        match self {
            Self::Damaged { table, what } => {
                Some(BackendFailure::Record { table, what: what.clone() })
            }
            Self::Card(failure) => Some(failure.clone()),
            Self::Format { .. }
            | Self::Io(_)
            | Self::Closed
            | Self::Open(_)
            | Self::Overtaken
            | Self::Entry { .. }
            | Self::Stopping
            | Self::Stream(_)
            | Self::Engine(_) => None,
        }
    }

    pub(crate) fn damaged(table: &'static str, what: impl Into<String>) -> Self {
        Self::Damaged { table, what: what.into() }
    }
}

impl From<BackendFailure> for StoreError {
    fn from(failure: BackendFailure) -> Self {
        match failure {
            BackendFailure::Record { table, what } => Self::Damaged { table, what },
            card @ (BackendFailure::Io { .. }
            | BackendFailure::Damaged(_)
            | BackendFailure::Abandoned) => Self::Card(card),
        }
    }
}

impl From<redb::Error> for StoreError {
    #[allow(clippy::wildcard_enum_match_arm, reason = "redb's enum is non-exhaustive")]
    fn from(error: redb::Error) -> Self {
        match error {
            redb::Error::Corrupted(what) => Self::damaged("file", what),
            redb::Error::Io(error) => match BackendFailure::inside(&error) {
                Some(failure) => Self::Card(failure.clone()),
                None => Self::Io(error),
            },
            redb::Error::PreviousIo | redb::Error::DatabaseClosed => Self::Closed,
            redb::Error::TableDoesNotExist(table) => {
                Self::damaged("file", format!("table {table} is missing"))
            }
            other => Self::Engine(other.to_string()),
        }
    }
}

/// Converts redb's error types, of which there is one for each kind of call, into a `StoreError`.
macro_rules! from_redb {
    ($($kind:ident),+) => {
        $(impl From<redb::$kind> for StoreError {
            fn from(error: redb::$kind) -> Self {
                Self::from(redb::Error::from(error))
            }
        })+
    };
}

from_redb!(
    StorageError,
    TableError,
    TransactionError,
    CommitError,
    DatabaseError,
    SetDurabilityError
);
