//! Finds the data that a deleted volume gets when its PersistentVolume is created again.
//!
//! Such a volume has its old name, and so its record and its copies. It then equals a volume on a
//! new card: its directory is missing, and a restore of missing volumes fills it.

use super::advice::VolumeRestore;
use super::command::RestoreCommand;
use crate::model::failure::{Result, VolumeFailure};
use crate::model::history;
use crate::model::records::{Generation, LastCopyResult};
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::choice::{self, Candidate, Choice, LiveDirectory};
use crate::rules::last_copy;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_data::backup::continuity;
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

/// The relation between some data and what its volume held when its claim was deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Completeness {
    /// It is the volume's last data.
    Last,
    /// It is the last data, but the volume had just lost most of what this generation has.
    LastAfterLoss(Box<Generation>),
    /// It is the generation before the volume was emptied.
    BeforeEmptying,
    /// The volume may have had newer data.
    Older,
}

/// Compares data with what its volume held at the deletion of the claim with this UID.
pub fn completeness(state: &VolumeClusterState, claim_uid: &str, data: &Candidate) -> Completeness {
    let record = state.record(&data.volume);
    let result = record.last_copy_of(claim_uid).and_then(|copy| copy.result.as_ref());
    let last = match (result, data.generation()) {
        (Some(LastCopyResult::Generation(id)), Some(last)) if *id == last.id => last,
        (Some(LastCopyResult::Empty), _) => return Completeness::BeforeEmptying,
        (Some(LastCopyResult::Generation(_)) | None, _) => return Completeness::Older,
    };

    let mut earlier = record.generations();
    earlier.retain(|generation| !generation.is_unverified && generation.number < last.number);
    match earlier.into_iter().max_by_key(|generation| generation.number) {
        Some(before) if continuity::is_shrink(before.bytes, last.bytes) => {
            Completeness::LastAfterLoss(before.into())
        }
        Some(_) | None => Completeness::Last,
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
    if state.awaits_last_copy(earlier) {
        return EarlierData::Unreachable(last_copy::PENDING.to_owned());
    }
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
