//! Builds the rustls configurations for accepting and opening connections.
//!
//! rustls' own verifiers (webpki) check the chain, validity period and purpose. The verifiers here
//! then check the identity URI. Only one standard check is deliberately omitted: peers are
//! recognised by that URI instead of by their address.

use std::sync::{Arc, PoisonError, RwLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    ResolvesClientCert, Resumption, WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor,
};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{
    ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert,
    VerifierBuilderError, WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, OtherError,
    RootCertStore, ServerConfig, SignatureScheme, SupportedProtocolVersion,
};

use k3s_server_base::crypto::{has_aes_instructions, provider, server_provider};
use k3s_server_base::types::{ClusterId, NodeId};

use super::CertificateOwner;
use super::validity::{CertificateClock, NOT_BEFORE, unix};
use super::{CertificateIdentity, CertificateRole, WrongIdentity};

/// The ALPN name of HTTP/2, which gRPC uses.
const ALPN_H2: &[u8] = b"h2";

/// The ALPN name of HTTP/1.1, for clients that only read `/health` or the metrics.
const ALPN_HTTP1: &[u8] = b"http/1.1";

/// The ALPN name of the join protocol on port 2380. It runs over HTTP/2 and needs no client
/// certificate.
pub const ALPN_JOIN: &[u8] = b"k3s-join";

/// The ALPN name of a connection without HTTP/2 on port 2380; see `peers::raw_stream`.
pub const ALPN_RAW_STREAM: &[u8] = b"k3s-duct";

/// The TLS versions for clients. Debian's etcdctl and older tools may lack TLS 1.3.
static CLIENT_VERSIONS: &[&SupportedProtocolVersion] = &[&TLS13, &TLS12];
/// The TLS versions between nodes, which all support TLS 1.3.
static PEER_VERSIONS: &[&SupportedProtocolVersion] = &[&TLS13];

/// A TLS endpoint of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// Port 2379, the etcd API. It accepts TLS 1.2 and 1.3, and requires a client certificate.
    Clients,
    /// Port 2380, for other members. It accepts only TLS 1.3, and requires a peer certificate.
    Peers,
    /// Port 2380, for joining nodes. It accepts only TLS 1.3, and requires no certificate.
    Join,
}

impl Port {
    /// Returns the certificate role that callers need, or `None` if they need no certificate.
    pub const fn caller(self) -> Option<CertificateRole> {
        match self {
            Self::Clients => Some(CertificateRole::Client),
            Self::Peers => Some(CertificateRole::Peer),
            Self::Join => None,
        }
    }

    fn versions(self) -> &'static [&'static SupportedProtocolVersion] {
        match self {
            Self::Clients => CLIENT_VERSIONS,
            Self::Peers | Self::Join => PEER_VERSIONS,
        }
    }

    /// Returns the ALPN protocols in order of preference.
    fn protocols(self) -> &'static [&'static [u8]] {
        match self {
            Self::Clients => &[ALPN_H2, ALPN_HTTP1],
            Self::Peers => &[ALPN_H2, ALPN_RAW_STREAM],
            Self::Join => &[ALPN_JOIN],
        }
    }
}

/// A certificate that can be replaced while connections use it.
#[derive(Debug)]
pub(super) struct LiveCertificate(RwLock<Arc<CertifiedKey>>);

impl LiveCertificate {
    pub(super) fn new(certified: Arc<CertifiedKey>) -> Self {
        Self(RwLock::new(certified))
    }

    pub(super) fn replace(&self, certified: Arc<CertifiedKey>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = certified;
    }

    fn current(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }
}

impl ResolvesServerCert for LiveCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

/// A certificate resolver that appends the CA certificate, which a joining node compares with the
/// hash in its token.
#[derive(Debug)]
struct ResolverWithAuthority {
    live: Arc<LiveCertificate>,
    authority: CertificateDer<'static>,
}

