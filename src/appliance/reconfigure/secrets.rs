//! Performs the steps that changing `secrets-encryption` needs, on one server and in the order that
//! K3s requires.
//!
//! If only the flag were set, each K3s would generate its own key and could not read what the
//! others write. `secrets-encrypt enable` first stores one shared file without a key in the
//! bootstrap data, which every K3s loads when it starts; `rotate-keys` then adds the key.

use std::fs;
use std::process::{Command, Stdio};

use sha2::{Digest as _, Sha256};

use super::flags::{self, STATE, call, fetch_flags, until};
use super::plans::encrypts;
use crate::rollout::record::encryption_keys::{EncryptionKeys, IDENTITY, KEY_FILE};
use crate::rollout::{ActionHandler, EncryptStep, FollowUp, JobContext};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_host::systemctl;
use k3s_server_k3s::datastore_error::DatastoreError;
use k3s_server_k3s::objects::Consistency;
use k3s_server_k3s::release::Checksum;
use k3s_server_k3s::service::kubectl::Kubectl;
use k3s_server_k3s::service::program;
use k3s_server_k3s::token::rotate::supervisor_port;
use k3s_server_k3s::{K3sPaths, objects, server_file};
use k3s_server_settings::config::Config;
use k3s_server_settings::critical_flags::{ClusterFlags, Flag};

/// The number of minutes for which K3s may continue a rotation after its command has timed out.
const ROTATION_MINUTES: u32 = 10;

/// The maximum number of passes over all Secrets. A Secret that changes during a pass needs another
/// one.
const ROUNDS: u32 = 3;

/// The handler of [`crate::rollout::RolloutAction::SecretsEncrypt`].
pub struct SecretsEncryptHandler(pub EncryptStep);

impl ActionHandler for SecretsEncryptHandler {
    fn perform(&self, context: &JobContext<'_>) -> Result<FollowUp, String> {
        if !K3sPaths::default().is_handed_over() {
            return Err(
                "the configuration of K3s on this node is not managed by k3s-server".to_owned()
            );
        }

        let config = context.config;
        let (record, _) = until(|| fetch_flags(config))?;
        let cipher = record.value(Flag::SecretsEncryptionProvider).map(|value| value.text());
        let is_on = encrypts(&record);

        match self.0 {
            EncryptStep::Enable => turn_on(config, is_on)?,
            EncryptStep::RotateKeys => create_key(context, cipher.as_deref())?,
            EncryptStep::Encrypt => rewrite(context, cipher.as_deref())?,
            EncryptStep::Disable => stop_encrypting(config, cipher.as_deref())?,
            EncryptStep::Decrypt => {
                rewrite(context, None)?;
                if is_on {
                    flags::record(config, Flag::SecretsEncryption, "false")?;
                }
            }
        }
        Ok(FollowUp::Nothing)
    }
}

/// Gives K3s a shared key file, and then sets the cluster's flag unless it `is_on`.
fn turn_on(config: &Config, is_on: bool) -> Result<(), String> {
    // K3s rejects `rotate-keys` after `disable`, and rejects `enable` until it has a key.
    if is_on && providers(config).last().is_some_and(|last| last == IDENTITY) {
        return Ok(());
    }

    enable(config)?;
    if !is_on {
        flags::record(config, Flag::SecretsEncryption, "true")?;
    }
    Ok(())
}

/// Makes K3s create a key for `cipher`, unless it already writes Secrets with that cipher.
fn create_key(context: &JobContext<'_>, cipher: Option<&str>) -> Result<(), String> {
    let before = providers(context.config);
    if before.first().map(String::as_str) == cipher {
        return Ok(());
    }

    let Err(error) = k3s(context.config, "rotate-keys") else { return Ok(()) };
    if providers(context.config) == before {
        return Err(error);
    }

    // The command may time out while K3s continues to rewrite the Secrets.
    if error.to_lowercase().contains("timeout") && has_rotated(context) {
        return Ok(());
    }

    // The other servers need the new key soon. A later step rewrites the remaining Secrets.
    tracing::warn!(
        "key rotation reported an error, but the new key exists, so the rollout continues: {error}"
    );
    Ok(())
}

/// Makes K3s write Secrets unencrypted. It keeps its keys for reading.
fn stop_encrypting(config: &Config, cipher: Option<&str>) -> Result<(), String> {
    let before = providers(config);
    let Some(in_use) = before.first().filter(|name| *name != IDENTITY) else { return Ok(()) };

    // K3s would keep the keys for the cipher in its flag, and delete the keys that are in use.
    if Some(in_use.as_str()) != cipher {
        return Err(format!(
            "Secrets are encrypted with {in_use}, so secrets-encryption-provider must be set to \
             {in_use} first"
        ));
    }

    // The command may time out while K3s continues to rewrite the Secrets.
    let result = k3s(config, "disable");
    if providers(config) == before { result } else { Ok(()) }
}

