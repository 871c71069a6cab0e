//! The errors for opening the log, for a failed log, and for rejected appends.
//!
//! They are grouped by how the caller must react. [`WalOpenError::Corrupt`] is repaired from peers
//! or by the operator, [`WalOpenError::Identity`] is an operator's mistake, and [`Failed`] stops
//! the node.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use thiserror::Error;

use super::LogIdentity;
use super::format::Defect;
use k3s_server_base::limits::WAL_BLOCK_BYTES;
use k3s_server_base::types::{LogId, SegmentNo};

/// Corruption of log data that had already been durable.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{} is damaged at byte {offset}: {defect}", path.display())]
pub struct Damage {
    /// The path of the slot, or of the log's directory if a whole slot is missing.
    pub path: PathBuf,
    /// The number of the slot's segment, if its header is readable.
    pub segment: Option<SegmentNo>,
    /// The offset at which the damaged structure starts.
    pub offset: u64,
    /// The last entry that can be read before the damage.
    pub last_good: Option<LogId>,
    pub defect: Defect,
}

impl Damage {
    /// Returns the block at which the damage starts.
    pub(super) fn block(&self) -> u32 {
        u32::try_from(self.offset / WAL_BLOCK_BYTES).unwrap_or(u32::MAX)
    }
}

/// An error opening the log.
#[derive(Debug, Error)]
pub enum WalOpenError {
    /// Acknowledged data may be lost, so the node must not vote or acknowledge entries with this
    /// log.
    #[error("write-ahead log: {0}")]
    Corrupt(Box<Damage>),
    /// The log belongs to another node or another cluster.
    #[error(
        "{} belongs to node {} of cluster {}, expected node {} of cluster {}",
        path.display(), found.node, found.cluster, expected.node, expected.cluster
    )]
    Identity {
        /// The path of the slot.
        path: PathBuf,
        /// The identity found in the log.
        found: LogIdentity,
        /// The identity of the node that opens the log.
        expected: LogIdentity,
    },
    /// The log was written by a newer release.
    #[error("{} has log format {found}, this release reads up to {}", path.display(), super::format::FORMAT_VERSION)]
    Version {
        /// The path of the slot.
        path: PathBuf,
        /// The format version found in the log.
        found: u32,
    },
    /// A file system operation failed.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory on which the operation failed.
        path: PathBuf,
        /// The error of the system call.
        source: io::Error,
    },
}

impl From<Damage> for WalOpenError {
    fn from(damage: Damage) -> Self {
        Self::Corrupt(Box::new(damage))
    }
}

impl WalOpenError {
    /// Returns a `map_err` adapter that adds the operation and the path.
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { action, path, source }
    }
}

/// A permanent failure, after which the log accepts and acknowledges nothing.
#[derive(Clone, Debug, Error)]
pub enum Failed {
    /// A write or an fsync failed. The affected records may or may not be on the card.
    #[error("cannot {action} {}: {source}; stopping to avoid acknowledging writes that are not \
         durable", path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file on which the operation failed.
        path: PathBuf,
        /// The error of the system call.
        source: Arc<io::Error>,
    },
    /// The log was closed, or its writer is gone.
    #[error("the write-ahead log is closed")]
    Closed,
}

impl Failed {
    /// Returns whether the failure was caused by a full card.
    pub(super) fn is_disk_full(&self) -> bool {
        match self {
            Self::Io { source, .. } => {
                matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            }
            Self::Closed => false,
        }
    }

    /// Returns a `map_err` adapter that adds the operation and the path.
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { action, path, source: Arc::new(source) }
    }
}

/// The reason why an append was rejected. The log is unchanged.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum AppendRefused {
    /// The entry does not continue the log.
    #[error("entry {found} does not continue a log that ends at {last}")]
    Gap {
        /// The id of the rejected entry.
        found: LogId,
        /// The id of the log's last entry.
        last: LogId,
    },
    /// The record is too large for a frame.
    #[error("a log record has {found} bytes, expected at most {expected}")]
    TooLarge {
        /// The actual size in bytes.
        found: usize,
        /// The maximum size in bytes.
        expected: usize,
    },
}
