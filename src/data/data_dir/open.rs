//! Opens a node's files, in an order that makes a crash at any point harmless.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use thiserror::Error;
use tokio::sync::OnceCell;

use super::consistency::{self, CheckError, Inconsistency};
use super::start_over::{self, CarryOutError, NoStartOver};
use super::tuning::BatchTuning;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::fix_steps::quoted;
use k3s_server_base::hardware;
use k3s_server_base::layout::{BALLAST, LOCK, LOG, STATE, log_dir};
use k3s_server_base::limits;
use k3s_server_base::proto::node::FormatRecord;
use k3s_server_base::timings::Timings;
use k3s_server_base::versions;
use k3s_server_cluster::identity::{Identity, IdentityError};
use k3s_server_raft as raft;
use k3s_server_raft::storage::stored;
use k3s_server_store::mvcc::backend::StateOpenError;
use k3s_server_store::mvcc::ballast::{Sizes, SpaceGuard, SpaceState};
use k3s_server_store::mvcc::{self, DrainOn, Store, StoreError};
use k3s_server_store::wal::{self, Old, Recovery, Wal};

/// The fix for a data directory on a read-only file system.
pub(crate) const READ_ONLY_REMEDY: &str = "Linux makes a file system read-only after a disk error: \
    read `journalctl -k -b -p warning`, and reboot, which repairs it; replace the card or disk if \
    this happens again";

/// The reason why a data directory cannot be used.
#[derive(Debug, Error)]
pub enum DataDirError {
    /// The directory cannot be created or accessed.
    #[error("cannot use the data directory {path}: {source}")]
    Directory { path: String, source: io::Error },
    /// Another process has locked the directory.
    #[error("the data directory {path} is in use by another process")]
    InUse { path: String },
    /// The process runs as root, so the directory's owner could not read the files that it would
    /// create.
    #[error("the data directory {path} belongs to {owner}, but this process is running as root")]
    Foreign { path: String, owner: String },
    /// This node's identity cannot be read.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// Another data directory has taken the place of the open one.
    #[error("the data directory {path} was replaced while the server was running")]
    Replaced { path: String },
    /// The open data directory is no longer at its path. An automatic restart would create that
    /// path again, in the middle of the operator's move.
    #[error("the data directory {path} was moved or deleted while the server was running")]
    Gone { path: String },
    /// The path exists but is not a directory.
    #[error("{path} is a file, expected a directory")]
    NotADirectory { path: String },
    /// The state cannot be opened.
    #[error("{STATE}: {0}")]
    Store(#[from] StoreError),
    /// The log cannot be opened.
    #[error(transparent)]
    Wal(#[from] wal::WalOpenError),
    /// The log is damaged, and the node cannot continue without the missing entries.
    #[error("write-ahead log: {damage}; {why}")]
    Damaged {
        path: String,
        /// The location and kind of the damage.
        damage: Box<wal::Damage>,
        /// The reason why the log cannot be replaced automatically.
        why: NoStartOver,
    },
    /// The data uses, or is about to use, a format that this release cannot read.
    #[error(
        "the data in {path} is in format {found}{}, but release {} supports formats only up to {}",
        raised_by(release), versions::own().name, versions::own().format
    )]
    Newer {
        path: String,
        /// The data's format version.
        found: u32,
        /// The release that raised the format version, or empty if unknown.
        release: String,
    },
    /// The directory has a node's data but no identity file.
    #[error(
        "{path} contains {found} but no node.json, which identifies the node that it belongs to"
    )]
    Orphan {
        path: String,
        /// The name of the file or directory that was found.
        found: &'static str,
    },
    /// The log, state and identity do not belong to the same node and point in time.
    #[error("the parts of the data directory {path} do not belong together: {mismatch}")]
    Mismatch { path: String, mismatch: Inconsistency },
}

impl From<CarryOutError> for DataDirError {
    fn from(error: CarryOutError) -> Self {
        match error {
            CarryOutError::Store(error) => Self::Store(error),
            CarryOutError::Wal(error) => Self::Wal(error),
        }
    }
}

impl DataDirError {
    /// Returns whether the data was written by a newer release, in which case restarting cannot
    /// help.
    pub const fn is_newer(&self) -> bool {
        matches!(
            self,
            Self::Newer { .. }
                | Self::Store(StoreError::Format { .. })
                | Self::Wal(wal::WalOpenError::Version { .. })
                | Self::Identity(IdentityError::Format { .. })
        )
    }

