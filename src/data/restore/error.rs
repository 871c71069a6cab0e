//! Why a backup was not restored, and what to do about it.

use std::io;
use std::path::{Path, PathBuf};

use crate::recovery::reset_flag::ResetRefused;
use k3s_server_cluster::identity::IdentityError;
use k3s_server_cluster::pki::PkiError;
use k3s_server_cluster::token::ObtainError;
use k3s_server_settings::critical_flags::FlagsError;
use k3s_server_store::mvcc::StoreError;
use thiserror::Error;

use crate::backup::s3::BucketError;
use crate::data_dir::DataDirError;
use crate::etcd_file::database;
use crate::import::ImportError;
use crate::import::source::SourceReadError;

/// Why a backup was not restored.
#[derive(Debug, Error)]
pub enum RestoreError {
    /// The name leads to no backup.
    #[error("there is no backup {}, and none of that name in {}", .0.display(), .1.display())]
    NoBackup(PathBuf, PathBuf),
    /// The backup is in S3, perhaps.
    #[error("S3: {0}")]
    S3(#[from] BucketError),
    /// The backup cannot be read, or the new state cannot be written.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// A snapshot of K3s' own etcd, of a cluster whose token is not known here.
    #[error("{}: K3s' data in it is encrypted with another token than this server's", .0.display())]
    TokenOfK3s(PathBuf),
    /// The critical flags are not those of the backup's cluster.
    #[error("{0}\nHere \"the cluster\" is that of the backup")]
    Flags(FlagsError),
    /// Two at once would make two clusters.
    #[error("a restore was begun on {0} within the last minute; nothing was changed here")]
    Another(String),
    /// A trial would disturb a cluster.
    #[error("a trial needs a board of its own, and {0}; nothing was changed")]
    NoSpare(String),
    /// Data that was set aside cannot be read.
    #[error("{}: {why}", path.display())]
    Aside {
        /// Its directory.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// The configured token cannot be read.
    #[error(transparent)]
    Token(#[from] ObtainError),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// `cluster-reset` is not begun.
    #[error(transparent)]
    Refused(#[from] ResetRefused),
}

impl From<IdentityError> for RestoreError {
    fn from(error: IdentityError) -> Self {
        Self::DataDir(error.into())
    }
}

impl From<StoreError> for RestoreError {
    fn from(error: StoreError) -> Self {
        Self::Import(error.into())
    }
}

impl From<PkiError> for RestoreError {
    fn from(error: PkiError) -> Self {
        Self::Import(error.into())
    }
}

impl From<database::DatabaseReadError> for RestoreError {
    fn from(error: database::DatabaseReadError) -> Self {
        Self::Import(SourceReadError::from(error).into())
    }
}

impl RestoreError {
    pub(super) fn io(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Import(ImportError::Io { path, source })
    }

    /// What the operator can do, where there is something.
    pub fn remedy(&self) -> Option<String> {
        let remedy = match self {
            Self::NoBackup(..) => {
                "name a file, or a backup of `k3s-server etcd-snapshot ls` that is on this server"
            }
            Self::Import(error) => error.remedy(),
            Self::TokenOfK3s(path) => ImportError::OtherToken(path.clone()).remedy(),
            Self::Flags(_) => {
                "write the backup's values, then run the restore again; a start without it goes on with the data that is here"
            }
            Self::Token(error) => return Some(error.remedy()),
            Self::DataDir(error) => return Some(error.remedy()),
            Self::Refused(refused) => refused.remedy()?,
            Self::Another(_) => {
                "let that restore finish; if it was given up, run this one again in a minute"
            }
            Self::NoSpare(_) => {
                "run it on a spare board whose file has the token, and neither `server` nor `cluster-address`"
            }
            Self::S3(_) | Self::Aside { .. } => return None,
        };
        Some(remedy.to_owned())
    }

    /// Whether trying again changes nothing before the operator has changed something.
    pub fn is_configuration(&self) -> bool {
        match self {
            Self::NoBackup(..) | Self::TokenOfK3s(_) | Self::Flags(_) | Self::NoSpare(_) => true,
            Self::Import(error) => !error.may_pass(),
            Self::Token(error) => matches!(error, ObtainError::Token { .. }),
            Self::DataDir(DataDirError::NotADirectory { .. } | DataDirError::Foreign { .. }) => {
                true
            }
            Self::DataDir(error) => error.is_newer(),
            Self::Refused(refused) => !matches!(refused, ResetRefused::Io { .. }),
            Self::S3(_) | Self::Another(_) | Self::Aside { .. } => false,
        }
    }
}
