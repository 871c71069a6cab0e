//! Builds all of this program's HTTP clients: one kind for the operator's servers and the internet,
//! and one for the local K3s.

mod known_hosts;
mod proxy;
mod resolver;
mod tls;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use ureq::Agent;
use ureq::config::ConfigBuilder;
use ureq::tls::TlsConfig;
use ureq::typestate::AgentScope;
use ureq::unversioned::resolver::Resolver;
use ureq::unversioned::transport::{Connector as _, RustlsConnector};

pub use known_hosts::{HostAddresses, KnownHosts};

/// The server certificates that a client accepts.
#[derive(Clone, Debug)]
pub enum TrustedCertificates {
    /// Certificates issued by the CAs that the host currently trusts.
    Board,
    /// Certificates issued by these CAs.
    Only(Vec<CertificateDer<'static>>),
    /// Any certificate, without verification.
    Any,
}

/// Returns the client settings for `url`, including the proxy that the environment specifies for
/// it.
pub fn settings(url: &str) -> ConfigBuilder<AgentScope> {
    let name = concat!("k3s-server/", env!("CARGO_PKG_VERSION"));
    Agent::config_builder().user_agent(name).proxy(proxy::of_environment(url))
}

/// Builds a blocking client.
pub fn client(settings: ConfigBuilder<AgentScope>, trust: TrustedCertificates) -> Agent {
    client_with_resolver(settings, trust, resolver::HostResolver)
}

/// Builds a blocking client that looks up host names with `resolver`.
pub fn client_with_resolver(
    settings: ConfigBuilder<AgentScope>,
    trust: TrustedCertificates,
    resolver: impl Resolver,
) -> Agent {
    let provider = Arc::new(k3s_server_base::crypto::provider());
    let authorities = match trust {
        TrustedCertificates::Board => rustls_native_certs::load_native_certs().certs,
        TrustedCertificates::Only(authorities) => authorities,
        TrustedCertificates::Any => {
            let tls = TlsConfig::builder().unversioned_rustls_crypto_provider(provider);
            let settings = settings.tls_config(tls.disable_verification(true).build());
            let connector = proxy::connector().chain(RustlsConnector::default());
            return Agent::with_parts(settings.build(), connector, resolver);
        }
    };
    match tls::connector(authorities, provider) {
        Ok(connector) => Agent::with_parts(settings.build(), connector, resolver),
        Err(error) => unreachable!("ring supports the default TLS versions: {error}"),
    }
}

/// Opens an HTTP/1.1 connection to K3s over TLS. It closes when the returned sender is dropped.
pub async fn to_k3s(
    address: SocketAddr,
    tls: Arc<ClientConfig>,
) -> io::Result<SendRequest<String>> {
    let stream = TcpStream::connect(address).await?;
    let stream = TlsConnector::from(tls).connect(ServerName::from(address.ip()), stream).await?;
    let (sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    tokio::spawn(connection);
    Ok(sender)
}
