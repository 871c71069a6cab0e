//! K3s' bootstrap data: a certificate authority that the datastore holds under a hash of the token.
//!
//! The error messages are K3s' own, because the product and its manual refer to them.

use std::fs;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use crate::config::{Config, DIRECTORY};
use crate::datastore::Datastore;
use crate::{Result, random_line, read_or_empty, sha256};

const AUTHORITY: &str = "tls/server-ca.crt";
const TOKEN: &str = "token";
/// Holds the number of token rotations that this server has seen.
const PASSWD: &str = "cred/passwd";
const KUBECONFIG: &str =
    "clusters:\n- cluster:\n    server: https://127.0.0.1:6443\n  name: default\n";

fn password(token: &str) -> &str {
    token.rsplit(':').next().unwrap_or(token)
}

fn key(password: &str) -> String {
    format!("/bootstrap/{}", &sha256(password)[..12])
}

/// Reconciles this server's files with the datastore, and writes the token and the kubeconfig.
pub async fn start_server(config: &Config) -> Result<()> {
    if config.value("datastore-endpoint").is_empty() {
        return Err("began a datastore of its own".into());
    }
    let token = config.token().await;
    let connect = async {
        let datastore = Datastore::configured(config).await?;
        datastore.get("health").await.map(|_| datastore)
    };
    let datastore = connect.await.map_err(|error| {
        format!("failed to bootstrap cluster data: connection refused ({error})")
    })?;
    for directory in ["tls", "cred"] {
        fs::create_dir_all(config.server_file(directory))?;
    }
    let rotations = datastore.list("/rotated/").await?.len();
    let hash = sha256(&authority(config, &datastore, &key(password(&token)), rotations).await?);
    if token.starts_with("K10") && !token.starts_with(&format!("K10{hash}::")) {
        return Err("token CA hash does not match the Cluster CA certificate hash".into());
    }
    fs::write(config.server_file(PASSWD), format!("{rotations}\n"))?;
    fs::write(config.server_file(TOKEN), format!("K10{hash}::server:{}\n", password(&token)))?;
    Ok(fs::write(format!("{DIRECTORY}/k3s.yaml"), KUBECONFIG)?)
}

/// Returns the authority from the datastore, else this server's own, else a new one. Afterwards
/// both the datastore and the file hold it.
async fn authority(
    config: &Config,
    datastore: &Datastore,
    key: &str,
    rotations: usize,
) -> Result<String> {
    let newer = |file| format!("{file} newer than datastore and could cause a cluster outage");
    let local = read_or_empty(&config.server_file(AUTHORITY));
    let stored = String::from_utf8(BASE64_STANDARD.decode(datastore.get(key).await?)?)?;
    if !stored.is_empty() {
        if !local.is_empty() && local != stored {
            return Err(newer("server-ca.crt").into());
        }
        let seen = read_or_empty(&config.server_file(PASSWD));
        if !seen.is_empty() && !seen.trim().parse().is_ok_and(|seen: usize| seen <= rotations) {
            return Err(newer("cred/passwd").into());
        }
        fs::write(config.server_file(AUTHORITY), &stored)?;
        return Ok(stored);
    }
    if !datastore.list("/bootstrap/").await?.is_empty() {
        return Err("bootstrap data already found and encrypted with different token".into());
    }
    let own = if local.is_empty() { format!("own authority {}", random_line()?) } else { local };
    fs::write(config.server_file(AUTHORITY), &own)?;
    datastore.put(key, &BASE64_STANDARD.encode(&own)).await?;
    Ok(own)
}

/// Moves the bootstrap data to another token. Like K3s, writes the token file before the datastore.
pub async fn rotate_token(config: &Config, new: &str) -> Result<()> {
    let old = fs::read_to_string(config.server_file(TOKEN))?;
    let (prefix, old) = old.trim_end().rsplit_once(':').ok_or("the token file has no password")?;
    fs::write(config.server_file(TOKEN), format!("{prefix}:{new}\n"))?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let datastore = Datastore::configured(config).await?;
    datastore.put(&key(new), &datastore.get(&key(old)).await?).await?;
    datastore.put(&format!("/rotated/{}", key(new)), "").await?;
    datastore.delete(&key(old)).await
}
