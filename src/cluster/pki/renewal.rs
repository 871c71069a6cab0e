//! Extends the validity of a self-signed CA certificate. This module does no I/O.
//!
//! The new certificate has the key, the subject and the extensions of the old one. Whatever either
//! of them has signed therefore verifies against both, and servers need not renew together.
//!
//! # Format
//!
//! A renewed `ca.crt` has two certificates in PEM form: the current one, followed by the exact
//! bytes of the file as it was at the cluster's bootstrap. Tokens pin the hash of those bytes, and
//! they remain the cluster's identity in joins and backups ([`original`]).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::der_parser::asn1_rs::Any;
use x509_parser::oid_registry::OID_SIG_ECDSA_WITH_SHA256;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::issue::{Serial, date};
use super::validity::{AUTHORITY_LIFE, NOT_BEFORE};
use k3s_server_base::env::Entropy;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----\n";
const END: &str = "-----END CERTIFICATE-----\n";

/// The DER tags that are written here.
const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
const SEQUENCE: u8 = 0x30;

/// The length of an uncompressed P-256 public key.
const PUBLIC_KEY_BYTES: usize = 65;

/// Returns the contents that a CA's file had before its first renewal.
///
/// The file may come from an unverified server. A leading certificate is skipped only if it has the
/// key of the original, so the file cannot make a client trust any other key.
pub fn original(file: &[u8]) -> &[u8] {
    let after_renewal = || {
        let text = std::str::from_utf8(file).ok()?;
        let (first, rest) = text.strip_prefix(BEGIN)?.split_once(END)?;
        let first = BASE64.decode(first.replace('\n', "")).ok()?;
        let second = CertificateDer::from_pem_slice(rest.as_bytes()).ok()?;

        let new = parse(&first)?;
        let old = parse(&second)?;
        let is_renewal = new.public_key().raw == old.public_key().raw
            && new.subject().as_raw() == old.subject().as_raw()
            && old.validity().not_after < new.validity().not_after;
        is_renewal.then_some(rest.as_bytes())
    };
    after_renewal().unwrap_or(file)
}

/// Returns whether [`renewed`] supports this file: a CA that has signed itself with ECDSA P-256, as
/// those of K3s and k3s-server have. A CA below the operator's own root is not supported.
pub fn is_renewable(file: &[u8]) -> bool {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(original(file)).collect();
    let [Ok(certificate)] = certificates.as_slice() else { return false };
    parse(certificate).is_some_and(|it| {
        it.is_ca()
            && it.subject().as_raw() == it.issuer().as_raw()
            && it.signature_algorithm.algorithm == OID_SIG_ECDSA_WITH_SHA256
            && it.public_key().subject_public_key.data.len() == PUBLIC_KEY_BYTES
    })
}

/// Returns a certificate in PEM form that equals the CA in `file`, but is valid for ten years from
/// `now`. The error describes what is wrong with the files.
pub fn renewed(
    file: &[u8],
    key_file: &[u8],
    entropy: &dyn Entropy,
    now: i64,
) -> Result<String, &'static str> {
    const UNSUPPORTED: &str = "the certificate is not a self-signed CA with an ECDSA P-256 key";
    if !is_renewable(file) {
        return Err(UNSUPPORTED);
    }

    let der = CertificateDer::from_pem_slice(file).map_err(|_| UNSUPPORTED)?;
    let old = parse(&der).ok_or(UNSUPPORTED)?;
    let key = signing_key(key_file, &old.public_key().subject_public_key.data)
        .ok_or("the private key does not belong to the certificate")?;
    let fields = elements(old.tbs_certificate.as_ref()).ok_or(UNSUPPORTED)?;
    // RFC 5280, section 4.1. The rest is the subject, its public key and the extensions.
    let [version, _serial, algorithm, issuer, _validity, rest @ ..] = fields.as_slice() else {
        return Err(UNSUPPORTED);
    };

    let serial = encode(INTEGER, Serial::random(entropy).number().as_ref());
    let validity = [time(NOT_BEFORE), time(now.saturating_add(AUTHORITY_LIFE))].concat();
    let validity = encode(SEQUENCE, &validity);
    let signed = [version, &serial[..], algorithm, issuer, &validity, &rest.concat()].concat();
    let signed = encode(SEQUENCE, &signed);

    let signature = key.sign(&SystemRandom::new(), &signed).map_err(|_| "signing has failed")?;
    // A bit string begins with the number of its unused bits.
    let signature = encode(BIT_STRING, &[&[0], signature.as_ref()].concat());

    let text = BASE64.encode(encode(SEQUENCE, &[&signed[..], algorithm, &signature].concat()));
    let lines = text.as_bytes().chunks(64).map(|line| String::from_utf8_lossy(line) + "\n");
    Ok(format!("{BEGIN}{}{END}", lines.collect::<String>()))
}

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate)
}

