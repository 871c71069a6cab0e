//! The errors of a conversion, and their fixes.

use std::io;
use std::path::{Path, PathBuf};

use k3s_server_cluster::identity::IdentityError;
use k3s_server_cluster::join::AdoptError;
use k3s_server_cluster::pki::PkiError;
use k3s_server_cluster::token::ObtainError;
use k3s_server_store::mvcc::StoreError;
use k3s_server_store::wal;
use thiserror::Error;

use super::source::SourceReadError;

/// The reason why a conversion failed. Its source is unchanged.
#[derive(Debug, Error)]
pub enum ConversionError {
    /// The datastore cannot be read.
    #[error(transparent)]
    Read(#[from] SourceReadError),
    /// An I/O error in the data directory.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        source: io::Error,
    },
    /// The new state cannot be written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The new log cannot be written.
    #[error(transparent)]
    Log(#[from] wal::WalOpenError),
    /// The new node's identity cannot be stored.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The old data cannot be quarantined.
    #[error(transparent)]
    Quarantine(#[from] AdoptError),
    /// The backup's CA cannot be stored.
    #[error(transparent)]
    Authority(#[from] PkiError),
    /// The backup's token cannot be stored.
    #[error(transparent)]
    Token(#[from] ObtainError),
    /// The source's history is out of order.
    #[error("the datastore is damaged: revision {revision} of key {key} comes after a later one")]
    Order { key: String, revision: i64 },
    /// A record in the new state differs from the source.
    #[error("the new state differs from the datastore at revision {revision} of key {key}")]
    Different { key: String, revision: i64 },
    /// The card has too little space for the copy and the new state.
    #[error(
        "{} has {} MiB free, but the copy and the new state need {} MiB",
        path.display(), free >> 20, needed >> 20
    )]
    InsufficientSpace {
        /// The data directory.
        path: PathBuf,
        /// The maximum number of bytes needed.
        needed: u64,
        /// The number of bytes available.
        free: u64,
    },
    /// Even without its history, the datastore would be at or near the quota.
    #[error(
        "the datastore is {} MiB even without its history, but must be below 90% of the quota \
         of {} MiB",
        bytes >> 20, quota >> 20
    )]
    Quota {
        /// The size of the new state.
        bytes: u64,
        /// The value of `quota-backend-bytes`.
        quota: u64,
    },
    /// The data directory has a node's files but no identity file.
    #[error("found {}, but no node.json that identifies the node it belongs to", path.display())]
    Occupied {
        /// The file or directory that was found.
        path: PathBuf,
    },
}

impl ConversionError {
    pub(crate) fn io(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { path, source }
    }

    /// Returns the suggested fix.
    pub const fn fix(&self) -> &'static str {
        match self {
            Self::Read(error) => error.fix(),
            Self::Io { .. }
            | Self::Store(_)
            | Self::Log(_)
            | Self::Identity(_)
            | Self::Quarantine(_)
            | Self::Authority(_)
            | Self::Token(_) => {
                "K3s' data was not changed; check that the card is neither full nor read-only, \
                 and see `journalctl -k -g mmc`; then start again"
            }
            Self::Order { .. } => {
                "nothing was changed; import a snapshot or a copy of the datastore instead"
            }
            Self::Different { .. } => {
                "nothing was changed, and K3s can still use its datastore; try again, and \
                 report a bug if the error repeats"
            }
            Self::InsufficientSpace { .. } => {
                "free up space, or set `db-dir` to a directory on a larger card; nothing was \
                 changed"
            }
            Self::Quota { .. } => {
                "nothing was changed; set a larger quota in bytes, such as `etcd-arg: quota-backend-bytes=8589934592`"
            }
            Self::Occupied { .. } => {
                "restore node.json from a backup of this node; without one, move the directory away"
            }
        }
    }

    /// Returns whether the error may be transient, so that a retry may help.
    pub const fn is_transient(&self) -> bool {
        matches!(self, Self::Io { .. } | Self::Store(_) | Self::Log(_))
    }
}
