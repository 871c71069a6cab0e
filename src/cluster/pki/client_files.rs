//! Builds TLS client configurations from the same certificate files that any etcd client uses. The
//! files are only read.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use thiserror::Error;

use super::store::ClientPaths;
use super::validity::CertificateClock;
use k3s_server_base::crypto::provider;

/// An error loading a client's certificate or key file.
#[derive(Debug, Error)]
#[error("{path}: {what}")]
pub struct ClientFilesError {
    pub path: PathBuf,
    /// A description of the problem.
    pub what: String,
}

impl ClientFilesError {
    /// Returns whether the file does not exist, as before a server's first start.
    pub fn is_missing(&self) -> bool {
        matches!(self.path.try_exists(), Ok(false))
    }
}

fn error(path: &Path, what: impl ToString) -> ClientFilesError {
    ClientFilesError { path: path.to_owned(), what: what.to_string() }
}

/// Builds a mutual TLS client configuration from files. The server's certificate must be signed by
/// the CA and match the dialled name.
pub fn call_with_files(
    paths: &ClientPaths,
    clock: CertificateClock,
) -> Result<Arc<ClientConfig>, ClientFilesError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(&paths.authority)? {
        roots.add(certificate).map_err(|found| error(&paths.authority, found))?;
    }
    let chain = certificates(&paths.certificate)?;
    let key = PrivateKeyDer::from_pem_file(&paths.key).map_err(|found| error(&paths.key, found))?;
    let mut config = ClientConfig::builder_with_details(Arc::new(provider()), Arc::new(clock))
        .with_safe_default_protocol_versions()
        .map_err(|found| error(&paths.authority, found))?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .map_err(|found| error(&paths.certificate, found))?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// Builds a client configuration that trusts the PEM-encoded `authority` and has no client
/// certificate. K3s servers authenticate their callers by password instead.
pub fn call_with_authority(
    authority: &[u8],
    clock: CertificateClock,
) -> Result<Arc<ClientConfig>, rustls::Error> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(authority) {
        let certificate = certificate.map_err(|error| {
            rustls::Error::General(format!("cannot parse the CA certificate: {error}"))
        })?;
        roots.add(certificate)?;
    }
    let config = ClientConfig::builder_with_details(Arc::new(provider()), Arc::new(clock))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ClientFilesError> {
    let all: Result<Vec<_>, _> =
        CertificateDer::pem_file_iter(path).map_err(|found| error(path, found))?.collect();
    let all = all.map_err(|found| error(path, found))?;
    if all.is_empty() {
        return Err(error(path, "the file contains no certificate in PEM format"));
    }
    Ok(all)
}
