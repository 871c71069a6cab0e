//! Chooses the data for a volume among its directories and generations. Every function is pure.
//!
//! The choice is the one state that descends from all others. If there is none, or it is
//! unreachable, the operator decides.

use std::collections::BTreeSet;
use std::fmt;

use crate::failure::{VolumeFailure, VolumeFailureKind};
use crate::history;
use crate::records::{BackupTarget, DirectoryState, Generation, Repository, VolumeDirectory};
use crate::state::{Volume, VolumeClusterState};
use k3s_server_appliance::conditions::formatting::{size, to_the_minute};

/// The place of some data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// A generation in a repository.
    Generation {
        /// The PersistentVolume that the repository belongs to.
        volume: String,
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
    /// The total size of its files, if that is known.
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
        /// The newest state of each line of history, and of each reachable one.
        among: Vec<Candidate>,
        /// The unreachable places whose content is unknown, each with the cause.
        unknown: Vec<String>,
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
        matches!(&self.source, Source::Directory(it) if it.node == volume.node && it.path == volume.path)
    }

    /// Returns the number of a generation.
    pub const fn number(&self) -> Option<u64> {
        match &self.source {
            Source::Generation { generation, .. } => Some(generation.number),
            Source::Directory(_) => None,
        }
    }

    /// Returns whether this is an unverified generation.
    pub const fn is_unverified(&self) -> bool {
        matches!(&self.source, Source::Generation { generation, .. } if generation.is_unverified)
    }

    /// Returns whether the operator has given up this state of another directory, or it was copied.
    pub fn has_absorbed(&self, other: &Self) -> bool {
        self.past.contains(&other.id)
    }
}

impl fmt::Display for Candidate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = self.bytes.map(|bytes| format!(", {}", size(bytes))).unwrap_or_default();
        match &self.source {
            Source::Generation { target, generation, .. } => {
                let mark = if generation.is_unverified { "the unverified " } else { "" };
                let (number, time) = (generation.number, to_the_minute(generation.time));
                write!(f, "{mark}generation {number} on {target} ({time}{bytes})")
            }
            Source::Directory(VolumeDirectory { node, path, .. }) if self.time == 0 => {
                write!(f, "the directory {node}:{} (time of the last copy unknown)", path.display())
            }
            Source::Directory(VolumeDirectory { node, path, .. }) => {
                let (path, time) = (path.display(), to_the_minute(self.time));
                let when = if self.bytes.is_some() { "changed" } else { "last copied or restored" };
                write!(f, "the directory {node}:{path} ({when} {time}{bytes})")
            }
        }
    }
}

impl Choice {
    /// Returns the choice among the newest states and the newest of `all` that are reachable.
    pub fn among(mut among: Vec<Candidate>, all: &[Candidate], unknown: Vec<String>) -> Self {
        if among.iter().any(|it| it.obstacle.is_some()) {
            let reachable: Vec<_> =
                all.iter().filter(|it| it.obstacle.is_none()).cloned().collect();
            let others = newest(&reachable).into_iter().filter(|it| !among.contains(it));
            among.extend(others.collect::<Vec<_>>());
        }
        Self::Undecided { among, unknown }
    }
}

/// Returns the reason why a target cannot be read now, if there is one.
fn obstacle(state: &VolumeClusterState, target: &BackupTarget) -> Option<String> {
    if !state.has_target(target) {
        return Some(format!("{target} is no longer a target"));
    }
    let store = match state.store_of(target) {
        Ok(store) => store,
        Err(failure) => return Some(failure.message),
    };
    let server = state.boards.iter().find(|board| board.store == Some(store))?;
    let mut failures = state.surveys.get(&server.node)?.failures.iter();
    failures.find(|(failed, _)| failed == target).map(|(_, cause)| cause.clone())
}

