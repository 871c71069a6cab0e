//! Asks the API server of this board's K3s whether it serves.
//!
//! The question carries no credentials, so any certificate will do, and K3s' answer is 401. That
//! comes from the API server itself and needs no datastore: before there is one K3s says 503. With
//! credentials `/readyz` would fail whenever a card pauses.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use http::header::HOST;
use http::{Request, StatusCode};
use hyper::client::conn::http1::SendRequest;

use k3s_server_cluster::pki::call_stranger;
use k3s_server_host::http_client;

const ANSWER_BYTES_MAX: usize = 64 * 1024;

/// Keeps its connection: a handshake each second would cost a Pi more than all else that is idle.
pub(super) struct Probe {
    address: SocketAddr,
    open: Option<SendRequest<String>>,
}

impl Probe {
    pub(super) const fn new(address: SocketAddr) -> Self {
        Self { address, open: None }
    }

    /// `None`: no connection. Waits for as long as K3s hangs.
    pub(super) async fn serves(&mut self) -> Option<bool> {
        if let Some(open) = self.open.take()
            && let Ok(serves) = self.ask(open).await
        {
            return Some(serves);
        }
        let open = connect(self.address).await.ok()?;
        Some(self.ask(open).await.unwrap_or(false))
    }

    async fn ask(&mut self, mut open: SendRequest<String>) -> io::Result<bool> {
        let request = Request::get("/readyz").header(HOST, self.address.to_string());
        let request = request.body(String::new()).map_err(io::Error::other)?;
        open.ready().await.map_err(io::Error::other)?;
        let answer = open.send_request(request).await.map_err(io::Error::other)?;
        let status = answer.status();
        if to_bytes(Body::new(answer.into_body()), ANSWER_BYTES_MAX).await.is_ok() {
            self.open = Some(open);
        }
        Ok(matches!(status, StatusCode::OK | StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN))
    }
}

async fn connect(address: SocketAddr) -> io::Result<SendRequest<String>> {
    let mut config = Arc::unwrap_or_clone(call_stranger().map_err(io::Error::other)?);
    config.alpn_protocols.clear();
    http_client::to_k3s(address, Arc::new(config)).await
}
