//! The first TLS connection of a node that trusts no CA yet: the other end is checked afterwards.
//!
//! A node that joins has a token, not the cluster's CA. It takes whatever certificates the other
//! end shows, makes sure only that the other end has the key of the first one, and then compares
//! the CA in the chain with the hash in its token ([`introduced`]). Until that, nothing secret may
//! be said.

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
use super::tls::{ALPN_JOIN, provider, refused, roots, signatures_by_algorithms};
use super::validity::{CertificateClock, unix};
use super::{CertificateIdentity, CertificateRole, WrongIdentity};

/// How to call port 2380 with nothing but a token: any certificate will do, if the other end has
/// its key.
pub fn call_stranger() -> Result<Arc<ClientConfig>, Error> {
    let provider = Arc::new(provider());
    let algorithms = provider.signature_verification_algorithms;
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(KeyOnly { algorithms }))
        .with_no_client_auth();
    config.alpn_protocols = vec![ALPN_JOIN.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// The other end's identity, if `authority_pem` is a cluster's CA and has signed the first
/// certificate of `chain`.
///
/// Says nothing about whether that CA is the one that was meant: compare its hash with the token
/// first.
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
        return Err(refused(WrongIdentity::Unnamed(format!("its CA is not {expected}"))));
    }
    found.expect(found.cluster, CertificateRole::Peer, None).map_err(refused)
}

/// Checks that the other end has the key of its certificate, and nothing else.
#[derive(Debug)]
struct KeyOnly {
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for KeyOnly {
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
