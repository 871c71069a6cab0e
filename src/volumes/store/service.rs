//! The state that the parts of a store share, and its responses.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use axum::body::Body;
use http::{Response, StatusCode};
use serde::Serialize;

use super::keys::KnownKeys;
use super::storage::RepositoryStorage;
use crate::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};
use crate::protocol::SessionRequest;
use crate::records::{BackupPolicy, BackupTarget};
use crate::secrets::{self, ClusterKey};
use crate::state::VolumeClusterState;
use k3s_server_appliance::boards::record;
use k3s_server_appliance::rollout::RegisteredWorkers;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::Password;
use k3s_server_data::backup::s3::objects::ObjectFolder;
use k3s_server_settings::config::{S3, is_file_name};

/// A running store.
pub(super) struct StoreService {
    /// The name of this server.
    pub(super) name: String,
    /// The directory of the repositories on this server's card.
    pub(super) directory: PathBuf,
    pub(super) datastore: ClientTarget,
    pub(super) s3: Option<S3>,
    sessions: Mutex<Vec<OpenSession>>,
    /// The repositories in which a retired password was found, as on a disk that was unplugged.
    outdated: Mutex<Vec<RepositoryStorage>>,
    /// Limits the reads that callers cause before they are authenticated to one at a time.
    unauthenticated: tokio::sync::Mutex<()>,
    /// Held while a file is written or a session is replaced. One write at a time keeps the card's
    /// queue short, and no write of a replaced session can follow the start of its successor.
    pub(super) writing: tokio::sync::Mutex<()>,
}

/// Exclusive access to one repository.
///
/// Sessions replace restic's lock files. They exist only in memory, and a new session ends the
/// previous one, so no power cut can leave a stale lock.
#[derive(Clone)]
pub(super) struct OpenSession {
    pub(super) token: Password,
    pub(super) node: String,
    pub(super) request: SessionRequest,
    pub(super) storage: RepositoryStorage,
}

/// An error response.
pub(super) struct Rejection(pub(super) StatusCode, pub(super) VolumeFailure);

/// A response, or the error that replaces it.
pub(super) type HandlerResult = std::result::Result<Response<Body>, Rejection>;

impl Rejection {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self(status, VolumeFailure::other(message))
    }
}

impl From<VolumeFailure> for Rejection {
    fn from(failure: VolumeFailure) -> Self {
        match failure.kind == VolumeFailureKind::Full {
            true => Self(StatusCode::INSUFFICIENT_STORAGE, failure),
            false => Self(StatusCode::SERVICE_UNAVAILABLE, failure),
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

impl StoreService {
    pub(super) fn new(
        name: String,
        directory: PathBuf,
        datastore: ClientTarget,
        s3: Option<S3>,
    ) -> Self {
        let (sessions, outdated, unauthenticated, writing) = Default::default();
        Self { name, directory, datastore, s3, sessions, outdated, unauthenticated, writing }
    }

    /// Refuses a caller whose key belongs to no board. It reads two records of the local state,
    /// because such a caller must not cause work for the quorum.
    pub(super) async fn check_key(
        &self,
        board: &str,
        key: &str,
    ) -> std::result::Result<(), Rejection> {
        let (_permit, found) = (self.unauthenticated.lock().await, secrets::digest(key));
        let policy = record::get_local_through::<BackupPolicy>(&self.datastore).await;
        let of_server = policy.cannot("read the policy")?.value;
        let of_server = of_server.map(|it| secrets::key_of_server(&it, &self.datastore, board));
        if of_server.transpose()?.is_some_and(|key| secrets::digest(&key) == found) {
            return Ok(());
        }
        let workers = record::get_local_through::<RegisteredWorkers>(&self.datastore).await;
        let workers = workers.cannot("read the workers")?.value.unwrap_or_default();
        let unknown = || Rejection::new(StatusCode::UNAUTHORIZED, "no board has this name and key");
        (workers.keys.get(board) == Some(&found)).then_some(()).ok_or_else(unknown)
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
        let (keyring, probed) =
            (state.keyring(&ClusterKey::beside(&self.datastore)?)?, storage.clone());
        let (password, is_outdated) = blocking(move || {
            if keyring.all().count() == 1 || !probed.is_initialized()? {
                return Ok((keyring.current, false));
            }
            let keys = KnownKeys::of(&probed, &keyring)?;
            let password = keys.password().ok_or("this cluster knows no password for it");
            Ok((password.cannot("open the repository")?.to_owned(), keys.retired().count() != 0))
        })
        .await?;
        self.outdated().extend(is_outdated.then(|| storage.clone()));
        Ok(password)
    }

    /// Returns the names of all directories on a target that may be repositories.
    pub(super) async fn repositories(
        &self,
        state: &VolumeClusterState,
        target: &BackupTarget,
    ) -> Result<BTreeSet<String>> {
        // This fails for a disk that is not mounted, whose mount point would be listed as empty.
        self.storage(state, target, "any")?;
        let directory = match target {
            BackupTarget::Server(_) => Some(self.directory.clone()),
            BackupTarget::Disk { path, .. } => Some(path.clone()),
            BackupTarget::S3 => None,
        };
        let s3 = self.s3.clone();
        let names: Vec<String> = blocking(move || match (directory, s3) {
            (Some(directory), _) => {
                let entries =
                    fs::read_dir(&directory).cannot(format!("list {}", directory.display()))?;
                let repositories =
                    entries.flatten().filter(|it| it.path().join("config").is_file());
                Ok(repositories.filter_map(|it| it.file_name().into_string().ok()).collect())
            }
            (None, Some(s3)) => {
                let objects = ObjectFolder::open(&s3, "volumes").and_then(|it| it.list(""));
                let objects = objects.cannot("list S3")?.into_iter();
                Ok(objects
                    .filter_map(|(it, _)| it.strip_suffix("/config").map(Into::into))
                    .collect())
            }
            (None, None) => Ok(Vec::new()),
        })
        .await?;
        Ok(names.into_iter().filter(|name| is_file_name(name)).collect())
    }

    pub(super) fn sessions(&self) -> MutexGuard<'_, Vec<OpenSession>> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends the session of a repository, if it has one. The caller holds [`Self::writing`].
    pub(super) fn end_session(&self, volume: &str, target: &BackupTarget) {
        self.sessions().retain(|it| it.request.volume != volume || it.request.target != *target);
    }

    /// Returns the storage of a volume's repository on a target that this store serves.
    pub(super) fn storage(
        &self,
        state: &VolumeClusterState,
        target: &BackupTarget,
        volume: &str,
    ) -> Result<RepositoryStorage> {
        let not_served = || VolumeFailure::other(format!("{} does not serve {target}", self.name));
        match target {
            _ if !state.has_target(target) => Err(not_served()),
            BackupTarget::Server(name) if *name == self.name => {
                RepositoryStorage::on_card(&self.directory, volume)
            }
            BackupTarget::Disk { server, path } if *server == self.name => {
                RepositoryStorage::on_disk(path, &self.directory, volume)
            }
            BackupTarget::S3 => {
                RepositoryStorage::in_s3(self.s3.as_ref().ok_or_else(not_served)?, volume)
            }
            BackupTarget::Server(_) | BackupTarget::Disk { .. } => Err(not_served()),
        }
    }
}
