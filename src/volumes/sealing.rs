//! The daemon's part in keeping the passwords encrypted; `secrets` has the design.
//!
//! The leader encrypts a password that an earlier release has stored in the policy, and replaces
//! the servers' secret in the same write.

use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::failure::{Context as _, Result};
use crate::records::{BackupPolicy, RECORD_PREFIX};
use crate::secrets::{self, ClusterKey, Keyring, STORE_DIRECTORY, SealedKeyring, StoreFacts};
use crate::state::{self, VolumeClusterState};
use crate::store_location;
use k3s_server_appliance::boards::{ReportRegistry, record};
use k3s_server_appliance::conditions::formatting::unix;
use k3s_server_base::env::Env;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::hardware;
use k3s_server_base::layout::TOKEN;
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::{self, Password};
use k3s_server_k3s::objects;
use k3s_server_raft::{Node, Role};
use k3s_server_settings::config::Config;
use k3s_server_store::mvcc::{StoreError, StoreView as _};

const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// A write that is due.
struct SecretsChange {
    transaction: TxnRequest,
    encrypts_password: bool,
}

/// The state of the daemon's task.
#[derive(Default)]
pub struct Sealer {
    /// The last attempt, if it has failed. It is not repeated with the same input.
    unreadable: Option<DecryptionAttempt>,
    /// The inputs with which the keyring was last found to need no change.
    up_to_date: Option<KeyringInputs>,
    /// The device of the store's directory, and whether that device is in memory.
    store_device: Option<(u64, bool)>,
}

/// The input of an attempt to decrypt the keyring with the token.
#[derive(PartialEq, Eq)]
struct DecryptionAttempt {
    record_revision: i64,
    token_id: String,
}

/// The versions of the records and files that decide whether the keyring needs a change.
#[derive(PartialEq, Eq)]
struct KeyringInputs {
    policy_revision: i64,
    record_revision: i64,
    /// The inode and the modification time of the token and of the CA's key.
    files: [(u64, SystemTime); 2],
}

impl KeyringInputs {
    /// Returns `None` if one of them cannot be read, which the full check then reports.
    fn read(node: &Node, config: &Config) -> Option<Self> {
        let version = |path: PathBuf| {
            let metadata = path.metadata().ok()?;
            Some((metadata.ino(), metadata.modified().ok()?))
        };
        let token = version(config.db_dir.join(TOKEN))?;
        let key = version(ClusterKey::path_beside(&ClientTarget::of(config)))?;

        Some(Self {
            policy_revision: record::get::<BackupPolicy>(node).ok()?.revision,
            record_revision: record::get::<SealedKeyring>(node).ok()?.revision,
            files: [token, key],
        })
    }
}

impl Sealer {
    /// Publishes this server's [`StoreFacts`], and makes the change that is due.
    pub async fn iterate(
        &mut self,
        node: &Node,
        boards: &ReportRegistry,
        config: &Config,
    ) -> Result<()> {
        let policy = record::get::<BackupPolicy>(node)
            .map(|found| found.value.filter(BackupPolicy::has_begun));
        let change = match policy.cannot("read the policy") {
            Ok(Some(policy)) => blocking(|| self.decide(node, boards, config, &policy)),
            Ok(None) => {
                boards.publish(&StoreFacts::of(config));
                return Ok(());
            }
            Err(failure) => Err(failure),
        };
        let is_volatile = blocking(|| self.is_default_volatile() && !has_lasting_directory(config));
        let is_password_unreadable = self.unreadable.is_some();
        boards.publish(&StoreFacts {
            is_volatile,
            is_password_unreadable,
            ..StoreFacts::of(config)
        });
        let Some(SecretsChange { transaction, encrypts_password }) = change? else { return Ok(()) };
        let datastore = ClientTarget::of(config);
        let written = tokio::time::timeout(WRITE_TIMEOUT, state::commit(&datastore, transaction));
        // After a conflict, or without a quorum, a later round decides again.
        if matches!(written.await, Ok(Ok(true))) && encrypts_password {
            tracing::info!(
                "encrypted the password of the volume backups, and replaced the servers' keys for \
                 the stores; older backups of the datastore still contain that password, which \
                 `k3s-server volume password --change` replaces"
            );
        }
        Ok(())
    }

