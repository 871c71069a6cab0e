//! Stores the cluster's previous passwords. They distinguish an outdated token from a wrong one,
//! and allow contacting a reinstalled first server that is still configured with an old token.
//!
//! The file is in the data directory and has mode 0600. Each password has one line with its hash,
//! which is all that older builds read, and one in plain text. A previous password only decrypts
//! old backups, and a process that can read the file can also read the CA's key.

use std::io;
use std::path::Path;

use sha2::{Digest, Sha256};

use super::Password;
use k3s_server_base::env::Env;
use k3s_server_base::env::kept_file::{self, Content};
use k3s_server_base::layout::FORMER_TOKENS;

/// The prefix of a line that holds a password. It cannot occur in a hexadecimal hash.
const PASSWORD_PREFIX: &str = "password ";

/// Durably adds a password to the file, unless it is already there.
pub async fn add(env: &Env, dir: &Path, password: &str) -> io::Result<()> {
    if has(env, dir, password) {
        return Ok(());
    }
    let path = dir.join(FORMER_TOKENS);
    match read(env, dir).into_result() {
        Ok(lines) => {
            let lines = lines.unwrap_or_default() + &entry(password);
            kept_file::ensure(env, &path, lines.as_bytes()).await
        }
        Err(unusable) if unusable.is_damage() => {
            let lines = readable_lines(env, dir) + &entry(password);
            kept_file::rebuild(env, &path, lines.as_bytes()).await
        }
        Err(unusable) => Err(unusable.into()),
    }
}

fn entry(password: &str) -> String {
    format!("{}\n{PASSWORD_PREFIX}{password}\n", hash(password))
}

/// Returns whether the cluster previously used this password.
pub fn has(env: &Env, dir: &Path, password: &str) -> bool {
    let hash = hash(password);
    readable_lines(env, dir).lines().any(|line| line == hash)
}

/// Returns the cluster's previous passwords, newest first.
pub fn all(env: &Env, dir: &Path) -> Vec<String> {
    let lines = readable_lines(env, dir);
    lines
        .lines()
        .rev()
        .filter_map(|line| Some(line.strip_prefix(PASSWORD_PREFIX)?.to_owned()))
        .collect()
}

/// Reads the file.
pub fn read(env: &Env, dir: &Path) -> Content<String> {
    kept_file::read(&*env.disk, &dir.join(FORMER_TOKENS), kept_file::lines)
}

/// Returns the complete lines of a file that may be damaged.
fn readable_lines(env: &Env, dir: &Path) -> String {
    let content = kept_file::read(&*env.disk, &dir.join(FORMER_TOKENS), |bytes| {
        let lines = bytes.split_inclusive(|byte| *byte == b'\n');
        Ok(lines.filter_map(|line| kept_file::lines(line).ok()).collect())
    });
    content.hint().unwrap_or_default()
}

/// Returns the replacement for a damaged file: its complete lines, and `known` if there is one.
pub fn salvage(env: &Env, dir: &Path, known: Option<&Password>) -> String {
    // An empty line keeps a file without passwords from counting as damaged again.
    let added = known.map_or_else(|| "\n".to_owned(), |password| entry(password.expose()));
    readable_lines(env, dir) + &added
}

fn hash(password: &str) -> String {
    hex::encode(Sha256::digest(password.as_bytes()))
}
