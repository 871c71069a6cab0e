//! The state that the parts of a store share, and its responses.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::body::Body;
use http::{Response, StatusCode};
use serde::Serialize;
use tokio::sync::{OnceCell, OwnedMutexGuard};

use super::card::CardDirectory;
use super::datastore::DatastoreClient;
use super::keys::KnownKeys;
use super::storage::{Place, RepositoryStorage, TargetStorage};
use crate::model::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};
use crate::model::protocol::SessionRequest;
use crate::model::records::BackupTarget;
use crate::model::secrets::{self, ClusterKey};
use crate::model::state::VolumeClusterState;
use crate::model::store_location;
use crate::rules::card_limit::PruningNotes;
use k3s_server_appliance::rollout::RegisteredWorkers;
use k3s_server_cluster::access::{Request, Requester};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::Password;
use k3s_server_settings::config::S3;

/// The number of sessions that commands can have at a time.
const COMMAND_SESSIONS_MAX: usize = 32;

/// A running store.
pub(super) struct StoreService {
    /// The name of this server.
    pub(super) name: String,
    pub(super) directories: StoreDirectories,
    /// The directory of this server's repositories, once its disk has been found.
    card_directory: OnceCell<Arc<CardDirectory>>,
    pub(super) pruning_notes: Arc<tokio::sync::Mutex<PruningNotes>>,
    /// Whether the disk or the bucket is only read, because this cluster is a trial.
    pub(super) is_trial: bool,
    pub(super) datastore: ClientTarget,
    pub(super) client: DatastoreClient,
    s3: Option<S3>,
    sessions: Mutex<Vec<OpenSession>>,
    /// The repositories in which a retired password was found, as on a disk that was unplugged.
    outdated: Mutex<Vec<RepositoryStorage>>,
    /// Limits the reads that callers cause before they are authenticated to one at a time.
    unauthenticated: tokio::sync::Mutex<()>,
    card: TargetQueue,
    second_target: TargetQueue,
    /// Starts a round of the upkeep before its time, so that `volume forget` need not wait.
    pub(super) upkeep: tokio::sync::Notify,
}

/// The places in which a store may keep its own repositories.
#[derive(Clone)]
pub(super) struct StoreDirectories {
    /// The directory on the system's card, which has the passwords in any case.
    pub(super) default: PathBuf,
    /// K3s' `data-dir`.
    pub(super) data_dir: Option<PathBuf>,
}

/// Whose copies a disk or a bucket holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClusterRole {
    Real,
    Trial,
}

/// The limits on the writes to one target. Each target has its own, so that it delays no other.
pub(super) struct TargetQueue {
    /// Bounds the memory of uploads, which are verified before they are written.
    pub(super) uploads: tokio::sync::Semaphore,
    /// Held while a file is written or a session is replaced. One write at a time keeps the card's
    /// queue short, and no write of a replaced session can follow the start of its successor.
    pub(super) writing: Arc<tokio::sync::Mutex<()>>,
}

impl TargetQueue {
    /// Locks [`Self::writing`] for a call of [`blocking_write`].
    pub(super) async fn lock_for_write(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.writing).lock_owned().await
    }
}

/// Exclusive access to one repository.
///
/// Sessions replace restic's lock files. They exist only in memory, and a new session ends the
/// previous one, so no power cut can leave a stale lock.
#[derive(Clone)]
pub(super) struct OpenSession {
    pub(super) token: Password,
    pub(super) owner: BoardKey,
    pub(super) node: String,
    pub(super) request: SessionRequest,
    pub(super) storage: RepositoryStorage,
    pub(super) last_failure: LastFailure,
}

/// The failure of a session's storage that no retry has overcome, with the request that failed.
/// restic prints only the status of a response, so the agent asks for the reason.
#[derive(Clone, Default)]
pub(super) struct LastFailure(Arc<Mutex<Option<(String, VolumeFailure)>>>);

impl LastFailure {
    fn lock(&self) -> MutexGuard<'_, Option<(String, VolumeFailure)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the outcome of an access for a request, and returns that outcome. The request is its
    /// method and its path, because restic deletes a file that it has failed to write.
    pub(super) fn note<T>(&self, request: &str, outcome: Result<T>) -> Result<T> {
        match &outcome {
            Ok(_) => drop(self.lock().take_if(|(failed, _)| failed == request)),
            Err(failure) => *self.lock() = Some((request.to_owned(), failure.clone())),
        }
        outcome
    }