/// Loads the private key that belongs to `public`. k3s-server writes PKCS #8, and K3s writes SEC 1.
fn signing_key(file: &[u8], public: &[u8]) -> Option<EcdsaKeyPair> {
    let algorithm = &ECDSA_P256_SHA256_ASN1_SIGNING;
    let random = SystemRandom::new();
    let key = PrivateKeyDer::from_pem_slice(file).ok()?;
    let key = if matches!(key, PrivateKeyDer::Sec1(_)) {
        // RFC 5915, section 3: the private key follows the version.
        let (_, private) = Any::from_der(elements(key.secret_der())?.get(1)?).ok()?;
        EcdsaKeyPair::from_private_key_and_public_key(algorithm, private.data, public, &random)
    } else {
        EcdsaKeyPair::from_pkcs8(algorithm, key.secret_der(), &random)
    };
    key.ok().filter(|key| key.public_key().as_ref() == public)
}

/// Splits a DER sequence into its encoded elements.
fn elements(sequence: &[u8]) -> Option<Vec<&[u8]>> {
    let mut rest = Any::from_der(sequence).ok()?.1.data;
    let mut encoded = Vec::new();
    while !rest.is_empty() {
        let (after, _) = Any::from_der(rest).ok()?;
        encoded.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    Some(encoded)
}

/// Encodes one DER element.
fn encode(tag: u8, content: &[u8]) -> Vec<u8> {
    let bytes = content.len().to_be_bytes();
    let length: Vec<u8> = bytes.into_iter().skip_while(|byte| *byte == 0).collect();
    match length.as_slice() {
        [] => vec![tag, 0],
        [short @ ..0x80] => [&[tag, *short], content].concat(),
        long => [&[tag, 0x80 | long.len().to_le_bytes()[0]], long, content].concat(),
    }
}

/// Encodes Unix time. RFC 5280 requires years with two digits until 2049, and with four afterwards.
fn time(seconds: i64) -> Vec<u8> {
    let at = date(seconds);
    let parts = [u8::from(at.month()), at.day(), at.hour(), at.minute(), at.second()];
    let rest = parts.map(|part| format!("{part:02}")).concat();
    match at.year() {
        year @ ..2050 => encode(UTC_TIME, format!("{:02}{rest}Z", year % 100).as_bytes()),
        year => encode(GENERALIZED_TIME, format!("{year}{rest}Z").as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::issue::{authority, facts, new_key};
    use super::super::validity::RELEASED;
    use super::*;
    use k3s_server_base::env::host;
    use k3s_server_base::types::ClusterId;

    fn new_authority(now: i64) -> (String, String) {
        let key = new_key().unwrap();
        (authority(&key, ClusterId::new(1), Serial([1; 16]), now).unwrap(), key.serialize_pem())
    }

    fn renew(file: &str, key: &str, now: i64) -> Result<String, &'static str> {
        renewed(file.as_bytes(), key.as_bytes(), &*host::env().entropy, now)
    }

    #[test]
    fn renewed_certificate_is_signed_and_ends_ten_years_later_also_after_2049() {
        let (old, key) = new_authority(RELEASED);
        for now in [RELEASED + AUTHORITY_LIFE, RELEASED + 3 * AUTHORITY_LIFE] {
            let der = CertificateDer::from_pem_slice(renew(&old, &key, now).unwrap().as_bytes());
            let der = der.unwrap();
            assert_eq!(facts(&der).unwrap().not_after, now + AUTHORITY_LIFE);
            let new = parse(&der).unwrap();
            let algorithm = &ring::signature::ECDSA_P256_SHA256_ASN1;
            ring::signature::UnparsedPublicKey::new(
                algorithm,
                &new.public_key().subject_public_key,
            )
            .verify(new.tbs_certificate.as_ref(), new.signature_value.as_ref())
            .unwrap();
        }
        assert!(renew(&old, &new_authority(RELEASED).1, RELEASED).is_err(), "another key");
    }

    #[test]
    fn only_a_certificate_with_the_same_key_may_precede_the_original() {
        let (old, key) = new_authority(RELEASED);
        let new = renew(&old, &key, RELEASED + 1).unwrap();
        let (other, _) = new_authority(RELEASED + 1);
        assert_eq!(original(format!("{new}{old}").as_bytes()), old.as_bytes());
        for file in [old.clone(), format!("{other}{old}"), format!("{other}{new}{old}")] {
            assert_eq!(original(file.as_bytes()), file.as_bytes());
        }
        assert_ne!(original(format!("{new}{other}{old}").as_bytes()), old.as_bytes());
        assert!(!is_renewable(format!("{other}{old}").as_bytes()));
    }
}
