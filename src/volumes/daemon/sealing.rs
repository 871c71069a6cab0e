//! The monitor's part in keeping the passwords encrypted; `secrets` has the design.
//!
//! The leader encrypts a password that an earlier release has stored in the policy, and replaces
//! the servers' secret in the same write.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::model::failure::{Context as _, Result};
use crate::model::records::BackupPolicy;
use crate::model::secrets::{
    self, ClusterKey, Keyring, STORE_DIRECTORY, SealedKeyring, StoreFacts,
};
use crate::model::state::VolumeClusterState;
use crate::model::store_location;
use k3s_server_appliance::feature_client::{FeatureClient, Leadership};
use k3s_server_base::env::{Env, host};
use k3s_server_base::hardware;
use k3s_server_base::layout::TOKEN;
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::{self, Password};

const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// A write that is due.
struct SecretsChange {
    transaction: TxnRequest,
    encrypts_password: bool,
}

/// The state between two iterations of the monitor.
#[derive(Default)]
pub struct Sealer {
    db_dir: PathBuf,
    data_dir: PathBuf,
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
    fn read(state: &VolumeClusterState, db_dir: &Path, datastore: &ClientTarget) -> Option<Self> {
        let version = |path: PathBuf| {
            let metadata = path.metadata().ok()?;
            Some((metadata.ino(), metadata.modified().ok()?))
        };
        let token = version(db_dir.join(TOKEN))?;
        let key = version(ClusterKey::path_beside(datastore))?;

        Some(Self {
            policy_revision: state.policy_revision,
            record_revision: state.sealed_revision,
            files: [token, key],
        })
    }
}

impl Sealer {
    pub fn new(db_dir: &Path, data_dir: &Path) -> Self {
        Self { db_dir: db_dir.to_owned(), data_dir: data_dir.to_owned(), ..Self::default() }
    }

    /// Publishes this server's [`StoreFacts`], and makes the change that is due. `configured` has
    /// the facts that follow from the configuration.
    pub async fn iterate(
        &mut self,
        client: &FeatureClient,
        state: &VolumeClusterState,
        configured: &StoreFacts,
    ) -> Result<()> {
        let Ok(policy) = state.policy() else {
            client.publish(configured);
            return Ok(());
        };

        let change = self.decide(client, state, policy);
        client.publish(&StoreFacts {
            is_volatile: self.is_default_volatile() && !has_lasting_directory(&self.data_dir),
            is_password_unreadable: self.unreadable.is_some(),
            ..configured.clone()
        });

        let Some(SecretsChange { transaction, encrypts_password }) = change? else { return Ok(()) };
        let written = tokio::time::timeout(WRITE_TIMEOUT, client.commit(transaction));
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
        client: &FeatureClient,
        state: &VolumeClusterState,
        policy: &BackupPolicy,
    ) -> Result<Option<SecretsChange>> {
        let failed_before = self.unreadable.take();
        if client.leadership() != Leadership::ThisServer {
            return Ok(None);
        }
        // These are read first, so that a change during the check causes another one.
        let inputs = KeyringInputs::read(state, &self.db_dir, client.target());
        if inputs.is_some() && inputs == self.up_to_date {
            return Ok(None);
        }
        let env = &host::env();
        let encrypts_password = state.policy.as_ref().is_some_and(BackupPolicy::has_plain_secrets);

        let key = ClusterKey::beside(client.target())?;
        let Some(token) = token::load(env, &self.db_dir).cannot("read the token")? else {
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
                recover(record, &token, env, &self.db_dir)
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
fn has_lasting_directory(data_dir: &Path) -> bool {
    let on_disk = store_location::in_data_dir(data_dir);
    on_disk.exists() && !hardware::is_volatile(&on_disk)
}

fn without_password(policy: BackupPolicy) -> BackupPolicy {
    // `carry_over` relies on two policies with the same secret having the same password.
    BackupPolicy { password: String::new(), server_secret: secrets::random(), ..policy }
}

/// Decrypts a record of another CA with the current token, or else with a former one.
fn recover(record: &SealedKeyring, current: &Password, env: &Env, dir: &Path) -> Option<Keyring> {
    let mut tokens = [current.clone()].into_iter().chain(token::former(env, dir));
    tokens.find_map(|token| record.open_with_token(&token))
}
