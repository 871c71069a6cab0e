//! Decides on the further copies of a new volume. Every function is pure.
//!
//! A volume's first copy often holds an empty database, so further ones follow in its first hours.
//! A CI system makes a new volume for each run, and only the operator deletes its last generation.
//! So these copies, and a new volume's last one, share an allowance.

use crate::records::{DirectoryState, Repository, VolumeRecord};
use crate::state::{Volume, VolumeClusterState};

/// The age in seconds up to which a volume counts as new.
const NEW_FOR: i64 = 86_400;

/// The least time between two early copies, in seconds. Each then doubles the volume's age.
const EARLY_DELAY_MIN: i64 = 10 * 60;

/// The age in seconds up to which a copy is followed by an early one.
const EARLY_UNTIL: i64 = 3 * 3_600;

/// The allowance is one of this many parts of the smallest limit of a card.
const ALLOWANCE_DIVISOR: u64 = 10;

/// The allowance until a server has measured its card.
const ALLOWANCE_DEFAULT: u64 = 1 << 30;

fn created_at(state: &VolumeClusterState, volume: &Volume) -> i64 {
    state.record(&volume.name).created_at.unwrap_or(volume.created_at)
}

/// Returns whether a volume may get more copies than its schedule has.
pub fn may_get_further_copies(state: &VolumeClusterState, volume: &Volume) -> bool {
    if state.now - created_at(state, volume) >= NEW_FOR {
        return true;
    }

    let limit = state.cards.values().map(|card| card.limit).min();
    let allowance = limit.map_or(ALLOWANCE_DEFAULT, |limit| limit / ALLOWANCE_DIVISOR);

    let mut used = 0;
    let mut used_in_namespace = 0;
    for (name, (record, _)) in &state.records {
        let is_deleted = !state.gets_new_copies(name) || state.awaits_last_copy(name);
        let Some(bytes) = short_lived_bytes(record).filter(|_| is_deleted) else { continue };
        used += bytes;
        if record.claim.split('/').next() == Some(volume.namespace()) {
            used_in_namespace += bytes;
        }
    }
    // A CI system in one namespace leaves the other half to the owner's new apps.
    used < allowance && used_in_namespace < allowance / 2
}

/// Returns the size of the copies of a volume that got its last one while it was new.
fn short_lived_bytes(record: &VolumeRecord) -> Option<u64> {
    if record.last_generation()?.time - record.created_at? >= NEW_FOR {
        return None;
    }
    let size = |repository: &Repository| {
        let largest = repository.generations.iter().map(|generation| generation.bytes).max();
        repository.stored_bytes().or(largest)
    };
    record.repositories.iter().filter_map(size).max()
}

/// Returns whether a volume has got its first files since a repository got an empty copy of it. The
/// first backup often comes before the app has started.
pub fn lacks_first_files(
    state: &VolumeClusterState,
    volume: &Volume,
    repository: &Repository,
) -> bool {
    let has_files =
        state.live_directory(volume).is_some_and(|it| it.state == DirectoryState::Present);
    has_files
        && repository.was_found_whole()
        && repository.newest().is_some_and(|newest| newest.bytes == 0)
        && repository.attempted_at < state.record(&volume.name).directory_changed_at
        && may_get_further_copies(state, volume)
}

/// Returns whether a board has to look for changes of a new volume, and to copy them.
pub fn is_early_copy_due(
    state: &VolumeClusterState,
    volume: &Volume,
    repository: &Repository,
) -> bool {
    let age_at_last_attempt = repository.attempted_at - created_at(state, volume);
    // The clock of the store may be behind that of the API server.
    (-EARLY_DELAY_MIN..EARLY_UNTIL).contains(&age_at_last_attempt)
        && state.now - repository.attempted_at >= age_at_last_attempt.max(EARLY_DELAY_MIN)
        && repository.was_found_whole()
        && !volume.is_released
        && may_get_further_copies(state, volume)
}
