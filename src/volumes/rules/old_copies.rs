//! Finds the data that is kept only until the operator deletes it. Every function is pure.
//!
//! *Old copies* are the repositories of deleted and excluded volumes, those on cards that a volume
//! no longer uses, the generations from before a sharp shrink, and the directories that a restore
//! or a move has renamed.

use std::collections::BTreeSet;
use std::fmt;

use crate::model::failure::{Result, VolumeFailure};
use crate::model::records::{
    BackupTarget, DirectoryState, Generation, REPLACED, Repository, VolumeDirectory, VolumeRecord,
};
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::choice::{self, Candidate};
use crate::rules::retention;
use k3s_server_base::formatting::size;

/// The content of an [`OldCopy`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OldData {
    /// The generations with these ids on a target.
    Generations(BackupTarget, BTreeSet<String>),
    /// A renamed directory.
    Directory(Box<VolumeDirectory>),
}

/// Something that `volume forget` can delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OldCopy {
    /// The name of the PersistentVolume.
    pub volume: String,
    pub data: OldData,
    /// The space that it takes. For a part of a repository, this is the size of its files.
    pub bytes: u64,
    /// Whether another cluster may still use it, so that it is deleted only by its name.
    pub is_adopted: bool,
}

impl OldCopy {
    fn in_repository(
        state: &VolumeClusterState,
        name: &str,
        repository: &Repository,
        is_old: impl Fn(&Generation) -> bool,
    ) -> Self {
        let old: Vec<_> = repository.generations.iter().filter(|it| is_old(it)).collect();
        let measured = if old.len() == repository.generations.len() {
            repository.stored_bytes()
        } else {
            None
        };

        Self {
            volume: name.to_owned(),
            data: OldData::Generations(
                repository.target.clone(),
                old.iter().map(|it| it.id.clone()).collect(),
            ),
            bytes: measured.or(old.iter().map(|it| it.bytes).max()).unwrap_or(0),
            is_adopted: !repository.target.is_card()
                && !repository.is_written()
                && !state.has_succeeded(name, &repository.target),
        }
    }

    fn is_empty(&self) -> bool {
        matches!(&self.data, OldData::Generations(_, ids) if ids.is_empty())
    }

    /// Returns whether it takes space on a target. A server's directories count for its card.
    pub fn is_on(&self, state: &VolumeClusterState, target: &BackupTarget) -> bool {
        match &self.data {
            OldData::Generations(its, _) => its == target,
            OldData::Directory(it) => {
                target.is_card() && state.board_of(&it.node).map(|it| &*it.name) == target.server()
            }
        }
    }

    /// Returns the reason why it cannot be deleted now, if there is one.
    pub fn obstacle(&self, state: &VolumeClusterState) -> Option<String> {
        match &self.data {
            OldData::Generations(target, _) if state.has_target(target) => state.obstacle(target),
            OldData::Directory(directory) if !state.is_up(&directory.node) => {
                Some(format!("{} is unreachable", directory.node))
            }
            OldData::Generations(..) | OldData::Directory(_) => None,
        }
    }

    /// Returns whether deleting this copy would take the data `needed` from a restore.
    fn holds(&self, state: &VolumeClusterState, needed: &Candidate) -> bool {
        if self.volume != needed.volume {
            return false;
        }
        match &self.data {
            OldData::Generations(..) if !state.gets_new_copies(&self.volume) => true,
            OldData::Generations(_, ids) => {
                needed.generation().is_some_and(|it| ids.contains(&it.id))
            }
            OldData::Directory(directory) => needed.directory() == Some(directory),
        }
    }

    /// Returns whether this is the newest data of a deleted claim, with which `undelete` would
    /// bring its app back.
    pub fn is_last_of_deleted_claim(&self, state: &VolumeClusterState) -> bool {
        !state.volumes.contains_key(&self.volume)
            && choice::lines(state, &[&self.volume]).iter().any(|data| self.holds(state, data))
    }

    /// Returns whether the cluster can only drop its entry, because the repository is unreadable or
    /// on a former target.
    pub fn is_only_listed(&self, state: &VolumeClusterState) -> bool {
        let OldData::Generations(target, _) = &self.data else { return false };
        state
            .record(&self.volume)
            .repository(target)
            .is_some_and(|it| is_only_listed(state, &self.volume, it))
    }

    /// Returns whether the records still have any of it.
    pub fn exists(&self, state: &VolumeClusterState) -> bool {
        let record = state.record(&self.volume);
        match &self.data {
            OldData::Generations(target, ids) => {
                let Some(repository) = record.repository(target) else { return false };
                repository.forgotten.is_some()
                    || repository.generations.iter().any(|it| ids.contains(&it.id))
            }
            OldData::Directory(own) => record.directories.iter().any(|it| it.key() == own.key()),
        }
    }

