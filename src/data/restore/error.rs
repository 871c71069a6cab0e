//! The errors of `restore` and `resolve-split`, and their fixes.

use std::io;
use std::path::{Path, PathBuf};

use crate::recovery::reset_flag::ResetRefused;
use k3s_server_base::fix_steps::Fixable;
use k3s_server_base::proto::node::{BackupFile, QuarantinedData};
use k3s_server_cluster::identity::IdentityError;
use k3s_server_cluster::pki::PkiError;
use k3s_server_cluster::token::ObtainError;
use k3s_server_settings::critical_flags::FlagsError;
use k3s_server_store::mvcc::StoreError;
use thiserror::Error;

use crate::backup::s3::BucketError;
use crate::conversion::ConversionError;
use crate::conversion::source::SourceReadError;
use crate::data_dir::DataDirError;
use crate::etcd_file::database::DatabaseReadError;

const NO_SPARE_FIX: &str = "run it on a spare board whose configuration has the token, and none of \
    `cluster-servers`, `server` and `cluster-address`; if this board was to be the spare and has \
    joined, first run `k3s-server member remove NAME` with its name on another server, and write \
    its card again";

const OTHER_RELEASE_FIX: &str = "install the newer release on all servers, and repeat the command";

/// The reason why a backup was not restored or a split brain not resolved.
#[derive(Debug, Error)]
pub enum RestoreError {
    /// No backup has this name.
    #[error(
        "cannot find the backup {}, neither as a file nor in {}{}",
        named.display(), directory.display(), String::from_iter(errors.iter().flat_map(|error| ["; ", error]))
    )]
    NoBackup {
        named: PathBuf,
        directory: PathBuf,
        /// The newest backup of each cluster. Only the operator knows which cluster is wanted, so
        /// no name such as `latest` selects one.
        newest: Vec<BackupFile>,
        /// The reasons why the directory or the bucket could not be listed.
        errors: Vec<String>,
    },
    /// The backup cannot be fetched from S3.
    #[error("S3: {0}")]
    S3(#[from] BucketError),
    /// The backup cannot be read, or the new state cannot be written.
    #[error(transparent)]
    Conversion(#[from] ConversionError),
    /// The backup is damaged, or the file is no backup.
    #[error(transparent)]
    Unusable(DatabaseReadError),
    /// The backup belongs to a cluster whose token this server does not have.
    #[error("{}: the backup is encrypted with a different token from this server's", .0.display())]
    OtherToken(PathBuf),
    /// The backup is a snapshot of K3s' etcd, and its token is not known here.
    #[error("{}: K3s' data in this backup is encrypted with a token that this server does not have", .0.display())]
    TokenOfK3s(PathBuf),
    /// K3s' keys in the backup need a token that is neither the backup's nor that of the local K3s.
    #[error("{}: K3s' keys in this backup need a second token, which K3s on this server does not have", .0.display())]
    SecondToken(PathBuf),
    /// The critical flags differ from those of the backup's cluster.
    #[error("{0}\nThe cluster's values are those in the backup")]
    Flags(FlagsError),
    /// A restore on the named server is in progress. A second one would cause a split brain.
    #[error("a restore was started on {0} within the last minute; nothing was changed here")]
    Another(String),
    /// The named servers run a release that cannot take this command's orders.
    #[error(
        "the release on {0} cannot work with this board's, so the data there could continue as a \
         second cluster; nothing was changed"
    )]
    OtherRelease(String),
    /// The named server knows this card as that of a removed or replaced member.
    #[error(
        "{0} refuses the command, because this card was removed from the cluster or replaced; \
         nothing was changed"
    )]
    Removed(String),
    /// The named servers have a token that this board does not know.
    #[error(
        "replacing the data on {0} needs the token that is valid there, which this board does not \
         have; nothing was changed"
    )]
    UnknownToken(String),
    /// Another `resolve-split` has reserved the named server.
    #[error("another `resolve-split` is sending its orders to {0}; this one has changed nothing")]
    AnotherResolution(String),
    /// The side to keep has received orders or lost its quorum since the question.
    #[error(
        "{0} has stopped serving since the question, perhaps because another command replaces that \
         side's data; this one has changed nothing"
    )]
    KeptSideChanged(String),
    /// Another quarantine directory continues the one that is to be restored.
    #[error(
        "{name} ends at revision {revision} and lacks later writes: {server} has newer data, up to \
         revision {}; nothing was changed", newer.revision
    )]
    NewerData {
        /// The directory that is to be restored.
        name: String,
        /// The last revision in that directory.
        revision: i64,
        /// The name of the server that has the newest data.
        server: String,
        /// The newest data. Its name is empty if that server has not quarantined it yet.
        newer: Box<QuarantinedData>,
    },
    /// A trial would disturb a cluster.
    #[error("a trial needs a spare board, but {0}; nothing was changed")]
    NoSpare(String),
    /// A trial would replace a cluster's data, and the operator has not allowed that.
    #[error("{0} holds the data of a cluster, and a trial would replace it; nothing was changed")]
    TrialOverData(String),
    /// The local server does not respond on its peer port.
    #[error("k3s-server does not respond on this board; nothing was changed")]
    NotRunning,
    /// There is no split brain to resolve.
    #[error("no server with different data responds; nothing was changed")]
    NoSplit,
    /// Only the named servers are in contact with the other side.
    #[error("the other side responds only to {0}, and not to this server; nothing was changed")]
    SplitSeenElsewhere(String),
    /// The operator's choice does not select one other side.
    #[error("expected the name of one of these servers, to select its side: {0}")]
    WhichSide(String),
    /// The side whose data is to be kept does not serve.
    #[error(
        "the data on {0} cannot be copied, because that side has no quorum; nothing was changed"
    )]
    NoQuorum(String),
    /// Every server that would resync has the name of a server on the kept side.
    #[error(
        "{0} cannot join, because the other side has servers of the same names; nothing was changed"
    )]
    DuplicateNames(String),
    /// These servers have restarted, or have a full card.
    #[error("{0} did not accept the order to resync")]
    OrderRefused(String),
    /// These servers did not respond to their orders.
    #[error("{0} did not confirm the order to resync, but may have stored it")]
    OrderUnconfirmed(String),
    /// Quarantined data cannot be read.
    #[error("{}: {why}", path.display())]
    Quarantine {
        /// The quarantine directory.
        path: PathBuf,
        /// The cause.
        why: String,
    },
    /// The configured token cannot be read.
    #[error(transparent)]
    Token(#[from] ObtainError),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The `cluster-reset` is refused.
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
        Self::Conversion(error.into())
    }
}

