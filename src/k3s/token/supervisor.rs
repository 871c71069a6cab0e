//! Gives K3s a new token, with the request that `k3s token rotate` sends.
//!
//! That command is not used, because it takes the tokens as arguments, which every user of the host
//! can read.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HOST};
use http::{HeaderValue, Request};

use k3s_server_base::env::host;
use k3s_server_cluster::pki::{CertificateClock, call_with_authority};
use k3s_server_host::http_client;
use k3s_server_settings::config::Secret;

/// The timeout of the request. K3s only re-encrypts a few files and writes them once.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The size limit for a response.
const RESPONSE_BYTES_MAX: usize = 16 * 1024;

/// The K3s server of this board.
pub struct Supervisor<'a> {
    /// The supervisor's port, which is contacted on loopback.
    pub port: u16,
    /// K3s' CA.
    pub authority: &'a [u8],
    /// K3s' current password.
    pub password: &'a Secret,
}

impl Supervisor<'_> {
    /// Replaces the token. When this returns, K3s has written the new token to its own file.
    ///
    /// After an error other than `NotConnected` or `PermissionDenied`, K3s may still be working.
    pub async fn rotate(&self, new: &Secret) -> io::Result<()> {
        let body = serde_json::json!({ "newToken": new.expose() }).to_string();
        tokio::time::timeout(TIMEOUT, self.put("/v1-k3s/token", body)).await?
    }

    async fn put(&self, path: &str, body: String) -> io::Result<()> {
        let clock = CertificateClock::new(host::env().clock);
        let config = call_with_authority(self.authority, clock).map_err(io::Error::other)?;
        let mut sender = http_client::to_k3s((Ipv4Addr::LOCALHOST, self.port).into(), config)
            .await
            .map_err(|error| io::Error::new(io::ErrorKind::NotConnected, error))?;
        let request = self.request(path, body).map_err(io::Error::other)?;
        let response = sender.send_request(request).await.map_err(io::Error::other)?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }
        let reported = to_bytes(Body::new(response.into_body()), RESPONSE_BYTES_MAX).await;
        let reported = String::from_utf8_lossy(&reported.unwrap_or_default()).trim().to_owned();
        Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!("K3s rejected the new token: {reported} ({status})"),
        ))
    }

    fn request(&self, path: &str, body: String) -> http::Result<Request<String>> {
        let credentials = STANDARD.encode(format!("server:{}", self.password.expose()));
        let mut authorization = HeaderValue::try_from(format!("Basic {credentials}"))?;
        authorization.set_sensitive(true);
        Request::put(path)
            .header(HOST, "127.0.0.1")
            .header(AUTHORIZATION, authorization)
            .header(CONTENT_TYPE, "application/json")
            .header(CONNECTION, "close")
            .body(body)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Serves one request as K3s does, with a certificate for 127.0.0.1, and closes the connection
    /// without a TLS `close_notify`.
    async fn serves_once(
        response: &'static str,
    ) -> (u16, Vec<u8>, tokio::task::JoinHandle<String>) {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let key = rustls::pki_types::PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
        let provider = std::sync::Arc::new(k3s_server_base::crypto::provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![made.cert.der().clone()], key.into())
            .unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let served = tokio::spawn(async move {
            let acceptor = tokio_rustls::TlsAcceptor::from(std::sync::Arc::new(config));
            let mut stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
            let mut request = vec![0; 4096];
            let length = stream.read(&mut request).await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
            String::from_utf8_lossy(&request[..length]).into_owned()
        });
        (port, made.cert.pem().into_bytes(), served)
    }

    #[tokio::test]
    async fn k3s_is_known_by_its_authority_and_its_refusal_is_passed_on() {
        let (old, new) = (Secret::new("old"), Secret::new("new"));
        for (response, expected) in [
            ("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n", None),
            (
                "HTTP/1.1 500 Internal Server Error\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nno \r\nb\r\nsuch token\n\r\n0\r\n\r\n",
                Some("K3s rejected the new token: no such token (500 Internal Server Error)"),
            ),
        ] {
            let (port, authority, served) = serves_once(response).await;
            let supervisor = Supervisor { port, authority: &authority, password: &old };
            let refused = supervisor.rotate(&new).await.err().map(|error| error.to_string());
            assert_eq!(refused.as_deref(), expected);
            let request = served.await.unwrap();
            assert!(request.starts_with("PUT /v1-k3s/token HTTP/1.1\r\n"), "{request}");
            assert!(request.contains("authorization: Basic c2VydmVyOm9sZA==\r\n"), "{request}");
            assert!(request.ends_with("{\"newToken\":\"new\"}"));
        }
        let (port, _, _served) = serves_once("").await;
        let other = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let authority = other.cert.pem().into_bytes();
        let supervisor = Supervisor { port, authority: &authority, password: &old };
        assert!(supervisor.rotate(&new).await.is_err(), "another authority than K3s'");
    }
}
