//! Why a server did not start or cannot go on, what to do about it, and how that is told.

use std::io;
use std::path::PathBuf;

use thiserror::Error;

use k3s_server_api::etcd::ServeError;
use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_cluster::identity::IdentityError;
use k3s_server_cluster::join::{AdoptError, JoinError, PlanError, flags, remedy_of_removal};
use k3s_server_cluster::listen::ListenError;
use k3s_server_cluster::pki::{NamesError, PkiError};
use k3s_server_cluster::token::{EstablishTokenError, FoundingToken, ObtainError};
use k3s_server_data::data_dir::DataDirError;
use k3s_server_data::import::ImportError;
use k3s_server_data::import::protocol::ImportRefusal;
use k3s_server_data::recovery::instance_end::HealError;
use k3s_server_data::recovery::reset_flag::ResetRefused;
use k3s_server_data::restore::RestoreError;
use k3s_server_host::telemetry::logging::{self, Logging, LoggingError, Output};
use k3s_server_raft::reset::ResetError;
use k3s_server_raft::{StartError, StopError};
use k3s_server_settings::critical_flags::FlagsError;
use k3s_server_store::mvcc::StoreError;

/// Why the server did not run, or did not end well.
#[derive(Debug, Error)]
pub enum RunError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// Raft did not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The store could not be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Certificates.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// A name for the certificate cannot be used.
    #[error("tls-san: {0}")]
    Names(#[from] NamesError),
    /// An address cannot be listened on.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// K3s has the port, for an etcd of its own.
    #[error("{source}; {unit} keeps its own etcd there")]
    Upstream {
        /// Its unit, and what it does.
        unit: String,
        /// What was tried.
        #[source]
        source: ListenError,
    },
    /// The services could not be put together.
    #[error(transparent)]
    Serve(#[from] ServeError),
    /// The process could not be set up.
    #[error("process: {0}")]
    Process(#[from] io::Error),
    /// Logging could not be set up.
    #[error(transparent)]
    Logging(#[from] LoggingError),
    /// What is on disk and what is asked for make no start.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// Another server did not let this one in.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// Credentials could not be kept.
    #[error(transparent)]
    Adopt(#[from] AdoptError),
    /// An import could not be finished.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// There is a K3s on this host whose data was not imported, so nothing is bootstrapped.
    #[error("{}", .0.why)]
    NotImported(ImportRefusal),
    /// The token cannot be had.
    #[error(transparent)]
    Token(#[from] ObtainError),
    /// The token is another cluster's.
    #[error(transparent)]
    FoundingToken(#[from] FoundingToken),
    /// The token cannot be kept, or is not the cluster's.
    #[error(transparent)]
    EstablishToken(#[from] EstablishTokenError),
    /// The critical flags are not the cluster's.
    #[error(transparent)]
    Flags(#[from] FlagsError),
    /// They could not be compared.
    #[error(transparent)]
    CompareFlags(#[from] flags::EstablishFlagsError),
    /// What this node has could not be read for the others.
    #[error("hello: {0}")]
    Hello(String),
    /// `k3s-server join` was asked for, and the configuration names no server.
    #[error(
        "`k3s-server join` was run on this server, but its configuration names no server to join"
    )]
    NowhereToJoin(PathBuf),
    /// This node was removed.
    #[error("this server was removed from the cluster: {0}")]
    Retired(String),
    /// Its double is alive.
    #[error("another server runs with this server's identity: {0}")]
    Duplicate(String),
    /// Another server has its name.
    #[error("the node name is taken: {0}")]
    NameTaken(String),
    /// The others run another release.
    #[error("this release does not work with the cluster's: {0}")]
    Incompatible(String),
    /// `cluster-reset` could not be done.
    #[error("cluster-reset: {0}")]
    Reset(#[source] ResetError),
    /// The backup was not restored.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// `cluster-reset` is not begun.
    #[error(transparent)]
    ResetRefused(#[from] ResetRefused),
    /// Other nodes could not be answered.
    #[error("port of the other servers: {0}")]
    Peers(#[from] tonic::transport::Error),
    /// It ran, and a part of it failed.
    #[error("{0}")]
    Failed(String),
    /// It ran, and did not stop cleanly.
    #[error(transparent)]
    Stop(#[from] StopError),
}

/// It is a part of the data directory, with the same remedies.
impl From<IdentityError> for RunError {
    fn from(error: IdentityError) -> Self {
        Self::DataDir(error.into())
    }
}

impl From<HealError> for RunError {
    fn from(error: HealError) -> Self {
        match error {
            HealError::DataDir(error) => Self::DataDir(error),
            HealError::Adopt(error) => Self::Adopt(error),
            HealError::Retired(reason) => Self::Retired(reason),
            HealError::Duplicate(text) => Self::Duplicate(text),
            HealError::Failed(text) => Self::Failed(text),
        }
    }
}

impl From<ImportRefusal> for RunError {
    fn from(refusal: ImportRefusal) -> Self {
        Self::NotImported(refusal)
    }
}

impl RunError {
    /// What the operator can do, where there is something.
    pub fn remedy(&self) -> Option<String> {
        match self {
            Self::DataDir(error) => Some(error.remedy()),
            Self::Pki(error) => Some(error.remedy().to_owned()),
            Self::Listen(error) => Some(error.remedy()),
            Self::Upstream { .. } => EventId::UpstreamConflict.remedy().map(str::to_owned),
            Self::Join(error) => Some(error.remedy().to_owned()),
            Self::Import(error) => Some(error.remedy().to_owned()),
            Self::NotImported(refusal) => Some(refusal.fix.clone()),
            Self::Token(error) => Some(error.remedy()),
            Self::FoundingToken(error) => Some(error.remedy().to_owned()),
            Self::EstablishToken(error) => Some(error.remedy()),
            Self::Flags(error) | Self::CompareFlags(flags::EstablishFlagsError::Flags(error)) => {
                error.remedy().map(str::to_owned)
            }
            Self::Retired(_) => Some(
                remedy_of_removal().to_owned(),
            ),
            Self::Duplicate(_) => Some(
                "one of the two cards is a copy: switch that one off; to make it a server of its own, move its data directory away, set `server` and `token`, and start".to_owned(),
            ),
            Self::NameTaken(_) => Some(
                "set another `node-name`, or remove the server that has this one (`k3s-server member remove`)".to_owned(),
            ),
            Self::NowhereToJoin(request) => Some(format!(
                "write `server` and `token` into the configuration file; or, to go on with the old data, remove {}",
                request.display()
            )),
            Self::Restore(error) => error.remedy(),
            Self::ResetRefused(refused) => refused.remedy().map(str::to_owned),
            Self::Incompatible(_) => {
                Some("install a release on this server that the others' can work with; upgrade one server at a time".to_owned())
            }
            Self::Start(_)
            | Self::Store(_)
            | Self::Names(_)
            | Self::Serve(_)
            | Self::Process(_)
            | Self::Logging(_)
            | Self::Plan(_)
            | Self::Adopt(_)
            | Self::CompareFlags(_)
            | Self::Hello(_)
            | Self::Reset(_)
            | Self::Peers(_)
            | Self::Failed(_)
            | Self::Stop(_) => None,
        }
    }

    /// Whether starting again changes nothing before the operator changes something.
    pub fn is_configuration(&self) -> bool {
        match self {
            Self::Flags(error) | Self::CompareFlags(flags::EstablishFlagsError::Flags(error)) => {
                error.is_configuration()
            }
            Self::Join(error) => !error.may_pass(),
            Self::Import(error) => !error.may_pass(),
            Self::Restore(error) => error.is_configuration(),
            Self::NotImported(refusal) => !refusal.again,
            Self::DataDir(error) if error.is_newer() => true,
            Self::Incompatible(_)
            | Self::Token(ObtainError::Token { .. })
            | Self::FoundingToken(_)
            | Self::EstablishToken(
                EstablishTokenError::Founding(_) | EstablishTokenError::Differs { .. },
            )
            | Self::Plan(_)
            | Self::NowhereToJoin(_)
            | Self::Retired(_)
            | Self::Duplicate(_)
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
            | Self::Hello(_)
            | Self::ResetRefused(_)
            | Self::Peers(_)
            | Self::Failed(_)
            | Self::Stop(_) => false,
        }
    }
}

/// How a server ended that did not end well.
#[derive(Debug)]
pub struct Ended {
    /// Why.
    pub error: RunError,
    /// The journal has it already, with its number and the remedy: no need to print it once more.
    pub told: bool,
}

/// Says in the journal that the configuration cannot be used; `false` where the output does not go
/// to the journal, so that it has to be printed.
pub fn refuse(problems: &str) -> bool {
    let Ok(logs) = logging::init(&Logging::default()) else { return false };
    let is_journal = logs.output == Output::Journal;
    if is_journal {
        announce!(EventId::ConfigurationError, "the configuration cannot be used\n{problems}");
    }
    is_journal
}

/// Says it with its number, unless that was done where it happened.
pub(super) fn tell(error: &RunError) -> bool {
    let fix = || error.remedy().map_or_else(String::new, |fix| format!("\n  fix: {fix}"));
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
        // Each flag was told by itself; the table with all of them is printed.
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