fn generations_of(state: &VolumeClusterState, name: &str) -> Vec<Candidate> {
    let record = state.record(name);
    let known = record.generations();
    let of_repository = |repository: &Repository| {
        let obstacle = obstacle(state, &repository.target).or(repository.unreadable.clone());
        let candidate = |generation: &Generation| Candidate {
            source: Source::Generation {
                volume: name.to_owned(),
                target: repository.target.clone(),
                generation: generation.clone(),
            },
            id: generation.id.clone(),
            tip: Some(generation.id.clone()),
            past: history::ancestors(generation, &known),
            time: generation.time,
            bytes: Some(generation.bytes),
            obstacle: obstacle.clone(),
        };
        repository.generations.iter().map(candidate).collect::<Vec<_>>()
    };
    record.repositories.iter().flat_map(of_repository).collect()
}

/// Returns every generation and every directory with files that the record of a volume has. Of
/// equal states, the one that is best to use comes first.
pub fn everything(state: &VolumeClusterState, name: &str) -> Vec<Candidate> {
    let (record, mut all) = (state.record(name), generations_of(state, name));
    let (known, volume) = (record.generations(), state.volumes.get(name));
    for directory in &record.directories {
        let is_up = state.board_of(&directory.node).is_some_and(|board| board.is_up);
        let obstacle = match &directory.state {
            DirectoryState::Present => {
                (!is_up).then(|| format!("{} is unreachable", directory.node))
            }
            DirectoryState::Unmounted(point) if !directory.past.is_empty() => {
                Some(format!("{} is not mounted", point.display()))
            }
            DirectoryState::Unmounted(_) | DirectoryState::Empty | DirectoryState::Missing => {
                continue;
            }
        };
        all.push(Candidate {
            source: Source::Directory(directory.clone()),
            id: directory.id().to_owned(),
            tip: directory.past.last().cloned(),
            past: history::completed(&directory.past, &known),
            time: directory.changed_at,
            bytes: directory.bytes,
            obstacle,
        });
    }
    let is_live = |it: &Candidate| volume.is_some_and(|volume| it.is_live_directory_of(volume));
    all.sort_by_key(|it| (it.obstacle.is_some(), !is_live(it)));
    // A repository that was copied or whose server was renamed has the same generations twice.
    let mut seen = BTreeSet::new();
    all.retain(|it| it.number().is_none() || seen.insert(it.id.clone()));
    all
}

/// Returns the data that a restore may choose by itself. It leaves out unverified generations,
/// directories that a restore has replaced, and directories that may belong to something else.
pub fn candidates(state: &VolumeClusterState, name: &str) -> Vec<Candidate> {
    let (record, mut all) = (state.record(name), everything(state, name));
    let volume = state.volumes.get(name);
    // Only the path ties a directory without a past to a volume whose node was renamed or removed.
    let has_no_node = volume.is_some_and(|volume| state.board_of(&volume.node).is_none());
    all.retain(|it| match (&it.source, volume) {
        (Source::Generation { generation, .. }, _) => !generation.is_unverified,
        (Source::Directory(found), Some(volume)) if found.path == volume.path => {
            found.node == volume.node || !found.past.is_empty() || has_no_node
        }
        (Source::Directory(found), _) => !found.is_rejected && !found.past.is_empty(),
    });
    // The generation that the operator went back to is the newest state, until that is copied.
    let restored = record.choice.as_ref().and_then(|choice| {
        let mut all = everything(state, &choice.source).into_iter();
        let original =
            all.find(|it| it.id == choice.id && matches!(it.source, Source::Generation { .. }))?;
        let (id, past) = (choice.past.last()?.clone(), choice.past.iter().cloned().collect());
        Some(Candidate { tip: Some(id.clone()), id, past, time: choice.time, ..original })
    });
    let position = all.iter().position(|it| it.obstacle.is_some());
    let position = position.filter(|_| restored.as_ref().is_some_and(|it| it.obstacle.is_none()));
    let position = position.unwrap_or(all.len());
    all.splice(position..position, restored);
    all
}

