//! Finds out from the servers' reports how far the encryption of Secrets has come. It does no I/O.

use std::collections::BTreeMap;

use crate::boards::K3sState;
use crate::rollout::RolloutView;
use crate::rollout::record::encryption_keys::EncryptionKeys;

/// The keys of each server that reports them.
pub struct EncryptionState<'a>(BTreeMap<&'a str, &'a EncryptionKeys>);

impl<'a> EncryptionState<'a> {
    pub fn of(view: &'a RolloutView) -> Self {
        let mut servers = BTreeMap::new();

        for board in view.boards.iter().filter(|board| !board.is_worker) {
            let Some(state) = &board.state else { continue };
            let Some(keys) = &state.facts.encryption_keys else { continue };
            // A K3s gets the key file from the datastore while it starts.
            let has_not_started = keys.0.is_empty() && state.k3s != K3sState::Ready;
            if !has_not_started && state.k3s != K3sState::Starting {
                servers.insert(board.name.as_str(), keys);
            }
        }

        Self(servers)
    }

    /// Returns whether a server cannot read the Secrets that another one writes.
    pub(super) fn lacks_key(&self, server: &str) -> bool {
        let Some(own) = self.0.get(server) else { return false };
        self.0.values().filter_map(|keys| keys.active()).any(|key| !own.0.contains(key))
    }

    /// Returns whether a server has a key file, and still writes Secrets unencrypted.
    pub(super) fn writes_unencrypted(&self, server: &str) -> bool {
        self.0.get(server).is_some_and(|keys| !keys.0.is_empty() && keys.active().is_none())
    }

    /// Returns the servers that must restart K3s to load a key.
    pub(super) fn servers_without_key(&self) -> Vec<String> {
        self.0.keys().filter(|name| self.lacks_key(name)).map(ToString::to_string).collect()
    }

    /// Returns a server on which encryption has begun to be turned off.
    pub(super) fn disabled_server(&self) -> Option<&'a str> {
        self.0.iter().find(|(_, keys)| keys.is_disabled()).map(|(name, _)| *name)
    }

    /// Returns a server that encrypts the Secrets which it writes.
    pub(super) fn encrypting_server(&self) -> Option<&'a str> {
        self.0.iter().find(|(_, keys)| keys.active().is_some()).map(|(name, _)| *name)
    }

    /// Returns whether a server lacks a step that `secrets-encryption: true` needs.
    pub fn is_unfinished(&self) -> bool {
        self.0.keys().any(|name| self.lacks_key(name) || self.writes_unencrypted(name))
    }
}