/// Returns the providers in the local K3s' key file. K3s writes Secrets with the first one.
fn providers(config: &Config) -> Vec<String> {
    EncryptionKeys::read(&config.data_dir).providers()
}

/// Waits for a key rotation to finish, and returns whether it did. A K3s that restarts during a
/// rotation rejects all later ones.
fn has_rotated(context: &JobContext<'_>) -> bool {
    (context.progress)("is waiting for K3s to rewrite all Secrets");
    let read = |name| fs::read(server_file(&context.config.data_dir, name)).unwrap_or_default();
    let is_over = || {
        let hash = String::from(Checksum::from(Sha256::new_with_prefix(read(KEY_FILE))));
        let is_over = read(STATE) == format!("reencrypt_finished-{hash}").as_bytes();
        is_over.ok_or_else(String::new)
    };
    (0..ROTATION_MINUTES).any(|_| until(is_over).is_ok())
}

fn k3s(config: &Config, subcommand: &str) -> Result<(), String> {
    let server = format!("https://127.0.0.1:{}", supervisor_port(config));
    let mut command = Command::new(program::path());
    command.args(["secrets-encrypt", subcommand, "--server", &server, "--data-dir"]);
    // The unit's environment may hold a previous token; K3s' own token file is current.
    command.arg(&config.data_dir).env_remove("K3S_TOKEN").stdin(Stdio::null());
    let output = command.output().map_err(|error| format!("k3s: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let detail = String::from_utf8_lossy(&output.stderr);
    Err(format!("k3s secrets-encrypt {subcommand}: {}", detail.trim()))
}

/// Runs `k3s secrets-encrypt enable`. A K3s process accepts it only once, so if this step was
/// interrupted after it, K3s is restarted first.
fn enable(config: &Config) -> Result<(), String> {
    let Err(error) = k3s(config, "enable") else { return Ok(()) };
    if providers(config).is_empty() {
        return Err(error);
    }

    systemctl::run(&["restart", systemctl::K3S]).map_err(|error| error.to_string())?;
    until(|| k3s(config, "enable"))
}

/// Returns whether a stored Secret is encrypted with `provider`, or is unencrypted if `provider` is
/// `None`.
fn is_encrypted_with(value: &[u8], provider: Option<&str>) -> bool {
    match provider {
        Some(name) => value.starts_with(format!("k8s:enc:{name}:").as_bytes()),
        None => !value.starts_with(b"k8s:enc:"),
    }
}

/// The counts of Secrets that are not yet stored in the configured form.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemainingSecrets {
    /// The number of Secrets that should be encrypted but are not.
    pub plain: usize,
    /// The number of Secrets that are encrypted, but not as configured.
    pub encrypted: usize,
}

impl RemainingSecrets {
    /// Counts the Secrets whose stored form does not match the flags in `record`.
    pub async fn of(
        connection: &ClientTarget,
        record: &ClusterFlags,
    ) -> Result<Self, DatastoreError> {
        let cipher = record.value(Flag::SecretsEncryptionProvider).map(|value| value.text());
        let provider = if encrypts(record) { cipher.as_deref() } else { None };
        Self::count_not_using(connection, provider).await
    }

    async fn count_not_using(
        connection: &ClientTarget,
        provider: Option<&str>,
    ) -> Result<Self, DatastoreError> {
        let mut left = Self::default();
        let count = &mut |secret: &KeyValue| {
            if is_encrypted_with(&secret.value, provider) {
                return;
            }
            if is_encrypted_with(&secret.value, None) {
                left.plain += 1;
            } else {
                left.encrypted += 1;
            }
        };

        objects::each(connection, "/registry/secrets/", Consistency::Linearizable, count).await?;
        Ok(left)
    }
}

/// Rewrites all Secrets through the API server, until the datastore holds each in the wanted form.
fn rewrite(context: &JobContext<'_>, provider: Option<&str>) -> Result<(), String> {
    let connection = ClientTarget::of(context.config);
    let kubectl = Kubectl::of(context.config);
    let count = || {
        call(RemainingSecrets::count_not_using(&connection, provider))
            .map(|left| left.plain + left.encrypted)
    };

    let mut detail = String::new();
    for _ in 0..ROUNDS {
        let left = until(count)?;
        if left == 0 {
            return Ok(());
        }
        (context.progress)(&format!("is rewriting {left} Secrets"));
        let all = kubectl.run(&["get", "secrets", "--all-namespaces", "-o=json"]);
        let done = all.and_then(|all| kubectl.run_with(&["replace", "--filename=-"], &all));
        detail = done.err().map(|error| format!(": {error}")).unwrap_or_default();
    }

    match until(count)? {
        0 => Ok(()),
        left => Err(format!("{left} Secrets could not be rewritten{detail}")),
    }
}
