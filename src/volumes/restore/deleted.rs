//! Finds the data that a deleted volume gets when its PersistentVolume is created again.
//!
//! Such a volume has its old name, and so its record and its copies. It then equals a volume on a
//! new card: its directory is missing, and a restore of missing volumes fills it.

use super::advice::VolumeRestore;
use super::command::RestoreCommand;
use crate::choice::{self, Candidate, Choice, LiveDirectory};
use crate::failure::{Result, VolumeFailure};
use crate::history;
use crate::state::{Volume, VolumeClusterState};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_k3s::objects::schema::PersistentVolume;
use k3s_server_k3s::objects::{self, Object as _};

/// The data that a volume without a directory gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MissingData {
    /// The data that descends from all other.
    Newest(Box<Candidate>),
    /// The restore will stop, and offer the operator a choice. The text is the cause.
    Undecided(String),
    /// No copy can be read now. The text is the cause.
    Unreachable(String),
}

/// Returns a stored PersistentVolume on the node that made its last copy, because it may have moved
/// since it was stored. Returns `None` if it stays as it is.
pub fn on_last_node(state: &VolumeClusterState, name: &str, stored: &[u8]) -> Option<Vec<u8>> {
    let node = &state.record(name).last_generation()?.node;
    if node.is_empty() {
        return None;
    }
    objects::volume::moved(stored, node, &state.nodes).ok()?
}

/// Returns the state as it will be with this stored PersistentVolume.
pub fn with_volume(
    state: &VolumeClusterState,
    name: &str,
    stored: &[u8],
) -> Result<VolumeClusterState> {
    let key = PersistentVolume::key(name);
    let mut state = state.clone();
    state.add(&KeyValue { key, value: stored.to_vec().into(), ..KeyValue::default() })?;
    Ok(state)
}

/// Returns the data for a volume whose directory is missing, or `None` if it has no usable copy.
pub fn missing_data(state: &VolumeClusterState, volume: &Volume) -> Option<MissingData> {
    let all = choice::candidates(state, volume);
    let choice = choice::choose(state, volume, &all, LiveDirectory::GivenUp);
    let cause = || {
        let restore = VolumeRestore { state, volume, command: &RestoreCommand::default() };
        let VolumeFailure { message, .. } = restore.refusal(&choice);
        message
    };

    match &choice {
        Choice::Nothing => None,
        Choice::Newest(newest) => Some(MissingData::Newest(newest.clone())),
        Choice::Undecided { among, .. } if among.iter().any(|it| it.obstacle.is_none()) => {
            Some(MissingData::Undecided(cause()))
        }
        Choice::Undecided { .. } => Some(MissingData::Unreachable(cause())),
    }
}

/// Returns whether any volume that a claim has had still has data, including unverified copies.
pub fn has_any_data(state: &VolumeClusterState, claim: &str) -> bool {
    let mut records = state.records.iter().filter(|(_, (record, _))| record.claim == claim);
    records.any(|(name, _)| !choice::everything(state, name).is_empty())
}

/// The data of an earlier volume, as seen from the volume that its claim has now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EarlierData {
    /// A restore can give it to the present volume.
    Available(Box<Candidate>),
    /// It exists, but cannot be restored now. The text is the cause.
    Unreachable(String),
    /// Neither a consistent copy nor a directory is known.
    Gone,
}

/// Returns the data that the volume `earlier` has left.
pub fn earlier_data(state: &VolumeClusterState, earlier: &str) -> EarlierData {
    let Some(newest) = choice::lines(state, &[earlier]).into_iter().next() else {
        return EarlierData::Gone;
    };
    match &newest.obstacle {
        Some(obstacle) => EarlierData::Unreachable(format!("{newest}: {obstacle}")),
        None => EarlierData::Available(newest.into()),
    }
}

/// Returns whether a restore has given a volume the data of the volume `earlier`, or has chosen
/// other data over it.
pub fn has_succeeded(state: &VolumeClusterState, volume: &Volume, earlier: &str) -> bool {
    let mut ids = vec![history::id_of_volume(earlier)];
    ids.extend(choice::lines(state, &[earlier]).into_iter().map(|data| data.id));
    let present = choice::of_volume(state, &volume.name);
    present.iter().any(|data| ids.iter().any(|id| data.descends_from(id)))
}
