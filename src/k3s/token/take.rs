//! Takes the token and the CA over from the daemon, whose user could have put anything in their
//! place.
//!
//! # Invariants
//!
//! - Below the data directory no link is followed, and only plain files of a sensible size are
//!   read.
//! - What is returned belongs together: the token names the CA, and the key is the CA's.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use thiserror::Error;

use k3s_server_base::layout::{TLS, TOKEN};
use k3s_server_cluster::pki::{PkiError, check_authority_pair};
use k3s_server_cluster::token::{AuthorityHash, Password, Token, TokenError};

/// Far more than any of these files has.
const BYTES_MAX: u64 = 64 * 1024;

/// What K3s takes over, checked.
#[derive(Clone)]
pub struct K3sCredentials {
    /// The line that people copy, as the daemon keeps it.
    pub token: String,
    /// What follows `server:` in it.
    pub password: Password,
    /// The CA's certificate.
    pub authority: Vec<u8>,
    /// Its key. Some servers may not have it.
    pub key: Vec<u8>,
    /// Its hash.
    pub hash: AuthorityHash,
}

impl std::fmt::Debug for K3sCredentials {
    /// Without secrets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Taken({})", self.hash)
    }
}

/// Why nothing is taken over.
#[derive(Debug, Error)]
pub enum TakeError {
    /// A file is not there, or is no plain file.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The kernel's answer.
        source: io::Error,
    },
    /// The token is none.
    #[error("{path}: {error}")]
    Token {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        error: TokenError,
    },
    /// The token is another cluster's.
    #[error("{path} holds the token of another CA than {authority}")]
    Authority {
        /// The token's file.
        path: PathBuf,
        /// The CA's.
        authority: PathBuf,
    },
    /// Certificate and key do not belong together.
    #[error(transparent)]
    Pki(#[from] PkiError),
}

/// Reads and checks what the daemon keeps in its data directory.
pub fn take(db_dir: &Path) -> Result<K3sCredentials, TakeError> {
    let (ca, key, token) = ([TLS, "ca.crt"], [TLS, "ca.key"], [TOKEN]);
    let read = |names: &[&str]| {
        let path = names.iter().fold(db_dir.to_owned(), |path, name| path.join(name));
        let bytes = read_below(db_dir, names);
        bytes.map_err(|source| TakeError::Io { path: path.clone(), source }).map(|b| (path, b))
    };
    let (authority_path, authority) = read(&ca)?;
    let (key_path, key) = read(&key)?;
    let (path, line) = read(&token)?;
    check_authority_pair((&authority_path, &authority), (&key_path, &key))?;
    let line = String::from_utf8_lossy(&line).trim().to_owned();
    let wrong = |error| TakeError::Token { path: path.clone(), error };
    let parsed = Token::parse(&line).map_err(wrong)?;
    let hash = AuthorityHash::of(&authority);
    if parsed.authority != Some(hash) {
        return Err(TakeError::Authority { path, authority: authority_path });
    }
    Ok(K3sCredentials { token: line, password: parsed.password, authority, key, hash })
}

/// Reads `names[0]/names[1]/…` below a directory. The directory itself may be reached over links:
/// they are its owner's.
pub fn read_below(dir: &Path, names: &[&str]) -> io::Result<Vec<u8>> {
    let mut at = File::open(dir)?;
    for (depth, name) in names.iter().enumerate() {
        // Not blocking, or a pipe in the file's place would hold us.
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