    /// Writes the operator's order to delete it into the record of its volume.
    pub fn forget(&self, record: &mut VolumeRecord) {
        match &self.data {
            OldData::Generations(target, ids) => {
                let found = record.repositories.iter_mut().filter(|it| it.target == *target);
                found.for_each(|it| it.forgotten.get_or_insert_default().extend(ids.clone()));
            }
            OldData::Directory(own) => {
                let keys = record.directories.iter().map(VolumeDirectory::key);
                record.forgotten_directories.extend(keys.filter(|key| *key == own.key()));
            }
        }
    }
}

impl fmt::Display for OldCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let volume = &self.volume;
        let bytes = size(self.bytes);
        match &self.data {
            OldData::Generations(target, ids) => match ids.len() {
                0 => write!(f, "the repository of {volume} on {target}"),
                1 => write!(f, "1 generation of {volume} on {target} ({bytes})"),
                count => write!(f, "{count} generations of {volume} on {target} ({bytes})"),
            },
            OldData::Directory(it) => {
                write!(f, "the directory {}:{} ({bytes})", it.node, it.path.display())
            }
        }
    }
}

fn is_only_listed(state: &VolumeClusterState, name: &str, repository: &Repository) -> bool {
    !state.has_target(&repository.target) || state.is_foreign(name, repository)
}

/// Returns the old copies of one volume.
pub fn of_volume(state: &VolumeClusterState, name: &str) -> Vec<OldCopy> {
    let record = state.record(name);
    let mut copies = Vec::new();

    for repository in &record.repositories {
        if !state.gets_new_copies(name) || retention::is_abandoned(state, name, repository) {
            copies.push(OldCopy::in_repository(state, name, repository, |_| true));
        } else if state.has_target(&repository.target) {
            let rule = retention::for_repository(state, &state.volumes[name], &repository.target);
            let ids = retention::kept_for_shrinks(&repository.generations, &rule);
            let copy = OldCopy::in_repository(state, name, repository, |it| ids.contains(&it.id));
            if !copy.is_empty() {
                copies.push(copy);
            }
        }
    }

    for directory in record.directories.iter().filter(|it| is_renamed_and_unused(state, it)) {
        copies.push(OldCopy {
            volume: name.to_owned(),
            data: OldData::Directory(directory.clone().into()),
            bytes: directory.bytes.unwrap_or(0),
            is_adopted: false,
        });
    }

    copies
}

fn is_renamed_and_unused(state: &VolumeClusterState, directory: &VolumeDirectory) -> bool {
    let VolumeDirectory { node, path, .. } = directory;
    let exists = directory.state != DirectoryState::Missing && state.board_of(node).is_some();
    let is_renamed = path.file_name().is_some_and(|name| name.to_string_lossy().contains(REPLACED));

    exists && is_renamed && !state.volumes.values().any(|volume| volume.path.starts_with(path))
}

/// Returns the directories among a volume's candidates whose changes are nowhere else, and which
/// the operator had not seen when the volume moved.
pub fn left_behind<'a>(volume: &Volume, candidates: &'a [Candidate]) -> Vec<&'a Candidate> {
    let newest = choice::newest(candidates);

    let mut found = Vec::new();
    for candidate in candidates {
        let has_changes = candidate.directory().is_some_and(|it| it.changes.is_some());
        let is_superseded = newest.iter().any(|it| it.descends_from(&candidate.id));
        if has_changes && !is_superseded && !candidate.is_live_directory_of(volume) {
            found.push(candidate);
        }
    }
    found
}

/// The old copies, by whether the operator may delete them without naming the data.
#[derive(Debug, Default)]
pub struct OldCopies {
    pub deletable: Vec<OldCopy>,
    /// The directories that were [`left_behind`], also while their boards are off.
    pub left_behind: Vec<OldCopy>,
}

/// Returns all old copies, except for the newest data of a claim in use, which a restore needs.
pub fn all(state: &VolumeClusterState) -> OldCopies {
    let deletable: Vec<_> = state.records.keys().flat_map(|name| of_volume(state, name)).collect();
    let claims: BTreeSet<_> = deletable.iter().map(|it| &state.record(&it.volume).claim).collect();
    let used =
        state.bound_volumes().filter(|it| it.exclusion.is_none() && claims.contains(&it.claim));

    let mut all = OldCopies { deletable, left_behind: Vec::new() };
    for volume in used {
        let candidates = choice::candidates(state, volume);
        for data in left_behind(volume, &candidates) {
            let is_its_directory = |copy: &mut OldCopy| {
                matches!(copy.data, OldData::Directory(_)) && copy.holds(state, data)
            };
            all.left_behind.extend(all.deletable.extract_if(.., is_its_directory));
        }
        for needed in choice::newest(&candidates) {
            all.deletable.retain(|copy| !copy.holds(state, &needed));
        }
    }
    all
}

