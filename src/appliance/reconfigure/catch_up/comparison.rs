//! Compares what one board reports with what the cluster has. It does no I/O.

use crate::boards::differences::Lack;
use crate::reconfigure::encryption_state::EncryptionState;
use crate::reconfigure::preview::CLUSTER_ADDRESS;
use crate::rollout::record::fetched_flags;
use crate::rollout::record::settings::{BoardSettings, SettingsChange};
use crate::rollout::{RolloutBoard, RolloutView};
use k3s_server_k3s::shared_settings::shared_values::{SharedValues, digest};

/// The configuration that every board should have, according to the cluster's records.
#[derive(Clone, Default)]
pub struct DesiredState {
    /// The change that was applied last, which includes the cluster's file.
    pub settings: SettingsChange,
    /// The changeable critical flags, and the cluster address.
    pub recorded: SharedValues,
    /// The digest of the cluster's token.
    pub token: Option<String>,
    /// Whether the flag `secrets-encryption` is on.
    pub encrypts: bool,
    /// Whether an interrupted encryption has left Secrets unencrypted in the datastore.
    pub has_plain_secrets: bool,
}

impl DesiredState {
    /// Returns what a board lacks apart from the file's settings. Whatever it does not report
    /// counts as no difference.
    pub(super) fn lacks_of(&self, board: &RolloutBoard, view: &RolloutView) -> Vec<Lack> {
        let Some(settings) = board.settings() else { return Vec::new() };
        let mut lacks = Vec::new();

        if self.is_other_token(settings.token.as_ref()) {
            lacks.push(Lack::TokenInFile);
        }
        if self.is_other_token(settings.k3s.as_ref().and_then(|start| start.token.as_ref())) {
            lacks.push(Lack::TokenInK3s);
        }

        if board.is_worker {
            lacks.extend(unfetched_flags(settings, view));
        } else {
            lacks.extend(self.unwritten_records(settings));
            lacks.extend(self.unfinished_encryption(&board.name, view));
        }
        lacks
    }

    fn is_other_token(&self, reported: Option<&String>) -> bool {
        reported.is_some() && self.token.is_some() && reported != self.token.as_ref()
    }

    fn unwritten_records(&self, settings: &BoardSettings) -> Option<Lack> {
        // A server that is starting reports empty settings, without a baseline.
        settings.edited.as_ref()?;

        let mut keys = Vec::new();
        for (key, values) in &self.recorded {
            let in_file = settings.files.get(key);
            let is_optional = key == CLUSTER_ADDRESS && in_file.is_none();
            if !is_optional && in_file != digest(values).as_ref() {
                keys.push(key.clone());
            }
        }

        if keys.is_empty() { None } else { Some(Lack::RecordedValues(keys)) }
    }

    fn unfinished_encryption(&self, server: &str, view: &RolloutView) -> Option<Lack> {
        if !self.encrypts {
            return None;
        }

        let state = EncryptionState::of(view);
        if state.lacks_key(server) {
            Some(Lack::EncryptionKey)
        } else if state.writes_unencrypted(server) || self.has_plain_secrets {
            Some(Lack::Encryption)
        } else {
            None
        }
    }

    /// Returns whether a server's files already have what another board lacks. This is false while
    /// a command has changed a record, and has not started its rollout.
    pub(super) fn is_on_a_server(&self, lack: &Lack, view: &RolloutView) -> bool {
        view.server_settings().any(|server| match lack {
            Lack::TokenInFile | Lack::TokenInK3s => {
                let in_k3s = server.k3s.as_ref().and_then(|start| start.token.as_ref());
                !self.is_other_token(server.token.as_ref()) && !self.is_other_token(in_k3s)
            }
            Lack::RecordedValues(keys) => {
                keys.iter().all(|key| self.has_recorded_value(server, key))
            }
            Lack::Settings(_) | Lack::FetchedFlags(_) | Lack::EncryptionKey | Lack::Encryption => {
                true
            }
        })
    }

    fn has_recorded_value(&self, server: &BoardSettings, key: &str) -> bool {
        let recorded = self.recorded.get(key).and_then(|values| digest(values));
        server.files.get(key) == recorded.as_ref()
    }
}

fn unfetched_flags(worker: &BoardSettings, view: &RolloutView) -> Option<Lack> {
    let fetched = worker.fetched_flags.as_ref()?;
    let served = view.flags_for_workers()?;

    let names = fetched_flags::names().map(str::to_owned);
    let differing: Vec<_> = names.filter(|name| fetched.get(name) != served.get(name)).collect();
    if differing.is_empty() { None } else { Some(Lack::FetchedFlags(differing)) }
}
