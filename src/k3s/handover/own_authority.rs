//! Recognises a server CA that the operator has placed in K3s' directory before its first start, as
//! K3s' manual describes.
//!
//! K3s keeps such a CA, and the datastore keeps its own, as after an import. K3s' other CAs need no
//! handling, because the handover never writes them.

use std::path::{Path, PathBuf};
use std::{fs, io};

use x509_parser::pem::parse_x509_pem;

use crate::server_file;
use k3s_server_base::env::small_file;

/// The files of K3s' server CA, below its `server` directory.
pub(super) const CERTIFICATE: &str = "tls/server-ca.crt";
pub(super) const KEY: &str = "tls/server-ca.key";

/// The file that marks the CA as the operator's. A K3s that exits before it has stored the CA
/// leaves the same files as the K3s of another cluster.
pub(super) const MARKER: &str = "tls/server-ca.placed";

/// The file in the handover's runtime directory that lists the result of [`unusable`].
const UNUSABLE_FILE: &str = "unusable-authorities";

/// The end of a sentence about a CA that [`unusable`] returns.
pub const UNUSABLE: &str =
    "lacks the key usage keyCertSign, without which K3s 1.36.5 and later may not become ready";

/// The fix for such a CA.
pub const UNUSABLE_FIX: &str = "issue the certificate again with the same key and with that usage, as \
    \"Use your own CA\" in docs/reference/k3s.md shows";

/// Returns whether K3s has created credentials in this directory.
pub fn has_run(data_dir: &Path) -> bool {
    ["cred/passwd", "tls/client-admin.crt"].iter().any(|name| server_file(data_dir, name).exists())
}

/// Returns whether a CA that is not the datastore's comes from the operator.
pub(super) fn is_placed(data_dir: &Path) -> bool {
    !has_run(data_dir) || server_file(data_dir, MARKER).exists()
}

/// Returns the path of the key if only the certificate exists. K3s would replace that certificate.
pub(super) fn missing_key(data_dir: &Path) -> Option<PathBuf> {
    let is_filled = |name| fs::metadata(server_file(data_dir, name)).is_ok_and(|it| it.len() != 0);
    (is_filled(CERTIFICATE) && !is_filled(KEY)).then(|| server_file(data_dir, KEY))
}

/// Returns K3s' CAs that lack the key usage `keyCertSign`, as those of a plain `openssl req` do.
pub fn unusable(data_dir: &Path) -> Vec<PathBuf> {
    let signs_certificates = |path: &Path| {
        let (_, pem) = parse_x509_pem(&fs::read(path).ok()?).ok()?;
        let certificate = pem.parse_x509().ok()?;
        Some(certificate.key_usage().ok()?.is_some_and(|usage| usage.value.key_cert_sign()))
    };
    let names = [CERTIFICATE, "tls/client-ca.crt", "tls/request-header-ca.crt"];
    let paths = names.into_iter().map(|name| server_file(data_dir, name));
    paths.filter(|path| signs_certificates(path) == Some(false)).collect()
}

/// Publishes the unusable CAs for the daemon, which cannot read K3s' files.
pub(super) fn publish(runtime_dir: &Path, data_dir: &Path) -> io::Result<()> {
    let text: String = unusable(data_dir).iter().map(|it| format!("{}\n", it.display())).collect();
    small_file::publish(&runtime_dir.join(UNUSABLE_FILE), text.as_bytes(), 0o644)
}

/// Returns the unusable CAs that the last handover published.
pub fn published(runtime_dir: &Path) -> Vec<String> {
    let text = fs::read_to_string(runtime_dir.join(UNUSABLE_FILE)).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use rcgen::KeyUsagePurpose::{DigitalSignature, KeyCertSign};

    use super::*;

    #[test]
    fn authority_needs_the_usage_to_sign_certificates() {
        let dir = tempfile::tempdir().unwrap();
        let path = server_file(dir.path(), CERTIFICATE);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        for usages in [vec![], vec![DigitalSignature], vec![DigitalSignature, KeyCertSign]] {
            let mut params = rcgen::CertificateParams::default();
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            params.key_usages.clone_from(&usages);
            let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
            fs::write(&path, certificate.pem()).unwrap();
            assert_eq!(unusable(dir.path()).is_empty(), usages.contains(&KeyCertSign));
        }
    }
}
