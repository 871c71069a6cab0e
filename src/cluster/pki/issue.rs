//! Creates certificates and parses their contents. This module does no I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, SerialNumber,
};
use rustls::pki_types::CertificateDer;
use time::OffsetDateTime;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use k3s_server_base::env::Entropy;
use k3s_server_base::types::ClusterId;

use super::identity::authority_uri;
use super::validity::{AUTHORITY_LIFE, CertificateFacts, LEAF_LIFE, NOT_BEFORE};
use super::{CertificateIdentity, CertificateRole, Names};

/// The random bytes of a certificate's serial number.
#[derive(Clone, Copy, Debug)]
pub(super) struct Serial(pub(super) [u8; 16]);

impl Serial {
    pub(super) fn random(entropy: &dyn Entropy) -> Self {
        let mut bytes = [0; 16];
        entropy.fill(&mut bytes);
        Self(bytes)
    }

    /// Returns a serial number that is positive and has its full length in DER, whatever the random
    /// bytes are.
    pub(super) fn number(self) -> SerialNumber {
        let mut bytes = self.0;
        bytes[0] = bytes[0] & 0x3f | 0x40;
        SerialNumber::from_slice(&bytes)
    }
}

/// Generates an ECDSA P-256 key, which every client supports and which signs fast on a Pi.
pub(super) fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// Creates the self-signed CA certificate, in PEM form.
pub(super) fn authority(
    key: &KeyPair,
    cluster: ClusterId,
    serial: Serial,
    now: i64,
) -> Result<String, rcgen::Error> {
    let mut params =
        params(&format!("k3s-server-ca@{cluster}"), serial, now.saturating_add(AUTHORITY_LIFE));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.subject_alt_names = vec![SanType::URI(authority_uri(cluster).try_into()?)];
    Ok(params.self_signed(key)?.pem())
}

/// The CA that signs a node's certificates.
pub(super) struct Signer<'a> {
    /// The CA's certificate.
    pub(super) certificate: &'a CertificateDer<'a>,
    /// The CA's private key.
    pub(super) key: KeyPair,
    /// The CA's expiry in Unix time. No certificate that it signs is valid for longer.
    pub(super) ends: i64,
}

/// Issues a node's certificate for one role, in PEM form.
pub(super) fn leaf(
    signer: Signer<'_>,
    owner: CertificateIdentity,
    names: &Names,
    key: &KeyPair,
    serial: Serial,
    now: i64,
) -> Result<String, rcgen::Error> {
    let common_name = format!("k3s-server-{} {}", owner.role, owner.node);
    let mut params = params(&common_name, serial, now.saturating_add(LEAF_LIFE).min(signer.ends));
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = match owner.role {
        CertificateRole::Server => vec![ExtendedKeyUsagePurpose::ServerAuth],
        CertificateRole::Peer => {
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth]
        }
        CertificateRole::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
    };
    params.subject_alt_names.push(SanType::URI(owner.to_string().try_into()?));
    for host in names.hosts() {
        params.subject_alt_names.push(SanType::DnsName(host.try_into()?));
    }
    params.subject_alt_names.extend(names.addresses().map(SanType::IpAddress));
    let issuer = Issuer::from_ca_cert_der(signer.certificate, signer.key)?;
    Ok(params.signed_by(key, &issuer)?.pem())
}

fn params(common_name: &str, serial: Serial, not_after: i64) -> CertificateParams {
    let mut params = CertificateParams::default();
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, common_name);
    params.distinguished_name = subject;
    params.serial_number = Some(serial.number());
    params.not_before = date(NOT_BEFORE);
    params.not_after = date(not_after);
    params
}

/// Converts Unix time to a date, capped at the last date that X.509 can represent.
pub(super) fn date(seconds: i64) -> OffsetDateTime {
    let last = rcgen::date_time_ymd(9999, 12, 31);
    OffsetDateTime::from_unix_timestamp(seconds).map_or(last, |date| date.min(last))
}

/// Extracts the expiry and the names, which decide about renewal. The error describes what is wrong
/// with the certificate.
pub(super) fn facts(certificate: &CertificateDer<'_>) -> Result<CertificateFacts, String> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|error| error.to_string())?;
    let extension = parsed.subject_alternative_name().map_err(|error| error.to_string())?;

    let mut hosts = BTreeSet::new();
    let mut addresses = BTreeSet::new();
    for name in extension.iter().flat_map(|extension| &extension.value.general_names) {
        if let GeneralName::DNSName(host) = name {
            hosts.insert((*host).to_owned());
        } else if let GeneralName::IPAddress(bytes) = name {
            addresses.insert(
                address(bytes).ok_or("the certificate contains an IP address of invalid length")?,
            );
        }
    }
    let not_after = parsed.validity().not_after.timestamp();
    Ok(CertificateFacts { not_after, names: Names::of(hosts, addresses) })
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
        return Some(v4.into());
    }
    <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from)
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::pem::PemObject;

    use super::super::validity::RELEASED;
    use super::*;
    use k3s_server_base::types::NodeId;

    fn der(pem: &str) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
    }

    #[test]
    fn issued_certificate_has_the_requested_contents() {
        let cluster = ClusterId::new(0xc1);
        let key = new_key().unwrap();
        let ca = der(&authority(&key, cluster, Serial([0xff; 16]), RELEASED).unwrap());
        assert_eq!(facts(&ca).unwrap().not_after, RELEASED + AUTHORITY_LIFE);

        let owner =
            CertificateIdentity { cluster, role: CertificateRole::Server, node: NodeId::new(0xab) };
        let mut names = Names::loopback();
        names.add("pi-1.lan").unwrap();
        names.add("192.168.1.10").unwrap();
        let signer = Signer { certificate: &ca, key, ends: RELEASED + 100 };
        let leaf_key = new_key().unwrap();
        let leaf = leaf(signer, owner, &names, &leaf_key, Serial([0; 16]), RELEASED).unwrap();
        let leaf = der(&leaf);
        let read = facts(&leaf).unwrap();
        assert_eq!(read.names, names);
        assert_eq!(read.not_after, RELEASED + 100, "must not outlive its CA");
        assert_eq!(CertificateIdentity::of(&leaf).unwrap(), owner);
    }

    #[test]
    fn far_dates_do_not_overflow() {
        assert_eq!(date(i64::MAX), rcgen::date_time_ymd(9999, 12, 31));
    }
}
