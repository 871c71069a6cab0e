//! Decides when critical flags that were edited in every server's file take effect. It does no I/O.
//!
//! # Invariants
//!
//! - Saving a file changes nothing. Each server must have restarted k3s-server or K3s with it.
//! - A value that a command or a restore has replaced is old, even if all files have it.
//! - An edit is tried once, so a value with which K3s cannot start causes no loop.
//! - Encryption is never turned off.

use serde::{Deserialize, Serialize};

use super::plans::encrypts;
use super::preview::ClusterSettings;
use crate::boards::record::ClusterRecord;
use crate::rollout::RolloutBoard;
use k3s_server_k3s::shared_settings::shared_values::{SettingDigests, SharedValues, digest};
use k3s_server_settings::critical_flags::Flag;

/// The record of the edits for which the leader has started a rollout. Critical flags are not
/// secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HandEdits {
    /// See [`crate::rollout::Rollout::history`].
    pub(super) history: Option<u32>,
    /// The latest edit of each flag.
    pub(super) values: SharedValues,
}

impl ClusterRecord for HandEdits {
    const NAME: &'static str = "hand-edits";
}

/// Returns the flags that were edited by hand on every server, and should now take effect.
/// `in_files` holds the values in the leader's files.
pub(super) fn edits_to_apply(
    cluster: &ClusterSettings,
    in_files: &SharedValues,
    last_edits: &SharedValues,
) -> SharedValues {
    let mut edits = SharedValues::new();

    for flag in Flag::ALL {
        let Some(values) = in_files.get(flag.name()) else { continue };
        if needs_command(cluster, flag) || !is_new_edit(cluster, flag, values, last_edits) {
            continue;
        }

        let mut servers = cluster.view.boards.iter().filter(|board| !board.is_worker);
        if servers.all(|server| has_restarted_with(server, flag, values)) {
            edits.insert(flag.name().to_owned(), values.clone());
        }
    }

    edits
}

/// Returns whether a change of the flag could make encrypted Secrets unreadable.
fn needs_command(cluster: &ClusterSettings, flag: Flag) -> bool {
    encrypts(&cluster.flags)
        && matches!(flag, Flag::SecretsEncryption | Flag::SecretsEncryptionProvider)
}

fn is_new_edit(
    cluster: &ClusterSettings,
    flag: Flag,
    values: &[String],
    last_edits: &SharedValues,
) -> bool {
    let Some(current) = cluster.stored(flag.name()) else { return false };
    let last_edit = last_edits.get(flag.name());

    if values == current || last_edit.is_some_and(|edit| edit == values) {
        return false;
    }

    // An earlier value usually means an outdated file. But an operator who has made the last change
    // by hand can also take it back by hand.
    let current_was_edited = last_edit == Some(&current);
    current_was_edited || !cluster.had(flag.name(), values)
}

/// Returns whether a server's files have these values, and k3s-server or K3s has started since.
fn has_restarted_with(server: &RolloutBoard, flag: Flag, values: &[String]) -> bool {
    let Some(settings) = server.state.as_ref().and_then(|state| state.settings.as_ref()) else {
        return false;
    };
    let wanted = digest(values);
    let has_values = |digests: &SettingDigests| digests.get(flag.name()) == wanted.as_ref();

    let k3s_has_restarted = settings.k3s.as_ref().is_some_and(|start| has_values(&start.written));
    let has_restarted = k3s_has_restarted || has_values(&settings.daemon);
    settings.configures_k3s && has_values(&settings.files) && has_restarted
}
