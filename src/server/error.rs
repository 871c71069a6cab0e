//! The errors that stop a server, their suggested fixes, and how they are logged.

use std::io;
use std::path::PathBuf;

use thiserror::Error;

use k3s_server_api::etcd::ServeError;
use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::fix_steps::Fixable;
use k3s_server_cluster::identity::IdentityError;
use k3s_server_cluster::join::{AdoptError, JoinError, PlanError, flags, remedy_of_removal};
use k3s_server_cluster::listen::ListenError;
use k3s_server_cluster::pki::{NamesError, PkiError};
use k3s_server_cluster::token::{EstablishTokenError, ExistingClusterToken, ObtainError};
use k3s_server_data::conversion::ConversionError;
use k3s_server_data::conversion::description::ImportRefusal;
use k3s_server_data::data_dir::DataDirError;
use k3s_server_data::essential_files::RebuildError;
use k3s_server_data::recovery::instance_end::RecoveryError;
use k3s_server_data::recovery::reset_flag::ResetRefused;
use k3s_server_data::restore::RestoreError;
use k3s_server_host::telemetry::logging::{self, LogOptions, LogOutput, LoggingError};
use k3s_server_raft::reset::ResetError;
use k3s_server_raft::{StartError, StopError};
use k3s_server_settings::config::NEW_TOKEN_FIX;
use k3s_server_settings::critical_flags::FlagsError;
use k3s_server_store::mvcc::StoreError;

