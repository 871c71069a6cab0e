//! Remembers the cluster's former passwords: to tell an outdated token from a wrong one, and to
//! call a first server whose new card still has an old token in its file.
//!
//! In the data directory, mode 0600: for each a line with its hash, which is all that earlier
//! builds read, and one with itself. It opens nothing any more but backups of its time, and a
//! process that can read it can read the CA's key.

use std::io;
use std::path::Path;

use sha2::{Digest, Sha256};

use k3s_server_base::env::Env;
use k3s_server_base::env::small_file;
use k3s_server_base::layout::FORMER_TOKENS;

/// Begins the line of a password; hashes have no such letter.
const ITSELF: &str = "password ";

/// Durable when it returns.
pub async fn add(env: &Env, dir: &Path, password: &str) -> io::Result<()> {
    if has(env, dir, password) {
        return Ok(());
    }
    let mut lines = read(env, dir)?;
    lines.push_str(&format!("{}\n{ITSELF}{password}\n", hash(password)));
    small_file::replace(env, &dir.join(FORMER_TOKENS), lines.as_bytes()).await
}

/// Whether the cluster had it.
pub fn has(env: &Env, dir: &Path, password: &str) -> bool {
    let hash = hash(password);
    // What cannot be read is not known.
    read(env, dir).unwrap_or_default().lines().any(|line| line == hash)
}

/// Those that the cluster had, the newest first.
pub fn all(env: &Env, dir: &Path) -> Vec<String> {
    let lines = read(env, dir).unwrap_or_default();
    lines.lines().rev().filter_map(|line| Some(line.strip_prefix(ITSELF)?.to_owned())).collect()
}

fn read(env: &Env, dir: &Path) -> io::Result<String> {
    let found = small_file::read(&*env.disk, &dir.join(FORMER_TOKENS))?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&found).into_owned())
}

fn hash(password: &str) -> String {
    hex::encode(Sha256::digest(password.as_bytes()))
}
