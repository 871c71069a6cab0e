//! The daemon's part in keeping the passwords encrypted; `secrets` has the design.
//!
//! The leader encrypts the password of an existing cluster once every server can read the result,
//! and replaces the servers' secret in the same write. It reverses that for a server of an older
//! release, which could otherwise neither store nor request a backup.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use crate::failure::{Context as _, Result};
use crate::records::{BackupPolicy, RECORD_PREFIX};
use crate::secrets::{self, ClusterKey, Keyring, STORE_DIRECTORY, SealedKeyring, StoreFacts};
use crate::state::{self, VolumeClusterState, VolumeHost};
use k3s_server_appliance::boards::{ReportRegistry, record};
use k3s_server_appliance::conditions::formatting::unix;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::hardware;
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::{self, Password};
use k3s_server_k3s::objects;
use k3s_server_raft::{Node, Role};
use k3s_server_settings::config::Config;
use k3s_server_store::mvcc::{StoreError, StoreView as _};

const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// A change of the form in which the secrets are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conversion {
    /// Removes the password from the policy, and invalidates the servers' keys.
    Encrypt,
    /// Puts the password back into the policy.
    Decrypt,
}

/// Returns the conversion that is due.
pub fn conversion(state: &VolumeClusterState) -> Option<Conversion> {
    if state.policy.as_ref()?.password.is_empty() {
        let has_old_server = state.boards.iter().any(VolumeHost::has_plain_secrets_only);
        return has_old_server.then_some(Conversion::Decrypt);
    }
    // A running agent could not report its result with the previous key.
    (state.allows_encryption() && !state.has_running_job()).then_some(Conversion::Encrypt)
}

/// The state of the daemon's task.
#[derive(Default)]
pub struct Sealer {
    /// The revision of the record, and the id of the token, with which decrypting has failed.
    unreadable: Option<(i64, String)>,
}

impl Sealer {
    /// Publishes this server's [`StoreFacts`], and makes the change that is due.
    pub async fn round(
        &mut self,
        node: &Node,
        boards: &ReportRegistry,
        config: &Config,
    ) -> Result<()> {
        let policy = record::get::<BackupPolicy>(node).map(|found| found.value);
        let change = match policy.cannot("read the policy") {
            Ok(Some(policy)) => blocking(|| self.decide(node, boards, config, &policy)),
            Ok(None) => {
                boards.publish(&StoreFacts::of(config));
                return Ok(());
            }
            Err(failure) => Err(failure),
        };
        let is_volatile = blocking(|| hardware::is_volatile(Path::new(STORE_DIRECTORY)));
        let is_password_unreadable = self.unreadable.is_some();
        boards.publish(&StoreFacts {
            is_volatile,
            is_password_unreadable,
            ..StoreFacts::of(config)
        });
        let Some((transaction, conversion)) = change? else { return Ok(()) };
        let datastore = ClientTarget::of(config);
        let written = tokio::time::timeout(WRITE_TIMEOUT, state::commit(&datastore, transaction));
        // After a conflict, or without a quorum, a later round decides again.
        match conversion.zip(written.await.ok().and_then(Result::ok)) {
            Some((Conversion::Encrypt, true)) => tracing::info!(
                "encrypted the password of the volume backups, and replaced the servers' keys for \
                 the stores; older backups of the datastore still contain that password, which \
                 `k3s-server volume password --change` replaces"
            ),
            Some((Conversion::Decrypt, true)) => tracing::warn!(
                "stored the password of the volume backups unencrypted, because a server runs an \
                 older release"
            ),
            Some((_, false)) | None => {}
        }
        Ok(())
    }

    fn decide(
        &mut self,
        node: &Node,
        boards: &ReportRegistry,
        config: &Config,
        policy: &BackupPolicy,
    ) -> Result<Option<(TxnRequest, Option<Conversion>)>> {
        let failed_before = self.unreadable.take();
        let (reports, now) = (boards.all(), unix(node.env().clock.wall()));
        // The server of the older release may be the leader.
        let has_old_server = || {
            let servers = VolumeClusterState::new(&[], &reports, now).unwrap_or_default().boards;
            servers.iter().any(VolumeHost::has_plain_secrets_only)
        };
        let is_encrypted = policy.password.is_empty();
        if node.status().role != Role::Leader && !(is_encrypted && has_old_server()) {
            return Ok(None);
        }
        // Only the encryption depends on the volumes, whose running jobs it waits for.
        let keys = read_keys(node, !is_encrypted).cannot("read the datastore")?;
        let state = VolumeClusterState::new(&keys, &reports, now)?;
        let (env, key) = (node.env(), ClusterKey::beside(&ClientTarget::of(config))?);
        let Some(token) = token::load(env, &config.db_dir).cannot("read the token")? else {
            return Ok(None);
        };
        let (token, conversion) = (token.password, conversion(&state));
        let attempt = (state.sealed_revision, key.id_of(&token));
        let keyring = match (state.keyring(&key), &state.sealed) {
            (Ok(_), None) if conversion.is_none() => return Ok(None),
            (Ok(_), Some(it)) if conversion.is_none() && it.token_id == attempt.1 => {
                return Ok(None);
            }
            (Ok(keyring), _) => Some(keyring),
            (Err(_), Some(_)) if failed_before.as_ref() == Some(&attempt) => None,
            (Err(_), Some(record)) => recover(
                record,
                [token.clone()].into_iter().chain(token::former(env, &config.db_dir)),
            ),
            // A store puts the keyring back from its own files.
            (Err(_), None) => return Ok(None),
        };
        let Some(keyring) = keyring else {
            self.unreadable = Some(attempt);
            return Ok(None);
        };
        let mut record = key.seal(&keyring, state.pending_password_changes());
        record.add_token(env, &key, &token, &keyring);
        let policy = state.policy.clone().zip(conversion).map(|(policy, conversion)| {
            let password = if conversion == Conversion::Decrypt { &keyring.current } else { "" };
            // An older release must never derive its keys from an empty or a leaked secret.
            BackupPolicy { password: password.into(), server_secret: secrets::random(), ..policy }
        });
        Ok(Some((state.replacing_secrets(&record, policy.as_ref()), conversion)))
    }
}

fn read_keys(node: &Node, with_volumes: bool) -> std::result::Result<Vec<KeyValue>, StoreError> {
    let (view, mut keys) = (node.store().read()?, Vec::new());
    for prefix in if with_volumes { &state::PREFIXES[..] } else { &[state::OWN_PREFIX] } {
        view.visit(&objects::range_of(prefix), view.revision(), &mut |key, entry| {
            if with_volumes || !key.starts_with(RECORD_PREFIX.as_bytes()) {
                keys.push(view.load(key, entry)?);
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(keys)
}

/// Decrypts a record that was encrypted with another CA's key.
fn recover(record: &SealedKeyring, mut tokens: impl Iterator<Item = Password>) -> Option<Keyring> {
    tokens.find_map(|token| record.open_with_token(&token))
}
