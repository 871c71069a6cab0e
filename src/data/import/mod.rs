//! Imports the data of an existing K3s: its SQLite datastore, its embedded etcd, or an etcd
//! snapshot.
//!
//! Everything that a client may remember is preserved: keys and values, create and modification
//! revisions, the current and compacted revisions, the history since the compaction, versions and
//! leases.
//!
//! # Stages
//!
//! | stage | done by | a power cut leaves | the next start |
//! |---|---|---|---|
//! | find | root (`source_locks`, `find`) | nothing | searches again |
//! | copy | root sends ([`protocol`]), the daemon's user receives (`unprivileged_side`) | a partial copy | copies again |
//! | convert, compare | the daemon's user ([`convert`], `compare`) | the copy and a partial state | converts again; copies only if K3s has written since |
//! | rename the old etcd | root | a verified state, and the old etcd under either name | continues with the state |
//! | install | the daemon ([`stage::install`]) | state and log, possibly without `node.json` | repeats the installation |
//!
//! # Why no write is lost
//!
//! Root holds the locks that K3s takes when it opens its datastore, from before the first byte is
//! read until the new state is verified and the old etcd is renamed. If K3s is running, it holds
//! those locks and the import does not start; if K3s starts during the import, it waits for them.
//! The copy from an interrupted attempt is reused only if no file's length, modification time or
//! inode has changed.
//!
//! # Invariants
//!
//! - The old datastore is read and locked, but never written. An etcd directory is renamed, because
//!   K3s would use it regardless of its configuration.
//! - A log that has provably lost writes is rejected. If it may have lost some, the import is not
//!   reported as verified.
//! - Root parses no datastore. The daemon's user parses a copy.
//! - No cluster is bootstrapped next to a datastore that was not imported, unless the operator asks
//!   for that.
//! - The new state is exactly what the store itself would have written; imports have no special
//!   format.
//! - Memory use does not depend on the size of the datastore.

pub mod bootstrap_guard;
mod child;
mod command;
mod compare;
pub mod convert;
mod etcd;
mod etcd_log;
mod find;
mod kine;
pub mod protocol;
mod report;
mod root_side;
pub mod source;
mod source_locks;
mod sqlite_log;
pub mod stage;
mod unit_hooks;
mod unprivileged_side;

#[cfg(test)]
pub(crate) mod tests;

use std::fmt;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use thiserror::Error;

pub use child::take;
pub use root_side::{ImportCommandError, TAKE};

use k3s_server_cluster::identity::IdentityError;
use k3s_server_cluster::join::AdoptError;
use k3s_server_cluster::pki::PkiError;
use k3s_server_cluster::token::ObtainError;
use k3s_server_settings::config::Config;
use k3s_server_store::mvcc::StoreError;
use k3s_server_store::wal;
use protocol::ImportRefusal;
use source::SourceReadError;

/// The import operation to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImportRequest {
    /// Import the datastore at this path, or K3s' own if none is given.
    Import(Option<PathBuf>),
    /// Report what an import would do, without keeping the result.
    DryRun(Option<PathBuf>),
    /// Return the old etcd to K3s.
    Back,
    /// Run the hook before the server starts. The server itself reports any problem.
    BeforeStart,
    /// Run the hook after the server has started successfully.
    AfterStart,
}

/// Performs an import request. `import_blocker` is the reason why this host's K3s datastore is
/// incompatible with the configuration, if it is.
pub fn run(
    config: &Config,
    request: &ImportRequest,
    import_blocker: Option<ImportRefusal>,
    out: &mut dyn Write,
) -> Result<(), ImportCommandError> {
    match request {
        ImportRequest::Import(source) => {
            command::run_manually(config, source.as_deref(), import_blocker, out)
        }
        ImportRequest::DryRun(source) => {
            command::dry_run(config, source.as_deref(), import_blocker, out)
        }
        ImportRequest::Back => command::back(config, out),
        ImportRequest::BeforeStart => unit_hooks::before(config, import_blocker, out),
        ImportRequest::AfterStart => unit_hooks::after(config, out),
    }
}

/// The progress of an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportProgress {
    /// A file of the old datastore is being copied.
    Copying {
        /// The bytes of this file copied so far.
        done: u64,
        /// The size of this file.
        all: u64,
    },
    /// The copy is being converted, with the percentage done.
    Converting(u8),
    /// The new state is being compared with the copy, with the percentage done.
    Comparing(u8),
    /// The new file is being read back from the card.
    Checking,
}

impl fmt::Display for ImportProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Copying { done, all } => {
                write!(f, "copying, {} of {} MiB", done >> 20, all.div_ceil(1 << 20))
            }
            Self::Converting(percent) => write!(f, "converting, {percent} %"),
            Self::Comparing(percent) => write!(f, "comparing with the old datastore, {percent} %"),
            Self::Checking => f.write_str("reading the result back from the card"),
        }
    }
}

/// The reason why an import failed. The old datastore is unchanged.
#[derive(Debug, Error)]
pub enum ImportError {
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
    /// The pipe between the two import processes broke.
    #[error("the import process that reads K3s' files exited early: {0}")]
    Pipe(#[source] io::Error),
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
    /// The backup belongs to a cluster whose token this server does not have.
    #[error("{}: the backup's CA is encrypted with a different token from this server's", .0.display())]
    OtherToken(PathBuf),
    /// The datastore has no main database file.
    #[error("the datastore has no database file")]
    NoDatabase,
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
    /// The server is running and has locked the data directory.
    #[error("k3s-server is running and using {}", path.display())]
    Running {
        /// The data directory.
        path: PathBuf,
    },
    /// The data directory has a node's files but no identity file.
    #[error("found {}, but no node.json that identifies the node it belongs to", path.display())]
    Occupied {
        /// The file or directory that was found.
        path: PathBuf,
    },
}

impl ImportError {
    pub(crate) fn io(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { path, source }
    }

    /// Returns the suggested fix.
    pub const fn remedy(&self) -> &'static str {
        match self {
            Self::Read(error) => error.remedy(),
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
            Self::OtherToken(_) => {
                "nothing was changed; run the same command with `--token=` and the token that the cluster had when the backup was made"
            }
            Self::Pipe(_) => "start again to resume the import",
            Self::NoDatabase | Self::Order { .. } => {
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
            Self::Running { .. } => "stop it first: `systemctl stop k3s-server`",
            Self::Occupied { .. } => {
                "restore node.json from a backup of this node; without one, move the directory away"
            }
        }
    }

    /// Returns whether the error may be transient, so that a retry may help.
    pub const fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Io { .. } | Self::Running { .. } | Self::Pipe(_) | Self::Store(_) | Self::Log(_)
        )
    }
}
