//! Recognises a server CA that the operator has placed in K3s' directory before its first start, as
//! K3s' manual describes.
//!
//! K3s keeps such a CA, and the datastore keeps its own, as after an import. K3s' other CAs need no
//! handling, because the handover never writes them.

use std::fs;
use std::path::{Path, PathBuf};

use crate::server_file;

/// The files of K3s' server CA, below its `server` directory.
pub(super) const CERTIFICATE: &str = "tls/server-ca.crt";
pub(super) const KEY: &str = "tls/server-ca.key";

/// The file that marks the CA as the operator's. A K3s that exits before it has stored the CA
/// leaves the same files as the K3s of another cluster.
pub(super) const MARKER: &str = "tls/server-ca.placed";

/// Returns whether K3s has created credentials in this directory.
pub(super) fn has_run(data_dir: &Path) -> bool {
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