    /// Reads the mount table only for a new device, because every pod makes that table longer.
    fn is_default_volatile(&mut self) -> bool {
        let directory = Path::new(STORE_DIRECTORY);
        let device = directory.ancestors().find_map(|path| Some(path.metadata().ok()?.dev()));
        if let Some((known, is_volatile)) = self.store_device
            && Some(known) == device
        {
            return is_volatile;
        }

        let is_volatile = hardware::is_volatile(directory);
        self.store_device = device.map(|device| (device, is_volatile));
        is_volatile
    }

    /// Returns the write that is due. The keyring is also encrypted again after a change of the
    /// token or of the CA.
    fn decide(
        &mut self,
        node: &Node,
        boards: &ReportRegistry,
        config: &Config,
        policy: &BackupPolicy,
    ) -> Result<Option<SecretsChange>> {
        let failed_before = self.unreadable.take();
        if node.status().role != Role::Leader {
            return Ok(None);
        }
        // These are read first, so that a change during the check causes another one.
        let inputs = KeyringInputs::read(node, config);
        if inputs.is_some() && inputs == self.up_to_date {
            return Ok(None);
        }
        let env = node.env();

        let keys = read_keys(node).cannot("read the datastore")?;
        let state = VolumeClusterState::new(&keys, &boards.all(), unix(env.clock.wall()))?;
        let encrypts_password = state.policy.as_ref().is_some_and(BackupPolicy::has_plain_secrets);

        let key = ClusterKey::beside(&ClientTarget::of(config))?;
        let Some(token) = token::load(env, &config.db_dir).cannot("read the token")? else {
            return Ok(None);
        };
        let token = token.password;
        let token_id = key.id_of(&token);

        let keyring = if let Ok(keyring) = state.keyring(&key) {
            let is_token_current = state.sealed.as_ref().is_none_or(|it| it.token_id == token_id);
            if !encrypts_password && is_token_current {
                self.up_to_date = inputs;
                return Ok(None);
            }
            keyring
        } else {
            // Without a record, a store puts the keyring back from its own files.
            let Some(record) = &state.sealed else { return Ok(None) };
            let attempt = DecryptionAttempt { record_revision: state.sealed_revision, token_id };
            let recovered = if failed_before.as_ref() == Some(&attempt) {
                None
            } else {
                recover(record, &token, env, &config.db_dir)
            };

            let keyring = recovered.unwrap_or_default().with_password_of(policy);
            if keyring.current.is_empty() {
                self.unreadable = Some(attempt);
                return Ok(None);
            }
            keyring
        };

        let mut record = key.seal(&keyring, state.pending_password_changes());
        record.add_token(env, &key, &token, &keyring);
        let new_policy = state.policy.clone().filter(|_| encrypts_password).map(without_password);
        let transaction = state.replacing_secrets(&record, new_policy.as_ref());
        Ok(Some(SecretsChange { transaction, encrypts_password }))
    }
}

/// Returns whether the repositories follow a `data-dir` whose files survive a reboot.
fn has_lasting_directory(config: &Config) -> bool {
    let on_disk = store_location::in_data_dir(&config.data_dir);
    on_disk.exists() && !hardware::is_volatile(&on_disk)
}

fn without_password(policy: BackupPolicy) -> BackupPolicy {
    // `carry_over` relies on two policies with the same secret having the same password.
    BackupPolicy { password: String::new(), server_secret: secrets::random(), ..policy }
}

/// Reads this product's own keys, except for the records of the volumes.
fn read_keys(node: &Node) -> std::result::Result<Vec<KeyValue>, StoreError> {
    let view = node.store().read()?;
    let mut keys = Vec::new();
    view.visit(&objects::range_of(state::OWN_PREFIX), view.revision(), &mut |key, entry| {
        if !key.starts_with(RECORD_PREFIX.as_bytes()) {
            keys.push(view.load(key, entry)?);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(keys)
}

/// Decrypts a record of another CA with the current token, or else with a former one.
fn recover(record: &SealedKeyring, current: &Password, env: &Env, dir: &Path) -> Option<Keyring> {
    let mut tokens = [current.clone()].into_iter().chain(token::former(env, dir));
    tokens.find_map(|token| record.open_with_token(&token))
}
