//! K3s' rules for a Node's address and for encrypted Secrets, and a `kubectl` that keeps Nodes in
//! the datastore.
//!
//! | where tests look | content |
//! |---|---|
//! | `/fake-k3s/nodes/NAME` in the datastore | the Node's member label |
//! | `/fake-k3s/done/TIME` in the datastore | a command that the fake only records |
//! | `/run/k3s-started-with` | k3s-server's drop-in as it was at the last start |
//! | `/run/k3s-address` | the addresses of `eth0` at the last start |

use std::fs;
use std::process::Command;
use std::time::UNIX_EPOCH;

use serde_json::json;

use crate::config::Config;
use crate::datastore::Datastore;
use crate::{Result, random_line, read_or_empty, sha256};

const DROP_IN: &str = "/etc/rancher/k3s/config.yaml.d/99-k3s-server.yaml";
const STARTED_WITH: &str = "/run/k3s-started-with";
const PASSWORD: &str = "/etc/rancher/node/password";
const CREDENTIALS: &str = "/var/lib/rancher/k3s/server/cred";
const ENCRYPTION: &str = "/var/lib/rancher/k3s/server/cred/encryption-config.json";

const NODES: &str = "/fake-k3s/nodes/";
const SECRETS: &str = "/registry/secrets/";
/// Holds the encryption configuration, which K3s shares as part of its bootstrap data.
const SHARED_ENCRYPTION: &str = "/fake-k3s/keys";

const IDENTITY: &str = r#"{"identity":{}}"#;
const AESCBC: &str = r#"{"aescbc":{}}"#;

fn started_with_encryption() -> bool {
    Config::parse(&read_or_empty(STARTED_WITH)).value("secrets-encryption") == "true"
}

/// Records the settings and addresses of this start, and fails where K3s would fail.
pub async fn start(is_server: bool) -> Result<()> {
    fs::write(STARTED_WITH, fs::read(DROP_IN)?)?;
    fs::create_dir_all("/etc/rancher/node")?;
    fs::create_dir_all(CREDENTIALS)?;
    if read_or_empty(PASSWORD).is_empty() {
        fs::write(PASSWORD, random_line()?)?;
    }
    let listed = Command::new("ip").args(["-4", "-o", "address", "show", "eth0"]).output()?.stdout;
    let listed = String::from_utf8(listed)?;
    let addresses: Vec<_> =
        listed.lines().filter_map(|line| line.split_whitespace().nth(3)).collect();
    fs::write("/run/k3s-address", addresses.join("\n") + "\n")?;
    if !is_server {
        return Ok(());
    }
    let datastore = Datastore::local().await?;
    let name = fs::read_to_string("/proc/sys/kernel/hostname")?;
    let node = datastore.get(&format!("/registry/minions/{}", name.trim())).await?;
    if let Some(wanted) = first_address(&node)
        && !addresses.iter().any(|address| address.starts_with(&format!("{wanted}/")))
    {
        return Err("failed to find interface with specified node ip".into());
    }
    if started_with_encryption() {
        let shared = datastore.get(SHARED_ENCRYPTION).await?;
        if shared.is_empty() {
            return Err("made an encryption key of its own".into());
        }
        fs::write(ENCRYPTION, shared + "\n")?;
    } else if datastore.list(SECRETS).await?.iter().any(|(_, it)| it.starts_with("k8s:enc:")) {
        return Err("cannot read its Secrets".into());
    }
    Ok(())
}

/// Returns the first address of the test network in an encoded Node.
fn first_address(node: &str) -> Option<String> {
    const NETWORK: &str = "10.88.0.";
    let host = node.split_once(NETWORK)?.1.chars().take_while(char::is_ascii_digit);
    Some(NETWORK.chars().chain(host).collect())
}

async fn record(datastore: &Datastore, command: &str) -> Result<()> {
    let now = UNIX_EPOCH.elapsed()?.as_nanos();
    datastore.put(&format!("/fake-k3s/done/{now}"), command).await
}

async fn save_providers(datastore: &Datastore, providers: &[&str]) -> Result<()> {
    let text = format!(r#"{{"resources":[{{"providers":[{}]}}]}}"#, providers.join(","));
    fs::write(ENCRYPTION, format!("{text}\n"))?;
    datastore.put(SHARED_ENCRYPTION, &text).await
}

/// Runs one step of `k3s secrets-encrypt`.
pub async fn secrets_encrypt(step: &str) -> Result<()> {
    let datastore = Datastore::local().await?;
    match step {
        "enable" if started_with_encryption() => {
            save_providers(&datastore, &[AESCBC, IDENTITY]).await?;
        }
        "enable" => save_providers(&datastore, &[IDENTITY]).await?,
        "disable" => save_providers(&datastore, &[IDENTITY, AESCBC]).await?,
        "rotate-keys" => {
            if read_or_empty(ENCRYPTION).contains(&format!("{IDENTITY},{AESCBC}")) {
                return Err("invalid hash".into());
            }
            if started_with_encryption() {
                save_providers(&datastore, &[AESCBC, IDENTITY]).await?;
            }
            let state = format!("reencrypt_finished-{}", sha256(&read_or_empty(ENCRYPTION)));
            fs::write(format!("{CREDENTIALS}/encryption-state.json"), state)?;
        }
        _ => {}
    }
    record(&datastore, &format!("secrets-encrypt {step}")).await?;
    if step == "enable" {
        return Ok(());
    }
    // With many Secrets, K3s' command times out while the server goes on working.
    Err("context deadline exceeded (Client.Timeout exceeded while awaiting headers)".into())
}

/// Runs the `kubectl` commands that k3s-server uses. Records any other command.
pub async fn kubectl(arguments: &[&str]) -> Result<()> {
    if let ["get", "secrets" | "pods" | "poddisruptionbudgets", ..] = arguments {
        println!("{}", json!({ "items": [] }));
        return Ok(());
    }
    let datastore = Datastore::local().await?;
    let last = arguments.last().unwrap_or(&"");
    match arguments {
        ["label", "--overwrite", _, name, ..] => {
            let member = last.split_once('=').map_or(*last, |(_, value)| value);
            datastore.put(&format!("{NODES}{name}"), member).await?;
        }
        ["get", "nodes", ..] => {
            let node = |(key, member): (String, String)| {
                let labels = json!({ "k3s-server.io/member": member });
                json!({ "metadata": { "name": key.strip_prefix(NODES), "labels": labels } })
            };
            let items: Vec<_> = datastore.list(NODES).await?.into_iter().map(node).collect();
            println!("{}", json!({ "items": items }));
        }
        ["delete", "node", name, ..] => datastore.delete(&format!("{NODES}{name}")).await?,
        ["delete", "nodes", selector, ..] => {
            for (key, member) in datastore.list(NODES).await? {
                if selector.split(['(', ',', ')']).skip(1).any(|listed| listed == member) {
                    datastore.delete(&key).await?;
                }
            }
        }
        ["replace", ..] => {
            let encrypts = read_or_empty(ENCRYPTION).contains(&format!("[{AESCBC}"));
            let value = if encrypts { "k8s:enc:aescbc:v1:" } else { "plain" };
            for (key, _) in datastore.list(SECRETS).await? {
                datastore.put(&key, value).await?;
            }
        }
        [verb, ..] => record(&datastore, &format!("{verb} {last}")).await?,
        [] => return Err("kubectl needs a command".into()),
    }
    Ok(())
}
