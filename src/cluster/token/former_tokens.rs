//! Stores the cluster's previous passwords. They distinguish an outdated token from a wrong one,
//! and allow contacting a reinstalled first server that is still configured with an old token.
//!
//! The file is in the data directory and has mode 0600. Each password has one line with its hash,
//! which is all that older builds read, and one in plain text. A previous password only decrypts
//! old backups, and a process that can read the file can also read the CA's key.

use std::io;
use std::path::Path;

use sha2::{Digest, Sha256};

use k3s_server_base::env::Env;
use k3s_server_base::env::small_file;
use k3s_server_base::layout::FORMER_TOKENS;

/// The prefix of a line that holds a password. It cannot occur in a hexadecimal hash.
const PASSWORD_PREFIX: &str = "password ";

/// Durably adds a password to the file, unless it is already there.
pub async fn add(env: &Env, dir: &Path, password: &str) -> io::Result<()> {
    if has(env, dir, password) {
        return Ok(());
    }
    let mut lines = read(env, dir)?;
    lines.push_str(&format!("{}\n{PASSWORD_PREFIX}{password}\n", hash(password)));
    small_file::replace(env, &dir.join(FORMER_TOKENS), lines.as_bytes()).await
}

/// Returns whether the cluster previously used this password.
pub fn has(env: &Env, dir: &Path, password: &str) -> bool {
    let hash = hash(password);
    // An unreadable file is treated as empty.
    read(env, dir).unwrap_or_default().lines().any(|line| line == hash)
}

/// Returns the cluster's previous passwords, newest first.
pub fn all(env: &Env, dir: &Path) -> Vec<String> {
    let lines = read(env, dir).unwrap_or_default();
    lines
        .lines()
        .rev()
        .filter_map(|line| Some(line.strip_prefix(PASSWORD_PREFIX)?.to_owned()))
        .collect()
}

fn read(env: &Env, dir: &Path) -> io::Result<String> {
    let found = small_file::read(&*env.disk, &dir.join(FORMER_TOKENS))?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&found).into_owned())
}

fn hash(password: &str) -> String {
    hex::encode(Sha256::digest(password.as_bytes()))
}
