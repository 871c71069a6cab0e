//! Gives K3s another token, by the call that `k3s token rotate` makes.
//!
//! That program takes tokens as arguments, which every user of the host could read meanwhile.

use std::io;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use k3s_server_base::env::host;
use k3s_server_cluster::pki::{CertificateClock, call_with_authority};
use k3s_server_settings::config::Secret;

/// K3s encrypts a few files again and writes them once.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Longest answer that is of interest.
const ANSWER_BYTES_MAX: u64 = 16 * 1024;

/// The K3s server of this board.
pub struct Supervisor<'a> {
    /// `https-listen-port`, on loopback.
    pub port: u16,
    /// K3s' CA.
    pub authority: &'a [u8],
    /// The password that K3s has now.
    pub password: &'a Secret,
}

impl Supervisor<'_> {
    /// Replaces the token. K3s has written it to its own file when this returns.
    pub async fn rotate(&self, new: &Secret) -> io::Result<()> {
        let body = serde_json::json!({ "newToken": new.expose() }).to_string();
        let answer = tokio::time::timeout(TIMEOUT, self.put("/v1-k3s/token", &body)).await??;
        if is_success(&answer) {
            return Ok(());
        }
        let told = answer.rsplit("\r\n\r\n").next().unwrap_or_default().trim();
        Err(io::Error::other(format!("K3s does not take the new token: {told}")))
    }

    async fn put(&self, path: &str, body: &str) -> io::Result<String> {
        let clock = CertificateClock::new(host::env().clock);
        let config = call_with_authority(self.authority, clock).map_err(io::Error::other)?;
        let name = ServerName::try_from("127.0.0.1").map_err(io::Error::other)?;
        let stream = TcpStream::connect(("127.0.0.1", self.port)).await?;
        let mut stream = TlsConnector::from(config).connect(name, stream).await?;
        let request = request(path, self.password, body);
        stream.write_all(request.expose().as_bytes()).await?;
        let mut answer = Vec::new();
        let read = (&mut stream).take(ANSWER_BYTES_MAX).read_to_end(&mut answer).await;
        // Go's server may end the connection without a word; what it said before counts.
        if answer.is_empty() {
            read?;
        }
        Ok(String::from_utf8_lossy(&answer).into_owned())
    }
}

fn request(path: &str, password: &Secret, body: &str) -> Secret {
    let credentials = STANDARD.encode(format!("server:{}", password.expose()));
    Secret::new(format!(
        "PUT {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Basic {credentials}\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    ))
}

/// `HTTP/1.1 200 OK`
fn is_success(answer: &str) -> bool {
    answer.split(' ').nth(1).is_some_and(|status| status.starts_with('2'))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// K3s' side of one call: its certificate is for 127.0.0.1, and it closes without a word of
    /// farewell.
    async fn serves_once(answer: &'static str) -> (u16, Vec<u8>, tokio::task::JoinHandle<String>) {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let key = rustls::pki_types::PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
        let provider = std::sync::Arc::new(rustls::crypto::ring::default_provider());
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
            stream.write_all(answer.as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
            String::from_utf8_lossy(&request[..length]).into_owned()
        });
        (port, made.cert.pem().into_bytes(), served)
    }

    #[tokio::test]
    async fn k3s_is_known_by_its_authority_and_its_refusal_is_passed_on() {
        let (old, new) = (Secret::new("old"), Secret::new("new"));
        for (answer, expected) in [
            ("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n", None),
            (
                "HTTP/1.1 500 Internal Server Error\r\n\r\nno such token\n",
                Some("K3s does not take the new token: no such token"),
            ),
        ] {
            let (port, authority, served) = serves_once(answer).await;
            let supervisor = Supervisor { port, authority: &authority, password: &old };
            let refused = supervisor.rotate(&new).await.err().map(|error| error.to_string());
            assert_eq!(refused.as_deref(), expected);
            assert!(served.await.unwrap().ends_with("{\"newToken\":\"new\"}"));
        }
        let (port, _, _served) = serves_once("").await;
        let other = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let authority = other.cert.pem().into_bytes();
        let supervisor = Supervisor { port, authority: &authority, password: &old };
        assert!(supervisor.rotate(&new).await.is_err(), "another authority than K3s'");
    }

    #[test]
    fn request_is_the_one_that_k3s_documents() {
        let request = request("/v1-k3s/token", &Secret::new("old"), "{\"newToken\":\"new\"}");

        assert_eq!(
            request.expose(),
            "PUT /v1-k3s/token HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Basic c2VydmVyOm9sZA==\r\n\
             Content-Type: application/json\r\nContent-Length: 18\r\nConnection: close\r\n\r\n{\"newToken\":\"new\"}"
        );
        assert!(is_success("HTTP/1.1 200 OK\r\n") && !is_success("HTTP/1.1 403 Forbidden\r\n"));
        assert!(!is_success(""));
    }
}
