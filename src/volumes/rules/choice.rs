//! Chooses the data for a volume among the directories and generations of its claim. Every
//! function is pure.
//!
//! The choice is the one state that descends from all others. If there is none, or it is
//! unreachable, the operator decides.
//!
//! A claim may have had other volumes. Their data takes part in the choice if it is later than the
//! present volume, as after a restore of the datastore. Otherwise they are *predecessors*, whose
//! data only a command that asks for it brings back.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::model::history;
use crate::model::records::{
    BackupTarget, DirectoryState, FOUND_WITHOUT_VOLUME, Generation, Repository, VolumeDirectory,
};
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::last_copy;
use k3s_server_base::formatting::{size, to_the_minute};

/// The place of some data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// A generation in a repository.
    Generation {
        /// The place of the repository.
        target: BackupTarget,
        /// The generation.
        generation: Generation,
    },
    /// A live or renamed directory.
    Directory(VolumeDirectory),
}

/// Data that a volume could be given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The PersistentVolume that it belongs to.
    pub volume: String,
    /// Its place.
    pub source: Source,
    /// The id of its state.
    pub id: String,
    /// The id of its last backup or restore, if it has had one.
    tip: Option<String>,
    /// The ids of the states that it descends from, including `tip`.
    past: BTreeSet<String>,
    /// The time of its last change, in seconds since 1970.
    pub time: i64,
    /// The total size of its files, or else that of its last copy.
    pub bytes: Option<u64>,
    /// The reason why it cannot be read now.
    pub obstacle: Option<String>,
}

/// The result of [`choose`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Choice {
    /// No data is known.
    Nothing,
    /// This data descends from all other, and is reachable.
    Newest(Box<Candidate>),
    /// The operator has to decide.
    Undecided {
        /// The newest state of each line of history, and of each reachable one, the largest first.
        among: Vec<Candidate>,
        /// The unreachable places whose content is unknown, each with the cause.
        unknown: Vec<(BackupTarget, String)>,
    },
}

impl Candidate {
    /// Returns whether this data contains or supersedes the other.
    ///
    /// Ancestry alone decides for a generation. A directory may have changed after its last backup,
    /// as in an image of a card. Such changes count as part of a later descendant only if they are
    /// older than it. A wrong clock therefore decides at most whether the operator is asked.
    pub fn covers(&self, other: &Self) -> bool {
        let descends = other.tip.as_ref().is_some_and(|tip| self.past.contains(tip));
        let is_continuation = match (&self.source, &other.source) {
            (_, Source::Generation { .. }) => false,
            (Source::Directory(a), Source::Directory(b)) if a.identity == b.identity => true,
            (_, Source::Directory(_)) => self.tip != other.tip,
        };
        self.id == other.id
            || self.past.contains(&other.id)
            || (descends && is_continuation && other.time <= self.time)
    }

    /// Returns whether this is the directory that the volume's pods get.
    pub fn is_live_directory_of(&self, volume: &Volume) -> bool {
        self.volume == volume.name
            && self.directory().is_some_and(|it| it.node == volume.node && it.path == volume.path)
    }

    /// Returns the generation, if it is one.
    pub const fn generation(&self) -> Option<&Generation> {
        match &self.source {
            Source::Generation { generation, .. } => Some(generation),
            Source::Directory(_) => None,
        }
    }

    /// Returns the directory, if it is one.
    pub const fn directory(&self) -> Option<&VolumeDirectory> {
        match &self.source {
            Source::Directory(directory) => Some(directory),
            Source::Generation { .. } => None,
        }
    }

    /// Returns whether this is an unverified generation.
    pub fn is_unverified(&self) -> bool {
        self.generation().is_some_and(|generation| generation.is_unverified)
    }

    /// Returns whether one job has copied or restored this data and that of another claim.
    pub fn has_instant_of(&self, other: &Self) -> bool {
        let directories = self.directory().zip(other.directory());
        directories.is_some_and(|(a, b)| a.node == b.node && a.synced_at == b.synced_at)
            || self.generation().zip(other.generation()).is_some_and(|(a, b)| a.has_instant_of(b))
    }

    /// Returns whether the state with this id is in the past of this data.
    pub fn descends_from(&self, id: &str) -> bool {
        self.past.contains(id)
    }

