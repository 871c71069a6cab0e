//! Opens one connection to a peer, through the TCP, TLS and HTTP/2 handshakes and the greeting.
//!
//! A connection never reconnects by itself. When it closes, its calls fail, and the next connection
//! goes through all checks again.

use std::error::Error as _;
use std::ffi::OsString;
use std::fmt;
use std::future::{Ready, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::Uri;
use hyper_util::rt::TokioIo;
use nix::sys::socket::{setsockopt, sockopt};
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::Service;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Extensions, Request, Status};

use super::call_metadata::CallMetadata;
use super::envelope::{self, ENVELOPE_BYTES_MAX};
use super::tracked::{CloseGuard, Tracked};
use super::traffic::{Connected, Traffic};
use crate::pki::WrongIdentity;
use k3s_server_base::limits::{HOST_TIMEOUT, PEER_TIMEOUT};
use k3s_server_base::proto::node::peers_client::PeersClient;
use k3s_server_base::types::NodeId;
use k3s_server_raft::transport::{CallError, Refused};

/// The idle time before an HTTP/2 ping. Together with [`PING_TIMEOUT`] it does not exceed
/// [`PEER_TIMEOUT`].
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(5);
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// The HTTP/2 flow control window of one stream. The connection's window is larger, so that a few
/// unread streams do not block the others.
pub(super) const STREAM_WINDOW_BYTES: u32 = 1 << 20;
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

/// Opens a TCP connection and completes the TLS handshake. The caller must apply a timeout.
pub(super) async fn tls(
    address: SocketAddr,
    config: Arc<ClientConfig>,
) -> io::Result<TlsStream<TcpStream>> {
    let stream = tcp(address).await?;
    // The name is irrelevant, because the verifiers check the identity in the certificate.
    let name = ServerName::IpAddress(address.ip().into());
    TlsConnector::from(config).connect(name, stream).await
}

/// Opens a TCP connection with the socket options that peer traffic needs.
async fn tcp(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = tokio::time::timeout(HOST_TIMEOUT, TcpStream::connect(address)).await;
    let stream = stream.map_err(|_elapsed| io::Error::from(io::ErrorKind::TimedOut))??;
    stream.set_nodelay(true)?;
    // This detects a peer that has lost power.
    let timeout = u32::try_from(PEER_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
    setsockopt(&stream, sockopt::TcpUserTimeout, &timeout)?;
    retransmit_linearly(&stream)?;
    Ok(stream)
}

/// Makes the kernel retransmit lost segments every 200 ms for a while, instead of backing off
/// exponentially. After a switch restarts, heartbeats then arrive before the followers' election
/// timeout.
fn retransmit_linearly(stream: &TcpStream) -> io::Result<()> {
    // With BBR, which may be the default, the kernel would ignore the option.
    let control = |name| setsockopt(stream, sockopt::TcpCongestion, &OsString::from(name));
    control("cubic").or_else(|_not_allowed| control("reno"))?;
    SockRef::from(stream).set_tcp_thin_linear_timeouts(true)
}

/// Creates an HTTP/2 channel on `stream`. The channel never reconnects.
pub(super) async fn http2<S>(stream: S) -> Result<Channel, tonic::transport::Error>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    // The stream is already connected; the name only appears in headers.
    let endpoint = Endpoint::from_static("http://peer")
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    let stream = Mutex::new(Some(TokioIo::new(stream)));
    endpoint.connect_with_connector(SingleUseConnector(Arc::new(stream))).await
}

/// The error for a call that was made after the connection had closed, and so was never sent.
#[derive(Debug, thiserror::Error)]
#[error("the connection is closed")]
struct ConnectionClosed;

/// Returns whether a failed call certainly never left this process.
pub(super) fn was_not_sent(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<ConnectionClosed>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// Returns the root cause of a failed call as a message.
pub(super) fn reason(status: &Status) -> String {
    let mut deepest: Option<&dyn std::error::Error> = None;
    let mut source = status.source();
    while let Some(error) = source {
        deepest = Some(error);
        source = error.source();
    }
    match deepest {
        Some(error) => error.to_string(),
        None => format!("{:?}: {}", status.code(), status.message()),
    }
}

/// A connector that yields its stream once and fails afterwards.
struct SingleUseConnector<S>(Arc<Mutex<Option<TokioIo<S>>>>);

impl<S> Service<Uri> for SingleUseConnector<S> {
    type Response = TokioIo<S>;
    type Error = ConnectionClosed;
    type Future = Ready<Result<TokioIo<S>, ConnectionClosed>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), ConnectionClosed>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _uri: Uri) -> Self::Future {
        ready(self.0.lock().unwrap_or_else(PoisonError::into_inner).take().ok_or(ConnectionClosed))
    }
}

/// The reason why connecting to one address failed.
#[derive(Debug)]
pub(super) enum DialError {
    /// The connection failed, was interrupted or timed out.
    Failed(String),
    /// A different server responded. Holds its description, and its id if it belongs to the
    /// cluster.
    WrongServer(String, Option<NodeId>),
    /// The expected node responded and rejected this one.
    Refused(Refused),
}

impl fmt::Display for DialError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(text) => f.write_str(text),
            Self::WrongServer(who, _) => write!(f, "a different server responded ({who})"),
            Self::Refused(refused) => refused.fmt(f),
        }
    }
}

