//! Accepts TLS connections, and routes their requests.

use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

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
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::service::{HandlerResult, Rejection, StoreService, json};
use super::{control, rest};
use crate::failure::{Context as _, Result};

const CONNECTIONS_MAX: usize = 64;

/// The time for a handshake, and for the headers of a connection's next request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The lifetime of a connection whose peer lost its power during a request.
const CONNECTION_TIMEOUT: Duration = Duration::from_hours(12);

/// Serves one listener with the certificates in the daemon's directory `tls`.
pub(super) async fn serve(listener: TcpListener, tls: PathBuf, service: Arc<StoreService>) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
        let Ok((stream, peer)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_secs(1)).await;
            continue;
        };
        let connection = connection(stream, tls.clone(), Arc::clone(&service));
        tokio::spawn(async move {
            if let Ok(Err(failure)) = timeout(CONNECTION_TIMEOUT, connection).await {
                tracing::debug!("the connection from {peer} ended: {failure}");
            }
            drop(slot);
        });
    }
}

/// Reads the server's certificate. It is read for each connection, because the daemon renews it.
fn acceptor(tls: &Path) -> Result<TlsAcceptor> {
    let action = "load the server's certificate";
    let chain = CertificateDer::pem_file_iter(tls.join("server.crt")).cannot(action)?;
    let key = PrivateKeyDer::from_pem_file(tls.join("server.key")).cannot(action)?;
    let provider = Arc::new(k3s_server_base::crypto::provider());
    let builder = ServerConfig::builder_with_provider(provider);
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).cannot(action)?;
    let config = builder.with_no_client_auth().with_single_cert(chain.flatten().collect(), key);
    Ok(Arc::new(config.cannot(action)?).into())
}

async fn connection(stream: TcpStream, tls: PathBuf, service: Arc<StoreService>) -> Result<()> {
    stream.set_nodelay(true).cannot("configure the socket")?;
    let handshake = timeout(IDLE_TIMEOUT, acceptor(&tls)?.accept(stream)).await;
    let stream = handshake.cannot("complete TLS")?.cannot("complete TLS")?;
    let respond = service_fn(move |request: Request<hyper::body::Incoming>| {
        let service = Arc::clone(&service);
        // A task of its own finishes a write, and keeps its lock, even if the client disconnects.
        let reply = tokio::spawn(async move { route(&service, request.map(Body::new)).await });
        async move {
            let crashed = |_| Err(Rejection::new(StatusCode::INTERNAL_SERVER_ERROR, "a bug"));
            Ok::<_, Infallible>(reply.await.unwrap_or_else(crashed).unwrap_or_else(rejected))
        }
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    builder.serve_connection(TokioIo::new(stream), respond).await.cannot("serve HTTP")
}

fn rejected(Rejection(status, failure): Rejection) -> Response<Body> {
    if status.is_server_error() {
        tracing::info!("a request failed: {failure}");
    }
    let mut response = json(&failure);
    *response.status_mut() = status;
    response
}

async fn route(service: &StoreService, request: Request<Body>) -> HandlerResult {
    let path = request.uri().path().to_owned();
    if path == "/authority" {
        let pem = fs::read(&service.datastore.files.authority).cannot("read the CA certificate")?;
        return Ok(Response::new(pem.into()));
    }
    let missing = || Rejection::new(StatusCode::UNAUTHORIZED, "the request has no credentials");
    let (user, password) = credentials(&request).ok_or_else(missing)?;
    match path.strip_prefix("/repository/") {
        Some(file) => rest::respond(service, &password, file, request).await,
        None => control::respond(service, (&user, &password), &path, request.into_body()).await,
    }
}

fn credentials(request: &Request<Body>) -> Option<(String, String)> {
    let encoded = request.headers().get(AUTHORIZATION)?.to_str().ok()?.strip_prefix("Basic ")?;
    let decoded = String::from_utf8(BASE64.decode(encoded).ok()?).ok()?;
    decoded.split_once(':').map(|(user, password)| (user.to_owned(), password.to_owned()))
}