    /// Returns whether this data was made from that of another volume, or chosen over it.
    fn follows(&self, other: &Self) -> bool {
        self.past.contains(other.tip.as_ref().unwrap_or(&other.id))
    }
}

impl fmt::Display for Candidate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = self.bytes.map(|bytes| format!(", {}", size(bytes))).unwrap_or_default();
        match &self.source {
            Source::Generation { target, generation, .. } => {
                let mark = if generation.is_unverified { "the unverified " } else { "" };
                let number = generation.number;
                let time = to_the_minute(generation.time);
                write!(f, "{mark}generation {number} on {target} ({time}{bytes})")
            }
            Source::Directory(VolumeDirectory { node, path, .. }) if self.time == 0 => {
                write!(f, "the directory {node}:{} (time of the last copy unknown)", path.display())
            }
            Source::Directory(VolumeDirectory { node, path, bytes: measured, .. }) => {
                let path = path.display();
                let time = to_the_minute(self.time);
                let when = if measured.is_some() { "changed" } else { "last copied or restored" };
                write!(f, "the directory {node}:{path} ({when} {time}{bytes})")
            }
        }
    }
}

impl Choice {
    /// Returns the choice among the newest states and the newest of `all` that are reachable.
    pub fn among(
        mut among: Vec<Candidate>,
        all: &[Candidate],
        unknown: Vec<(BackupTarget, String)>,
    ) -> Self {
        if among.iter().any(|it| it.obstacle.is_some()) {
            let reachable: Vec<_> =
                all.iter().filter(|it| it.obstacle.is_none()).cloned().collect();
            let others = newest(&reachable).into_iter().filter(|it| !among.contains(it));
            among.extend(others.collect::<Vec<_>>());
        }
        sort_by_size(&mut among);
        Self::Undecided { among, unknown }
    }
}

/// Returns whether data was copied after the deletion of its claim.
pub fn is_last_copy(state: &VolumeClusterState, data: &Candidate) -> bool {
    data.generation().is_some_and(|it| state.record(&data.volume).is_last_copy(&it.id))
}

/// Returns whether the data of two claims is one state of their app. The last copies of one
/// installation are, because no pod writes between them.
pub fn are_of_one_instant(state: &VolumeClusterState, one: &Candidate, other: &Candidate) -> bool {
    let existed_at = |data: &Candidate, time: i64| {
        state.record(&data.volume).created_at.is_some_and(|created_at| created_at <= time)
    };
    let is_one_installation = existed_at(one, other.time) && existed_at(other, one.time);
    one.has_instant_of(other)
        || (is_last_copy(state, one) && is_last_copy(state, other) && is_one_installation)
}

/// Puts the candidate that keeps the most data first.
pub fn sort_by_size(all: &mut [Candidate]) {
    all.sort_by_key(|it| Reverse((it.bytes, it.past.len(), it.time)));
}

fn generations_of(state: &VolumeClusterState, name: &str) -> Vec<Candidate> {
    let record = state.record(name);
    let known = record.generations();

    let mut candidates = Vec::new();
    for Repository { target, generations, unreadable, forgotten, .. } in &record.repositories {
        let obstacle = state.obstacle(target).or(unreadable.clone());
        for generation in generations {
            if forgotten.as_ref().is_some_and(|ids| ids.contains(&generation.id)) {
                continue;
            }
            candidates.push(Candidate {
                volume: name.to_owned(),
                source: Source::Generation {
                    target: target.clone(),
                    generation: generation.clone(),
                },
                id: generation.id.clone(),
                tip: Some(generation.id.clone()),
                past: history::ancestors(generation, &known),
                time: generation.time,
                bytes: Some(generation.bytes),
                obstacle: obstacle.clone(),
            });
        }
    }
    candidates
}

