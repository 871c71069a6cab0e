//! Reads the token and the CA from the daemon's directory. The daemon's user is not trusted, and
//! could have put anything there.
//!
//! # Invariants
//!
//! - No link below the data directory is followed, and only regular files of limited size are read.
//! - The returned values belong together: the token names the CA, and the key is the CA's.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use thiserror::Error;

use k3s_server_base::layout::{TLS, TOKEN};
use k3s_server_cluster::pki::{PkiError, check_authority_pair};
use k3s_server_cluster::token::{AuthorityHash, Password, Token, TokenError};

/// A generous size limit for each of these files.
const BYTES_MAX: u64 = 64 * 1024;

/// The validated credentials that K3s gets.
#[derive(Clone)]
pub struct K3sCredentials {
    /// The complete token, as the daemon stores it.
    pub token: String,
    /// The part of the token after `server:`.
    pub password: Password,
    /// The CA's certificate.
    pub authority: Vec<u8>,
    /// The CA's private key.
    pub key: Vec<u8>,
    /// The hash of the CA's certificate.
    pub hash: AuthorityHash,
}

impl std::fmt::Debug for K3sCredentials {
    /// Omits the secrets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Taken({})", self.hash)
    }
}

/// The reason why the credentials cannot be used.
#[derive(Debug, Error)]
pub enum CredentialsError {
    /// A file is missing, or is not a regular file.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The token is invalid.
    #[error("{path}: {error}")]
    Token {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: TokenError,
    },
    /// The token belongs to another cluster.
    #[error("{path} holds the token of another CA than {authority}")]
    Authority {
        /// The token file.
        path: PathBuf,
        /// The CA's certificate file.
        authority: PathBuf,
    },
    /// Certificate and key do not belong together.
    #[error(transparent)]
    Pki(#[from] PkiError),
}

/// Reads and validates the credentials in the daemon's data directory.
pub fn read(db_dir: &Path) -> Result<K3sCredentials, CredentialsError> {
    let (authority_path, authority) = read_with_path(db_dir, &[TLS, "ca.crt"])?;
    let (key_path, key) = read_with_path(db_dir, &[TLS, "ca.key"])?;
    let (token_path, token_file) = read_with_path(db_dir, &[TOKEN])?;
    check_authority_pair((&authority_path, &authority), (&key_path, &key))?;

    let line = String::from_utf8_lossy(&token_file).trim().to_owned();
    let token = Token::parse(&line)
        .map_err(|error| CredentialsError::Token { path: token_path.clone(), error })?;
    let hash = AuthorityHash::of(&authority);
    if token.authority != Some(hash) {
        return Err(CredentialsError::Authority { path: token_path, authority: authority_path });
    }

    Ok(K3sCredentials { token: line, password: token.password, authority, key, hash })
}

/// Returns the path and the contents of a file below `db_dir`.
fn read_with_path(db_dir: &Path, names: &[&str]) -> Result<(PathBuf, Vec<u8>), CredentialsError> {
    let path = db_dir.join(names.join("/"));
    match read_below(db_dir, names) {
        Ok(bytes) => Ok((path, bytes)),
        Err(source) => Err(CredentialsError::Io { path, source }),
    }
}

/// Reads `names[0]/names[1]/…` below a directory. Links in the path of the directory itself are
/// followed, because the operator controls them.
pub fn read_below(dir: &Path, names: &[&str]) -> io::Result<Vec<u8>> {
    let mut at = File::open(dir)?;
    for (depth, name) in names.iter().enumerate() {
        // Without `O_NONBLOCK`, a FIFO in place of the file would block forever.
        let mut how = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC | OFlag::O_NONBLOCK;
        if depth + 1 < names.len() {
            how |= OFlag::O_DIRECTORY;
        }
        at = File::from(openat(&at, *name, how, Mode::empty())?);
    }
    let metadata = at.metadata()?;
    if !metadata.is_file() || BYTES_MAX < metadata.len() {
        let found = format!("found {} bytes of {:?}", metadata.len(), metadata.file_type());
        return Err(io::Error::new(io::ErrorKind::InvalidData, found));
    }
    let mut bytes = Vec::new();
    at.take(BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}
