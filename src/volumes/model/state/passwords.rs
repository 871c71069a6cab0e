//! Queries the passwords of the backups and their pending changes.

use super::VolumeClusterState;
use crate::model::failure::{Result, VolumeFailure};
use crate::model::records::{BackupPolicy, BackupTarget};
use crate::model::secrets::{ClusterKey, Keyring, PendingChange, SealedKeyring};
use k3s_server_appliance::boards::record::swapping;
use k3s_server_base::proto::etcdserverpb::TxnRequest;

impl VolumeClusterState {
    /// Returns the passwords of the repositories.
    pub fn keyring(&self, key: &ClusterKey) -> Result<Keyring> {
        let policy = self.policy()?;
        let opened = match &self.sealed {
            Some(record) => key.open(record).ok_or_else(|| {
                VolumeFailure::other(
                    "the password of the volume backups was encrypted by another cluster",
                )
            })?,
            None => Keyring::default(),
        };

        let keyring = opened.with_password_of(policy);
        if keyring.current.is_empty() {
            return Err(VolumeFailure::other(
                "the datastore has no password for the volume backups",
            ));
        }
        Ok(keyring)
    }

    /// Returns the targets of the cluster that a change of the password has not reached.
    pub fn pending_password_changes(&self) -> Vec<PendingChange> {
        let pending = self.sealed.iter().flat_map(|record| &record.pending);
        pending.filter(|change| self.has_target(&change.target)).cloned().collect()
    }

    /// Returns the pending targets at the start of a change of the password.
    pub fn change_on_all_targets(&self) -> Vec<PendingChange> {
        let servers = self.boards.iter().filter(|board| board.is_server);
        let second = self.second_target();
        let targets = servers.map(|board| BackupTarget::Server(board.name.clone())).chain(second);
        targets.map(|target| PendingChange { target, failure: None }).collect()
    }

    /// Returns the transaction that replaces the keyring, and the policy if one is given, unless
    /// either has changed since it was read.
    pub fn replacing_secrets(
        &self,
        record: &SealedKeyring,
        policy: Option<&BackupPolicy>,
    ) -> TxnRequest {
        let mut transaction = swapping(self.sealed_revision, Some(record));
        let TxnRequest { compare, success, .. } =
            swapping(self.policy_revision, Some(policy.unwrap_or(&BackupPolicy::default())));
        transaction.compare.extend(compare);
        if policy.is_some() {
            transaction.success.extend(success);
        }
        transaction
    }
}