    pub(super) fn get(&self) -> Option<VolumeFailure> {
        self.lock().as_ref().map(|(_, failure)| failure.clone())
    }
}

/// The name and the key with which a board has authenticated.
#[derive(Clone)]
pub(super) struct BoardKey {
    pub(super) name: String,
    pub(super) digest: String,
}

impl BoardKey {
    /// Returns the board's present role in the cluster.
    pub(super) fn requester(&self, state: &VolumeClusterState) -> Requester {
        if state.boards.iter().any(|board| board.is_server && board.name == self.name) {
            Requester::Member
        } else if state.workers.keys.get(&self.name) == Some(&self.digest) {
            Requester::Worker
        } else {
            Requester::Anonymous
        }
    }
}

/// An error response.
pub(super) struct Rejection(pub(super) StatusCode, pub(super) VolumeFailure);

/// A response, or the error that replaces it.
pub(super) type HandlerResult = std::result::Result<Response<Body>, Rejection>;

impl Rejection {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self(status, VolumeFailure::other(message))
    }

    pub(super) fn unknown_board() -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "no board has this name and key")
    }
}

impl From<VolumeFailure> for Rejection {
    fn from(failure: VolumeFailure) -> Self {
        if failure.kind == VolumeFailureKind::Full {
            Self(StatusCode::INSUFFICIENT_STORAGE, failure)
        } else if failure.kind == VolumeFailureKind::Refused {
            Self(StatusCode::FAILED_DEPENDENCY, failure)
        } else if failure.kind == VolumeFailureKind::Damaged {
            Self(StatusCode::NOT_FOUND, failure)
        } else {
            Self(StatusCode::SERVICE_UNAVAILABLE, failure)
        }
    }
}

/// Returns a response with a JSON body.
pub(super) fn json(value: &impl Serialize) -> Response<Body> {
    Response::new(serde_json::to_vec(value).unwrap_or_default().into())
}

/// Runs file or S3 operations on a thread of their own.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let joined = tokio::task::spawn_blocking(work).await;
    joined.unwrap_or_else(|error| Err(VolumeFailure::other(error.to_string())))
}

/// Runs a request's write like [`blocking`], and holds the lock until the write has ended.
///
/// A client that disconnects cancels its request, but not the thread that writes.
pub(super) async fn blocking_write(
    lock: OwnedMutexGuard<()>,
    write: impl FnOnce() -> Result<()> + Send + 'static,
) -> Result<()> {
    blocking(move || {
        let _lock = lock;
        write()
    })
    .await
}

impl StoreService {
    pub(super) fn new(
        name: String,
        directories: StoreDirectories,
        datastore: ClientTarget,
        s3: Option<S3>,
        role: ClusterRole,
    ) -> Self {
        let queue =
            || TargetQueue { uploads: tokio::sync::Semaphore::new(2), writing: Default::default() };
        Self {
            name,
            directories,
            card_directory: OnceCell::new(),
            pruning_notes: Arc::default(),
            is_trial: role == ClusterRole::Trial,
            client: DatastoreClient::new(datastore.clone()),
            datastore,
            s3,
            sessions: Mutex::default(),
            outdated: Mutex::default(),
            unauthenticated: Default::default(),
            card: queue(),
            second_target: queue(),
            upkeep: Default::default(),
        }
    }

    pub(super) const fn queue(&self, storage: &RepositoryStorage) -> &TargetQueue {
        if storage.is_on_card() { &self.card } else { &self.second_target }
    }

    /// Refuses a caller whose key belongs to no board. It reads only the local state,
    /// because such a caller must not cause work for the quorum.
    pub(super) async fn check_key(
        &self,
        board: &str,
        key: &str,
    ) -> std::result::Result<(), Rejection> {
        let _permit = self.unauthenticated.lock().await;
        let digest = secrets::digest(key);

        if secrets::digest(&secrets::key_of_server(&self.datastore, board)?) == digest {
            return Ok(());
        }

        let workers =
            self.client.local_record::<RegisteredWorkers>().await?.value.unwrap_or_default();
        if workers.keys.get(board) == Some(&digest) {
            return Ok(());
        }
        Err(Rejection::unknown_board())
    }

