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
use k3s_server_k3s::existing_config::shared_values::{SharedValues, digest};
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

/// Returns the flags that are to take effect now. `own` holds the values in the leader's files.
pub(super) fn edits_to_apply(
    cluster: &ClusterSettings,
    own: &SharedValues,
    tried: &SharedValues,
) -> SharedValues {
    let edited = |flag: Flag| {
        let name = flag.name();
        let (values, stored) = (own.get(name)?, cluster.stored(name)?);
        let wanted = digest(values);
        let has_restarted_with_it = |board: &RolloutBoard| {
            board.state.as_ref().and_then(|it| it.settings.as_ref()).is_some_and(|it| {
                let mut started = it.k3s.iter().map(|k3s| &k3s.written).chain([&it.daemon]);
                it.configures_k3s
                    && it.files.get(name) == wanted.as_ref()
                    && started.any(|it| it.get(name) == wanted.as_ref())
            })
        };
        // An owner who has made the last change by hand can also take it back by hand.
        let is_old = cluster.had(name, values) && tried.get(name) != Some(&stored);
        let needs_command = encrypts(&cluster.flags)
            && matches!(flag, Flag::SecretsEncryption | Flag::SecretsEncryptionProvider);
        let is_new =
            *values != stored && !is_old && !needs_command && tried.get(name) != Some(values);
        let mut servers = cluster.view.boards.iter().filter(|board| !board.is_worker);
        (is_new && servers.all(has_restarted_with_it)).then(|| (name.to_owned(), values.clone()))
    };
    Flag::ALL.into_iter().filter_map(edited).collect()
}
