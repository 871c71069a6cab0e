//! Decides on the further copies of a new volume. Every function is pure.
//!
//! A volume's first copy often holds an empty database, so further ones follow in its first hours.
//! A CI system makes a new volume for each run, and only the operator deletes its last generation.
//! So these copies, and a new volume's last one, share an allowance.

use crate::records::{BackupTarget, DirectoryState, Repository, VolumeRecord};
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

    let cards = state.cards.iter();
    let cards = cards.filter(|(name, _)| state.has_target(&BackupTarget::Server((*name).clone())));
    let limit = cards.map(|(_, card)| card.limit).min();
    let allowance = limit.map_or(ALLOWANCE_DEFAULT, |limit| limit / ALLOWANCE_DIVISOR);

    let mut sizes = Vec::new();
    let mut sizes_in_namespace = Vec::new();
    for (name, (record, _)) in &state.records {
        let is_deleted = !state.gets_new_copies(name) || state.awaits_last_copy(name);
        if !is_deleted || !is_short_lived(record) {
            continue;
        }
        sizes.push(copied_bytes(record));
        if record.claim.split('/').next() == Some(volume.namespace()) {
            sizes_in_namespace.push(copied_bytes(record));
        }
    }
    // A CI system in one namespace leaves the other half to the owner's new apps.
    counted_bytes(&sizes) < allowance && counted_bytes(&sizes_in_namespace) < allowance / 2
}

/// Returns the sum without the largest volume, because one app that the owner has tried and deleted
/// must not cost every later one its copies.
fn counted_bytes(sizes: &[u64]) -> u64 {
    sizes.iter().sum::<u64>() - sizes.iter().max().unwrap_or(&0)
}

/// Returns whether a volume got its latest copy while it was new.
pub fn is_short_lived(record: &VolumeRecord) -> bool {
    let times = record.last_generation().zip(record.created_at);
    times.is_some_and(|(last, created_at)| last.time - created_at < NEW_FOR)
}

/// Returns the size of a volume's largest repository.
fn copied_bytes(record: &VolumeRecord) -> u64 {
    let size = |repository: &Repository| {
        let largest = repository.generations.iter().map(|generation| generation.bytes).max();
        repository.stored_bytes().or(largest)
    };
    record.repositories.iter().filter_map(size).max().unwrap_or(0)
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