/// Returns the old copies whose space `volume forget` can free.
pub fn freeable(state: &VolumeClusterState) -> Vec<OldCopy> {
    all(state).deletable.into_iter().filter(|it| !it.is_only_listed(state)).collect()
}

/// Returns the generation of a volume that has this number, unless it is the newest in its place.
pub fn generation(state: &VolumeClusterState, name: &str, number: u64) -> Result<Vec<OldCopy>> {
    let record = state.record(name);
    let refusal = |cause: &str| {
        Err(VolumeFailure::other(format!("generation {number} of {} {cause}", record.claim))
            .with_fix(format!("choose another from `k3s-server volume list {name}`")))
    };
    let all = record.repositories.iter().filter(|it| state.has_target(&it.target));
    let found = all.flat_map(|it| it.generations.iter().map(move |one| (it, one)));
    match Vec::from_iter(found.filter(|(_, one)| one.number == number))[..] {
        [] => refusal("does not exist"),
        [(it, one)] if newest_in_place(record, it) == Some(one) => {
            refusal(&format!("is the newest on {}", it.target))
        }
        [(it, one)] => Ok(vec![OldCopy::in_repository(state, name, it, |other| other == one)]),
        [..] => refusal("exists more than once"),
    }
}

fn newest_in_place<'a>(
    record: &'a VolumeRecord,
    repository: &Repository,
) -> Option<&'a Generation> {
    let target = &repository.target;
    let place = record.repositories.iter().filter(|it| it.target.shares_series_with(target));
    place.flat_map(|it| &it.generations).max_by_key(|it| it.number)
}

/// Returns a record without the orders and the entries that have become pointless, or `None` if
/// nothing is left of it.
pub fn tidied(
    state: &VolumeClusterState,
    name: &str,
    record: &VolumeRecord,
) -> Option<VolumeRecord> {
    let gets_new_copies = state.gets_new_copies(name);
    let mut tidied = record.clone();

    if gets_new_copies {
        tidied.expires_at = None;
    }

    // The owner may have deleted a held volume, or replaced it by one without the hold.
    if !state.volumes.get(name).is_some_and(|volume| volume.is_held) {
        tidied.held_by = None;
    }

    if let Some(volume) = state.volumes.get(name) {
        tidied.drop_unrelated_boards(&volume.node);
    }

    // The cluster cannot delete the files of these repositories, so it only drops their entries.
    tidied.repositories.retain(|it| {
        !(retention::is_wholly_forgotten(state, name, it) && is_only_listed(state, name, it))
    });

    for repository in &mut tidied.repositories {
        let Some(ids) = &repository.forgotten else { continue };
        if retention::is_wholly_forgotten(state, name, repository) {
            continue;
        }

        let is_carried_out = repository.generations.iter().all(|it| !ids.contains(&it.id));
        // Including a volume again cancels the order to delete its copies.
        let is_cancelled = gets_new_copies
            && newest_in_place(record, repository).is_some_and(|it| ids.contains(&it.id));
        if is_carried_out || is_cancelled {
            repository.forgotten = None;
        }
    }

    let is_needed = state.volumes.contains_key(name)
        || !tidied.repositories.is_empty()
        || has_files_on_a_board(state, record);
    if is_needed { Some(tidied) } else { None }
}

fn has_files_on_a_board(state: &VolumeClusterState, record: &VolumeRecord) -> bool {
    record.directories.iter().any(|directory| {
        let awaits_deletion = record.forgotten_directories.contains(&directory.key());
        let has_files = directory.state == DirectoryState::Present || awaits_deletion;
        has_files && state.board_of(&directory.node).is_some()
    })
}

/// The space of a card or a disk, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct TargetSpace {
    pub capacity: u64,
    /// What backups may still write before they reach the reserve, or a card's limit.
    pub usable: u64,
}

/// Returns whether backups to a target are about to fail, and deleting its `old` bytes would help.
pub fn is_crowded(
    state: &VolumeClusterState,
    target: &BackupTarget,
    old: u64,
    space: TargetSpace,
) -> bool {
    let used = state.volumes.keys().filter(|name| state.gets_new_copies(name));
    let largest = used.filter_map(|name| Some(state.record(name).last_generation()?.bytes)).max();
    let margin = largest.unwrap_or(0).min(old).max(space.capacity / 10);
    // The warning ends only well above the margin, because each backup changes the free space.
    let is_reported = state.crowded.targets.iter().any(|(it, _)| it == target);
    let threshold = if is_reported { margin + margin / 4 } else { margin };

    let is_worth_deleting = old >= space.capacity / 100;
    is_worth_deleting && space.usable < threshold
}