    pub(super) fn outdated(&self) -> MutexGuard<'_, Vec<RepositoryStorage>> {
        self.outdated.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the password that opens a repository, or with which it is to be created.
    pub(super) async fn password_of(
        &self,
        state: &VolumeClusterState,
        storage: &RepositoryStorage,
    ) -> Result<String> {
        let keyring = state.keyring(&ClusterKey::beside(&self.datastore)?)?;
        let probed = storage.clone();
        let (password, is_outdated) = blocking(move || {
            if keyring.all().count() == 1 || !probed.is_initialized()? {
                return Ok((keyring.current, false));
            }
            let keys = KnownKeys::of(&probed, &keyring)?;
            let password = keys.password().ok_or("this cluster knows no password for it");
            Ok((password.cannot("open the repository")?.to_owned(), keys.retired().count() != 0))
        })
        .await?;

        if is_outdated {
            self.outdated().push(storage.clone());
        }
        Ok(password)
    }

    pub(super) fn sessions(&self) -> MutexGuard<'_, Vec<OpenSession>> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends the sessions of removed servers and forgotten workers. A session has no time limit, so
    /// such a board could otherwise go on reading and deleting the files of its repository.
    pub(super) fn end_sessions_of_former_boards(&self, state: &VolumeClusterState) {
        self.sessions().retain(|it| Request::Repository.is_allowed_for(it.owner.requester(state)));
    }

    /// Ends the session of a repository, if it has one. The caller holds [`TargetQueue::writing`].
    /// Commands go on reading, because each backup would otherwise end a long `volume get`.
    pub(super) fn end_session(&self, volume: &str, target: &BackupTarget) {
        self.sessions().retain(|OpenSession { request, .. }| {
            request.command.is_some() || request.volume != volume || request.target != *target
        });
    }

    /// Ends the oldest session of a command if no further one can be opened. Nothing else ends one.
    pub(super) fn limit_sessions_of_commands(&self) {
        let is_of_command = |session: &OpenSession| session.request.command.is_some();
        let mut sessions = self.sessions();
        if sessions.iter().filter(|it| is_of_command(it)).count() >= COMMAND_SESSIONS_MAX
            && let Some(oldest) = sessions.iter().position(is_of_command)
        {
            sessions.remove(oldest);
        }
    }

    /// Returns this server's card as a target.
    pub(super) fn own_card(&self) -> BackupTarget {
        BackupTarget::Server(self.name.clone())
    }

    /// Returns the directory of this server's repositories, which stays the same once it is found.
    pub(super) async fn card_directory(&self) -> Result<Arc<CardDirectory>> {
        let server = self.name.clone();
        let StoreDirectories { default, data_dir } = self.directories.clone();
        let find = move || {
            let path = store_location::find(&server, &default, data_dir.as_deref())?;
            tracing::info!("the copies on this server are in {}", path.display());
            Ok(Arc::new(CardDirectory::new(path)))
        };
        self.card_directory.get_or_try_init(|| blocking(find)).await.cloned()
    }

    /// Returns a target that this store serves, after a check that it is mounted and responds.
    pub(super) async fn open(
        &self,
        state: &VolumeClusterState,
        target: &BackupTarget,
    ) -> Result<TargetStorage> {
        let not_served = || VolumeFailure::other(format!("{} does not serve {target}", self.name));
        if !state.has_target(target) || target.server().is_some_and(|it| it != self.name) {
            return Err(not_served());
        }

        let place = match target {
            BackupTarget::Server(_) => Place::Card(self.card_directory().await?),
            BackupTarget::Disk { path, .. } => Place::Disk(path.clone()),
            BackupTarget::S3 => Place::S3(self.s3.clone().ok_or_else(not_served)?.into()),
        };
        let storage = TargetStorage { place, is_read_only: self.is_trial && !target.is_card() };
        let on_card = self.directories.default.clone();
        blocking(move || storage.check(on_card).map(|()| storage)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn write_of_a_cancelled_request_keeps_the_lock_until_it_ends() {
        let writing = Arc::new(tokio::sync::Mutex::new(()));
        let (report_start, started) = tokio::sync::oneshot::channel();
        let (allow_end, may_end) = std::sync::mpsc::channel();
        let write = move || {
            report_start.send(()).unwrap();
            may_end.recv().cannot("wait for the test")
        };
        let request = tokio::spawn(blocking_write(Arc::clone(&writing).lock_owned().await, write));
        started.await.unwrap();

        request.abort();
        assert!(request.await.unwrap_err().is_cancelled());
        assert!(writing.try_lock().is_err());

        allow_end.send(()).unwrap();
        drop(writing.lock().await);
    }
}
