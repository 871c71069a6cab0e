//! A client for the etcd API on port 2379. Connects to the first reachable endpoint, with or
//! without TLS.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio_rustls::TlsConnector;
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint};

use crate::pki::{CertificateClock, ClientFilesError, ClientPaths, call_with_files};
use k3s_server_base::env::{BoxFuture, host};
use k3s_server_base::layout::TLS;
use k3s_server_base::limits::{HOST_TIMEOUT, PEER_TIMEOUT};
use k3s_server_base::mdns;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::{FlagsReply, FlagsRequest};
use k3s_server_base::run_dir;
use k3s_server_base::systemd::StartupPhase;
use k3s_server_base::systemd::phase::PhaseReport;
use k3s_server_settings::config::Config;

/// The timeout of one request. It exceeds the server's own limit of 15 s, because the server's
/// error explains the cause better.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The prefix of the error with which a server rejects a removed member's certificate. The reason
/// for the removal follows. Other releases match this text, so it must not change.
pub const REMOVED: &str = "certificate refused, its server is no member any more: ";

/// The endpoints to connect to, and the TLS files to authenticate with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientTarget {
    /// URLs of port 2379, tried in order.
    pub endpoints: Vec<String>,
    /// The paths of the CA certificate, the client certificate and its key.
    pub files: ClientPaths,
}

/// An error connecting to the etcd API.
#[derive(Debug, Error)]
pub enum ConnectionError {
    /// An endpoint is not a valid server URL.
    #[error("{0} is not a valid endpoint: expected https://HOST:PORT")]
    Endpoint(String),
    /// A certificate or key cannot be used.
    #[error(transparent)]
    Files(#[from] ClientFilesError),
    /// No endpoint was reachable. Holds each endpoint with its error.
    #[error("cannot connect to any server:{}", lines(.0))]
    Unreachable(Vec<(String, String)>),
}

fn lines(tried: &[(String, String)]) -> String {
    tried.iter().map(|(endpoint, error)| format!("\n  {endpoint}: {error}")).collect()
}

impl ConnectionError {
    /// Returns the fix to suggest to the operator.
    pub fn fix(&self) -> String {
        match self {
            Self::Endpoint(_) => "correct --endpoint".to_owned(),
            Self::Files(error) if error.is_missing() => {
                "start k3s-server, which creates these files on its first start, or correct \
                 --cacert, --cert and --key"
                    .to_owned()
            }
            Self::Files(error) => format!(
                "run this command as a user that can read {}, or specify other files with \
                 --cacert, --cert and --key",
                error.path.display()
            ),
            Self::Unreachable(_) => match PhaseReport::read(Path::new(run_dir::DAEMON)) {
                // The daemon's startup phase explains why it does not serve clients yet.
                Some(report) if report.is_alive() && report.phase != StartupPhase::Ready => {
                    format!("this host's server is {}: {}", report.phase.word(), report.detail)
                }
                Some(_) | None => {
                    "check `systemctl status k3s-server`, or pass the address of a running \
                     server with --endpoint"
                        .to_owned()
                }
            },
        }
    }
}

impl ClientTarget {
    /// Returns the target for this host's server, as given by its configuration.
    pub fn of(config: &Config) -> Self {
        let scheme = if config.insecure_http { "http" } else { "https" };
        let reachable = |address: SocketAddr| match address.ip() {
            ip if ip.is_unspecified() && ip.is_ipv4() => {
                SocketAddr::from(([127, 0, 0, 1], address.port()))
            }
            ip if ip.is_unspecified() => {
                SocketAddr::from((std::net::Ipv6Addr::LOCALHOST, address.port()))
            }
            _ => address,
        };
        let addresses = config.client_listen.addresses(&config.node_ips);
        let endpoints = addresses.into_iter().map(|at| format!("{scheme}://{}", reachable(at)));
        let tls = config.db_dir.join(TLS);
        let files = ClientPaths {
            authority: tls.join("ca.crt"),
            certificate: tls.join("client.crt"),
            key: tls.join("client.key"),
        };
        Self { endpoints: endpoints.collect(), files }
    }

    /// Returns a target with the same TLS files and different endpoints.
    pub fn to(&self, endpoints: &[String]) -> Self {
        Self { endpoints: endpoints.to_vec(), files: self.files.clone() }
    }

    /// Connects to the first reachable endpoint.
    pub async fn open(&self) -> Result<Channel, ConnectionError> {
        self.open_for(CALL_TIMEOUT).await
    }

    /// Connects to the first reachable endpoint, with a custom timeout for each request.
    ///
    /// The future is boxed, because every package that awaits an `async fn` compiles it again, and
    /// this one contains the whole HTTP/2 client.
    #[inline(never)]
    pub fn open_for(&self, timeout: Duration) -> BoxFuture<'_, Result<Channel, ConnectionError>> {
        Box::pin(self.open_first(timeout))
    }

    async fn open_first(&self, timeout: Duration) -> Result<Channel, ConnectionError> {
        let mut tried = Vec::new();
        for endpoint in &self.endpoints {
            let connector = self.connector(endpoint)?;
            match open(connector, timeout).await {
                Ok(channel) => return Ok(channel),
                Err(error) => tried.push((endpoint.clone(), error)),
            }
        }
        Err(ConnectionError::Unreachable(tried))
    }

