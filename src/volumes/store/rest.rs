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

use super::service::{
    HandlerResult, OpenSession, Rejection, StoreService, blocking, blocking_write, json,
};
use super::storage::{FILE_BYTES_MAX, RepositoryFile, RepositoryFileKind, RepositoryStorage};
use crate::failure::{self, VolumeFailure};
use crate::protocol::LAST_FAILURE;
use crate::schedule;
use crate::state::VolumeClusterState;

const API_VERSION: HeaderValue = HeaderValue::from_static("application/vnd.x.restic.rest.v2");

const UPLOAD_TIMEOUT: Duration = Duration::from_secs(120);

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

/// Responds to a request for a path below the repository.
pub(super) async fn respond(
    service: &StoreService,
    token: &str,
    path: &str,
    request: Request<Body>,
) -> HandlerResult {
    let OpenSession { storage, request: granted, last_failure, .. } = session(service, token)?;
    let method = request.method().clone();
    if !granted.writes && !matches!(method, Method::GET | Method::HEAD) {
        return Err(Rejection::new(StatusCode::FORBIDDEN, "the session is read-only"));
    }
    let line = format!("{method} {path}");
    let kind = path.strip_suffix('/').and_then(RepositoryFileKind::of_directory);
    match (method, kind, RepositoryFile::parse(path)) {
        (Method::GET, ..) if path == LAST_FAILURE => Ok(json(&last_failure.get())),
        (Method::GET, ..) if path == "locks/" => Ok(listing(&[])),
        (Method::POST | Method::DELETE, ..) if path.starts_with("locks/") => {
            drop(upload(request).await?);
            Ok(Response::default())
        }
        (Method::POST, ..) if path.is_empty() => {
            let lock = service.queue(&storage).lock_for_write().await;
            session(service, token)?;
            last_failure.note(&line, blocking_write(lock, move || storage.create()).await)?;
            Ok(Response::default())
        }
        (Method::GET, Some(kind), _) => {
            if granted.writes && kind == RepositoryFileKind::Data {
                // A prune must find the last upload of a backup that was stopped.
                drop(service.queue(&storage).writing.lock().await);
            }
            Ok(listing(&last_failure.note(&line, blocking(move || storage.list(kind)).await)?))
        }
        (Method::HEAD, _, Some(file)) => {
            let size = last_failure.note(&line, blocking(move || storage.size(file)).await)?;
            let size = size.ok_or_else(not_found)?;
            let mut response = Response::default();
            response.headers_mut().insert(CONTENT_LENGTH, size.into());
            Ok(response)
        }
        (Method::GET, _, Some(file)) => {
            let range = request.headers().get(RANGE).map(parse_range).transpose()?;
            let bytes =
                last_failure.note(&line, blocking(move || read(&storage, file, range)).await)?;
            let mut response = Response::new(Body::from(bytes.ok_or_else(not_found)?));
            *response.status_mut() = range.map_or(StatusCode::OK, |_| StatusCode::PARTIAL_CONTENT);
            Ok(response)
        }
        (Method::POST, _, Some(file)) => save(service, token, &line, file, request).await,
        (Method::DELETE, _, Some(file)) => {
            let lock = service.queue(&storage).lock_for_write().await;
            session(service, token)?;
            last_failure.note(&line, blocking_write(lock, move || storage.remove(file)).await)?;
            Ok(Response::default())
        }
        _ => Err(not_found()),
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

async fn save(
    service: &StoreService,
    token: &str,
    line: &str,
    file: RepositoryFile,
    request: Request<Body>,
) -> HandlerResult {
    let queue = service.queue(&session(service, token)?.storage);
    let _upload = queue.uploads.acquire().await;
    let bytes = upload(request).await?;
    if !file.is_name_of(&bytes) {
        return Err(Rejection::new(StatusCode::BAD_REQUEST, "the name is not the content's hash"));
    }
    let lock = queue.lock_for_write().await;
    let OpenSession { storage, node, request, last_failure, .. } = session(service, token)?;
    // A snapshot can commit a generation, and the volume may have moved since the session began.
    if file.kind == RepositoryFileKind::Snapshots
        && !schedule::may_open(
            &VolumeClusterState::read(&service.datastore).await?,
            &node,
            &request,
        )
    {
        return Err(Rejection::new(StatusCode::FORBIDDEN, "the volume is moved or being restored"));
    }
    last_failure.note(line, blocking_write(lock, move || storage.write(file, bytes)).await)?;
    Ok(Response::default())
}