fn directories_of(state: &VolumeClusterState, name: &str) -> Vec<Candidate> {
    let record = state.record(name);
    let known = record.generations();

    let mut candidates = Vec::new();
    for directory in record.directories.iter().filter(|it| still_belongs_to(state, name, it)) {
        let VolumeDirectory { node, path, past, changes, .. } = directory;
        let obstacle = match &directory.state {
            // The provisioner may begin to delete it at any time.
            DirectoryState::Present if state.awaits_last_copy(name) => {
                Some(last_copy::PENDING.to_owned())
            }
            DirectoryState::Present if state.is_up(node) => None,
            DirectoryState::Present => Some(format!("{node} is unreachable")),
            DirectoryState::Unmounted(point) if !past.is_empty() => {
                Some(format!("{} is not mounted on {node}", point.display()))
            }
            DirectoryState::Unmounted(_) | DirectoryState::Empty | DirectoryState::Missing => {
                continue;
            }
        };

        // What a cancelled move has left is only another instance of its generation.
        let is_live = state.volumes.get(name).is_some_and(|volume| volume.is_at(node, path));
        let equal_generation =
            if is_live || changes.is_some() { None } else { directory.restored_from.as_ref() };
        let last_copy = known.iter().filter(|it| past.contains(&it.id)).max_by_key(|it| it.number);

        candidates.push(Candidate {
            volume: name.to_owned(),
            source: Source::Directory(directory.clone()),
            id: equal_generation.map_or(directory.id(), String::as_str).to_owned(),
            tip: equal_generation.or(past.last()).cloned(),
            past: history::completed(past, &known),
            time: directory.changed_at,
            bytes: directory.bytes.or(last_copy.map(|copy| copy.bytes)),
            obstacle,
        });
    }
    candidates
}

/// Returns whether a recorded directory of the volume `name` has been neither deleted nor given to
/// another volume.
fn still_belongs_to(state: &VolumeClusterState, name: &str, directory: &VolumeDirectory) -> bool {
    let VolumeDirectory { node, path, .. } = directory;
    let volume = state.volumes.get(name);

    // A forgotten directory may have lost some of its files already.
    let is_forgotten = state.record(name).forgotten_directories.contains(&directory.key());
    let is_reused = volume.is_none_or(|volume| volume.is_released)
        && state.bound_volumes().any(|other| other.is_at(node, path));
    let is_deleted = match volume {
        Some(volume) => volume.is_at(node, path) && volume.is_being_deleted(),
        // A deleted volume's directory is gone, unless a survey has examined it since.
        None => directory.bytes.is_none(),
    };

    !is_forgotten && !is_reused && !is_deleted
}

/// Returns every generation and every directory with files that the record of a volume has. Of
/// equal states, the one that is best to use comes first.
pub fn everything(state: &VolumeClusterState, name: &str) -> Vec<Candidate> {
    let mut all = generations_of(state, name);
    all.extend(directories_of(state, name));
    let volume = state.volumes.get(name);
    let is_live = |it: &Candidate| volume.is_some_and(|volume| it.is_live_directory_of(volume));
    all.sort_by_key(|it| (it.obstacle.is_some(), !is_live(it)));
    // A repository that was copied or whose server was renamed has the same generations twice.
    let mut seen = BTreeSet::new();
    all.retain(|it| it.generation().is_none() || seen.insert(it.id.clone()));
    all
}

/// Returns the data of one volume that a restore may choose by itself. It leaves out unverified
/// generations, directories that a restore has replaced, and directories that may belong to
/// something else.
pub fn of_volume(state: &VolumeClusterState, name: &str) -> Vec<Candidate> {
    let record = state.record(name);
    let volume = state.volumes.get(name);
    let path = volume.map(|volume| &*volume.path).or(record.path());
    // Only the path ties a directory without a past to a volume whose node was renamed or removed.
    let node = volume.map(|volume| &volume.node).filter(|node| state.board_of(node).is_some());

    let mut candidates = everything(state, name);
    candidates.retain(|candidate| match &candidate.source {
        Source::Generation { generation, .. } => !generation.is_unverified,
        Source::Directory(directory) if Some(&*directory.path) == path => {
            node.is_none_or(|node| *node == directory.node) || !directory.past.is_empty()
        }
        Source::Directory(renamed) => !renamed.is_rejected && !renamed.past.is_empty(),
    });

    candidates.extend(restored_generation(state, name));
    candidates.sort_by_key(|it| it.obstacle.is_some());
    candidates
}

/// Returns the generation that the operator went back to, with the ancestry of the restored
/// directory. It is the newest state until that directory is copied.
fn restored_generation(state: &VolumeClusterState, name: &str) -> Option<Candidate> {
    let choice = state.record(name).choice.as_ref()?;
    let original = everything(state, &choice.source)
        .into_iter()
        .find(|it| it.id == choice.id && it.generation().is_some())?;

    let id = choice.past.last()?.clone();
    let past = choice.past.iter().cloned().collect();
    Some(Candidate { tip: Some(id.clone()), id, past, time: choice.time, ..original })
}

