//! Keeps K3s starting after its `agent-token` was added, changed or removed.
//!
//! At each start, K3s writes both tokens to `server/cred/passwd`, but does not update the copy in
//! its bootstrap data. At the following start it exits, because the file differs and is newer. If
//! the file is older instead, K3s replaces it by the stored copy, and writes the tokens again.
//!
//! The stored copy is left alone, because the servers have different tokens during a rollout.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use crate::objects::{Consistency, bootstrap_data};
use crate::token::{bootstrap, rotate};
use crate::{objects, server_file};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_settings::config::Config;

/// The longest time by which a busy datastore delays the start of K3s.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

fn path(data_dir: &Path) -> PathBuf {
    server_file(data_dir, "cred/passwd")
}

/// Backdates the file unless the datastore is known to have the same content. Returns whether it
/// did. K3s must not be running.
pub async fn backdate_if_changed(config: &Config) -> io::Result<bool> {
    let path = path(&config.data_dir);
    if config.boolean("agent") || !path.exists() {
        return Ok(false);
    }

    let stored = tokio::time::timeout(READ_TIMEOUT, fetch_stored(config)).await.ok().flatten();
    backdate_unless_equal(&path, stored.as_deref())
}

async fn fetch_stored(config: &Config) -> Option<Vec<u8>> {
    let password = rotate::token_of_k3s(&config.data_dir)?;
    let key = bootstrap::name(password.expose());

    let mut encrypted = Vec::new();
    let keep = &mut |found: &KeyValue| encrypted = found.value.to_vec();
    objects::each(&ClientTarget::of(config), &key, Consistency::Linearizable, keep).await.ok()?;
    bootstrap_data::file(&encrypted, password.expose(), "PasswdFile")
}

fn backdate_unless_equal(path: &Path, stored: Option<&[u8]>) -> io::Result<bool> {
    if stored == Some(&fs::read(path)?) {
        return Ok(false);
    }

    // A board without a clock may have stored its copy in 1970.
    File::open(path)?.set_modified(UNIX_EPOCH)?;
    Ok(true)
}

/// Returns the password that this server's K3s requires of agents, which is empty if they use the
/// cluster's token. Returns `None` if K3s has not written its passwords.
pub fn agent_password(data_dir: &Path) -> Option<String> {
    let text = fs::read_to_string(path(data_dir)).ok()?;
    let of_agents = password_before(&text, ",node,node,k3s:agent")?;
    let of_servers = password_before(&text, ",server,server,k3s:server")?;
    Some(if of_agents == of_servers { String::new() } else { of_agents })
}

/// Returns the first field of the CSV record that ends with these fields.
fn password_before(text: &str, other_fields: &str) -> Option<String> {
    let field = text.lines().find_map(|line| line.strip_suffix(other_fields))?;
    match field.strip_prefix('"') {
        Some(quoted) => Some(quoted.strip_suffix('"')?.replace("\"\"", "\"")),
        None => Some(field.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_keeps_its_time_only_if_the_datastore_has_its_content() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (stored, expected) in [(Some("new"), false), (Some("old"), true), (None, true)] {
            fs::write(&file, "new").unwrap();

            backdate_unless_equal(file.path(), stored.map(str::as_bytes)).unwrap();

            let modified = fs::metadata(&file).unwrap().modified().unwrap();
            assert_eq!(modified == UNIX_EPOCH, expected, "{stored:?}");
            assert_eq!(fs::read(&file).unwrap(), b"new");
        }
    }

    #[test]
    fn agents_have_a_password_only_if_it_differs_from_the_servers() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("server/cred")).unwrap();
        assert_eq!(agent_password(dir.path()), None);

        for (field, expected) in [("same", ""), ("own", "own"), (r#""a,""b""""#, r#"a,"b""#)] {
            let text = format!("same,server,server,k3s:server\n{field},node,node,k3s:agent\n");
            fs::write(path(dir.path()), text).unwrap();
            assert_eq!(agent_password(dir.path()).unwrap(), expected);
        }
    }
}
