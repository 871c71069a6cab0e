//! Brings in the data of an existing K3s: its SQLite datastore, its embedded etcd, or a snapshot of
//! that.
//!
//! Everything is kept that a client may remember: keys and values, create and modification
//! revisions, the current and the compacted revision, history since then, versions, leases.
//!
//! # Stages
//!
//! | stage | done by | a power cut during it leaves | the next start |
//! |---|---|---|---|
//! | look | root (`source_locks`, `find`) | nothing | looks again |
//! | copy | root gives ([`protocol`]), the daemon's user takes (`take`) | half a copy | copies again |
//! | convert, compare | the daemon's user ([`convert`], `compare`) | the copy, half a state | converts again; copies only if K3s has written since |
//! | set aside | root | a verified state, the old etcd under one of its two names | goes on with the state |
//! | install | the daemon ([`stage::install`]) | state and log, perhaps without `node.json` | installs again, from the beginning |
//!
//! # Why no write is left behind
//!
//! Root holds the locks that K3s takes when it opens its datastore, from before
//! the first byte is read until the new state is verified and the old etcd has another name. A K3s
//! that runs has them, and then nothing begins; one that starts meanwhile waits for them. What an
//! attempt that was cut short has copied is used again only if no file has another length, time or
//! inode since.
//!
//! # Invariants
//!
//! - The old datastore is read and locked, never written; an etcd, which K3s would prefer to
//!   everything it is told, is renamed.
//! - A log that has provably lost writes is refused; one that may have is not called verified.
//! - Root parses no datastore: formats are read by the daemon's user, from a copy.
//! - Nothing is bootstrapped beside a datastore that was not imported, unless its owner says so.
//! - The new state is what the store itself would have written; there is no format of its own.
//! - Memory does not grow with the datastore.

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

/// What is asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImportRequest {
    /// Import a datastore, K3s' own if none is named.
    Import(Option<PathBuf>),
    /// Only tell what that would bring.
    DryRun(Option<PathBuf>),
    /// Give K3s its old etcd back.
    Back,
    /// A start of the server follows, which says what is wrong.
    BeforeStart,
    /// A start of the server has succeeded.
    AfterStart,
}

/// Imports. `objection`: why the datastore of K3s on this host cannot go on under this
/// configuration.
pub fn run(
    config: &Config,
    request: &ImportRequest,
    objection: Option<ImportRefusal>,
    out: &mut dyn Write,
) -> Result<(), ImportCommandError> {
    match request {
        ImportRequest::Import(source) => {
            command::by_hand(config, source.as_deref(), objection, out)
        }
        ImportRequest::DryRun(source) => {
            command::dry_run(config, source.as_deref(), objection, out)
        }
        ImportRequest::Back => command::back(config, out),
        ImportRequest::BeforeStart => unit_hooks::before(config, objection, out),
        ImportRequest::AfterStart => unit_hooks::after(config, out),
    }
}

/// How an import goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportProgress {
    /// The old datastore is copied; bytes of the file under way.
    Copying {
        /// Copied.
        done: u64,
        /// Its length.
        all: u64,
    },
    /// The copy is converted; percent.
    Converting(u8),
    /// The new state is held against the copy; percent.
    Comparing(u8),
    /// The new file is read back from the card.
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

/// Why nothing was imported. The old datastore is as it was.
#[derive(Debug, Error)]
pub enum ImportError {
    /// The datastore cannot be read.
    #[error(transparent)]
    Read(#[from] SourceReadError),
    /// The data directory said no.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// What it said.
        source: io::Error,
    },
    /// The two parts of an import lost each other.
    #[error("the part that reads K3s' files has ended early: {0}")]
    Pipe(#[source] io::Error),
    /// The new state cannot be written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The new log cannot be written.
    #[error(transparent)]
    Log(#[from] wal::WalOpenError),
    /// Who the new node is cannot be kept.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The old data cannot be set aside.
    #[error(transparent)]
    Aside(#[from] AdoptError),
    /// The backup's CA cannot be kept.
    #[error(transparent)]
    Authority(#[from] PkiError),
    /// The backup's token cannot be kept.
    #[error(transparent)]
    Token(#[from] ObtainError),
    /// The backup is that of a cluster whose token is not known here.
    #[error("{}: its CA is encrypted with another token than this server's", .0.display())]
    OtherToken(PathBuf),
    /// An etcd without its main file.
    #[error("found no database file, expected one")]
    NoDatabase,
    /// Its history contradicts itself.
    #[error("the datastore is damaged: revision {revision} of key {key} comes after a later one")]
    Order {
        /// The key.
        key: String,
        /// The revision.
        revision: i64,
    },
    /// The result is not what the datastore has.
    #[error("the new state differs from the datastore at revision {revision} of key {key}")]
    Different {
        /// The key.
        key: String,
        /// The revision.
        revision: i64,
    },
    /// The same, though no record differs.
    #[error("the new state and the datastore have different sums")]
    Sum,
    /// The card is too small for both.
    #[error(
        "{} has {} MiB free, expected {} MiB for the copy and the new state",
        path.display(), free >> 20, needed >> 20
    )]
    Room {
        /// The data directory.
        path: PathBuf,
        /// Bytes that are needed at most.
        needed: u64,
        /// Bytes that are there.
        free: u64,
    },
    /// Even without its history it would take no writes, or not for long.
    #[error(
        "the datastore has {} MiB without its history, expected less than nine tenths of the quota of {} MiB",
        bytes >> 20, quota >> 20
    )]
    Quota {
        /// Length of the new state.
        bytes: u64,
        /// `quota-backend-bytes`.
        quota: u64,
    },
    /// The server itself runs.
    #[error("k3s-server runs on {}", path.display())]
    Running {
        /// The data directory.
        path: PathBuf,
    },
    /// There is something that looks like a node.
    #[error("found {}, but no node.json that says whose it is", path.display())]
    Occupied {
        /// What was found.
        path: PathBuf,
    },
}

impl ImportError {
    pub(crate) fn io(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { path, source }
    }

    /// What the owner can do.
    pub const fn remedy(&self) -> &'static str {
        match self {
            Self::Read(error) => error.remedy(),
            Self::Io { .. }
            | Self::Store(_)
            | Self::Log(_)
            | Self::Identity(_)
            | Self::Aside(_)
            | Self::Authority(_)
            | Self::Token(_) => {
                "nothing was changed for K3s; check that the card is neither full nor read-only, and `journalctl -k -g mmc`; then start again"
            }
            Self::OtherToken(_) => {
                "nothing was changed; run the same command with `--token=` and the token that the cluster had when the backup was made"
            }
            Self::Pipe(_) => "start again: the import goes on where it was",
            Self::NoDatabase | Self::Order { .. } => {
                "nothing was changed; import a snapshot or a copy of the datastore instead"
            }
            Self::Different { .. } | Self::Sum => {
                "nothing was changed; start again, and if it says the same, report it: K3s goes on as before"
            }
            Self::Room { .. } => "make room, or set `db-dir` to a larger card; nothing was changed",
            Self::Quota { .. } => {
                "nothing was changed; set a larger quota in bytes, such as `etcd-arg: quota-backend-bytes=8589934592`"
            }
            Self::Running { .. } => "stop it first: `systemctl stop k3s-server`",
            Self::Occupied { .. } => {
                "restore node.json from a backup of this node; without one, move the directory away"
            }
        }
    }

    /// Whether trying again may help.
    pub const fn may_pass(&self) -> bool {
        matches!(
            self,
            Self::Io { .. } | Self::Running { .. } | Self::Pipe(_) | Self::Store(_) | Self::Log(_)
        )
    }
}