    /// Returns the suggested fix.
    pub fn fix(&self) -> String {
        match self {
            Self::Directory { path, source } => directory_remedy(path, source),
            Self::Foreign { owner, .. } => {
                format!("run it as that user: runuser -u {owner} -- k3s-server ...")
            }
            Self::InUse { .. } => {
                "stop the other process (see `systemctl status k3s-server`), or set a different \
                 `db-dir`".to_owned()
            }
            Self::Replaced { .. } | Self::Gone { .. } => {
                "finish the move, set `db-dir` if the path has changed, and run `systemctl start \
                 k3s-server`; keep the old directory until the server runs"
                    .to_owned()
            }
            Self::NotADirectory { path } => {
                format!("set `db-dir` to a directory, or move the file {path} away")
            }
            Self::Identity(IdentityError::Io { .. })
            | Self::Store(StoreError::Io(_) | StoreError::Open(StateOpenError::Io(_)))
            | Self::Wal(wal::WalOpenError::Io { .. }) => {
                "run `k3s-server check` as root, which finds files with the wrong owner and \
                 prints the fix; if it finds none, check whether the card is full or \
                 read-only, and see `journalctl -k -g mmc`"
                    .to_owned()
            }
            Self::Store(StoreError::Format { .. })
            | Self::Wal(wal::WalOpenError::Version { .. })
            | Self::Identity(IdentityError::Format { .. })
            | Self::Newer { .. } => {
                "the data is untouched; install the release that the other servers run, or a later one"
                    .to_owned()
            }
            Self::Identity(IdentityError::Damaged { .. }) => {
                "start k3s-server, which rebuilds node.json from the log".to_owned()
            }
            Self::Orphan { path, .. } => format!(
                "put node.json and the log back; otherwise run `k3s-server restore {}` to \
                 continue with the data that is left, or `k3s-server restore BACKUP`", quoted(path)
            ),
            Self::Store(_) => {
                "if other servers are running, remove this node from the cluster and join it \
                 again; on a single server, choose a backup from `k3s-server etcd-snapshot ls`, \
                 and run `k3s-server restore BACKUP`"
                    .to_owned()
            }
            Self::Wal(wal::WalOpenError::Identity { .. }) | Self::Mismatch { .. } => {
                "one part was lost, copied from another node or restored on its own; restore \
                 the whole directory from one point in time or, if other servers are \
                 running, remove this node and join it again"
                    .to_owned()
            }
            Self::Wal(wal::WalOpenError::Corrupt(_))
            | Self::Damaged { why: NoStartOver::OtherVoters, .. } => {
                "nothing was changed; `k3s-server wal verify DATA_DIRECTORY` shows the damage; if other \
                 servers are running, remove this node and join it again"
                    .to_owned()
            }
            Self::Damaged { why: NoStartOver::EmptyState | NoStartOver::State(_), .. } => {
                "nothing was changed; restore the last backup".to_owned()
            }
            Self::Damaged { path, why: NoStartOver::Lost(_), .. } => format!(
                "nothing was changed; restore the last backup, or continue without these \
                 entries with `k3s-server wal repair --accept-data-loss {}`, which \
                 keeps the damaged log in a separate directory", quoted(path)
            ),
        }
    }
}

/// An open data directory.
pub struct DataDir {
    pub path: PathBuf,
    /// This node's identity.
    pub identity: Identity,
    /// Whether the state was newly created by this start.
    pub created: bool,
    /// The monitor of the card's free space.
    pub space: SpaceGuard,
    /// The state machine's store.
    pub store: Store,
    /// The write-ahead log.
    pub wal: Wal,
    /// The result of the log's crash recovery.
    pub recovery: Recovery,
    /// A cell that is set once the request to rejoin is durable. Several tasks may decide to rejoin
    /// at the same time.
    pub(crate) rejoining: Arc<OnceCell<()>>,
    /// The directory lock, which must be dropped after all other fields are closed.
    pub lock: DataDirLock,
}