impl ResolvesServerCert for ResolverWithAuthority {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut certified = CertifiedKey::clone(&self.live.current());
        certified.cert.push(self.authority.clone());
        Some(Arc::new(certified))
    }
}

impl ResolvesClientCert for LiveCertificate {
    fn resolve(
        &self,
        _authorities: &[&[u8]],
        _schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// The certificates, trust roots and clock from which a node's rustls configurations are built.
#[derive(Debug)]
pub(super) struct Tls {
    provider: Arc<CryptoProvider>,
    roots: Arc<RootCertStore>,
    authority: CertificateDer<'static>,
    clock: Arc<CertificateClock>,
    owner: CertificateOwner,
    server: Arc<LiveCertificate>,
    peer: Arc<LiveCertificate>,
    client: Arc<LiveCertificate>,
}

impl Tls {
    pub(super) fn new(
        authority: &CertificateDer<'static>,
        owner: CertificateOwner,
        clock: CertificateClock,
        server: Arc<LiveCertificate>,
        peer: Arc<LiveCertificate>,
        client: Arc<LiveCertificate>,
    ) -> Result<Self, Error> {
        Ok(Self {
            provider: Arc::new(provider()),
            roots: roots(authority)?,
            authority: authority.clone(),
            clock: Arc::new(clock),
            owner,
            server,
            peer,
            client,
        })
    }

    pub(super) fn accept(&self, port: Port) -> Result<Arc<ServerConfig>, Error> {
        let provider = Arc::new(server_provider());
        let builder = ServerConfig::builder_with_details(provider, self.clock.clone())
            .with_protocol_versions(port.versions())?;
        let builder = match port.caller() {
            Some(role) => {
                let webpki = client_verifier(&self.roots, &self.provider)?;
                let cluster = self.owner.cluster;
                let algorithms = self.algorithms();
                let verifier = CallerVerifier { webpki, algorithms, cluster, role };
                builder.with_client_cert_verifier(Arc::new(verifier))
            }
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(self.certificate(port));
        config.alpn_protocols = port.protocols().iter().map(|name| name.to_vec()).collect();
        config.ignore_client_order = !has_aes_instructions();
        // A resumed session would skip the check of a certificate that has since expired or been
        // rejected. Datastore clients keep their connections open, so resumption gains nothing.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }

    fn algorithms(&self) -> WebPkiSupportedAlgorithms {
        self.provider.signature_verification_algorithms
    }

    fn certificate(&self, port: Port) -> Arc<dyn ResolvesServerCert> {
        match port {
            Port::Clients => self.server.clone(),
            Port::Peers => self.peer.clone(),
            Port::Join => Arc::new(ResolverWithAuthority {
                live: Arc::clone(&self.peer),
                authority: self.authority.clone(),
            }),
        }
    }

    pub(super) fn call_peer(&self, node: NodeId) -> Result<Arc<ClientConfig>, Error> {
        let verifier = CalledPeerVerifier {
            roots: Arc::clone(&self.roots),
            algorithms: self.algorithms(),
            cluster: self.owner.cluster,
            node,
        };
        self.call(Port::Peers, Arc::new(verifier), Arc::clone(&self.peer))
    }

    pub(super) fn call_server(&self) -> Result<Arc<ClientConfig>, Error> {
        let webpki = WebPkiServerVerifier::builder_with_provider(
            Arc::clone(&self.roots),
            Arc::clone(&self.provider),
        )
        .build()
        .map_err(builder_error)?;
        let algorithms = self.algorithms();
        let cluster = self.owner.cluster;
        let verifier = CalledServerVerifier { webpki, algorithms, cluster };
        self.call(Port::Clients, Arc::new(verifier), Arc::clone(&self.client))
    }

    fn call(
        &self,
        port: Port,
        verifier: Arc<dyn ServerCertVerifier>,
        certificate: Arc<LiveCertificate>,
    ) -> Result<Arc<ClientConfig>, Error> {
        let provider = Arc::clone(&self.provider);
        let mut config = ClientConfig::builder_with_details(provider, self.clock.clone())
            .with_protocol_versions(port.versions())?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(certificate);
        config.alpn_protocols = vec![ALPN_H2.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}

pub(super) fn roots(authority: &CertificateDer<'static>) -> Result<Arc<RootCertStore>, Error> {
    let mut roots = RootCertStore::empty();
    roots.add(authority.clone())?;
    Ok(Arc::new(roots))
}

fn builder_error(error: VerifierBuilderError) -> Error {
    Error::General(error.to_string())
}

fn client_verifier(
    roots: &Arc<RootCertStore>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, Error> {
    WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(provider))
        .build()
        .map_err(builder_error)
}

/// Checks that `authority` signed this certificate for this role, ignoring the validity period.
pub(super) fn check_signature(
    authority: &CertificateDer<'static>,
    certificate: &CertificateDer<'_>,
    role: CertificateRole,
) -> Result<(), Error> {
    // Every certificate that this project issues is valid at this moment.
    let moment = unix(NOT_BEFORE + 1);
    let roots = roots(authority)?;
    let provider = Arc::new(provider());
    match role {
        CertificateRole::Server => verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(certificate)?,
            &roots,
            &[],
            moment,
            provider.signature_verification_algorithms.all,
        ),
        CertificateRole::Peer | CertificateRole::Client => client_verifier(&roots, &provider)?
            .verify_client_cert(certificate, &[], moment)
            .map(|_| ()),
    }
}

/// Checks the identity URI of a certificate that webpki has accepted.
fn check_owner(
    certificate: &CertificateDer<'_>,
    cluster: ClusterId,
    role: CertificateRole,
    node: Option<NodeId>,
) -> Result<CertificateIdentity, Error> {
    CertificateIdentity::of(certificate)
        .and_then(|found| found.expect(cluster, role, node))
        .map_err(refused)
}

pub(super) fn refused(wrong: WrongIdentity) -> Error {
    Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(wrong))))
}

/// Implements the signature methods of a rustls verifier by delegating to its `algorithms` field.
macro_rules! signatures_by_algorithms {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, certificate, signed, &self.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signed, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}
pub(super) use signatures_by_algorithms;

/// Verifies a client certificate with webpki, and checks its cluster and role.
#[derive(Debug)]
struct CallerVerifier {
    webpki: Arc<dyn ClientCertVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
    cluster: ClusterId,
    role: CertificateRole,
}

impl ClientCertVerifier for CallerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.webpki.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.webpki.verify_client_cert(end_entity, intermediates, now)?;
        check_owner(end_entity, self.cluster, self.role, None)?;
        Ok(verified)
    }

    signatures_by_algorithms!();
}

/// Verifies a server certificate of port 2379, including the dialled name, and checks its cluster
/// and role.
#[derive(Debug)]
struct CalledServerVerifier {
    webpki: Arc<WebPkiServerVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
    cluster: ClusterId,
}

impl ServerCertVerifier for CalledServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified =
            self.webpki.verify_server_cert(end_entity, intermediates, server_name, ocsp, now)?;
        check_owner(end_entity, self.cluster, CertificateRole::Server, None)?;
        Ok(verified)
    }

    signatures_by_algorithms!();
}

/// Verifies that a peer's certificate is valid and belongs to the expected node. The dialled name
/// is ignored, because addresses change.
#[derive(Debug)]
struct CalledPeerVerifier {
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
    cluster: ClusterId,
    node: NodeId,
}

impl ServerCertVerifier for CalledPeerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(end_entity)?,
            &self.roots,
            intermediates,
            now,
            self.algorithms.all,
        )?;
        check_owner(end_entity, self.cluster, CertificateRole::Peer, Some(self.node))?;
        Ok(ServerCertVerified::assertion())
    }

    signatures_by_algorithms!();
}
