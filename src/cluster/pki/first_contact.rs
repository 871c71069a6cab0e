//! TLS for a node that trusts no CA yet, and verifies the server after the handshake.
//!
//! A joining node has a token, but not the cluster's CA. It accepts any certificate chain and only
//! checks that the server holds the leaf's key. It then compares the server's CA with the hash in
//! its token and verifies the chain ([`introduced`]). Nothing secret may be sent before that.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use super::identity::{authority_uri, uris};
use super::tls::{ALPN_JOIN, refused, roots, signatures_by_algorithms};
use super::validity::{CertificateClock, unix};
use super::{CertificateIdentity, CertificateRole, WrongIdentity};
use k3s_server_base::crypto::provider;

/// Returns the TLS configuration of a joining node, which accepts any certificate whose key the
/// server holds.
pub fn unverified_client_config() -> Result<Arc<ClientConfig>, Error> {
    let provider = Arc::new(provider());
    let algorithms = provider.signature_verification_algorithms;
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(KeyOnlyVerifier { algorithms }))
        .with_no_client_auth();
    config.alpn_protocols = vec![ALPN_JOIN.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Verifies that `authority_pem` is a cluster's CA and has signed the first certificate of `chain`,
/// and returns the identity in that certificate.
///
/// This does not check that the CA is the intended one. Compare its hash with the token first.
pub fn introduced(
    chain: &[CertificateDer<'_>],
    authority_pem: &[u8],
    clock: &CertificateClock,
) -> Result<CertificateIdentity, Error> {
    let leaf = chain.first().ok_or(Error::NoCertificatesPresented)?;
    let authority = CertificateDer::from_pem_slice(authority_pem)
        .map_err(|_| Error::InvalidCertificate(CertificateError::BadEncoding))?;
    verify_server_cert_signed_by_trust_anchor(
        &ParsedCertificate::try_from(leaf)?,
        &*roots(&authority)?,
        &[],
        unix(clock.now()),
        provider().signature_verification_algorithms.all,
    )?;
    let found = CertificateIdentity::of(leaf).map_err(refused)?;
    let expected = authority_uri(found.cluster);
    if uris(&authority).map_err(refused)? != [expected.as_str()] {
        return Err(refused(WrongIdentity::Unnamed(format!(
            "the CA certificate does not contain {expected}"
        ))));
    }
    found.expect(found.cluster, CertificateRole::Peer, None).map_err(refused)
}

/// A verifier that only checks that the server holds the key of its certificate.
#[derive(Debug)]
struct KeyOnlyVerifier {
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for KeyOnlyVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        ParsedCertificate::try_from(end_entity)?;
        Ok(ServerCertVerified::assertion())
    }

    signatures_by_algorithms!();
}
