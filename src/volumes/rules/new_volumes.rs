//! Decides on the further copies of a new volume. Every function is pure.
//!
//! A volume's first copy often holds an empty database, so further ones follow in its first hours.
//! Many new volumes belong to an app that is only tried, or to one run of a CI system. So these
//! copies take no other volume's history, apart from a small one of the first files, and
//! `card_limit` deletes them first once their claim is gone.

use crate::model::card_space;
use crate::model::records::{DirectoryState, Generation, Repository, VolumeRecord};
use crate::model::state::{Volume, VolumeClusterState};

/// The age in seconds up to which a volume counts as new.
const NEW_FOR: i64 = 86_400;

/// The least time between two early copies, in seconds. Each then doubles the volume's age.
const EARLY_DELAY_MIN: i64 = 10 * 60;

/// The age in seconds up to which a copy is followed by an early one.
const EARLY_UNTIL: i64 = 3 * 3_600;

fn created_at(state: &VolumeClusterState, volume: &Volume) -> i64 {
    state.record(&volume.name).created_at.unwrap_or(volume.created_at)
}

/// Returns whether a volume and its data are less than a day old.
pub fn is_new(state: &VolumeClusterState, volume: &Volume) -> bool {
    is_first_day(state.now - created_at(state, volume))
        && !state.record(&volume.name).has_inherited_data
}

fn is_first_day(age: i64) -> bool {
    // The clock of the store may be behind that of the API server.
    (-EARLY_DELAY_MIN..NEW_FOR).contains(&age)
}

/// Notes in a record whether its volume is gone before it is a day old. The copies alone cannot
/// show that, because a volume may have lived for months without a further one.
pub fn note_deletion(state: &VolumeClusterState, name: &str, record: &mut VolumeRecord) {
    if state.volumes.contains_key(name) {
        record.was_deleted_while_new = false;
    } else if record.created_at.is_some_and(|created_at| is_first_day(state.now - created_at)) {
        record.was_deleted_while_new = true;
    }
}

/// Notes in a record whether a restore from the volume `source` may have brought older data.
///
/// `undelete` creates a volume again under its name, and not every record has its first creation.
pub fn note_restore(record: &mut VolumeRecord, volume: &Volume, source: &str) {
    let created_at = record.created_at.unwrap_or(volume.created_at);
    let mut generations = record.repositories.iter().flat_map(|it| &it.generations);
    if source != volume.name || generations.any(|generation| generation.time < created_at) {
        record.has_inherited_data = true;
    }
}

/// Returns whether a volume is gone, and its claim is known to have been deleted on its first day.
///
/// The store's note shows that, and so does a last copy, which is also in the records of earlier
/// releases. A later generation disproves both, because `undelete` may have brought the claim back.
pub fn was_deleted_on_first_day(state: &VolumeClusterState, name: &str) -> bool {
    let record = state.record(name);
    let last_copy = record.last_copy.as_ref().zip(record.created_at);
    let had_last_copy_while_new =
        last_copy.is_some_and(|(copy, created_at)| is_first_day(copy.started_at - created_at));

    !state.volumes.contains_key(name)
        && is_short_lived(record)
        && (record.was_deleted_while_new || had_last_copy_while_new)
}

/// Returns whether a volume got its latest copy while it was new.
pub fn is_short_lived(record: &VolumeRecord) -> bool {
    let times = record.last_generation().zip(record.created_at);
    !record.has_inherited_data
        && times.is_some_and(|(last, created_at)| last.time - created_at < NEW_FOR)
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
}

/// Returns whether an early copy that does not fit asks its card for space, instead of being
/// omitted. `newest` is the newest generation there, and `bytes` the size of the new data.
///
/// Only the first files do, and only if they are small. An app that is tried for minutes may begin
/// with a large download, which has to wait for its first scheduled backup.
pub fn may_ask_for_space(newest: Option<&Generation>, bytes: u64, card_limit: u64) -> bool {
    newest.is_some_and(|generation| generation.bytes == 0)
        && bytes < card_space::negligible_for_limit(card_limit)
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
}
