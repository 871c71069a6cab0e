//! Replaces the old token in a node's configuration with the cluster's current token.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};

use super::flags::{call, follow_up, until};
use crate::rollout::record::baseline;
use crate::rollout::{ActionHandler, FollowUp, JobContext};
use k3s_server_base::env::kept_file::{self, Content};
use k3s_server_base::env::{Env, small_file};
use k3s_server_base::proto::etcdserverpb::RangeRequest;
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_cluster::client::{self, ClientTarget};
use k3s_server_cluster::token::rotation;
use k3s_server_k3s::config_editor;
use k3s_server_k3s::credentials;
use k3s_server_k3s::worker::{is_worker, token_kind};
use k3s_server_settings::config::{Config, TokenSource};

/// The paths from which the units' `LoadCredential=` and `LoadCredentialEncrypted=` load the token.
const PLAIN: &str = "/etc/credstore/k3s-server.token";
const SEALED: &str = "/etc/credstore.encrypted/k3s-server.token-sealed";

const TOKEN_WITHHELD: &str = "the server has not sent the new token, because it does not recognize \
    this worker's token; copy the `token` line of `k3s-server config new-board --worker` into the \
    worker's configuration, and restart k3s-server there";

/// The handler of [`crate::rollout::RolloutAction::ApplyToken`].
pub struct ApplyTokenHandler;

impl ActionHandler for ApplyTokenHandler {
    fn perform(&self, context: &JobContext<'_>) -> Result<FollowUp, String> {
        // The daemon may still run with the token that the file had before.
        if token_kind::has_agent_token(context.config) {
            (context.progress)("keeps its agent token");
            return Ok(follow_up());
        }

        let password = match context.token {
            Some(password) => password.to_owned(),
            None if is_worker(context.config) => {
                (context.unchanged)();
                return Err(TOKEN_WITHHELD.to_owned());
            }
            None => until(|| of_server(context.config))?,
        };
        let written = write(context, &password);
        written.map_err(|error| format!("cannot write the token: {error}"))?;
        baseline::accept(context.env, context.config, |key| key == baseline::TOKEN);
        Ok(follow_up())
    }
}

/// Returns the token's password from the daemon's file. Fails until that file reflects the latest
/// rotation.
fn of_server(config: &Config) -> Result<String, String> {
    let taken = credentials::read(&config.db_dir).map_err(|error| error.to_string())?;
    let sealed = call(async {
        let mut client = KvClient::new(ClientTarget::of(config).open().await?);
        let range = RangeRequest { key: rotation::KEY.into(), ..RangeRequest::default() };
        Ok(client.range(range).await?.into_inner().kvs.pop())
    })?;
    match sealed.and_then(|sealed| rotation::open(&taken.key, taken.hash, &sealed.value)) {
        Some(newest) if !newest.equals(&taken.password) => {
            Err("the datastore has not saved the new token".to_owned())
        }
        Some(_) | None => Ok(taken.password.text()),
    }
}

/// Returns `old` with its password replaced. The CA hash is kept, because in a worker's token it
/// may be the hash of K3s' own CA.
fn with_password(old: &str, password: &str) -> String {
    match old.trim().split_once("::server:").filter(|(hash, _)| hash.starts_with("K10")) {
        Some((hash, _)) => format!("{hash}::server:{password}"),
        None => password.to_owned(),
    }
}

fn write(context: &JobContext<'_>, password: &str) -> io::Result<()> {
    let config = context.config;
    let renewed = |old: &str| Some(with_password(old, password)).filter(|new| new != old.trim());
    let path = match &config.token {
        Some(TokenSource::Inline(old)) => {
            let Some(new) = renewed(old.expose()) else { return Ok(()) };
            config_editor::set(config, "token", &[new])?
        }
        // The daemon updates that file itself.
        Some(TokenSource::File(path)) if path.starts_with(&config.db_dir) => return Ok(()),
        Some(TokenSource::File(path)) => {
            let Some(new) = renewed(&fs::read_to_string(path)?) else { return Ok(()) };
            config_editor::replace(config, path, &format!("{new}\n"))?;
            path.clone()
        }
        Some(TokenSource::Credential(_)) | None => {
            let (path, bytes) = match read_old_token(context.env, Path::new(PLAIN))? {
                Some(old) => (PLAIN, format!("{}\n", with_password(&old, password)).into_bytes()),
                None if fs::exists(SEALED)? => (SEALED, seal(password)?),
                // The first server may have no configured token.
                None => return Ok(()),
            };
            client::block_on(small_file::replace(context.env, Path::new(path), &bytes))??;
            path.into()
        }
    };
    (context.progress)(&format!("has written the new token to {}", path.display()));
    Ok(())
}

/// Returns the token in a file, or `None` if there is no file. A damaged file yields an empty text,
/// so that it gets the new token.
fn read_old_token(env: &Env, path: &Path) -> io::Result<Option<String>> {
    match kept_file::read(&*env.disk, path, kept_file::text) {
        Content::Unusable(file) if file.is_damage() => Ok(Some(String::new())),
        Content::Unusable(file) => Err(file.into()),
        Content::Intact(token) => Ok(Some(token)),
        Content::Absent => Ok(None),
    }
}

/// Encrypts the password with `systemd-creds`, so that only this machine can read it.
fn seal(password: &str) -> io::Result<Vec<u8>> {
    let mut command = Command::new("systemd-creds");
    command.args(["encrypt", "--name=token-sealed", "-", "-"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    child.stdin.take().map_or(Ok(()), |mut pipe| writeln!(pipe, "{password}"))?;
    let output = child.wait_with_output()?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    Err(io::Error::other(format!("systemd-creds: {}", output.status)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_the_password_keeps_the_token_format() {
        assert_eq!(with_password("K10ab::server:old::server:\n", "new"), "K10ab::server:new");
        assert_eq!(with_password("old::server:old", "new"), "new");
    }

    #[test]
    fn only_an_absent_credential_needs_no_new_token() {
        let env = k3s_server_base::env::host::env();
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        assert_eq!(read_old_token(&env, &path).unwrap(), None);

        fs::write(&path, [0xff; 16]).unwrap();
        assert_eq!(read_old_token(&env, &path).unwrap(), Some(String::new()));
        assert!(read_old_token(&env, &path.join("unreadable")).is_err());
    }
}
