//! TLS connections to the operator's servers, verified against the host's CAs or configured ones.
//!
//! A NAS often has a single self-signed certificate with `CA:TRUE`. curl and K3s accept a server
//! whose certificate is itself trusted, but rustls does not, and `ureq` accepts no custom verifier.
//! This module therefore adds a connector with our own verifier to ureq's chain.

use std::io::{Read as _, Write as _};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, Error, RootCertStore,
    SignatureScheme, StreamOwned,
};
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, Either, LazyBuffers, NextTimeout, Transport,
    TransportAdapter,
};

use super::proxy;

/// Returns a connector that works like ureq's default one but trusts `authorities`.
pub(super) fn connector(
    authorities: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
) -> Result<impl Connector + use<>, Error> {
    let verifier = Verifier::new(authorities, Arc::clone(&provider));
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    Ok(proxy::connector().chain(Handshake(Arc::new(config))))
}

#[derive(Debug)]
struct Verifier {
    trusted: Vec<CertificateDer<'static>>,
    /// The standard verifier, or `None` if there are no CAs. Plain HTTP still works in that case.
    standard: Option<Arc<WebPkiServerVerifier>>,
}

impl Verifier {
    fn new(trusted: Vec<CertificateDer<'static>>, provider: Arc<CryptoProvider>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let standard =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build();
        Self { trusted, standard: standard.ok() }
    }

    fn standard(&self) -> Result<&WebPkiServerVerifier, Error> {
        let none = "this host has no CA certificates; install the package ca-certificates";
        self.standard.as_deref().ok_or_else(|| Error::General(none.to_owned()))
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.standard()?.verify_server_cert(leaf, chain, name, ocsp, now) {
            // `Other` means that a CA certificate was presented as a server certificate. The dates
            // are checked before either error.
            Err(Error::InvalidCertificate(
                CertificateError::Other(_) | CertificateError::UnknownIssuer,
            )) if self.trusted.iter().any(|trusted| **trusted == **leaf) => {
                verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard()?.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard()?.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        k3s_server_base::crypto::provider().signature_verification_algorithms.supported_schemes()
    }
}

#[derive(Debug)]
struct Handshake(Arc<ClientConfig>);

impl<Below: Transport> Connector<Below> for Handshake {
    type Out = Either<Below, Encrypted>;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        below: Option<Below>,
    ) -> Result<Option<Self::Out>, ureq::Error> {
        let below = match below {
            Some(below) if details.needs_tls() => below,
            plain => return Ok(plain.map(Either::A)),
        };
        let host = details.uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(host).map_err(|_| ureq::Error::HostNotFound)?;
        let mut socket = TransportAdapter::new(below.boxed(), Arc::clone(&details.current_time));
        socket.set_timeout(details.timeout);
        let mut tls = ClientConnection::new(Arc::clone(&self.0), name)?;
        tls.complete_io(&mut socket)?;

        let input = details.config.input_buffer_size();
        let output = details.config.output_buffer_size();
        let stream = StreamOwned::new(tls, socket);
        let buffers = LazyBuffers::new(input, output);
        Ok(Some(Either::B(Encrypted { stream, buffers })))
    }
}

struct Encrypted {
    stream: StreamOwned<ClientConnection, TransportAdapter>,
    buffers: LazyBuffers,
}

impl std::fmt::Debug for Encrypted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Encrypted")
    }
}

impl Transport for Encrypted {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, bytes: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        self.stream.sock.set_timeout(timeout);
        self.stream.write_all(&self.buffers.output()[..bytes])?;
        Ok(self.stream.flush()?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        self.stream.sock.set_timeout(timeout);
        let bytes = self.stream.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(bytes);
        Ok(0 < bytes)
    }

    fn is_open(&mut self) -> bool {
        self.stream.sock.get_mut().is_open()
    }

    fn is_tls(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};

    use super::*;

    /// Returns a certificate like one from `openssl req -x509`, valid during 2030.
    fn self_signed() -> CertificateDer<'static> {
        let mut params = CertificateParams::new(["nas.lan".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        (params.not_before, params.not_after) =
            (date_time_ymd(2030, 1, 1), date_time_ymd(2031, 1, 1));
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().into()
    }

    #[test]
    fn a_certificate_that_is_itself_trusted_needs_the_right_name_and_date() {
        let (trusted, provider) = (self_signed(), k3s_server_base::crypto::provider());
        let verifier = Verifier::new(vec![trusted.clone()], Arc::new(provider));
        let accepts = |certificate: &CertificateDer<'_>, name: &'static str, year: u64| {
            let midyear = Duration::from_secs(((year - 1970) * 365 + 200) * 86_400);
            let (name, now) = (name.try_into().unwrap(), UnixTime::since_unix_epoch(midyear));
            verifier.verify_server_cert(certificate, &[], &name, &[], now).is_ok()
        };
        assert!(accepts(&trusted, "nas.lan", 2030));
        assert!(!accepts(&trusted, "other.lan", 2030));
        assert!(!accepts(&trusted, "nas.lan", 2029) && !accepts(&trusted, "nas.lan", 2031));
        assert!(!accepts(&self_signed(), "nas.lan", 2030), "another key under the same name");
    }
}
