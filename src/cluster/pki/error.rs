//! Errors concerning keys and certificates, and their fixes.

use std::io;
use std::path::{Path, PathBuf};

use super::WrongIdentity;

/// An error loading or issuing certificates.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file system operation failed.
    #[error("{path} cannot be {doing}: {source}")]
    Io {
        path: PathBuf,
        /// The failed operation as a past participle, such as `read` or `written`.
        doing: &'static str,
        #[source]
        source: io::Error,
    },
    /// A private key is accessible to other users.
    #[error(
        "{path} holds a private key and is accessible to other users: found mode {mode:04o}, \
         expected 0600"
    )]
    PermissionsTooOpen {
        /// The key file.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
    /// A key file does not contain a valid private key.
    #[error("{path} is damaged: {found}, expected a private key in PEM form")]
    KeyDamaged {
        /// The key file.
        path: PathBuf,
        /// A description of the actual content.
        found: String,
    },
    /// A certificate file does not contain a valid certificate.
    #[error("{path} is damaged: {found}, expected a certificate in PEM form")]
    CertificateDamaged {
        /// The certificate file.
        path: PathBuf,
        /// A description of the actual content.
        found: String,
    },
    /// A certificate and its key file have different public keys.
    #[error("the certificate {certificate} does not match the key {key}: their public keys differ")]
    KeyMismatch {
        /// The certificate file.
        certificate: PathBuf,
        /// The key file.
        key: PathBuf,
    },
    /// The certificate was signed by a different CA.
    #[error("{certificate} was not signed by {authority}")]
    WrongAuthority {
        /// The certificate file.
        certificate: PathBuf,
        /// The CA's certificate file.
        authority: PathBuf,
    },
    /// The certificate belongs to another cluster, node or role.
    #[error("{path} was issued for a different cluster, node or role: {wrong}")]
    WrongOwner {
        /// The certificate file.
        path: PathBuf,
        /// The actual and the expected identity.
        #[source]
        wrong: WrongIdentity,
    },
    /// The certificate has expired and cannot be renewed on this node.
    #[error(
        "{path} has expired: it was valid until {not_after}, and the current time is {now} \
         (Unix time)"
    )]
    Expired {
        /// The certificate file.
        path: PathBuf,
        /// The end of the validity period, in Unix time.
        not_after: i64,
        /// The current time, in Unix time.
        now: i64,
    },
    /// Certificates exist, but the certificate of their CA is missing.
    #[error("the CA certificate {path} is missing, but certificates that it signed exist")]
    AuthorityMissing {
        /// The expected path of the CA's certificate.
        path: PathBuf,
    },
    /// A certificate must be issued, but this node does not have the CA's key.
    #[error("the CA key {path} is missing, and {certificate} cannot be issued without it")]
    AuthorityKeyMissing {
        /// The expected path of the CA's key.
        path: PathBuf,
        /// The certificate that is needed.
        certificate: PathBuf,
    },
    /// rcgen failed to create a certificate.
    #[error("cannot issue a certificate: {0}")]
    Issue(#[from] rcgen::Error),
    /// rustls rejected the configuration.
    #[error("cannot configure TLS: {0}")]
    Tls(#[from] rustls::Error),
}

fn authority(path: &Path) -> String {
    format!("copy {} from another server of the cluster", path.display())
}

impl PkiError {
    /// Returns the fix to suggest to the operator.
    pub fn fix(&self) -> String {
        match self {
            Self::Io { path, .. } => {
                format!(
                    "check that the service's user owns {} and that the card is not read-only",
                    path.display()
                )
            }
            Self::PermissionsTooOpen { path, .. } => format!(
                "run `chmod 600 {}`; if other people have had accounts on this host, replace \
                 the certificates",
                path.display()
            ),
            // The CA is the same on every server, and cannot be regenerated.
            Self::KeyDamaged { path, .. } | Self::CertificateDamaged { path, .. }
                if path.file_stem().is_some_and(|name| name == "ca") =>
            {
                authority(path)
            }
            Self::KeyDamaged { path, .. } | Self::CertificateDamaged { path, .. } => format!(
                "move {} and the other file of its pair away, and start again; a new pair is \
                 issued if this node has ca.key",
                path.display()
            ),
            Self::KeyMismatch { certificate, .. } | Self::WrongAuthority { certificate, .. } => {
                format!(
                    "the directory contains files of different clusters or nodes; restore it \
                     from a single backup, or move {} away and start again",
                    certificate.display()
                )
            }
            Self::WrongOwner { .. } => {
                "this directory was copied from another node or cluster; give this node an \
                 empty data directory and join it to the cluster"
                    .to_owned()
            }
            Self::Expired { path, .. } => format!(
                "check the clock with `timedatectl`; if it is correct, copy {} from another \
                 server of the cluster, because this node needs that key to renew certificates",
                path.with_file_name("ca.key").display()
            ),
            Self::AuthorityMissing { path } | Self::AuthorityKeyMissing { path, .. } => {
                authority(path)
            }
            Self::Issue(_) | Self::Tls(_) => {
                "this is a bug in k3s-server; please report it with this message".to_owned()
            }
        }
    }
}

/// An error adding a subject alternative name to a certificate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NamesError {
    /// The name is neither a host name nor an IP address.
    #[error("`{0}` is not usable as a certificate name: expected a host name or an IP address")]
    Invalid(String),
    /// The number of names exceeds the given limit.
    #[error("too many certificate names: found more than {0}")]
    TooMany(usize),
}