/// Returns the candidates that no other one covers: one for each line of history.
pub fn newest(all: &[Candidate]) -> Vec<Candidate> {
    let is_covered = |index: usize, one: &Candidate| {
        let mut others = all.iter().enumerate().filter(|(at, _)| *at != index);
        others.any(|(at, other)| other.covers(one) && (at < index || !one.covers(other)))
    };
    let found = all.iter().enumerate().filter(|(index, one)| !is_covered(*index, one));
    found.map(|(_, one)| one.clone()).collect()
}

/// Returns the targets that may hold generations which the records lack, each with the cause.
fn unknown_places(state: &VolumeClusterState, volume: &Volume) -> Vec<String> {
    let record = state.record(&volume.name);
    let second = state.policy.as_ref().and_then(|policy| policy.second_target.clone());
    let servers = state.boards.iter().filter(|board| board.is_server && board.node != volume.node);
    let targets = servers.map(|board| BackupTarget::Server(board.name.clone())).chain(second);
    let unknown = |target: BackupTarget| {
        let repository = record.repository(&target);
        if let Some(cause) = repository.and_then(|it| it.unreadable.as_ref()) {
            return Some(format!("{target}: {cause}"));
        }
        let cause = obstacle(state, &target)?;
        let serves = |name: &str| match &target {
            BackupTarget::Server(server) | BackupTarget::Disk { server, .. } => server == name,
            BackupTarget::S3 => true,
        };
        let servers = state.boards.iter().filter(|board| board.is_server && serves(&board.name));
        let surveys = servers.filter_map(|board| Some((board, state.surveys.get(&board.node)?)));
        let surveys: Vec<_> = surveys.filter(|(_, survey)| !survey.is_unsupported).collect();
        // The record is complete if the target was listed since the datastore was last restored,
        // and every backup since then has reported its result.
        let was_listed = surveys
            .iter()
            .any(|(board, it)| it.member == board.member && it.listed.contains(&target));
        let is_complete =
            (was_listed || surveys.is_empty()) && !repository.is_some_and(|it| it.is_running);
        (!is_complete).then(|| format!("{target}: {cause}"))
    };
    targets.filter_map(unknown).collect()
}

/// Chooses the data for a volume among its [`candidates`]. With `gives_up_own`, the directory that
/// the volume has now is not among them.
pub fn choose(
    state: &VolumeClusterState,
    volume: &Volume,
    all: &[Candidate],
    gives_up_own: bool,
) -> Choice {
    let mut all = all.to_vec();
    let own = all.iter().position(|it| it.is_live_directory_of(volume)).filter(|_| gives_up_own);
    if let Some(own) = own.map(|index| all.remove(index)) {
        // The directories that the operator gave up for it stay given up.
        all.retain(|it| {
            matches!(it.source, Source::Generation { .. }) || it.covers(&own) || !own.covers(it)
        });
    }
    let (found, unknown) = (newest(&all), unknown_places(state, volume));
    match &found[..] {
        [] if all.is_empty() && unknown.is_empty() => Choice::Nothing,
        // Keeping the present directory changes nothing, so it needs no certainty.
        [one]
            if one.obstacle.is_none()
                && (unknown.is_empty() || one.is_live_directory_of(volume)) =>
        {
            Choice::Newest(Box::new(one.clone()))
        }
        [] => Choice::among(all.clone(), &all, unknown),
        [..] => Choice::among(found, &all, unknown),
    }
}

/// Returns the name by which commands find a volume: its claim, unless another volume has that now.
pub fn name_of(volume: &Volume) -> &str {
    if volume.is_released { &volume.name } else { &volume.claim }
}

/// Returns the node that a volume is best restored to: its own if that runs, or else a running one.
pub fn destination<'a>(state: &'a VolumeClusterState, volume: &Volume) -> Option<&'a str> {
    let record = state.record(&volume.name);
    let running = state.boards.iter().filter(|board| board.is_up);
    let best = running.min_by_key(|board| {
        (
            board.node != volume.node,
            record
                .directory(&board.node, &volume.path)
                .is_none_or(|it| it.state != DirectoryState::Present),
            // With `with-node-id`, a new card gives the same board another Node.
            !volume.node.starts_with(&format!("{}-", board.name)),
            record.repository(&BackupTarget::Server(board.name.clone())).is_some(),
        )
    });
    best.map(|board| board.node.as_str())
}

