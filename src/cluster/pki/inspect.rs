//! Reads single certificates and keys, to find those that the card has lost.

use std::path::Path;

use rcgen::KeyPair;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::{CertificateIdentity, issue};
use k3s_server_base::env::Disk;
use k3s_server_base::env::kept_file::{self, Cause, Content};

/// Reads the text of a certificate file.
pub fn certificate(disk: &dyn Disk, path: &Path) -> Content<String> {
    kept_file::read(disk, path, |bytes| {
        // A renewed CA has two certificates, and needs both.
        let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes).collect();
        let all = all.unwrap_or_default();
        if all.is_empty() || !bytes.trim_ascii_end().ends_with(b"-----END CERTIFICATE-----") {
            return Err(not_pem(bytes, "a certificate"));
        }
        for certificate in &all {
            issue::facts(certificate).map_err(Cause::Damaged)?;
        }
        kept_file::text(bytes)
    })
}

/// Reads the text of a key file.
pub fn key(disk: &dyn Disk, path: &Path) -> Content<String> {
    kept_file::read(disk, path, |bytes| {
        let text = kept_file::text(bytes)?;
        KeyPair::from_pem(&text).map_err(|_| not_pem(bytes, "a private key"))?;
        Ok(text)
    })
}

fn not_pem(bytes: &[u8], expected: &str) -> Cause {
    Cause::Damaged(format!("its {} bytes are not {expected} in PEM form", bytes.len()))
}

/// Returns the node that an intact certificate was issued for.
pub fn owner(disk: &dyn Disk, path: &Path) -> Option<CertificateIdentity> {
    let text = certificate(disk, path).hint()?;
    CertificateIdentity::of(&CertificateDer::from_pem_slice(text.as_bytes()).ok()?).ok()
}
