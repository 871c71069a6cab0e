//! The settings that a rollout carries to the boards, and those that each board reports.
//!
//! # Invariants
//!
//! - The datastore holds the values only encrypted with the CA key, and a report only digests.
//! - A worker receives only the keys that a worker uses.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::boards::record::ClusterRecord;
use k3s_server_base::env::Entropy;
use k3s_server_base::run_dir;
use k3s_server_cluster::token::rotation;
use k3s_server_k3s::existing_config::shared_values::{
    self, K3sStart, SettingDigests, SharedValues,
};
use k3s_server_k3s::handover::config_owner;
use k3s_server_settings::config::Config;

/// The associated data that distinguishes this ciphertext from that of a token.
const PURPOSE: &[u8] = b"settings";

/// A value in one of the cluster's records, before and after a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transition<T> {
    pub from: T,
    pub to: T,
}

/// A change of shared settings. Never log it: it may contain secrets.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsChange {
    /// The keys to write. A key without values is removed, and an absent key is left alone.
    pub values: SharedValues,
    /// The keys that the file has as `key+`, so that they extend a list in K3s' own file.
    pub appended: Vec<String>,
    /// The critical flags that change in the cluster's record, in a valid order.
    pub flags: Vec<(String, Transition<String>)>,
    /// The change of the stored cluster address.
    pub address: Option<Transition<Option<Ipv4Addr>>>,
    /// Whether the workers' K3s must restart to fetch critical flags from a server.
    pub restarts_workers: bool,
    /// The digests of the values that this and earlier changes have replaced, oldest first.
    pub replaced: BTreeMap<String, Vec<Option<String>>>,
    /// Whether this change has replaced one that had reached only some boards.
    pub follows_partial: bool,
    /// Whether no board has completed the change yet, so that a failure also reverts the records.
    pub is_first_step: bool,
}

impl SettingsChange {
    /// Returns the part of the change that one board needs.
    pub(super) fn for_step(mut self, is_worker: bool, is_first_step: bool) -> Self {
        let used: Vec<_> = shared_values::keys(true).map(|key| key.name).collect();
        self.values.retain(|name, _| !is_worker || used.contains(&&**name));
        Self { replaced: BTreeMap::new(), is_first_step, ..self }
    }
}

/// The record with the latest [`SettingsChange`]. It is written together with its rollout.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SealedChange {
    /// The id of the rollout.
    pub rollout: u64,
    sealed: String,
}

impl ClusterRecord for SealedChange {
    const NAME: &'static str = "settings";
}

impl SealedChange {
    /// Encrypts a change. `key` is the contents of `ca.key`.
    pub fn new(entropy: &dyn Entropy, key: &[u8], rollout: u64, change: &SettingsChange) -> Self {
        let plain = serde_json::to_vec(change).unwrap_or_default();
        Self { rollout, sealed: hex::encode(rotation::seal_bytes(entropy, key, PURPOSE, plain)) }
    }

    /// Decrypts the change. Returns `None` after a restore into a cluster with another CA.
    pub fn open(&self, key: &[u8]) -> Option<SettingsChange> {
        let plain = rotation::open_bytes(key, PURPOSE, &hex::decode(&self.sealed).ok()?)?;
        serde_json::from_slice(&plain).ok()
    }
}

/// The digests of a board's shared settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BoardSettings {
    /// The settings in the board's files.
    pub files: SettingDigests,
    /// The settings with which the daemon was started.
    pub daemon: SettingDigests,
    /// The settings with which K3s was started, if k3s-server configures it.
    pub k3s: Option<K3sStart>,
    /// Whether k3s-server configures K3s on this board.
    pub configures_k3s: bool,
}

impl BoardSettings {
    /// Reads the settings of the daemon that runs with `config`.
    pub(super) fn read(config: &Config) -> Self {
        let digests = |it| shared_values::digests(&shared_values::of(it, config.boolean("agent")));
        let files = shared_values::read_again(config);
        let k3s = run_dir::of_handover().and_then(|directory| K3sStart::read(&directory));
        let configures_k3s = k3s.is_some() || config_owner::was_handed_over_at_start();
        Self { files: digests(&files), daemon: digests(config.settings()), k3s, configures_k3s }
    }
}
