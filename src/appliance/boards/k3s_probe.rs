//! Probes the API server of the local K3s.
//!
//! The request carries no credentials, so the server's certificate need not be verified, and K3s
//! responds with 401. That response comes from the API server itself and does not involve the
//! datastore; until the API server is up, K3s responds with 503. An authenticated `/readyz` would
//! fail whenever a card stalls.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use http::header::HOST;
use http::{Request, StatusCode};
use hyper::client::conn::http1::SendRequest;

use k3s_server_cluster::pki::unverified_client_config;
use k3s_server_host::http_client;

const RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// A probe that reuses its connection. A TLS handshake every second would cost a Pi more CPU than
/// all other idle work together.
pub(super) struct ReadinessProbe {
    address: SocketAddr,
    open: Option<SendRequest<String>>,
}

impl ReadinessProbe {
    pub(super) const fn new(address: SocketAddr) -> Self {
        Self { address, open: None }
    }

    /// Returns whether the API server is serving, or `None` if the connection failed. Has no
    /// timeout of its own.
    pub(super) async fn serves(&mut self) -> Option<bool> {
        if let Some(open) = self.open.take()
            && let Ok(serves) = self.request_readyz(open).await
        {
            return Some(serves);
        }
        let open = connect(self.address).await.ok()?;
        Some(self.request_readyz(open).await.unwrap_or(false))
    }

    async fn request_readyz(&mut self, mut open: SendRequest<String>) -> io::Result<bool> {
        let request = Request::get("/readyz").header(HOST, self.address.to_string());
        let request = request.body(String::new()).map_err(io::Error::other)?;
        open.ready().await.map_err(io::Error::other)?;
        let response = open.send_request(request).await.map_err(io::Error::other)?;
        let status = response.status();
        if to_bytes(Body::new(response.into_body()), RESPONSE_BYTES_MAX).await.is_ok() {
            self.open = Some(open);
        }
        Ok(matches!(status, StatusCode::OK | StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN))
    }
}

async fn connect(address: SocketAddr) -> io::Result<SendRequest<String>> {
    let mut config = Arc::unwrap_or_clone(unverified_client_config().map_err(io::Error::other)?);
    config.alpn_protocols.clear();
    http_client::to_k3s(address, Arc::new(config)).await
}
