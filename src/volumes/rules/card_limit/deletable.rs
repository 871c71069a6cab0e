//! Finds the generations on a card that may be deleted for space.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use crate::model::records::{BackupTarget, Repository};
use crate::model::repository_names;
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::activity::RunningJob;
use crate::rules::{new_volumes, retention};

/// An intact repository of this cluster on a card.
pub(super) struct CardRepository<'a> {
    /// The name of its volume.
    pub(super) name: &'a str,
    pub(super) record: &'a Repository,
    /// The space that it takes.
    pub(super) bytes: u64,
    /// The ids of the generations that may be deleted, oldest first.
    pub(super) spare: Vec<String>,
    /// The ids of the other generations.
    pub(super) protected: BTreeSet<String>,
}

/// The repository of a claim that was deleted on its first day. It is deleted as a whole.
pub(super) struct FirstDayCopy<'a> {
    /// The name of its volume.
    pub(super) name: &'a str,
    /// The space that it takes.
    pub(super) bytes: u64,
    /// Whether its deletion was ordered, and the store has yet to carry that out.
    pub(super) is_forgotten: bool,
}

fn is_intact(name: &str, record: &Repository) -> bool {
    let has_successor = repository_names::volume_of_earlier(name).is_some();
    record.unreadable.is_none() && !record.is_damaged() && !has_successor
}

/// Returns the first-day copies that may go, among the repositories of these sizes, in the order of
/// their deletion.
///
/// The most recent ones that take at most `negligible` bytes together stay. They would free next to
/// nothing, and one may be that of a small app which its owner has deleted by accident.
pub(super) fn first_day_copies<'a>(
    state: &VolumeClusterState,
    card: &BackupTarget,
    sizes: impl Iterator<Item = (&'a str, u64)>,
    negligible: u64,
) -> Vec<FirstDayCopy<'a>> {
    let being_read = retention::being_read(state);

    let mut found = Vec::new();
    for (name, bytes) in sizes {
        let Some(record) = state.record(name).repository(card) else { continue };
        if new_volumes::was_deleted_on_first_day(state, name)
            && is_intact(name, record)
            && record.is_written()
            && being_read.iter().all(|read| *read != name)
        {
            let is_forgotten = retention::is_wholly_forgotten(state, name, record);
            found.push(FirstDayCopy { name, bytes, is_forgotten });
        }
    }

    // `status` may be offering a copy to the claim that has taken its place.
    let offered = LazyCell::new(|| retention::offered_for_restore(state));
    found.sort_by_cached_key(|copy| {
        (!copy.is_forgotten, offered.contains(copy.name), state.record(copy.name).created_at)
    });

    let mut copies = Vec::new();
    let mut spared_bytes = 0;
    for copy in found.into_iter().rev() {
        if !copy.is_forgotten && spared_bytes + copy.bytes <= negligible {
            spared_bytes += copy.bytes;
        } else {
            copies.push(copy);
        }
    }
    copies.reverse();
    copies
}

/// Returns those of the named repositories that may be pruned, the largest first.
pub(super) fn repositories<'a>(
    state: &'a VolumeClusterState,
    card: &BackupTarget,
    sizes: impl Iterator<Item = (&'a str, u64)>,
) -> Vec<CardRepository<'a>> {
    // This is expensive, and most cards have no large repository of a deleted volume.
    let kept_instants = LazyCell::new(|| retention::last_instants(state));

    let mut repositories = Vec::new();
    for (name, bytes) in sizes {
        let Some(record) = state.record(name).repository(card) else { continue };
        if !is_intact(name, record) || new_volumes::was_deleted_on_first_day(state, name) {
            continue;
        }

        let continued = if state.gets_new_copies(name) {
            retention::continued_on_cards(state, &state.volumes[name], record)
        } else if record.is_written() {
            retention::continued_generations(&record.generations, &kept_instants)
        } else {
            // It was adopted, so another cluster may have made it.
            continue;
        };
        let deletable = &continued - &retention::needed_to_go_back(state, name);
        let ids = record.generations.iter().map(|generation| generation.id.clone());
        let (spare, protected): (Vec<_>, Vec<_>) = ids.partition(|id| deletable.contains(id));
        let protected = protected.into_iter().collect();
        repositories.push(CardRepository { name, record, bytes, spare, protected });
    }

    repositories.sort_by_key(|repository| std::cmp::Reverse(repository.bytes));
    repositories
}

/// Returns whether a backup or a restore may have a session on a volume's repository, which a
/// pruning would end.
pub fn is_in_use(state: &VolumeClusterState, name: &str, card: &BackupTarget) -> bool {
    let is_written = state.volumes.get(name).is_some_and(|it| may_be_copied_now(state, it, card));
    is_written || retention::being_read(state).iter().any(|read| *read == name)
}

/// Returns whether a running backup may be copying a volume to a card. The records do not show
/// which other volumes of its node a backup includes.
pub(super) fn may_be_copied_now(
    state: &VolumeClusterState,
    volume: &Volume,
    card: &BackupTarget,
) -> bool {
    let job = RunningJob::on(state, &volume.node);
    matches!(job, Some(RunningJob::Backup { target, .. }) if target == card)
}
