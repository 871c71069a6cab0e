//! Failures of the state file, and how they are reported.

use std::fmt;
use std::io;
use std::sync::Arc;

use thiserror::Error;
use tokio::sync::watch;

/// A block of the state file whose checksum does not match.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("state file damaged at offset {offset}: checksum {found:08x}, expected {expected:08x}")]
pub struct DamagedBlock {
    /// The byte offset of the damage in the file.
    pub offset: u64,
    /// The checksum of the data that was read.
    pub found: u32,
    /// The checksum of the data that was written.
    pub expected: u32,
}

impl DamagedBlock {
    /// Extracts the damaged block from an error that redb passed on, if that was its cause.
    ///
    /// Only the operation that found the damage has this cause, and redb fails later ones with
    /// `PreviousIo`. [`super::Backend::failure`] reports the damage in either case.
    pub fn cause_of(error: &redb::StorageError) -> Option<Self> {
        let redb::StorageError::Io(error) = error else { return None };
        Self::inside(error)
    }

    /// Extracts the value from a plain I/O error, if it wraps one.
    pub fn inside(error: &io::Error) -> Option<Self> {
        match BackendFailure::inside(error)? {
            BackendFailure::Damaged(damage) => Some(*damage),
            BackendFailure::Io { .. }
            | BackendFailure::Record { .. }
            | BackendFailure::Abandoned => None,
        }
    }
}

/// The operation during which the backend failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendOperation {
    /// Reading the database file.
    Read,
    /// Writing the database file.
    Write,
    /// An fsync on the database file.
    Sync,
    /// Writing the block map.
    Map,
    /// Replacing the state file with another one.
    Replace,
}

impl fmt::Display for BackendOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "reading the state file",
            Self::Write => "writing the state file",
            Self::Sync => "the fsync of the state file",
            Self::Map => "writing the state file's map",
            Self::Replace => "replacing the state file",
        })
    }
}

/// The consequence of a failure for the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The card is full, but the data is intact. The file can be reopened once space has been
    /// freed.
    Full,
    /// The card returned different data than was written. The node must be rebuilt from the log or
    /// its peers.
    Damaged,
    /// The card or its connection has failed, so no further write can be trusted.
    Card,
}

/// A failure that makes the state file unusable for this process.
#[derive(Clone, Debug, Error)]
pub enum BackendFailure {
    /// A system call failed.
    #[error("{operation} failed: {error}")]
    Io {
        operation: BackendOperation,
        /// The error of the system call.
        #[source]
        error: Arc<io::Error>,
    },
    /// A block read from the card is not what was written.
    #[error(transparent)]
    Damaged(#[from] DamagedBlock),
    /// The blocks' checksums match, but a record inside them is invalid.
    #[error("state table {table} is damaged: {what}")]
    Record {
        /// The name of the table.
        table: &'static str,
        /// A description of the damage and its location.
        what: String,
    },
    /// The write-behind worker was dropped, or panicked, before it had written everything.
    #[error("the state file's writer stopped before it had written all buffered data")]
    Abandoned,
}

impl BackendFailure {
    /// Wraps the I/O error of an operation.
    pub fn io(operation: BackendOperation, error: io::Error) -> Self {
        Self::Io { operation, error: Arc::new(error) }
    }

    /// Returns the consequence of this failure for the node.
    pub fn fault(&self) -> FailureKind {
        match self {
            Self::Io { error, .. } if is_full(error) => FailureKind::Full,
            Self::Io { .. } | Self::Abandoned => FailureKind::Card,
            Self::Damaged(_) | Self::Record { .. } => FailureKind::Damaged,
        }
    }

    /// Returns whether the card has not returned what was written to it.
    pub fn is_of_read(&self) -> bool {
        self.fault() == FailureKind::Damaged
            || matches!(self, Self::Io { operation: BackendOperation::Read, .. })
    }

    /// Returns whether the file system is full, which is the only failure after which the file can
    /// be reopened.
    pub fn is_full(&self) -> bool {
        self.fault() == FailureKind::Full
    }

    /// Extracts the failure from an I/O error that redb passed on.
    pub fn inside(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }

    pub(super) fn to_io(&self) -> io::Error {
        let kind = match self {
            Self::Io { error, .. } => error.kind(),
            Self::Damaged(_) | Self::Record { .. } => io::ErrorKind::InvalidData,
            Self::Abandoned => io::ErrorKind::BrokenPipe,
        };
        io::Error::new(kind, self.clone())
    }
}

/// Returns whether an I/O error means that the file system is full or the quota is exceeded.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// The channel through which a backend reports failures to its owner. Clones report to the same
/// owner.
#[derive(Clone, Debug)]
pub struct FailureReports {
    failure: watch::Sender<Option<BackendFailure>>,
    starved: watch::Sender<bool>,
}

impl Default for FailureReports {
    fn default() -> Self {
        Self { failure: watch::Sender::new(None), starved: watch::Sender::new(false) }
    }
}

impl FailureReports {
    /// Returns a receiver for the first failure.
    pub fn failure(&self) -> watch::Receiver<Option<BackendFailure>> {
        self.failure.subscribe()
    }

    /// Returns a receiver that shows whether writes are waiting for free space on the card.
    pub fn starved(&self) -> watch::Receiver<bool> {
        self.starved.subscribe()
    }

    /// Returns whether writes are currently waiting for free space on the card.
    pub fn is_starved(&self) -> bool {
        *self.starved.borrow()
    }

    pub(super) fn fail(&self, failure: &BackendFailure) {
        self.failure.send_if_modified(|first| {
            let is_changed = first.is_none();
            if is_changed {
                *first = Some(failure.clone());
            }
            is_changed
        });
    }

    pub(super) fn starve(&self, starved: bool) {
        self.starved.send_if_modified(|now| std::mem::replace(now, starved) != starved);
    }
}