impl From<PkiError> for RestoreError {
    fn from(error: PkiError) -> Self {
        Self::Conversion(error.into())
    }
}

impl From<DatabaseReadError> for RestoreError {
    fn from(error: DatabaseReadError) -> Self {
        match error {
            DatabaseReadError::WrongToken { path } => Self::OtherToken(path),
            DatabaseReadError::Bolt { .. } | DatabaseReadError::Foreign { .. } => {
                Self::Unusable(error)
            }
            DatabaseReadError::Io { .. } => Self::Conversion(SourceReadError::from(error).into()),
        }
    }
}

fn name_a_backup(newest: &[BackupFile]) -> String {
    let offers = newest.iter().map(|file| {
        format!(
            "\n       `k3s-server restore {}` restores the newest of {} cluster ({}, {} bytes)",
            file.name,
            if file.ours() { "this" } else { "another" },
            jiff::Timestamp::from_second(file.made).unwrap_or_default(),
            file.bytes
        )
    });
    "name a file, or a backup on this server or in S3 that `k3s-server etcd-snapshot ls` lists"
        .to_owned()
        + &offers.collect::<String>()
}

impl RestoreError {
    pub(super) fn io(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Conversion(ConversionError::Io { path, source })
    }

    /// Returns whether the operator must change something before a retry can succeed.
    pub fn is_configuration(&self) -> bool {
        match self {
            Self::NoBackup { .. }
            | Self::Unusable(_)
            | Self::OtherToken(_)
            | Self::TokenOfK3s(_)
            | Self::SecondToken(_)
            | Self::Flags(_)
            | Self::Removed(_)
            | Self::UnknownToken(_)
            | Self::NoSpare(_)
            | Self::TrialOverData(_) => true,
            Self::Conversion(error) => !error.is_transient(),
            Self::Token(error) => matches!(error, ObtainError::Token { .. }),
            Self::DataDir(DataDirError::NotADirectory { .. } | DataDirError::Foreign { .. }) => {
                true
            }
            Self::DataDir(error) => error.is_newer(),
            Self::Refused(refused) => !matches!(refused, ResetRefused::Io { .. }),
            Self::S3(_)
            | Self::Another(_)
            | Self::OtherRelease(_)
            | Self::AnotherResolution(_)
            | Self::KeptSideChanged(_)
            | Self::NewerData { .. }
            | Self::SplitSeenElsewhere(_)
            | Self::OrderUnconfirmed(_)
            | Self::Quarantine { .. }
            | Self::NotRunning
            | Self::NoSplit
            | Self::WhichSide(_)
            | Self::NoQuorum(_)
            | Self::DuplicateNames(_)
            | Self::OrderRefused(_) => false,
        }
    }
}