impl DataDir {
    /// Logs whether the datastore was created or found, and whether a torn write was truncated.
    pub fn announce(&self) {
        let cluster = self.identity.cluster;
        let node = self.identity.node;
        if self.created {
            announce!(
                EventId::DatastoreCreated,
                { fields::CLUSTER } = %cluster,
                { fields::NODE } = %node,
                { fields::PATH } = %self.path.display(),
                "created a new datastore for cluster {cluster}; this is node {node}"
            );
        } else {
            announce!(
                EventId::DatastoreFound,
                { fields::CLUSTER } = %cluster,
                { fields::NODE } = %node,
                { fields::PATH } = %self.path.display(),
                { fields::INDEX } = self.wal.hard_state().last.map_or(0, |last| last.index.get()),
                "found the datastore of cluster {cluster}; this is node {node}"
            );
        }
        if let Some(cut) = &self.recovery.cut {
            announce!(
                EventId::TornTailCut,
                "the last write before a crash was incomplete and has been discarded ({} at \
                 {}); it contained no acknowledged data",
                cut.path.display(),
                cut.offset
            );
        }
    }
}

/// An exclusive lock on a data directory, released on drop.
pub struct DataDirLock(#[allow(dead_code, reason = "held, not used")] Box<dyn Send + Sync>);

/// A data directory that is locked but not yet open.
pub struct LockedDataDir {
    pub path: PathBuf,
    lock: DataDirLock,
    /// The free space monitor. It starts before anything is written, because on a full card it
    /// releases the ballast, and even counting a start needs one block.
    space: SpaceGuard,
}

impl LockedDataDir {
    /// Creates the directory if necessary, and locks it.
    pub fn take(env: &Env, path: &Path) -> Result<Self, DataDirError> {
        let lock = lock(env, path)?;
        let sizes = Sizes { ballast: Timings::of_process().ballast_bytes, ..Sizes::default() };
        let space = SpaceGuard::open(env, &path.join(BALLAST), sizes)
            .map_err(|source| directory_error(path, source))?;
        Ok(Self { path: path.to_owned(), lock, space })
    }

    /// Loads this node's identity, or returns `None` for a new directory.
    pub fn identity(&self, env: &Env) -> Result<Option<Identity>, DataDirError> {
        let path = &self.path;
        if let Some(identity) = Identity::load(env, path)? {
            return Ok(Some(identity));
        }
        let disk_error = |source| directory_error(path, source);
        let log = log_dir(path);
        // A node that has left its cluster leaves an empty log directory behind.
        let has_log = env.disk.exists(&log).map_err(disk_error)?
            && !env.disk.list(&log).map_err(disk_error)?.is_empty();
        let has_state = env.disk.exists(&path.join(STATE)).map_err(disk_error)?;
        for (found, is_there) in [(STATE, has_state), (LOG, has_log)] {
            if is_there {
                return Err(DataDirError::Orphan { path: path.display().to_string(), found });
            }
        }
        Ok(None)
    }

    /// Opens or creates the log and the state. After a crash at any point, calling it again
    /// completes the work.
    pub async fn open(
        self,
        env: &Env,
        identity: Identity,
        tuning: &BatchTuning,
    ) -> Result<DataDir, DataDirError> {
        let Self { path, lock, space } = self;
        let created =
            !env.disk.exists(&path.join(STATE)).map_err(|source| directory_error(&path, source))?;

        // A crash after this step leaves at most an empty state, which the next start continues.
        let memory = hardware::memory_bytes(Path::new("/")).unwrap_or_default();
        let cache_bytes = limits::state_cache_bytes(memory);
        let options = mvcc::StoreOptions { cache_bytes, drain: DrainOn::Thread };
        let store = Store::open(env, &path.join(STATE), &options)?;
        store.set_space_low(*space.space().borrow() == SpaceState::Low);

        // The check precedes the opening of the log, which would create a missing one.
        consistency::check(env, &path, &store, identity)
            .map_err(|error| check_error(&path, error))?;

        let BatchTuning { linger, fill_pause, .. } = *tuning;
        let slots_min = Timings::of_process().wal_slots_min;
        let options =
            wal::WalOptions { linger, slots_min, fill_pause, ..wal::WalOptions::default() };
        let (wal, recovery, writer) = open_log(env, &path, &store, identity, options).await?;
        refuse_newer(&path, &store, &wal)?;

        // Nothing is appended to the log until its format is accepted and it matches the state.
        raft::reconcile(&wal, store.read()?.applied())?;
        writer.spawn_thread().map_err(|source| directory_error(&path, source))?;

        // Ignore errors: the store itself reports a full or failing card.
        drop(store.settled().await);
        let rejoining = Arc::default();
        Ok(DataDir { path, identity, created, space, store, wal, recovery, rejoining, lock })
    }
}

fn raised_by(release: &str) -> String {
    if release.is_empty() { String::new() } else { format!(" (raised by release {release})") }
}

/// Rejects data in a newer format, before the node takes part in the cluster.
fn refuse_newer(path: &Path, store: &Store, wal: &Wal) -> Result<(), DataDirError> {
    // Unreadable data is reported by the code that needs it.
    let Ok(tail) = stored::tail(&store.read()?, wal) else { return Ok(()) };
    let FormatRecord { format: found, release } = tail.format;
    if found <= versions::own().format {
        return Ok(());
    }
    Err(DataDirError::Newer { path: path.display().to_string(), found, release })
}

/// Opens the log. A damaged log is replaced with a new one if that loses nothing.
async fn open_log(
    env: &Env,
    path: &Path,
    store: &Store,
    identity: Identity,
    options: wal::WalOptions,
) -> Result<(Wal, Recovery, wal::Writer), DataDirError> {
    let dir = log_dir(path);
    let owner = start_over::owner(identity);
    let damage = match Wal::open(env, &dir, owner, options).await {
        Err(wal::WalOpenError::Corrupt(damage)) => damage,
        other => return Ok(other?),
    };
    let plan =
        start_over::plan(env, path, store, identity)?.and_then(|plan| match plan.salvage.lost {
            None => Ok(plan),
            Some(lost) => Err(NoStartOver::Lost(lost)),
        });
    let plan = match plan {
        Ok(plan) => plan,
        Err(why) => {
            start_over::announce_damaged(path, &damage, &why);
            return Err(DataDirError::Damaged { path: path.display().to_string(), damage, why });
        }
    };
    start_over::carry_out(env, path, store, identity, &plan, Old::Remove).await?;
    start_over::announce_started_over(path, &plan);
    Ok(Wal::open(env, &dir, owner, options).await?)
}

fn directory_remedy(path: &str, source: &io::Error) -> String {
    if source.kind() == io::ErrorKind::ReadOnlyFilesystem {
        return READ_ONLY_REMEDY.to_owned();
    }
    format!(
        "run `k3s-server check` as root, which prints the command that makes {path} writable, or \
         set `db-dir` to a new directory"
    )
}

fn check_error(path: &Path, error: CheckError) -> DataDirError {
    match error {
        CheckError::Store(error) => DataDirError::Store(error),
        CheckError::Log(source) => {
            DataDirError::Directory { path: log_dir(path).display().to_string(), source }
        }
        CheckError::Mismatch(mismatch) => {
            DataDirError::Mismatch { path: path.display().to_string(), mismatch }
        }
    }
}

fn directory_error(path: &Path, source: io::Error) -> DataDirError {
    let path = path.display().to_string();
    if matches!(source.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::NotADirectory) {
        return DataDirError::NotADirectory { path };
    }
    DataDirError::Directory { path, source }
}

fn lock(env: &Env, path: &Path) -> Result<DataDirLock, DataDirError> {
    env.disk.create_dir_all(path).map_err(|source| directory_error(path, source))?;
    let owner = env.disk.other_owner(path).map_err(|source| directory_error(path, source))?;
    if let Some(owner) = owner {
        return Err(DataDirError::Foreign { path: path.display().to_string(), owner });
    }
    env.disk.lock(&path.join(LOCK)).map(DataDirLock).map_err(|source| {
        if source.kind() == io::ErrorKind::WouldBlock {
            DataDirError::InUse { path: path.display().to_string() }
        } else {
            directory_error(path, source)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::env::Open;
    use k3s_server_base::testkit::{self, FaultDisk, ManualClock, wait};

    /// Images and logs can fill a card even while the server is stopped.
    #[test]
    fn start_on_a_full_card_releases_the_ballast_before_writing() {
        let dir = Path::new("/db");
        let disk = FaultDisk::with_dir(dir);
        let env = testkit::env(&disk, &ManualClock::new(), 1);
        let identity = Identity::random(&env);
        wait(identity.store(&env, dir)).unwrap();
        let ballast = env.disk.open(&dir.join(BALLAST), Open::Create).unwrap();
        ballast.write_at(&[7; 1 << 20], 0).unwrap();
        disk.set_capacity(1 << 20);
        wait(identity.next_epoch(&env, dir)).unwrap_err();

        let locked = LockedDataDir::take(&env, dir).unwrap();

        let counted = wait(identity.next_epoch(&env, &locked.path)).unwrap();
        assert_eq!(locked.identity(&env).unwrap(), Some(counted));
    }
}