impl DialError {
    /// Classifies a connection error, and extracts the other server's identity from a certificate
    /// error.
    fn of(error: &io::Error) -> Self {
        let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        match tls {
            Some(rustls::Error::InvalidCertificate(CertificateError::Other(other))) => {
                match other.0.downcast_ref::<WrongIdentity>() {
                    Some(WrongIdentity::Other { found, .. }) => {
                        Self::WrongServer(found.to_string(), Some(found.node))
                    }
                    Some(WrongIdentity::Unnamed(_)) | None => {
                        Self::WrongServer(other.to_string(), None)
                    }
                }
            }
            Some(rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            )) => Self::WrongServer("not a member of this cluster".to_owned(), None),
            _ => Self::Failed(error.to_string()),
        }
    }
}

/// The metadata that this node sends with every call, and the addresses that it announces in
/// greetings.
#[derive(Clone, Debug)]
pub(super) struct LocalInfo {
    pub(super) call_metadata: CallMetadata,
    pub(super) headers: MetadataMap,
    /// This node's encoded `Member` message.
    pub(super) announcement: Bytes,
}

/// A connection to one node on which the greeting has succeeded.
#[derive(Debug)]
pub(super) struct Link {
    client: PeersClient<Channel>,
    guard: Mutex<Option<CloseGuard>>,
    pub(super) address: SocketAddr,
    /// The negotiated protocol version.
    pub(super) version: u32,
    /// The incarnation of the process at the other end.
    pub(super) incarnation: u64,
    _connected: Connected,
}

impl Link {
    /// Returns whether the connection is closed.
    pub(super) fn has_ended(&self) -> bool {
        let guard = self.guard.lock().unwrap_or_else(PoisonError::into_inner);
        guard.as_ref().is_none_or(CloseGuard::has_ended)
    }

    /// Completes when the connection is closed.
    pub(super) async fn ended(&self) {
        let end =
            self.guard.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map(CloseGuard::end);
        if let Some(end) = end {
            end.wait().await;
        }
    }

    /// Closes the connection and aborts all calls and streams on it.
    pub(super) fn cut(&self) {
        drop(self.guard.lock().unwrap_or_else(PoisonError::into_inner).take());
    }

    pub(super) fn client(&self) -> PeersClient<Channel> {
        self.client.clone()
    }

    /// Repeats the greeting, which announces this node's current addresses. Returns the round-trip
    /// time.
    pub(super) async fn greet(&self, own: &LocalInfo) -> Result<Duration, DialError> {
        greet(&self.client, own).await.map(|greeted| greeted.took)
    }
}

/// The result of a greeting.
struct Greeted {
    took: Duration,
    /// The negotiated protocol version.
    version: u32,
    /// The incarnation of the process at the other end.
    incarnation: u64,
}

/// Exchanges call metadata with the peer, checks its compatibility, and measures the round-trip
/// time.
async fn greet(client: &PeersClient<Channel>, own: &LocalInfo) -> Result<Greeted, DialError> {
    let greeting = envelope::greeting(own.announcement.clone());
    let started = Instant::now();
    let reply = client.clone().call(request(own, greeting)).await;
    let took = started.elapsed();
    let reply = reply.map_err(|status| DialError::Failed(reason(&status)))?;
    let (headers, reply, _) = reply.into_parts();
    match envelope::parse_response(reply) {
        Ok(_) => {}
        Err(CallError::Refused(refused)) => return Err(DialError::Refused(refused)),
        Err(other) => return Err(DialError::Failed(other.to_string())),
    }
    let theirs = CallMetadata::read(&headers).map_err(DialError::Refused)?;
    let version = own.call_metadata.check(&theirs).map_err(DialError::Refused)?;
    Ok(Greeted { took, version, incarnation: theirs.incarnation })
}

/// Builds a request that carries this node's metadata headers.
pub(super) fn request<T>(own: &LocalInfo, message: T) -> Request<T> {
    Request::from_parts(own.headers.clone(), Extensions::new(), message)
}

/// Connects to `address`, verifies the peer's certificate with `config`, and exchanges a greeting.
pub(super) async fn connect(
    address: SocketAddr,
    config: Arc<ClientConfig>,
    own: &LocalInfo,
    traffic: &Arc<Traffic>,
) -> Result<Link, DialError> {
    let connecting = async {
        let stream = tls(address, config).await.map_err(|error| DialError::of(&error))?;
        let (stream, guard) = Tracked::new(stream);
        let channel = http2(stream).await.map_err(|error| DialError::Failed(error.to_string()))?;
        let client = PeersClient::new(channel)
            .max_decoding_message_size(ENVELOPE_BYTES_MAX)
            .max_encoding_message_size(ENVELOPE_BYTES_MAX);
        let Greeted { took, version, incarnation } = greet(&client, own).await?;
        traffic.round_trip(took);
        let guard = Mutex::new(Some(guard));
        let _connected = traffic.connected();
        Ok(Link { client, guard, address, version, incarnation, _connected })
    };
    let late = || Err(DialError::Failed("timed out".to_owned()));
    tokio::time::timeout(PEER_TIMEOUT, connecting).await.unwrap_or_else(|_| late())
}

#[cfg(test)]
mod tests {
    use nix::sys::socket::getsockopt;

    use super::*;

    /// The simulator's `a_leader_that_is_there_keeps_its_place` shows that a short outage costs no
    /// election, provided that lost heartbeats are retransmitted without exponential backoff.
    #[tokio::test]
    async fn peer_connections_retransmit_at_a_fixed_interval() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = tcp(listener.local_addr().unwrap()).await.unwrap();
        assert!(SockRef::from(&stream).tcp_thin_linear_timeouts().unwrap());
        let control = getsockopt(&stream, sockopt::TcpCongestion).unwrap();
        let control = control.to_string_lossy();
        assert!(["cubic", "reno"].contains(&control.trim_end_matches('\0')), "{control}");
    }
}