impl Fixable for RestoreError {
    fn fix(&self) -> Option<String> {
        let fix = match self {
            Self::NoBackup { newest, .. } => return Some(name_a_backup(newest)),
            Self::Conversion(error) => error.fix(),
            Self::OtherToken(_) | Self::TokenOfK3s(_) => {
                "nothing was changed; run the same command with `--token=` and the token that the cluster had when the backup was made"
            }
            Self::Unusable(_) => {
                "nothing was changed; use another copy or another backup, which `k3s-server etcd-snapshot ls` lists"
            }
            Self::SecondToken(_) => {
                "follow `k3s-server status`, and then save a new backup; after a restore of this one, \
                 K3s starts only with the token that it had at that time"
            }
            Self::Flags(_) => {
                "write the backup's values into the configuration, then run the restore again; \
                 a normal start keeps the present data"
            }
            Self::Token(error) => return Some(error.fix()),
            Self::DataDir(error) => return Some(error.fix()),
            Self::Refused(refused) => return refused.fix(),
            Self::Another(_) => {
                "let that restore finish; if it was cancelled, run this one again in a minute"
            }
            Self::OtherRelease(_) => OTHER_RELEASE_FIX,
            Self::Removed(server) => {
                return Some(format!(
                    "to change the cluster's data, run the command on {server}; to try a backup on \
                     this board, move its data directory away and use `restore --trial`"
                ));
            }
            Self::UnknownToken(_) => {
                "run the command again with `--token=` and the output of `k3s-server token --show` on \
                 that server; if the backup needs an older token, put that output into this \
                 board's configuration file instead, and give the older one with `--token=`"
            }
            Self::NoSpare(_) => NO_SPARE_FIX,
            Self::TrialOverData(_) => "use a spare board, or add `--replace-data`",
            Self::OrderRefused(_) => {
                "run this command again; if it fails again, check that those servers have free \
                 space"
            }
            Self::OrderUnconfirmed(_) => {
                "run `k3s-server status` there; if `split-cluster` remains, run this command again"
            }
            Self::AnotherResolution(_) | Self::KeptSideChanged(_) => {
                "see `k3s-server status`; if `split-cluster` remains after two minutes, run this \
                 command again"
            }
            Self::SplitSeenElsewhere(names) => return Some(format!("run this command on {names}")),
            Self::NewerData { server, newer, .. } => {
                let step = if newer.name.is_empty() {
                    format!(
                        "start k3s-server on this board, wait until {server} has resynced, and run \
                         this command again"
                    )
                } else {
                    format!("run `k3s-server restore {}` on {server}", newer.name)
                };
                return Some(format!("{step}; to restore the older data, add `--allow-older`"));
            }
            Self::S3(_)
            | Self::Quarantine { .. }
            | Self::NotRunning
            | Self::NoSplit
            | Self::WhichSide(_)
            | Self::NoQuorum(_)
            | Self::DuplicateNames(_) => return None,
        };
        Some(fix.to_owned())
    }
}
