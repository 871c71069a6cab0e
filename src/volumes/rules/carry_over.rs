//! Keeps the nodes of the volumes and the policy through a restore of the datastore.
//!
//! A volume's files are not part of a datastore backup, so a restore must not send an app back to
//! the board that it has left. Each server therefore remembers the node of each volume, and the
//! policy, in a file beside the datastore, with the revision at which it saw them. A key's revision
//! decreases only in a restore, and the server then writes the remembered value again. This covers
//! every way to restore, and is repeated after a power cut.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::model::failure::{Context as _, Result};
use crate::model::records::BackupPolicy;
use crate::model::state::{self, Volume, VolumeClusterState};
use crate::rules::changes::VolumeChanges;
use k3s_server_appliance::boards::record::{self, RevisedRecord};
use k3s_server_appliance::feature_client::FeatureClient;
use k3s_server_base::announce;
use k3s_server_base::env::{Env, small_file};
use k3s_server_base::events::EventId;
use k3s_server_base::proto::etcdserverpb::TxnRequest;

/// The name of the file in the datastore's directory.
const FILE: &str = "volumes.json";

/// The node of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Placement {
    node: String,
    /// The revision of the PersistentVolume when it was first seen on that node.
    revision: i64,
    /// Whether it was on another node before. Only such a placement outlives its volume, which a
    /// restore of another backup may bring back.
    has_moved: bool,
}

/// What one server has seen last.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RememberedVolumes {
    /// The cluster that the values belong to.
    cluster: String,
    policy: Option<BackupPolicy>,
    policy_revision: i64,
    placements: BTreeMap<String, Placement>,
}

impl RememberedVolumes {
    /// Reads the file. A damaged one, or that of another cluster, counts as empty.
    pub fn read(env: &Env, directory: &Path, cluster: String) -> Self {
        let bytes = small_file::read(&*env.disk, &directory.join(FILE)).ok().flatten();
        let stored = bytes.and_then(|bytes| serde_json::from_slice::<Self>(&bytes).ok());
        stored.filter(|it| it.cluster == cluster).unwrap_or(Self { cluster, ..Self::default() })
    }

    /// Writes the file durably.
    pub async fn write(&self, env: &Env, directory: &Path) -> Result<()> {
        let path = directory.join(FILE);
        let bytes = serde_json::to_vec(self).unwrap_or_default();
        small_file::replace(env, &path, &bytes).await.cannot(format!("write {}", path.display()))
    }

    /// Returns whether volume backups were ever turned on or off.
    pub const fn has_policy(&self) -> bool {
        self.policy.is_some()
    }

    /// Returns whether volume backups were ever on.
    pub fn have_backups_begun(&self) -> bool {
        self.policy.as_ref().is_some_and(BackupPolicy::has_begun)
    }

    /// Takes over every value that is newer than the remembered one.
    pub fn observe(&mut self, state: &VolumeClusterState, policy_revision: i64) {
        if state.policy.is_some() && self.policy_revision < policy_revision {
            self.policy = state.policy.clone();
            self.policy_revision = policy_revision;
        }
        self.placements.retain(|name, it| it.has_moved || state.volumes.contains_key(name));
        for (name, volume) in &state.volumes {
            let known = self.placements.get(name);
            let revision = volume.object.mod_revision;
            if known.is_none_or(|known| known.node != volume.node && known.revision < revision) {
                let node = volume.node.clone();
                let has_moved = known.is_some();
                self.placements.insert(name.clone(), Placement { node, revision, has_moved });
            }
        }
    }

    /// Returns the volumes that a restore has put back on an earlier node, each with its later one.
    pub fn undone_moves(&self, state: &VolumeClusterState) -> Vec<(&str, &str)> {
        let undone = self.placements.iter().filter(|(name, known)| {
            let volume = state.volumes.get(*name);
            volume
                .is_some_and(|it| it.node != known.node && it.object.mod_revision < known.revision)
        });
        undone.map(|(name, known)| (name.as_str(), known.node.as_str())).collect()
    }

    /// Returns the policy that replaces one which a restore has removed or set back. The secrets of
    /// a restored policy stay, because they may belong to repositories that this server never saw.
    pub fn undone_policy(
        &self,
        stored: Option<&BackupPolicy>,
        revision: i64,
    ) -> Option<BackupPolicy> {
        if revision >= self.policy_revision {
            return None;
        }

        let later = self.policy.as_ref()?;
        let Some(stored) = stored else { return Some(later.clone()) };
        let merged = if stored.server_secret == later.server_secret {
            later.clone()
        } else {
            // The remembered policy may be that of an empty cluster on new cards, whose defaults
            // must not delete generations of the restored one.
            BackupPolicy {
                is_enabled: later.is_enabled || stored.is_enabled,
                keep: later.keep.max(stored.keep),
                is_keep_explicit: later.is_keep_explicit && stored.is_keep_explicit,
                second_target: later.second_target.clone().or(stored.second_target.clone()),
                ..stored.clone()
            }
        };
        (merged != *stored).then_some(merged)
    }

    /// Writes again what a restore has undone. Every write compares the revision that was read, so
    /// a server whose data lags changes nothing.
    pub async fn reapply(
        &self,
        client: &FeatureClient,
        state: &VolumeClusterState,
        policy: &RevisedRecord<BackupPolicy>,
    ) -> Result<()> {
        let mut result = Ok(());
        for (name, node) in self.undone_moves(state) {
            result = result.and(move_again(client, state, name, node).await);
        }
        if let Some(later) = self.undone_policy(policy.value.as_ref(), policy.revision) {
            let swapped =
                record::swap_through(client.target(), policy.revision, Some(&later)).await;
            if swapped.cannot("keep the settings of volume backups")? {
                tracing::info!("kept the settings of volume backups from before the restore");
            }
        }
        result
    }
}

/// Returns the transaction that repeats a move which came after the restored state.
pub fn repeated_move(state: &VolumeClusterState, volume: &Volume, to: &str) -> Result<TxnRequest> {
    let mut changes = VolumeChanges::to(state);
    changes.place(volume, to)?;
    // The request and the directories are from before the move.
    let record = changes.record(&volume.name);
    record.request = None;
    record.choice = None;
    record.directories.clear();
    Ok(changes.into_transaction())
}

async fn move_again(
    client: &FeatureClient,
    state: &VolumeClusterState,
    name: &str,
    node: &str,
) -> Result<()> {
    let Some(volume) = state.volumes.get(name) else { return Ok(()) };
    let state = state.with_users_of(&client.view(), volume)?;
    if state::commit(client.target(), repeated_move(&state, volume, node)?).await? {
        let claim = &volume.claim;
        let restored = &volume.node;
        announce!(
            EventId::VolumeDirectoryChanged,
            "{claim}: the volume stays on {node}, although the restored datastore had it on {restored}"
        );
    }
    Ok(())
}
