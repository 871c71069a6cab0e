//! Reads and writes the passwords in a store's directory.

use std::path::Path;

use crate::model::failure::{Context as _, Result};
use crate::model::secrets::{Keyring, PASSWORD_FILE};
use k3s_server_base::env::kept_file::{self, Cause, Content};
use k3s_server_base::env::{Env, small_file};

/// The file with the whole [`Keyring`] as JSON. No volume can have this name.
const KEYRING_FILE: &str = "KEYRING";

type Parser = fn(&[u8]) -> std::result::Result<Keyring, Cause>;

fn parse_json(bytes: &[u8]) -> std::result::Result<Keyring, Cause> {
    kept_file::json(bytes).map(Keyring::without_zeros)
}

fn parse_lines(bytes: &[u8]) -> std::result::Result<Keyring, Cause> {
    let mut keyring = Keyring::default();
    for password in kept_file::lines(bytes)?.lines().filter(|line| !line.is_empty()) {
        keyring = keyring.merged(&Keyring::new(password.to_owned()));
    }
    Ok(keyring)
}

/// Returns the passwords in the intact files. Older releases wrote only [`PASSWORD_FILE`].
pub fn read(env: &Env, directory: &Path) -> Result<Keyring> {
    let whole = read_file(env, &directory.join(KEYRING_FILE), parse_json)?;
    let listed = read_file(env, &directory.join(PASSWORD_FILE), parse_lines)?;
    Ok(whole.merged(&listed))
}

fn read_file(env: &Env, path: &Path, parse: Parser) -> Result<Keyring> {
    match kept_file::read(&*env.disk, path, parse) {
        Content::Intact(keyring) => Ok(keyring),
        // The file may have a password that exists nowhere else.
        Content::Unusable(file) if !file.is_damage() => Err(file).cannot("read the passwords"),
        Content::Unusable(_) | Content::Absent => Ok(Keyring::default()),
    }
}

/// Writes each file that differs. Earlier passwords stay, for repositories that still use them.
pub async fn write(env: &Env, directory: &Path, keyring: &Keyring) -> Result<()> {
    let json = serde_json::to_vec(keyring).cannot("encode the passwords")?;
    write_file(env, &directory.join(KEYRING_FILE), &json, parse_json).await?;

    let lines: String = keyring.all().map(|password| format!("{password}\n")).collect();
    write_file(env, &directory.join(PASSWORD_FILE), lines.as_bytes(), parse_lines).await
}

async fn write_file(env: &Env, path: &Path, bytes: &[u8], parse: Parser) -> Result<()> {
    let written = match kept_file::read(&*env.disk, path, parse) {
        Content::Unusable(file) => {
            let kept = kept_file::damaged_path(path);
            tracing::warn!("{file}; writing it again, and keeping it as {}", kept.display());
            kept_file::rebuild(env, path, bytes).await
        }
        Content::Intact(_) => kept_file::ensure(env, path, bytes).await,
        Content::Absent => small_file::replace(env, path, bytes).await,
    };
    written.cannot(format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use k3s_server_base::env::host;
    use k3s_server_cluster::client::block_on;

    #[test]
    fn damaged_file_adds_no_password_and_is_written_again() {
        let env = host::env();
        let keyring = Keyring::new("a-long-password".to_owned());
        let directory = tempfile::tempdir().unwrap();
        let write_all = || block_on(write(&env, directory.path(), &keyring)).unwrap().unwrap();
        write_all();

        for name in [KEYRING_FILE, PASSWORD_FILE] {
            let path = directory.path().join(name);
            let intact = fs::read(&path).unwrap();
            for damaged in [Vec::new(), vec![0; intact.len()], intact[..8].to_vec()] {
                fs::write(&path, &damaged).unwrap();
                assert!(read(&env, directory.path()).unwrap() == keyring, "{name}: {damaged:?}");

                write_all();
                assert_eq!(fs::read(&path).unwrap(), intact);
                assert_eq!(fs::read(kept_file::damaged_path(&path)).unwrap(), damaged);
            }
        }
    }
}
