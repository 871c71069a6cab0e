//! Implements version 2 of restic's REST API for the repository of one session.
//!
//! See <https://restic.readthedocs.io/en/stable/100_references.html#rest-backend>. Lock files are
//! accepted and discarded, because a session is exclusive already. The path `last-failure` is our
//! own, and has the reason of a failure that restic only knows by its status.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, RANGE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use sha2::{Digest as _, Sha256};
use tokio::sync::OwnedMutexGuard;

use super::service::{
    HandlerResult, OpenSession, Rejection, StoreService, TargetQueue, blocking, blocking_write,
    json,
};
use super::storage::{FILE_BYTES_MAX, RepositoryFile, RepositoryFileKind, RepositoryStorage};
use crate::model::failure::{self, VolumeFailure};
use crate::model::protocol::LAST_FAILURE;
use crate::rules::schedule;

const API_VERSION: HeaderValue = HeaderValue::from_static("application/vnd.x.restic.rest.v2");

const UPLOAD_TIMEOUT: Duration = Duration::from_mins(2);

/// Returns the session that a token belongs to.
pub(super) fn session(service: &StoreService, token: &str) -> Result<OpenSession, Rejection> {
    let digest = Sha256::digest(token);
    let sessions = service.sessions();
    let open = sessions.iter().find(|open| Sha256::digest(open.token.text()) == digest).cloned();
    open.ok_or_else(|| Rejection::new(StatusCode::UNAUTHORIZED, "the session has ended"))
}

fn not_found() -> Rejection {
    Rejection::new(StatusCode::NOT_FOUND, "the repository has no such file")
}

fn listing(files: &[(String, u64)]) -> Response<Body> {
    let entry = |(name, size): &(String, u64)| serde_json::json!({ "name": name, "size": size });
    let mut response = json(&files.iter().map(entry).collect::<Vec<_>>());
    response.headers_mut().insert(CONTENT_TYPE, API_VERSION);
    response
}

/// What a request asks of the repository.
enum Operation {
    GetLastFailure,
    ListLocks,
    ChangeLock,
    Create,
    List(RepositoryFileKind),
    GetSize(RepositoryFile),
    Read(RepositoryFile),
    Save(RepositoryFile),
    Delete(RepositoryFile),
}

impl Operation {
    /// Returns the operation that a method and a path below the repository name.
    fn parse(method: &Method, path: &str) -> Option<Self> {
        let directory = path.strip_suffix('/').and_then(RepositoryFileKind::of_directory);
        match *method {
            Method::GET if path == LAST_FAILURE => Some(Self::GetLastFailure),
            Method::GET if path == "locks/" => Some(Self::ListLocks),
            Method::POST | Method::DELETE if path.starts_with("locks/") => Some(Self::ChangeLock),
            Method::POST if path.is_empty() => Some(Self::Create),
            Method::GET if directory.is_some() => directory.map(Self::List),
            Method::HEAD => RepositoryFile::parse(path).map(Self::GetSize),
            Method::GET => RepositoryFile::parse(path).map(Self::Read),
            Method::POST => RepositoryFile::parse(path).map(Self::Save),
            Method::DELETE => RepositoryFile::parse(path).map(Self::Delete),
            _ => None,
        }
    }
}

/// Responds to a request for a path below the repository.
pub(super) async fn respond(
    service: &StoreService,
    token: &str,
    path: &str,
    request: Request<Body>,
) -> HandlerResult {
    let session = session(service, token)?;
    let method = request.method();
    if !session.request.writes && !matches!(*method, Method::GET | Method::HEAD) {
        return Err(Rejection::new(StatusCode::FORBIDDEN, "the session is read-only"));
    }

    let operation = Operation::parse(method, path).ok_or_else(not_found)?;
    let call = Call { service, token, session, line: format!("{method} {path}") };
    match operation {
        Operation::GetLastFailure => Ok(json(&call.session.last_failure.get())),
        Operation::ListLocks => Ok(listing(&[])),
        Operation::ChangeLock => upload(request).await.map(|_discarded| Response::default()),
        Operation::Create => call.change(|storage| storage.create()).await,
        Operation::List(kind) => call.list(kind).await,
        Operation::GetSize(file) => call.size(file).await,
        Operation::Read(file) => call.download(file, request.headers().get(RANGE).cloned()).await,
        Operation::Save(file) => call.save(file, request).await,
        Operation::Delete(file) => call.change(move |storage| storage.remove(file)).await,
    }
}

/// A request in an open session.
struct Call<'a> {
    service: &'a StoreService,
    token: &'a str,
    session: OpenSession,
    /// The method and the path, by which the session remembers a failure.
    line: String,
}