/// Returns whether the data of another volume of the claim is later than a volume's `own`.
fn is_later(
    state: &VolumeClusterState,
    volume: &Volume,
    own: &[Candidate],
    other_name: &str,
    other_data: &[Candidate],
) -> bool {
    let is_unknown = state.record(other_name).expires_at == Some(FOUND_WITHOUT_VOLUME);
    if is_unknown && other_data.iter().all(|other| other.time > volume.created_at) {
        return true;
    }

    let volume_id = history::id_of_volume(&volume.name);
    other_data.iter().any(|other| {
        other.descends_from(&volume_id)
            || own.iter().any(|own| own.volume == volume.name && other.follows(own))
    })
}

/// Returns the data that a restore may give a volume by itself: its own, and that of the later
/// volumes of its claim.
pub fn candidates(state: &VolumeClusterState, volume: &Volume) -> Vec<Candidate> {
    let mut all = of_volume(state, &volume.name);
    for name in state.other_volumes(volume) {
        let its = of_volume(state, name);
        if is_later(state, volume, &all, name, &its) && !state.record(name).is_dismissed {
            all.extend(its);
        }
    }
    all
}

/// Returns the newest data of each of these volumes, the largest first. It leaves out a volume that
/// is empty, or that another one has continued.
pub fn lines(state: &VolumeClusterState, names: &[&str]) -> Vec<Candidate> {
    let all: Vec<_> = names.iter().flat_map(|name| of_volume(state, name)).collect();
    let mut found = newest(&all);
    sort_by_size(&mut found);
    let mut seen = BTreeSet::new();
    found.retain(|it| it.bytes != Some(0) && seen.insert(it.volume.clone()));
    found
}

/// Returns the [`lines`] of a volume's predecessors about which the operator has not decided.
pub fn predecessors(state: &VolumeClusterState, volume: &Volume) -> Vec<Candidate> {
    let mut found = lines(state, &state.other_volumes(volume));
    let present = if found.is_empty() { Vec::new() } else { candidates(state, volume) };
    found.retain(|line| {
        let record = state.record(&line.volume);
        let id = history::id_of_volume(&line.volume);
        let is_decided =
            |it: &Candidate| it.volume == line.volume || it.past.contains(&id) || it.follows(line);
        // A new volume may have been given the directory of the old one.
        let shared = record.directory(&volume.node, &volume.path);
        let is_in_cluster = record
            .repositories
            .iter()
            .any(|it| it.newest().is_some() && state.has_target(&it.target))
            || line.directory().is_some_and(|it| state.board_of(&it.node).is_some());
        is_in_cluster
            && !record.is_dismissed
            && !present.iter().any(is_decided)
            && shared.is_none_or(|it| it.past.is_empty())
    });
    found
}

/// Returns whether an app has started again without its data, so that the volume's directory is
/// neither the original one nor a copy that the owner has made of that. Without a birth time,
/// nothing shows this.
pub fn has_started_empty(volume: &Volume, all: &[Candidate]) -> bool {
    let own = all.iter().find(|it| it.is_live_directory_of(volume)).and_then(Candidate::directory);
    let Some((own, born)) = own.and_then(|own| Some((own, own.born_at?))) else { return false };
    let mut older = all.iter().filter(|it| !it.is_live_directory_of(volume) && it.time <= born);
    // The kubelet creates only a `hostPath` directory. Another one may be a copy without its times.
    let is_much_larger = |it: &Candidate| own.bytes.is_some_and(|own| Some(2 * own) < it.bytes);
    own.past.is_empty()
        && own.inherited_at.is_none_or(|time| time < volume.created_at)
        && older.any(|it| volume.is_host_path || is_much_larger(it))
}

/// Returns the candidates that no other one covers: one for each line of history.
pub fn newest(all: &[Candidate]) -> Vec<Candidate> {
    // Only a candidate that names another can cover it. A claim may have had a thousand volumes.
    let mut naming = BTreeMap::<&String, Vec<_>>::new();
    for (at, one) in all.iter().enumerate() {
        one.past
            .iter()
            .chain([&one.id])
            .for_each(|id| naming.entry(id).or_default().push((at, one)));
    }
    let is_covered = |index: usize, one: &Candidate| {
        let others = one.tip.iter().chain([&one.id]).filter_map(|id| naming.get(id)).flatten();
        let mut others = others.copied().filter(|(at, _)| *at != index);
        others.any(|(at, other)| other.covers(one) && (at < index || !one.covers(other)))
    };
    let found = all.iter().enumerate().filter(|(index, one)| !is_covered(*index, one));
    found.map(|(_, one)| one.clone()).collect()
}

