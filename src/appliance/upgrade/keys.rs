//! Manages root's signing key on this node, and the list of keys whose files this node installs.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use k3s_server_base::env::kept_file::{self, Cause, Content};
use k3s_server_base::env::{Env, small_file};

use super::files;
use crate::rollout::record::upgrade::{KeyPair, PublicKey};

/// The file of trusted keys, one per line. Root writes it. The daemon reads it, so that a command
/// can check in advance which servers would reject a file.
pub const TRUSTED: &str = k3s_server_base::state_dir::TRUSTED_KEYS;

/// The file with the seed of the private key, which only root can read.
const OWN: &str = "/var/lib/k3s-server-upgrade/key";

const SEED_BYTES: usize = 32;

/// Returns the trusted keys, or none if the file is missing or unreadable.
pub fn trusted() -> Vec<PublicKey> {
    listed(&fs::read_to_string(TRUSTED).unwrap_or_default())
}

fn listed(text: &str) -> Vec<PublicKey> {
    // Earlier releases derived a key from a zeroed file, and trusted it. That key is no secret.
    let of_zeros = KeyPair::of_seed(&[0; SEED_BYTES]).map(|pair| pair.public());
    let keys = text.lines().filter_map(|line| line.split_whitespace().next()?.parse().ok());
    keys.filter(|key| Some(key) != of_zeros.as_ref()).collect()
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
    let pair = read_or_generate(env, Path::new(OWN)).await?;
    trust(env, &pair.public()).await?;
    Ok(pair)
}

async fn read_or_generate(env: &Env, path: &Path) -> io::Result<KeyPair> {
    if !env.disk.exists(path)? {
        let mut seed = [0; SEED_BYTES];
        env.entropy.fill(&mut seed);
        small_file::replace(env, path, &seed).await?;
    }

    match kept_file::read(&*env.disk, path, parse_seed) {
        Content::Intact(pair) => Ok(pair),
        Content::Absent => Err(io::ErrorKind::NotFound.into()),
        Content::Unusable(why) if why.is_damage() => {
            Err(io::Error::other(format!("{why}; delete it to generate a new key")))
        }
        Content::Unusable(why) => Err(why.into()),
    }
}

fn parse_seed(seed: &[u8]) -> Result<KeyPair, Cause> {
    KeyPair::of_seed(seed)
        .ok_or_else(|| Cause::damaged(format!("found {} bytes, expected {SEED_BYTES}", seed.len())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::testkit::{self, FaultDisk, ManualClock};

    #[test]
    fn key_is_recognized_only_at_the_start_of_a_line() {
        let [one, two] = [1, 2].map(|seed| KeyPair::of_seed(&[seed; 32]).unwrap().public());
        assert_eq!(listed(&format!("{one} pi-1\r\n\n# {two}\n#{two}\n")), [one]);
    }

    #[tokio::test]
    async fn zeros_are_neither_used_nor_trusted_as_a_key() {
        let env = testkit::env(&FaultDisk::with_dir(Path::new("/lib")), &ManualClock::new(), 1);
        let path = Path::new("/lib/key");
        small_file::replace(&env, path, &[0; SEED_BYTES]).await.unwrap();
        assert!(read_or_generate(&env, path).await.is_err());

        env.disk.remove(path).unwrap();
        let generated = read_or_generate(&env, path).await.unwrap().public();
        let of_zeros = KeyPair::of_seed(&[0; SEED_BYTES]).unwrap().public();
        assert_eq!(listed(&format!("{of_zeros}\n{generated}\n")), [generated]);
    }
}
