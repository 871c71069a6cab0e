//! Decides when the provisioner may delete the directory of a deleted claim. Every function in this
//! file is pure, and [`task`] makes the writes.
//!
//! When a claim gets its deletion time, one write hides its volume from the provisioner.
//! Kubernetes deletes the pods and the claim as always, and releases the volume. Its board then
//! makes a `last_copy`, and a second write returns the volume to the provisioner.
//!
//! - If the first write is late, the volume is deleted without a last copy.
//! - The volume itself shows that the second write is due, so any server can make it at any time.
//! - Both writes fail if the volume has changed, and change nothing but the provisioner's name.

pub mod task;
#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Duration;

use crate::model::records::LastCopyResult;
use crate::model::state::{ClaimFacts, Volume, VolumeClusterState};
use crate::rules::{last_copy, schedule};
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_k3s::objects::{self, ObjectChange};

/// The longest time for which the directory of a released volume stays.
pub const DEADLINE: Duration = Duration::from_mins(30);

/// The next step for a volume whose claim was deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Hide the volume from its provisioner.
    Postpone,
    /// Leave the volume to its provisioner.
    Skip(Obstacle),
    /// Keep the volume hidden.
    Wait,
    /// Return the volume to its provisioner.
    End(Ending),
}

/// The reason why a volume gets no last copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    NotCopied,
    ShortOfSpace,
    NoTarget,
    ReusablePath,
    Deadline,
}

/// The reason why a postponement ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Copied,
    Emptied,
    /// The owner or `undelete` has retained the volume, or has given it another claim.
    Kept,
    Uncopied(Obstacle),
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("its volume gets no last copy, because ")?;
        match self {
            Self::NotCopied => f.write_str("it is excluded, or volume backups are off"),
            Self::ShortOfSpace => f.write_str("its card is short of space"),
            Self::NoTarget => f.write_str("no target accepts its backups"),
            Self::ReusablePath => f.write_str("the next claim may get the same directory"),
            Self::Deadline => write!(f, "none was whole after {} minutes", DEADLINE.as_secs() / 60),
        }
    }
}

impl fmt::Display for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Copied => f.write_str("its volume has its last copy, and may be deleted now"),
            Self::Emptied => f.write_str("its volume is empty, and its earlier generations stay"),
            Self::Kept => f.write_str("its volume was retained or is in use again"),
            Self::Uncopied(obstacle) => obstacle.fmt(f),
        }
    }
}

impl Step {
    /// Returns the transaction of a step that changes the volume.
    pub fn transaction(self, volume: &Volume) -> Option<TxnRequest> {
        let changed = match self {
            Self::Postpone => objects::volume::postponed(&volume.object.value),
            Self::End(_) => objects::volume::without_postponement(&volume.object.value),
            Self::Skip(_) | Self::Wait => None,
        };
        Some(objects::unless_changed(&volume.object, ObjectChange::Write(changed?)))
    }
}

/// Returns the next step for a volume, or `None` if its claim is not being deleted or it never had
/// a copy. `waited` is the time for which it has been released.
pub fn next_step(state: &VolumeClusterState, volume: &Volume, waited: Duration) -> Option<Step> {
    if volume.is_postponed {
        return Some(ending(state, volume, waited).map_or(Step::Wait, Step::End));
    }

    let claim = own_claim(state, volume)?;
    // A later change of the volume is the end of a postponement, or the owner's own decision.
    let is_just_deleted = claim.is_deleted && volume.object.mod_revision < claim.revision;
    let is_wanted = volume.is_disposable
        && !volume.is_released
        && volume.exclusion.is_none()
        && claim.owning_pod.is_none()
        && state.is_enabled()
        && state.record(&volume.name).last_generation().is_some();
    if !is_just_deleted || !is_wanted {
        return None;
    }

    Some(if !volume.path.to_string_lossy().contains(&volume.name) {
        // With such a `pathPattern`, a late deletion could hit the files of a new installation.
        Step::Skip(Obstacle::ReusablePath)
    } else if schedule::last_copy_targets(state, volume).is_empty() {
        Step::Skip(Obstacle::NoTarget)
    } else {
        obstacle(state, volume).map_or(Step::Postpone, Step::Skip)
    })
}

/// Returns the claim that a volume names, unless that is gone or was created again.
fn own_claim<'a>(state: &'a VolumeClusterState, volume: &Volume) -> Option<&'a ClaimFacts> {
    state.claims.get(&volume.claim).filter(|claim| claim.uid == volume.claim_uid)
}

fn ending(state: &VolumeClusterState, volume: &Volume, waited: Duration) -> Option<Ending> {
    if !volume.is_disposable {
        return Some(Ending::Kept);
    }

    let is_for_next_claim = volume.claim_uid.is_empty();
    if is_for_next_claim || own_claim(state, volume).is_some_and(|claim| !claim.is_deleted) {
        // Until Kubernetes has changed the phase too, the provisioner would delete the volume.
        return (!volume.is_released).then_some(Ending::Kept);
    }
    if !volume.is_released {
        // A pod may use the claim for days, and any other obstacle may be gone by then.
        return (!is_copied(state, volume)).then_some(Ending::Uncopied(Obstacle::NotCopied));
    }

    let copy = state.record(&volume.name).last_copy_of(&volume.claim_uid);
    match copy.and_then(|copy| copy.result.as_ref()) {
        Some(LastCopyResult::Generation(_)) => Some(Ending::Copied),
        Some(LastCopyResult::Empty) => Some(Ending::Emptied),
        None if waited >= DEADLINE => Some(Ending::Uncopied(Obstacle::Deadline)),
        None => obstacle(state, volume).map(Ending::Uncopied),
    }
}

fn is_copied(state: &VolumeClusterState, volume: &Volume) -> bool {
    state.is_enabled() && volume.exclusion.is_none() && state.trial_server().is_none()
}

/// Returns the reason why waiting for a last copy is of no use, or would harm.
fn obstacle(state: &VolumeClusterState, volume: &Volume) -> Option<Obstacle> {
    let record = state.record(&volume.name);
    // A server that has just started does not know the other stores yet.
    let targets = schedule::last_copy_targets(state, volume);
    let is_refused_everywhere =
        !targets.is_empty() && !targets.iter().any(|target| last_copy::may_succeed(record, target));

    if !is_copied(state, volume) {
        Some(Obstacle::NotCopied)
    } else if last_copy::is_short_of_space(state, volume) {
        Some(Obstacle::ShortOfSpace)
    } else if is_refused_everywhere {
        Some(Obstacle::NoTarget)
    } else {
        None
    }
}
