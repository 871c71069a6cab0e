//! Says why the log cannot be opened, why it stopped, and what it refuses.
//!
//! Grouped by what the caller does next: [`WalOpenError::Corrupt`] is repaired from peers or by the
//! operator, [`WalOpenError::Identity`] is an operator's mistake, [`Failed`] stops the node.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use thiserror::Error;

use super::LogIdentity;
use super::format::Defect;
use k3s_server_base::limits::WAL_BLOCK_BYTES;
use k3s_server_base::types::{LogId, SegmentNo};

/// Bytes that were durable once and are not what was written.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{} is damaged at byte {offset}: {defect}", path.display())]
pub struct Damage {
    /// The slot, or the log's directory if a whole slot is missing.
    pub path: PathBuf,
    /// The segment in it, where its header can be read.
    pub segment: Option<SegmentNo>,
    /// The offset at which the damaged structure starts.
    pub offset: u64,
    /// The last entry that can be read before the damage.
    pub last_good: Option<LogId>,
    pub defect: Defect,
}

impl Damage {
    /// The block it starts at.
    pub(super) fn block(&self) -> u32 {
        u32::try_from(self.offset / WAL_BLOCK_BYTES).unwrap_or(u32::MAX)
    }
}

/// An error opening the log.
#[derive(Debug, Error)]
pub enum WalOpenError {
    /// Something acknowledged may be lost: this node must not vote or acknowledge with this log.
    #[error("write-ahead log: {0}")]
    Corrupt(Box<Damage>),
    /// Another node's log, or another cluster's.
    #[error(
        "{} belongs to node {} of cluster {}, expected node {} of cluster {}",
        path.display(), found.node, found.cluster, expected.node, expected.cluster
    )]
    Identity {
        /// The slot.
        path: PathBuf,
        /// The identity found in the log.
        found: LogIdentity,
        /// The node that asks.
        expected: LogIdentity,
    },
    /// Written by a newer release.
    #[error("{} has log format {found}, this release reads up to {}", path.display(), super::format::FORMAT_VERSION)]
    Version {
        /// The slot.
        path: PathBuf,
        /// The format version found in the log.
        found: u32,
    },
    /// The file system refused something.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// On what.
        path: PathBuf,
        /// The kernel's answer.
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
    /// A write or an fsync failed. What it covered may or may not be on the card.
    #[error("cannot {action} {}: {source}; stopping so that nothing unsafe is acknowledged", path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// On what.
        path: PathBuf,
        /// The kernel's answer.
        source: Arc<io::Error>,
    },
    /// The log was closed, or its writer is gone.
    #[error("the write-ahead log is closed")]
    Closed,
}

impl Failed {
    /// Whether the card is full.
    pub(super) fn is_for_lack_of_room(&self) -> bool {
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
        /// The entry.
        found: LogId,
        /// The log's end.
        last: LogId,
    },
    /// No frame can hold it.
    #[error("record of {found} bytes, expected at most {expected}")]
    TooLarge {
        /// The actual size in bytes.
        found: usize,
        /// The limit.
        expected: usize,
    },
}
