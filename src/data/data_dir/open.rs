//! Opens what a node keeps on disk, in the one order in which a crash in between does no harm.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use thiserror::Error;
use tokio::sync::OnceCell;

use super::consistency::{self, CheckError, Inconsistency};
use super::start_over::{self, CarryOutError, NoStartOver};
use super::tuning::Tuning;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields};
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

/// Why a data directory cannot be used.
#[derive(Debug, Error)]
pub enum DataDirError {
    /// It cannot be made or entered.
    #[error("cannot use the data directory {path}: {source}")]
    Directory {
        /// The directory.
        path: String,
        /// The kernel's answer.
        source: io::Error,
    },
    /// Another process runs on it.
    #[error("the data directory {path} is in use by another process")]
    InUse {
        /// The directory.
        path: String,
    },
    /// What this process writes there its owner could not read.
    #[error("the data directory {path} belongs to {owner}, and this process runs as root")]
    Foreign {
        /// The directory.
        path: String,
        /// Its owner.
        owner: String,
    },
    /// This node's identity cannot be read.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// Something else has its name.
    #[error("{path} is a file, expected a directory")]
    NotADirectory {
        /// The path.
        path: String,
    },
    /// The state cannot be opened.
    #[error("{STATE}: {0}")]
    Store(#[from] StoreError),
    /// The log cannot be opened.
    #[error(transparent)]
    Wal(#[from] wal::WalOpenError),
    /// The log is damaged, and this node cannot go on without what is missing in it.
    #[error("write-ahead log: {damage}; {why}")]
    Damaged {
        /// The directory.
        path: String,
        /// Where.
        damage: Box<wal::Damage>,
        /// What keeps it from going on.
        why: NoStartOver,
    },
    /// Written, or about to be written, in a format that this release does not read.
    #[error(
        "the data in {path} is in format {found}{}, release {} reads up to {}",
        raised_by(release), versions::own().name, versions::own().format
    )]
    Newer {
        /// The directory.
        path: String,
        /// Its format.
        found: u32,
        /// The release that raised it, if that is known.
        release: String,
    },
    /// Files of a node are there, but not the one that says whose they are.
    #[error("{path} holds {found} but no node.json, which says whose it is")]
    Orphan {
        /// The directory.
        path: String,
        /// What was found.
        found: &'static str,
    },
    /// Log, state and identity are not one node's, of one time.
    #[error("the parts of the data directory {path} do not belong together: {mismatch}")]
    Mismatch {
        /// The directory.
        path: String,
        /// What contradicts what.
        mismatch: Inconsistency,
    },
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
    /// Whether a newer release wrote it: starting this one again changes nothing.
    pub const fn is_newer(&self) -> bool {
        matches!(
            self,
            Self::Newer { .. }
                | Self::Store(StoreError::Format { .. })
                | Self::Wal(wal::WalOpenError::Version { .. })
                | Self::Identity(IdentityError::Format { .. })
        )
    }

    /// What the operator can do.
    pub fn remedy(&self) -> String {
        match self {
            Self::Directory { path, .. } => format!(
                "make {path} writable for the user that runs k3s-server, or set `db-dir` to a directory that is"
            ),
            Self::Foreign { owner, .. } => {
                format!("run it as that user: runuser -u {owner} -- k3s-server ...")
            }
            Self::InUse { .. } => {
                "stop the other process (`systemctl status k3s-server`), or set another `db-dir`".to_owned()
            }
            Self::NotADirectory { path } => {
                format!("set `db-dir` to a directory, or move the file {path} away")
            }
            Self::Identity(IdentityError::Io { .. })
            | Self::Store(StoreError::Io(_) | StoreError::Open(StateOpenError::Io(_)))
            | Self::Wal(wal::WalOpenError::Io { .. }) => {
                "`k3s-server check`, run as root, names a file of the wrong owner and the command that helps; if it finds none, look whether the card is full or read-only, and at `journalctl -k -g mmc`"
                    .to_owned()
            }
            Self::Store(StoreError::Format { .. })
            | Self::Wal(wal::WalOpenError::Version { .. })
            | Self::Identity(IdentityError::Format { .. })
            | Self::Newer { .. } => {
                "the data is untouched; install the release that the other servers run, or a later one"
                    .to_owned()
            }
            Self::Identity(_) | Self::Orphan { .. } => {
                "restore node.json from a backup of this node; without one, move the directory away and start as a new node"
                    .to_owned()
            }
            Self::Store(_) => {
                "with other servers running, remove this node from the cluster and join it again; alone, restore a backup"
                    .to_owned()
            }
            Self::Wal(wal::WalOpenError::Identity { .. }) | Self::Mismatch { .. } => {
                "a part was lost, copied from another node or restored alone; put the whole directory back as it was at one time; with other servers running, remove this node and join it again"
                    .to_owned()
            }
            Self::Wal(wal::WalOpenError::Corrupt(_))
            | Self::Damaged { why: NoStartOver::OtherVoters, .. } => {
                "nothing was changed; `k3s-server wal verify` shows the damage; with other servers running, remove this node and join it again"
                    .to_owned()
            }
            Self::Damaged { why: NoStartOver::EmptyState | NoStartOver::State(_), .. } => {
                "nothing was changed; restore the last backup".to_owned()
            }
            Self::Damaged { path, why: NoStartOver::Lost(_), .. } => format!(
                "nothing was changed; restore the last backup, or go on without these entries: `k3s-server wal repair --accept-data-loss {path}`, which keeps the damaged log aside"
            ),
        }
    }
}

