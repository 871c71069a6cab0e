//! The state that the parts of a store share, and its responses.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use axum::body::Body;
use http::{Response, StatusCode};
use serde::Serialize;

use super::storage::RepositoryStorage;
use crate::failure::{Result, VolumeFailure, VolumeFailureKind};
use crate::protocol::SessionRequest;
use crate::records::BackupTarget;
use crate::state::VolumeClusterState;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::Password;
use k3s_server_settings::config::S3;

/// A running store.
pub(super) struct StoreService {
    /// The name of this server.
    pub(super) name: String,
    /// The directory of the repositories on this server's card.
    pub(super) directory: PathBuf,
    pub(super) datastore: ClientTarget,
    s3: Option<S3>,
    sessions: Mutex<Vec<OpenSession>>,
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
        let (sessions, writing) = Default::default();
        Self { name, directory, datastore, s3, sessions, writing }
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