/// Returns the targets that may hold generations which the records lack, each with the cause.
fn unknown_places(state: &VolumeClusterState, volume: &Volume) -> Vec<(BackupTarget, String)> {
    let servers = state.boards.iter().filter(|board| board.is_server && board.node != volume.node);
    let cards = servers.map(|board| BackupTarget::Server(board.name.clone()));

    let mut unknown = Vec::new();
    for target in cards.chain(state.second_target()) {
        if let Some(cause) = why_unknown(state, volume, &target) {
            unknown.push((target, cause));
        }
    }
    unknown
}

/// Returns the reason why a volume's record may lack generations that are on a target.
fn why_unknown(
    state: &VolumeClusterState,
    volume: &Volume,
    target: &BackupTarget,
) -> Option<String> {
    let repository = state.record(&volume.name).repository(target);
    if let Some(cause) = repository.and_then(|it| it.unreadable.clone()) {
        return Some(cause);
    }

    // The record is complete if the target was listed, and every backup since then has reported
    // its result.
    if !lacks_listing(state, target) && !repository.is_some_and(|it| it.is_running) {
        return None;
    }

    if let Some(obstacle) = state.obstacle(target) {
        return Some(obstacle);
    }
    match state.survey_of(&state.surveyor_of(target)?.node) {
        Some(_) => None,
        None => Some("its server has not listed it yet".to_owned()),
    }
}

/// Returns whether a target's servers have made surveys, but none of them has listed the target
/// since the datastore was last restored.
fn lacks_listing(state: &VolumeClusterState, target: &BackupTarget) -> bool {
    let mut has_surveyor = false;
    for server in state.boards.iter().filter(|board| board.is_server) {
        let Some(survey) = state.surveys.get(&server.node) else { continue };
        if target.server().is_some_and(|name| name != server.name) {
            continue;
        }

        if survey.member == server.member && survey.listed.contains(target) {
            return false;
        }
        has_surveyor = true;
    }
    has_surveyor
}

/// Whether a choice considers the directory that the volume has now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LiveDirectory {
    /// The directory is a candidate.
    Considered,
    /// The directory is no candidate, nor is anything else on its board if that is unreachable.
    GivenUp,
}

/// Chooses the data for a volume among its [`candidates`].
pub fn choose(
    state: &VolumeClusterState,
    volume: &Volume,
    all: &[Candidate],
    live: LiveDirectory,
) -> Choice {
    let gives_up_own = live == LiveDirectory::GivenUp;
    let mut all = all.to_vec();
    if gives_up_own && let Some(index) = all.iter().position(|it| it.is_live_directory_of(volume)) {
        let own = all.remove(index);
        // The directories that the operator gave up for `own` stay given up. They are those that
        // `own` covers, and that do not cover it in turn. Generations remain candidates.
        all.retain(|it| it.generation().is_some() || it.covers(&own) || !own.covers(it));
    }

    let mut unknown = unknown_places(state, volume);
    if gives_up_own && !state.is_up(&volume.node) {
        let board = state.board_of(&volume.node).map_or(&volume.node, |board| &board.name);
        unknown.retain(|(target, _)| target.server() != Some(board));
        all.retain(|candidate| match &candidate.source {
            Source::Generation { target, .. } => {
                target.server() != Some(board) || candidate.obstacle.is_none()
            }
            Source::Directory(directory) => directory.node != volume.node,
        });
    }

    let newest_states = newest(&all);
    match &newest_states[..] {
        [] if all.is_empty() && unknown.is_empty() => Choice::Nothing,
        // Keeping the present directory changes nothing, so it needs no certainty.
        [one]
            if one.obstacle.is_none()
                && (unknown.is_empty() || one.is_live_directory_of(volume)) =>
        {
            Choice::Newest(Box::new(one.clone()))
        }
        // Either there are only unknown places, or each candidate is covered by another one.
        [] => Choice::among(all.clone(), &all, unknown),
        [..] => Choice::among(newest_states, &all, unknown),
    }
}