/// An open data directory.
pub struct DataDir {
    /// Where it is.
    pub path: PathBuf,
    /// This node's identity.
    pub identity: Identity,
    /// Whether this start made the directory's contents.
    pub created: bool,
    /// Watches the room on the card.
    pub space: SpaceGuard,
    /// The state machine's store.
    pub store: Store,
    /// The log.
    pub wal: Wal,
    /// What opening the log found.
    pub recovery: Recovery,
    /// Set once the order to rejoin is on the card. Several tasks may find a reason at one moment.
    pub(crate) rejoining: Arc<OnceCell<()>>,
    /// To be dropped when everything above is closed.
    pub lock: DataDirLock,
}

impl DataDir {
    /// Tells what opening the data directory found.
    pub fn announce(&self) {
        let (cluster, node) = (self.identity.cluster, self.identity.node);
        if self.created {
            announce!(
                EventId::DatastoreCreated,
                { fields::CLUSTER } = %cluster,
                { fields::NODE } = %node,
                { fields::PATH } = %self.path.display(),
                "new datastore for cluster {cluster}, this is node {node}"
            );
        } else {
            announce!(
                EventId::DatastoreFound,
                { fields::CLUSTER } = %cluster,
                { fields::NODE } = %node,
                { fields::PATH } = %self.path.display(),
                { fields::INDEX } = self.wal.hard_state().last.map_or(0, |last| last.index.get()),
                "found the datastore of cluster {cluster}, this is node {node}"
            );
        }
        if let Some(cut) = &self.recovery.cut {
            announce!(
                EventId::TornTailCut,
                "the last write before a crash was torn ({} at {}); nothing acknowledged was in it",
                cut.path.display(),
                cut.offset
            );
        }
    }
}

/// Keeps other processes off a data directory.
pub struct DataDirLock(#[allow(dead_code, reason = "held, not used")] Box<dyn Send + Sync>);

/// A data directory that is ours and is not open yet.
pub struct LockedDataDir {
    /// Where it is.
    pub path: PathBuf,
    lock: DataDirLock,
    /// Before anything is written: a card that is full gets the ballast back, and even counting a
    /// start needs a block.
    space: SpaceGuard,
}

impl LockedDataDir {
    /// Makes the directory if need be, and keeps other processes off it.
    pub fn take(env: &Env, path: &Path) -> Result<Self, DataDirError> {
        let lock = lock(env, path)?;
        let sizes = Sizes { ballast: Timings::of_process().ballast_bytes, ..Sizes::default() };
        let space = SpaceGuard::open(env, &path.join(BALLAST), sizes)
            .map_err(|source| directory_error(path, source))?;
        Ok(Self { path: path.to_owned(), lock, space })
    }

    /// This node's identity; `None` in a new directory.
    pub fn identity(&self, env: &Env) -> Result<Option<Identity>, DataDirError> {
        let path = &self.path;
        if let Some(identity) = Identity::load(env, path)? {
            return Ok(Some(identity));
        }
        let disk_error = |source| directory_error(path, source);
        let log = log_dir(path);
        // A node that has left its cluster leaves the directory of its log behind, empty.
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

    /// Opens log and state, or makes them. Repeating it after a crash at any point finishes the
    /// job.
    pub async fn open(
        self,
        env: &Env,
        identity: Identity,
        tuning: &Tuning,
    ) -> Result<DataDir, DataDirError> {
        let Self { path, lock, space } = self;
        let created =
            !env.disk.exists(&path.join(STATE)).map_err(|source| directory_error(&path, source))?;
        let memory = hardware::memory_bytes(Path::new("/")).unwrap_or_default();
        let cache_bytes = limits::state_cache_bytes(memory);
        let options = mvcc::StoreOptions { cache_bytes, drain: DrainOn::Thread };
        let store = Store::open(env, &path.join(STATE), &options)?;
        store.set_room_low(*space.space().borrow() == SpaceState::Low);
        consistency::check(env, &path, &store, identity).map_err(|error| unfit(&path, error))?;
        let Tuning { linger, fill_pause, .. } = *tuning;
        let slots_min = Timings::of_process().wal_slots_min;
        let options =
            wal::WalOptions { linger, slots_min, fill_pause, ..wal::WalOptions::default() };
        let (wal, recovery, writer) = open_log(env, &path, &store, identity, options).await?;
        refuse_newer(&path, &store, &wal)?;
        raft::reconcile(&wal, store.read()?.applied())?;
        writer.spawn_thread().map_err(|source| directory_error(&path, source))?;
        // What keeps the card from it, full or broken, is told by the store.
        drop(store.settled().await);
        let rejoining = Arc::default();
        Ok(DataDir { path, identity, created, space, store, wal, recovery, rejoining, lock })
    }
}

fn raised_by(release: &str) -> String {
    if release.is_empty() { String::new() } else { format!(" (raised with release {release})") }
}

/// Refuses what this release cannot go on with, before it takes part in anything.
fn refuse_newer(path: &Path, store: &Store, wal: &Wal) -> Result<(), DataDirError> {
    // Data that cannot be read is reported where it is needed.
    let Ok(tail) = stored::tail(&store.read()?, wal) else { return Ok(()) };
    let FormatRecord { format: found, release } = tail.format;
    if found <= versions::own().format {
        return Ok(());
    }
    Err(DataDirError::Newer { path: path.display().to_string(), found, release })
}

/// Opens the log; a damaged one starts over, if nothing is lost by that.
async fn open_log(
    env: &Env,
    path: &Path,
    store: &Store,
    identity: Identity,
    options: wal::WalOptions,
) -> Result<(Wal, Recovery, wal::Writer), DataDirError> {
    let (dir, owner) = (log_dir(path), start_over::owner(identity));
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

fn unfit(path: &Path, error: CheckError) -> DataDirError {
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

    /// Images and logs fill a card also while the server is stopped.
    #[test]
    fn start_on_a_full_card_has_the_room_of_the_ballast_before_it_writes_anything() {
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