/// An error that prevented the server from starting, continuing or stopping cleanly.
#[derive(Debug, Error)]
pub enum RunError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The card has lost a file that cannot be rebuilt.
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
    /// Raft did not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The store could not be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A certificate or key could not be loaded or issued.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// A name for the certificate cannot be used.
    #[error("tls-san: {0}")]
    Names(#[from] NamesError),
    /// An address cannot be listened on.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// K3s' embedded etcd is using the port.
    #[error("{source}; {unit} is running its embedded etcd on that port")]
    Upstream {
        /// The name and state of K3s' unit.
        unit: String,
        /// The failed attempt to listen.
        #[source]
        source: ListenError,
    },
    /// The gRPC services could not be started.
    #[error(transparent)]
    Serve(#[from] ServeError),
    /// The process could not be set up.
    #[error("process: {0}")]
    Process(#[from] io::Error),
    /// Logging could not be set up.
    #[error(transparent)]
    Logging(#[from] LoggingError),
    /// The configuration and the data on disk do not allow a start.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The cluster did not admit this server.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The credentials received during a join could not be stored.
    #[error(transparent)]
    Adopt(#[from] AdoptError),
    /// An import could not be finished.
    #[error(transparent)]
    Import(#[from] ConversionError),
    /// This host has K3s data that was not imported, or its own data is not in `db-dir`.
    #[error("{}", .0.why)]
    NotImported(ImportRefusal),
    /// The token could not be read.
    #[error(transparent)]
    Token(#[from] ObtainError),
    /// The token cannot bootstrap a cluster, because it belongs to another one.
    #[error(transparent)]
    ExistingClusterToken(#[from] ExistingClusterToken),
    /// The token cannot be stored, or is not the cluster's.
    #[error(transparent)]
    EstablishToken(#[from] EstablishTokenError),
    /// The critical flags are not the cluster's.
    #[error(transparent)]
    Flags(#[from] FlagsError),
    /// The critical flags could not be compared with the cluster's.
    #[error(transparent)]
    CompareFlags(#[from] flags::EstablishFlagsError),
    /// The startup check with the other servers could not read or record this node's state.
    #[error("the startup check failed: {0}")]
    StartupCheck(String),
    /// `k3s-server join` was run, but the configuration names no server.
    #[error(
        "`k3s-server join` was run on this server, but its configuration names no server to join"
    )]
    NowhereToJoin(PathBuf),
    /// This node was removed from the cluster.
    #[error("this server was removed from the cluster: {0}")]
    Retired(String),
    /// Another running server has this node's identity.
    #[error("another server runs with this server's identity: {0}")]
    Duplicate(String),
    /// This node has a member's data, but another name and another board.
    #[error(
        "this card seems to be a copy: it has the data of the server {original}, but runs as \
         {name} on another board or address"
    )]
    RenamedCopy {
        /// The name of the member whose data this is.
        original: String,
        /// The configured name.
        name: String,
    },
    /// The file on the boot partition has the token of a published example.
    #[error("the token is an example from the manual, which everyone can read")]
    PublishedToken,
    /// Another member has this node's name.
    #[error("the node name is already in use: {0}")]
    NameTaken(String),
    /// The other members run an incompatible release.
    #[error("this release is incompatible with the cluster's: {0}")]
    Incompatible(String),
    /// `cluster-reset` failed.
    #[error("cluster-reset: {0}")]
    Reset(#[source] ResetError),
    /// The backup was not restored.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// `cluster-reset` was refused before anything was changed.
    #[error(transparent)]
    ResetRefused(#[from] ResetRefused),
    /// The peer port could not be served.
    #[error("cannot serve the peer port: {0}")]
    Peers(#[from] tonic::transport::Error),
    /// A component failed while the server was running.
    #[error("{0}")]
    Failed(String),
    /// The server did not stop cleanly.
    #[error(transparent)]
    Stop(#[from] StopError),
}

/// The identity file is part of the data directory, so the same fixes apply.
impl From<IdentityError> for RunError {
    fn from(error: IdentityError) -> Self {
        Self::DataDir(error.into())
    }
}

impl From<RecoveryError> for RunError {
    fn from(error: RecoveryError) -> Self {
        match error {
            RecoveryError::DataDir(error) => Self::DataDir(error),
            RecoveryError::Adopt(error) => Self::Adopt(error),
            RecoveryError::Retired(reason) => Self::Retired(reason),
            RecoveryError::Duplicate(text) => Self::Duplicate(text),
            RecoveryError::Failed(text) => Self::Failed(text),
        }
    }
}

impl From<ImportRefusal> for RunError {
    fn from(refusal: ImportRefusal) -> Self {
        Self::NotImported(refusal)
    }
}

impl RunError {
    /// Returns whether a restart would fail in the same way until the operator changes something.
    pub fn is_configuration(&self) -> bool {
        match self {
            Self::Flags(error) | Self::CompareFlags(flags::EstablishFlagsError::Flags(error)) => {
                error.is_configuration()
            }
            Self::Rebuild(error) => error.is_refused,
            Self::Join(error) => !error.is_transient(),
            Self::Import(error) => !error.is_transient(),
            Self::Restore(error) => error.is_configuration(),
            Self::DataDir(DataDirError::Gone { .. }) => true,
            Self::NotImported(refusal) => !refusal.again,
            Self::DataDir(error) if error.is_newer() => true,
            Self::Incompatible(_)
            | Self::Token(ObtainError::Token { .. })
            | Self::ExistingClusterToken(_)
            | Self::EstablishToken(
                EstablishTokenError::Bootstrapping(_) | EstablishTokenError::Differs { .. },
            )
            | Self::Plan(_)
            | Self::NowhereToJoin(_)
            | Self::Retired(_)
            | Self::Duplicate(_)
            | Self::RenamedCopy { .. }
            | Self::PublishedToken
            | Self::NameTaken(_)
            | Self::Reset(_)
            | Self::ResetRefused(ResetRefused::Done { .. } | ResetRefused::Needless { .. })
            | Self::Names(_)
            | Self::Logging(_)
            | Self::Upstream { .. }
            | Self::DataDir(DataDirError::NotADirectory { .. } | DataDirError::Foreign { .. })
            | Self::Listen(ListenError::PlainExposed { .. })
            | Self::Start(StartError::Timing(_)) => true,
            Self::DataDir(_)
            | Self::Start(_)
            | Self::Store(_)
            | Self::Pki(_)
            | Self::Listen(_)
            | Self::Serve(_)
            | Self::Process(_)
            | Self::Adopt(_)
            | Self::Token(_)
            | Self::EstablishToken(_)
            | Self::CompareFlags(_)
            | Self::StartupCheck(_)
            | Self::ResetRefused(_)
            | Self::Peers(_)
            | Self::Failed(_)
            | Self::Stop(_) => false,
        }
    }
}

impl Fixable for RunError {
    fn fix(&self) -> Option<String> {
        match self {
            Self::DataDir(error) => Some(error.fix()),
            Self::Rebuild(error) => Some(error.fix.clone()),
            Self::Adopt(AdoptError::Io { .. } | AdoptError::Unusable(_)) => Some(
                "run `k3s-server check` as root, which finds files with the wrong owner; if it \
                 finds none, check whether the card is full or read-only"
                    .to_owned(),
            ),
            Self::Pki(error) => Some(error.fix().to_owned()),
            Self::Listen(error) => Some(error.fix()),
            Self::Upstream { .. } => EventId::UpstreamConflict.fix().map(str::to_owned),
            Self::Join(error) => Some(error.fix().to_owned()),
            Self::Import(error) => Some(error.fix().to_owned()),
            Self::NotImported(refusal) => Some(refusal.fix.clone()),
            Self::Token(error) => Some(error.fix()),
            Self::ExistingClusterToken(error) => Some(error.fix().to_owned()),
            Self::EstablishToken(error) => Some(error.fix()),
            Self::Flags(error) | Self::CompareFlags(flags::EstablishFlagsError::Flags(error)) => {
                error.fix()
            }
            Self::Retired(_) => Some(remedy_of_removal().to_owned()),
            Self::Duplicate(_) => Some(
                "one of the two SD cards is a copy: switch that board off; to make it a \
                 separate server, move its data directory away, set `server` and `token`, \
                 and start it"
                    .to_owned(),
            ),
            Self::RenamedCopy { original, .. } => Some(format!(
                "write the image to this card instead of copying another card; or run `k3s-server \
                 join` here, and reboot; or, if this is the only card of {original}, start it once \
                 with `node-name: {original}` before you rename it"
            )),
            Self::PublishedToken => Some(format!(
                "in k3s-server.yaml, {NEW_TOKEN_FIX}, and start the boards again; or keep the \
                 token, and bring a backup back with `k3s-server restore BACKUP`"
            )),
            Self::NameTaken(_) => Some(
                "set a different `node-name`, or remove the server that has this name \
                 (`k3s-server member remove NAME`)"
                    .to_owned(),
            ),
            Self::NowhereToJoin(request) => Some(format!(
                "write `server` and `token` into the configuration file; or, to keep using the \
                 old data, remove {}",
                request.display()
            )),
            Self::Restore(error) => error.fix(),
            Self::ResetRefused(refused) => refused.fix(),
            Self::Incompatible(_) => EventId::Incompatible.fix().map(str::to_owned),
            Self::Start(_)
            | Self::Store(_)
            | Self::Names(_)
            | Self::Serve(_)
            | Self::Process(_)
            | Self::Logging(_)
            | Self::Plan(_)
            | Self::Adopt(_)
            | Self::CompareFlags(_)
            | Self::StartupCheck(_)
            | Self::Reset(_)
            | Self::Peers(_)
            | Self::Failed(_)
            | Self::Stop(_) => None,
        }
    }
}

/// The failure with which a server process ended.
#[derive(Debug)]
pub struct ProcessFailure {
    pub error: RunError,
    /// Whether the error is already in the journal with its event id and fix, so that it need not
    /// be printed again.
    pub logged: bool,
}

/// Logs configuration errors to the journal. Returns `false` if the output does not go to the
/// journal, in which case the caller must print them.
pub fn refuse(problems: &str) -> bool {
    let Ok(logs) = logging::init(&LogOptions::default()) else { return false };
    let is_journal = logs.output == LogOutput::Journal;
    if is_journal {
        announce!(EventId::ConfigurationError, "the configuration has errors\n{problems}");
    }
    is_journal
}

/// Logs an error with its event id. Returns `false` if the caller must still print the error.
pub(super) fn log_error(error: &RunError) -> bool {
    let fix = || error.fix().map_or_else(String::new, |fix| format!("\n  fix: {fix}"));
    if let RunError::Listen(listen) = error {
        announce!(
            EventId::ListenFailed,
            { fields::ADDRESS } = %listen.address(),
            { fields::REASON } = %listen,
            "{listen}{}",
            fix()
        );
    } else if let RunError::Upstream { .. } = error {
        announce!(EventId::UpstreamConflict, "{error}");
    } else if let RunError::Flags(_)
    | RunError::Restore(RestoreError::Flags(_))
    | RunError::CompareFlags(_) = error
    {
        // Each flag was already logged separately. The caller prints the table of all of them.
        return false;
    } else if error.is_configuration() {
        announce!(EventId::ConfigurationError, { fields::CODE } = error.code(), "{error}{}", fix());
    } else {
        announce!(
            EventId::Failed,
            { fields::CODE } = error.code(),
            { fields::REASON } = %error,
            "{error}{}",
            fix()
        );
    }
    true
}