impl Call<'_> {
    fn queue(&self) -> &TargetQueue {
        self.service.queue(&self.session.storage)
    }

    /// Reads from the storage, and notes the outcome in the session.
    async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(RepositoryStorage) -> failure::Result<T> + Send + 'static,
    ) -> failure::Result<T> {
        let storage = self.session.storage.clone();
        let outcome = blocking(move || query(storage)).await;
        self.session.last_failure.note(&self.line, outcome)
    }

    /// Waits for the target's other writes. Fails if the session has ended meanwhile.
    async fn lock_for_write(&self) -> Result<OwnedMutexGuard<()>, Rejection> {
        let lock = self.queue().lock_for_write().await;
        session(self.service, self.token)?;
        Ok(lock)
    }

    /// Writes to the storage under the target's lock, and notes the outcome in the session.
    async fn write(
        &self,
        lock: OwnedMutexGuard<()>,
        write: impl FnOnce(RepositoryStorage) -> failure::Result<()> + Send + 'static,
    ) -> HandlerResult {
        let storage = self.session.storage.clone();
        let outcome = blocking_write(lock, move || write(storage)).await;
        self.session.last_failure.note(&self.line, outcome)?;
        Ok(Response::default())
    }

    /// Takes the target's lock, and writes to the storage.
    async fn change(
        &self,
        change: impl FnOnce(RepositoryStorage) -> failure::Result<()> + Send + 'static,
    ) -> HandlerResult {
        let lock = self.lock_for_write().await?;
        self.write(lock, change).await
    }

    async fn list(&self, kind: RepositoryFileKind) -> HandlerResult {
        if self.session.request.writes && kind == RepositoryFileKind::Data {
            // A prune must find the last upload of a backup that was stopped.
            drop(self.queue().writing.lock().await);
        }

        let files = self.query(move |storage| storage.list(kind)).await?;
        Ok(listing(&files))
    }

    async fn size(&self, file: RepositoryFile) -> HandlerResult {
        let size = self.query(move |storage| storage.size(file)).await?.ok_or_else(not_found)?;

        let mut response = Response::default();
        response.headers_mut().insert(CONTENT_LENGTH, size.into());
        Ok(response)
    }

    async fn download(&self, file: RepositoryFile, range: Option<HeaderValue>) -> HandlerResult {
        let range = range.as_ref().map(parse_range).transpose()?;
        let bytes = self.query(move |storage| read(&storage, file, range)).await?;

        let mut response = Response::new(Body::from(bytes.ok_or_else(not_found)?));
        if range.is_some() {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        Ok(response)
    }

    async fn save(&self, file: RepositoryFile, request: Request<Body>) -> HandlerResult {
        let _upload = self.queue().uploads.acquire().await;
        let bytes = upload(request).await?;
        if !file.is_name_of(&bytes) {
            let message = "the name is not the content's hash";
            return Err(Rejection::new(StatusCode::BAD_REQUEST, message));
        }

        let lock = self.lock_for_write().await?;
        // A snapshot can commit a generation, and the volume may have changed during the session.
        if file.kind == RepositoryFileKind::Snapshots {
            let state = self.service.client.state().await?;
            if !schedule::may_open(&state, &self.session.node, &self.session.request) {
                let message = "the volume is moved, being restored or being deleted";
                return Err(Rejection::new(StatusCode::FORBIDDEN, message));
            }
        }
        if self.session.request.frees_space {
            return self.write(lock, move |storage| storage.write_at_any_level(file, bytes)).await;
        }
        self.write(lock, move |storage| storage.write(file, bytes)).await
    }
}

/// The part of a file that a request asks for.
#[derive(Clone, Copy, Default)]
struct ByteRange {
    from: u64,
    /// The number of bytes; `None` for all up to the end.
    length: Option<u64>,
}

/// Reads a file or a part of it. restic asks only for the data that its index lists, so the absence
/// of such data is damage.
fn read(
    storage: &RepositoryStorage,
    file: RepositoryFile,
    range: Option<ByteRange>,
) -> failure::Result<Option<Vec<u8>>> {
    let ByteRange { from, length } = range.unwrap_or_default();
    let bytes = storage.read(file.clone(), from, length.unwrap_or(u64::MAX))?;
    if file.kind != RepositoryFileKind::Data {
        return Ok(bytes);
    }

    let path = file.path();
    let Some(bytes) = bytes else {
        return Err(VolumeFailure::damaged(format!("its file {path} is missing")));
    };
    if length.is_some_and(|length| (bytes.len() as u64) < length) {
        return Err(VolumeFailure::damaged(format!("its file {path} is cut off")));
    }
    Ok(Some(bytes))
}

/// Parses `bytes=FIRST-` and `bytes=FIRST-LAST`.
fn parse_range(header: &HeaderValue) -> Result<ByteRange, Rejection> {
    let parse = || {
        let (first, last) = header.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
        let from = first.parse().ok()?;
        if last.is_empty() {
            return Some(ByteRange { from, length: None });
        }
        let last: u64 = last.parse().ok()?;
        Some(ByteRange { from, length: Some(last.checked_sub(from)?.saturating_add(1)) })
    };
    parse().ok_or_else(|| Rejection::new(StatusCode::BAD_REQUEST, "the range is malformed"))
}

async fn upload(request: Request<Body>) -> Result<bytes::Bytes, Rejection> {
    let body = to_bytes(request.into_body(), FILE_BYTES_MAX);
    let bytes = tokio::time::timeout(UPLOAD_TIMEOUT, body).await.ok().and_then(Result::ok);
    bytes.ok_or_else(|| {
        Rejection::new(StatusCode::BAD_REQUEST, "the upload is cut off or too large")
    })
}
