//! Accepts TLS connections, and routes their requests.

use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::header::AUTHORIZATION;
use http::{Request, Response, StatusCode};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::service::{HandlerResult, Rejection, StoreService, json};
use super::{control, rest};
use crate::model::failure::{Context as _, Result, VolumeFailure};
use k3s_server_cluster::access::{self, REPOSITORY_PATH};
use k3s_server_cluster::listen::{ConnectionLimits, ConnectionSlot, ConnectionSlots};

/// The limits of the port. An agent and its restic need three connections at a time.
const LIMITS: ConnectionLimits = ConnectionLimits {
    total: 64,
    for_loopback: 0,
    per_address: 24,
    handshakes: 64,
    handshakes_per_address: 16,
    evictable_after: Some(Duration::from_secs(2)),
};

/// The time for a handshake, and for the headers of a connection's next request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The lifetime of a connection whose peer lost its power during a request.
const CONNECTION_TIMEOUT: Duration = Duration::from_hours(12);

/// Serves one listener with the certificates in the daemon's directory `tls`.
pub(super) async fn serve(listener: TcpListener, tls: PathBuf, service: Arc<StoreService>) {
    let slots = ConnectionSlots::new(LIMITS);
    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_secs(1)).await;
            continue;
        };
        let Some(slot) = slots.enter(peer.ip(), Instant::now()) else { continue };
        let connection = connection(stream, slot, tls.clone(), Arc::clone(&service));
        tokio::spawn(async move {
            if let Ok(Err(failure)) = timeout(CONNECTION_TIMEOUT, connection).await {
                tracing::debug!("the connection from {peer} ended: {failure}");
            }
        });
        // Without this yield, a burst would evict handshakes that have not been polled yet.
        tokio::task::yield_now().await;
    }
}

/// Reads the server's certificate. It is read for each connection, because the daemon renews it.
fn acceptor(tls: &Path) -> Result<TlsAcceptor> {
    let action = "load the server's certificate";
    let chain = CertificateDer::pem_file_iter(tls.join("server.crt")).cannot(action)?;
    let key = PrivateKeyDer::from_pem_file(tls.join("server.key")).cannot(action)?;
    let provider = Arc::new(k3s_server_base::crypto::server_provider());
    let builder = ServerConfig::builder_with_provider(provider);
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).cannot(action)?;
    let config = builder.with_no_client_auth().with_single_cert(chain.flatten().collect(), key);
    Ok(Arc::new(config.cannot(action)?).into())
}

async fn connection(
    stream: TcpStream,
    mut slot: ConnectionSlot,
    tls: PathBuf,
    service: Arc<StoreService>,
) -> Result<()> {
    stream.set_nodelay(true).cannot("configure the socket")?;
    let stream = tokio::select! {
        handshake = timeout(IDLE_TIMEOUT, acceptor(&tls)?.accept(stream)) => handshake,
        () = slot.evicted() => return Err(evicted()),
    };
    let stream = stream.cannot("complete TLS")?.cannot("complete TLS")?;
    if !slot.established(Instant::now()) {
        return Err(evicted());
    }

    let eviction = slot.evicted();
    let slot = Mutex::new(slot);
    let respond = service_fn(|request: Request<hyper::body::Incoming>| async {
        let reply = admit(&service, &slot, request.map(Body::new)).await;
        Ok::<_, Infallible>(reply.unwrap_or_else(rejected))
    });

    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    tokio::select! {
        served = builder.serve_connection(TokioIo::new(stream), respond) => served.cannot("serve HTTP"),
        () = eviction => Err(evicted()),
    }
}

fn evicted() -> VolumeFailure {
    VolumeFailure::other("too many connections are open")
}

fn rejected(Rejection(status, failure): Rejection) -> Response<Body> {
    if status.is_server_error() || status == StatusCode::FAILED_DEPENDENCY {
        tracing::info!("a request failed: {failure}");
    }
    let mut response = json(&failure);
    *response.status_mut() = status;
    response
}

/// Authenticates a request. Until then, its work ends with its connection, which may be evicted.
async fn admit(
    service: &Arc<StoreService>,
    slot: &Mutex<ConnectionSlot>,
    request: Request<Body>,
) -> HandlerResult {
    let path = request.uri().path().to_owned();
    let Some(kind) = access::Request::of_store_path(&path) else {
        return Err(Rejection::new(StatusCode::NOT_FOUND, "the store has no such operation"));
    };
    if kind == access::Request::Introduction {
        let pem = fs::read(&service.datastore.files.authority).cannot("read the CA certificate")?;
        return Ok(Response::new(pem.into()));
    }

    let missing = || Rejection::new(StatusCode::UNAUTHORIZED, "the request has no credentials");
    let (user, password) = credentials(&request).ok_or_else(missing)?;
    if kind == access::Request::Repository {
        rest::session(service, &password)?;
    } else {
        service.check_key(&user, &password).await?;
    }
    slot.lock().unwrap_or_else(PoisonError::into_inner).authenticated();

    let service = Arc::clone(service);
    // A task of its own finishes a write, and keeps its lock, even if the client disconnects.
    let reply = tokio::spawn(async move {
        match path.strip_prefix(REPOSITORY_PATH) {
            Some(file) => rest::respond(&service, &password, file, request).await,
            None => {
                control::respond(&service, (&user, &password), &path, request.into_body()).await
            }
        }
    });
    reply.await.unwrap_or_else(|_| Err(Rejection::new(StatusCode::INTERNAL_SERVER_ERROR, "a bug")))
}

fn credentials(request: &Request<Body>) -> Option<(String, String)> {
    let encoded = request.headers().get(AUTHORIZATION)?.to_str().ok()?.strip_prefix("Basic ")?;
    let decoded = String::from_utf8(BASE64.decode(encoded).ok()?).ok()?;
    decoded.split_once(':').map(|(user, password)| (user.to_owned(), password.to_owned()))
}