    /// Reads the cluster's critical flags from the first of `servers` that can confirm them with a
    /// quorum. `servers` is used instead of this target's endpoints.
    pub async fn fetch_cluster_flags(&self, servers: &[String]) -> Option<FlagsReply> {
        let query = async {
            for server in servers {
                let Ok(channel) = self.to(std::slice::from_ref(server)).open().await else {
                    continue;
                };
                let request = FlagsRequest { local: false };
                if let Ok(reply) = AdminClient::new(channel).flags(request).await {
                    return Some(reply.into_inner());
                }
            }
            None
        };
        tokio::time::timeout(PEER_TIMEOUT, query).await.ok().flatten()
    }

    /// Returns the reason for this server's removal from the cluster, if it was removed. The first
    /// reachable one of `servers` reveals this by rejecting the client certificate.
    pub async fn fetch_removal_reason(&self, servers: &[String]) -> Option<String> {
        let query = async {
            for server in servers {
                let Ok(channel) = self.to(std::slice::from_ref(server)).open().await else {
                    continue;
                };
                let request = FlagsRequest { local: true };
                return match AdminClient::new(channel).flags(request).await {
                    Err(refused) => refused.message().strip_prefix(REMOVED).map(str::to_owned),
                    Ok(_) => None,
                };
            }
            None
        };
        tokio::time::timeout(PEER_TIMEOUT, query).await.ok().flatten()
    }

    fn connector(&self, endpoint: &str) -> Result<Connector, ConnectionError> {
        let wrong = || ConnectionError::Endpoint(endpoint.to_owned());
        let text = if endpoint.contains("://") {
            endpoint.to_owned()
        } else {
            format!("https://{endpoint}")
        };
        let uri: Uri = text.parse().map_err(|_| wrong())?;
        let host = uri.host().ok_or_else(wrong)?.trim_matches(['[', ']']).to_owned();
        let port = uri.port_u16().unwrap_or(2379);
        let tls = match uri.scheme_str() {
            Some("https") => {
                let clock = CertificateClock::new(host::env().clock);
                let name = ServerName::try_from(host.clone()).map_err(|_| wrong())?;
                Some((call_with_files(&self.files, clock)?, name))
            }
            Some("http") => None,
            _ => return Err(wrong()),
        };
        Ok(Connector { host, port, tls })
    }
}

async fn open(connector: Connector, timeout: Duration) -> Result<Channel, String> {
    // The connector holds the real address; this URI only supplies the `:authority` of requests.
    let endpoint = Endpoint::from_static("http://k3s-server")
        .connect_timeout(PEER_TIMEOUT)
        .timeout(timeout)
        .user_agent(concat!("k3s-server/", env!("CARGO_PKG_VERSION")))
        .map_err(|error| error.to_string())?;
    endpoint.connect_with_connector(connector).await.map_err(|error| root_cause(&error))
}

/// Returns the root cause of an error, because tonic's own message is only "transport error".
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Runs a future to completion on a new single-threaded runtime.
pub fn block_on<T>(future: impl Future<Output = T>) -> io::Result<T> {
    Ok(run_on(&new_runtime()?, future))
}

/// Works like [`block_on`], but does not wait for blocking work that the future has left behind. A
/// name lookup cannot be cancelled, and takes seconds if the DNS server is down. The future must
/// write nothing that has to last.
pub fn block_on_read_only<T>(future: impl Future<Output = T>) -> io::Result<T> {
    let runtime = new_runtime()?;
    let output = run_on(&runtime, future);
    runtime.shutdown_background();
    Ok(output)
}

fn new_runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

fn run_on<T>(runtime: &Runtime, future: impl Future<Output = T>) -> T {
    let future = pin!(future);
    let mut output = None;
    run_to_completion(runtime, pin!(async { output = Some(future.await) }));
    output.unwrap_or_else(|| unreachable!("the future has completed"))
}

/// Runs the future of [`run_on`]. This function is not generic, so that tokio's scheduler is
/// compiled once, and not for each caller.
fn run_to_completion(runtime: &Runtime, future: Pin<&mut dyn Future<Output = ()>>) {
    runtime.block_on(future);
}

/// A byte stream to a server, with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

#[derive(Clone)]
struct Connector {
    host: String,
    port: u16,
    tls: Option<(Arc<ClientConfig>, ServerName<'static>)>,
}

impl Connector {
    async fn connect_tcp(&self) -> io::Result<TcpStream> {
        match mdns::socket_address(&self.host, self.port).await {
            Some(address) => TcpStream::connect(address).await,
            None => TcpStream::connect((self.host.as_str(), self.port)).await,
        }
    }

    async fn connect(self) -> io::Result<Box<dyn Stream>> {
        let stream = tokio::time::timeout(HOST_TIMEOUT, self.connect_tcp()).await??;
        stream.set_nodelay(true)?;
        let Some((config, name)) = self.tls else { return Ok(Box::new(stream)) };
        Ok(Box::new(TlsConnector::from(config).connect(name, stream).await?))
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { Ok(TokioIo::new(connector.connect().await?)) })
    }
}
