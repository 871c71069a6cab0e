//! Failures of the state file, and how they are reported.

use std::fmt;
use std::io;
use std::sync::Arc;

use thiserror::Error;
use tokio::sync::watch;

/// A block of the database file does not hold what was written there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("state file damaged at offset {offset}: checksum {found:08x}, expected {expected:08x}")]
pub struct DamagedBlock {
    /// The byte offset of the damage in the file.
    pub offset: u64,
    /// Checksum of what was read.
    pub found: u32,
    /// Checksum of what was written.
    pub expected: u32,
}

impl DamagedBlock {
    /// The damage inside an error that redb passed on, if that is what it is about.
    ///
    /// Only the operation that met the damage carries it; redb answers later ones with
    /// `PreviousIo`. Use [`super::Backend::failure`] to learn of it in any case.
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
    /// Writing where its blocks are.
    Map,
    /// Putting another file in its place.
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
    /// The card has no room. Nothing is wrong with what is on it: make room, open the file again.
    Full,
    /// The card returned different data than was written. The node must be rebuilt from the log or
    /// its peers.
    Damaged,
    /// The card, or the way to it, does not work: nothing written from now on can be trusted.
    Card,
}

/// A failure that makes the state file unusable for this process.
#[derive(Clone, Debug, Error)]
pub enum BackendFailure {
    /// The kernel said no.
    #[error("{operation} failed: {error}")]
    Io {
        operation: BackendOperation,
        /// The kernel's answer.
        #[source]
        error: Arc<io::Error>,
    },
    /// A block read from the card is not what was written.
    #[error(transparent)]
    Damaged(#[from] DamagedBlock),
    /// The blocks are whole, but what their reader found inside makes no sense.
    #[error("state table {table} is damaged: {what}")]
    Record {
        /// The table.
        table: &'static str,
        /// A description of the damage and its location.
        what: String,
    },
    /// The drain was dropped, or panicked, with writes left.
    #[error("the state file's writer stopped with writes left")]
    Abandoned,
}

impl BackendFailure {
    /// The kernel's answer to an operation.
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

    /// Whether the file system is full: the one failure after which reopening makes sense.
    pub fn is_full(&self) -> bool {
        self.fault() == FailureKind::Full
    }

    /// The failure inside an error that redb passed on.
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

/// Whether the kernel said that there is no room.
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
    /// The first failure.
    pub fn failure(&self) -> watch::Receiver<Option<BackendFailure>> {
        self.failure.subscribe()
    }

    /// Whether writes wait for room on the card.
    pub fn starved(&self) -> watch::Receiver<bool> {
        self.starved.subscribe()
    }

    /// Whether they wait now.
    pub fn is_starved(&self) -> bool {
        *self.starved.borrow()
    }

    pub(super) fn fail(&self, failure: &BackendFailure) {
        self.failure.send_if_modified(|first| {
            let news = first.is_none();
            if news {
                *first = Some(failure.clone());
            }
            news
        });
    }

    pub(super) fn starve(&self, starved: bool) {
        self.starved.send_if_modified(|now| std::mem::replace(now, starved) != starved);
    }
}