/// Returns the command that gives a volume its newest data, and that changes nothing if repeated.
pub fn command_for_newest(
    state: &VolumeClusterState,
    volume: &Volume,
    newest: &Candidate,
) -> String {
    let node = match &newest.source {
        Source::Directory(directory) => &directory.node,
        Source::Generation { .. } => destination(state, volume).unwrap_or(&volume.node),
    };
    format!("k3s-server volume restore {} --to {node}", name_of(volume))
}

/// Returns the command with which the operator chooses this data for a volume.
pub fn command_for(
    state: &VolumeClusterState,
    volume: &Volume,
    chosen: &Candidate,
    to: Option<&str>,
) -> String {
    let name = name_of(volume);
    let (option, to) = match &chosen.source {
        Source::Directory(_) if chosen.is_live_directory_of(volume) => {
            return format!("k3s-server volume backup {name} --force");
        }
        Source::Directory(VolumeDirectory { node, path, .. }) => {
            (format!("--use {}", quoted(&format!("{node}:{}", path.display()))), to)
        }
        Source::Generation { volume: source, generation, .. } => {
            let known = state.record(source).generations();
            let is_tied =
                known.iter().any(|it| it.number == generation.number && it.id != generation.id);
            let at = if is_tied {
                format!("id:{}", generation.id)
            } else {
                generation.number.to_string()
            };
            let from =
                if *source == volume.name { String::new() } else { format!(" --from {source}") };
            let elsewhere = destination(state, volume).filter(|node| *node != volume.node);
            (format!("--at {at}{from}"), to.or(elsewhere))
        }
    };
    let to = to.map(|node| format!(" --to {node}")).unwrap_or_default();
    format!("k3s-server volume restore {name} {option}{to}")
}

/// Returns a word as a shell reads it literally.
pub fn quoted(word: &str) -> String {
    let is_plain = word.chars().all(|it| it.is_ascii_alphanumeric() || "/:._-".contains(it));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

/// Returns the failure that shows the operator the alternatives, one on each line.
pub fn refusal(
    state: &VolumeClusterState,
    volume: &Volume,
    choice: &Choice,
    to: Option<&str>,
) -> VolumeFailure {
    let Choice::Undecided { among, unknown } = choice else {
        let unverified =
            everything(state, &volume.name).into_iter().filter(Candidate::is_unverified);
        return match unverified.max_by_key(|it| it.time) {
            Some(only) => VolumeFailure::other(format!("it has no consistent copy, but {only}"))
                .with_fix(format!("to use that, run `{}`", command_for(state, volume, &only, to))),
            None => VolumeFailure::other("it has no copy"),
        };
    };
    let is_diverged = unknown.is_empty() && among.iter().all(|it| it.obstacle.is_none());
    let (mut lines, mut commands) = (Vec::new(), Vec::new());
    lines.push(match is_diverged {
        true => "its data has diverged, and none of these contains the others:".to_owned(),
        false => "a place that may hold its newest data cannot be read:".to_owned(),
    });
    lines.extend(unknown.iter().cloned());
    for one in among {
        let command = command_for(state, volume, one, to);
        lines.push(match &one.obstacle {
            Some(obstacle) => format!("{one}: {obstacle}"),
            None => format!("{one}: `{command}`"),
        });
        commands.extend(one.obstacle.is_none().then(|| format!("`{command}`")));
    }
    let fix = match (is_diverged, commands.join(" or ")) {
        (true, commands) => format!("choose one with {commands}; no directory is deleted"),
        (false, none) if none.is_empty() => "bring that place back, and repeat the command".into(),
        (false, commands) => {
            format!("bring that place back and repeat the command, or do without it: {commands}")
        }
    };
    VolumeFailureKind::Diverged.because(lines.join("\n")).with_fix(fix)
}
