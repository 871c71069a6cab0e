//! Manages root's signing key on this node, and the list of keys whose files this node installs.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use k3s_server_base::env::{Env, small_file};

use super::files;
use crate::rollout::record::upgrade::{KeyPair, PublicKey};

/// The file of trusted keys, one per line. Root writes it. The daemon reads it, so that a command
/// can check in advance which servers would reject a file.
pub const TRUSTED: &str = "/etc/k3s/upgrade-keys";

/// The file with the seed of the private key, which only root can read.
const OWN: &str = "/var/lib/k3s-server-upgrade/key";

/// Returns the trusted keys, or none if the file is missing or unreadable.
pub fn trusted() -> Vec<PublicKey> {
    listed(&fs::read_to_string(TRUSTED).unwrap_or_default())
}

fn listed(text: &str) -> Vec<PublicKey> {
    text.lines().filter_map(|line| line.split_whitespace().next()?.parse().ok()).collect()
}

/// Adds a trusted key, and keeps all existing lines.
pub async fn trust(env: &Env, key: &PublicKey) -> io::Result<()> {
    let path = Path::new(TRUSTED);
    let text = small_file::read(&*env.disk, path)?.unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    if !listed(&text).contains(key) {
        let lines: String = text.lines().map(|line| format!("{line}\n")).collect();
        small_file::replace(env, path, format!("{lines}{key}\n").as_bytes()).await?;
    }
    fs::set_permissions(path, Permissions::from_mode(0o644))
}

/// Returns root's key pair on this node, and makes sure that the node trusts it. The first call
/// generates it.
pub async fn own(env: &Env) -> io::Result<KeyPair> {
    files::prepare(env)?;
    let seed = if let Some(seed) = small_file::read(&*env.disk, Path::new(OWN))? {
        seed
    } else {
        let mut seed = vec![0; 32];
        env.entropy.fill(&mut seed);
        small_file::replace(env, Path::new(OWN), &seed).await?;
        seed
    };
    let damaged = || io::Error::other(format!("{OWN} is corrupt; delete it to generate a new key"));
    let pair = KeyPair::of_seed(&seed).ok_or_else(damaged)?;
    trust(env, &pair.public()).await?;
    Ok(pair)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_recognized_only_at_the_start_of_a_line() {
        let [one, two] = [1, 2].map(|seed| KeyPair::of_seed(&[seed; 32]).unwrap().public());
        assert_eq!(listed(&format!("{one} pi-1\r\n\n# {two}\n#{two}\n")), [one]);
    }
}
