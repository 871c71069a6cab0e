//! The steps around `secrets-encryption`, in K3s' own order, on one server.
//!
//! With the flag alone each K3s makes a key of its own, and cannot read what the others write.
//! `secrets-encrypt enable` first puts one file without a key into the bootstrap data, which every
//! K3s takes at its start; `rotate-keys` adds the key.

use std::fs;
use std::process::{Command, Stdio};

use serde_json::Value as Json;

use super::flags::{ask, call, until};
use super::plans::encrypts;
use crate::k3s::kubectl::Kubectl;
use crate::k3s::program::PROGRAM;
use crate::k3s::{Places, objects, server_file, units};
use crate::rollout::{Context, EncryptStep, Then, Work};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::proto::node::ChangeFlagRequest;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_cluster::client::Connection;
use k3s_server_settings::config::Config;
use k3s_server_settings::critical_flags::Flag;

/// The provider that encrypts nothing.
const IDENTITY: &str = "identity";

/// A Secret that changes while all are written again needs another round.
const ROUNDS: u32 = 3;

/// The work of [`crate::rollout::Action::SecretsEncrypt`].
pub struct Secrets(pub EncryptStep);

impl Work for Secrets {
    fn perform(&self, context: &Context<'_>) -> Result<Then, String> {
        if !Places::default().is_handed_over() {
            return Err("K3s on this board has a configuration of its own".to_owned());
        }
        let config = context.config;
        let (record, _) = until(|| ask(config))?;
        let wanted = record.value(Flag::SecretsEncryptionProvider).map(|value| value.text());
        let (is_on, writes) = (encrypts(&record), provider(config));
        match self.0 {
            EncryptStep::Enable if is_on && writes.is_some() => {}
            EncryptStep::Enable => {
                enable(config)?;
                if !is_on {
                    record_flag(config, true)?;
                }
            }
            EncryptStep::RotateKeys if writes == wanted => {}
            EncryptStep::RotateKeys => {
                // The command gives up before K3s does, and a later step writes what is left.
                let rotated = k3s(config, "rotate-keys");
                rotated.or_else(
                    |error| if provider(config) == wanted { Ok(()) } else { Err(error) },
                )?;
            }
            EncryptStep::Encrypt => rewrite(context, wanted.as_deref())?,
            EncryptStep::Disable if writes.is_none_or(|name| name == IDENTITY) => {}
            EncryptStep::Disable => k3s(config, "disable")?,
            EncryptStep::Decrypt => {
                rewrite(context, None)?;
                if is_on {
                    record_flag(config, false)?;
                }
            }
        }
        Ok(Then::Nothing)
    }
}

/// The provider with which this K3s writes Secrets, by its file.
fn provider(config: &Config) -> Option<String> {
    let bytes = fs::read(server_file(&config.data_dir, "cred/encryption-config.json")).ok()?;
    let file: Json = serde_json::from_slice(&bytes).ok()?;
    file["resources"][0]["providers"][0].as_object()?.keys().next().cloned()
}

fn k3s(config: &Config, subcommand: &str) -> Result<(), String> {
    let server = format!("https://127.0.0.1:{}", config.text("https-listen-port"));
    let mut command = Command::new(PROGRAM);
    command.args(["secrets-encrypt", subcommand, "--server", &server, "--data-dir"]);
    // The unit's variables may have a former token; K3s' own file has the right one.
    command.arg(&config.data_dir).env_remove("K3S_TOKEN").stdin(Stdio::null());
    let output = command.output().map_err(|error| format!("{PROGRAM}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(format!("k3s secrets-encrypt {subcommand}: {}", said.trim()))
}

/// One process of K3s takes `enable` only once, also where this step was cut off after it.
fn enable(config: &Config) -> Result<(), String> {
    k3s(config, "enable").or_else(|error| {
        provider(config).ok_or(error)?;
        units::systemctl(&["restart", units::SERVER]).map_err(|error| error.to_string())?;
        until(|| k3s(config, "enable"))
    })
}

fn record_flag(config: &Config, on: bool) -> Result<(), String> {
    let flag = Flag::SecretsEncryption.name().to_owned();
    call(async {
        let mut client = AdminClient::new(Connection::of(config).open().await?);
        client.change_flag(ChangeFlagRequest { flag, value: on.to_string() }).await?;
        Ok(())
    })
}

/// Whether a stored Secret is encrypted by this provider, or else plain.
fn has_form(value: &[u8], provider: Option<&str>) -> bool {
    match provider {
        Some(name) => value.starts_with(format!("k8s:enc:{name}:").as_bytes()),
        None => !value.starts_with(b"k8s:enc:"),
    }
}

/// Has the API server write all Secrets again, until the datastore shows each in the wanted form.
fn rewrite(context: &Context<'_>, provider: Option<&str>) -> Result<(), String> {
    let (connection, kubectl) = (Connection::of(context.config), Kubectl::of(context.config));
    let count = || {
        let mut left = 0;
        let see = &mut |one: &KeyValue| left += usize::from(!has_form(&one.value, provider));
        call(objects::each(&connection, "/registry/secrets/", false, see)).map(|()| left)
    };
    let mut said = String::new();
    for _ in 0..ROUNDS {
        let left = until(count)?;
        if left == 0 {
            return Ok(());
        }
        (context.progress)(&format!("writes {left} Secrets again"));
        let all = kubectl.run(&["get", "secrets", "--all-namespaces", "-o=json"]);
        let done = all.and_then(|all| kubectl.run_with(&["replace", "--filename=-"], &all));
        said = done.err().map(|error| format!(": {error}")).unwrap_or_default();
    }
    match until(count)? {
        0 => Ok(()),
        left => Err(format!("{left} Secrets are still stored as before{said}")),
    }
}
