//! Finds the volumes whose directory is missing, is not the newest data, or lacks changes.

use crate::choice::{self, Candidate, Choice, Source};
use crate::failure::VolumeFailure;
use crate::records::DirectoryState;
use crate::state::{Volume, VolumeClusterState};
use crate::{schedule, survey};
use k3s_server_appliance::conditions::formatting::to_the_minute;
use k3s_server_appliance::conditions::{Kind, Severity};

/// One problem of one volume.
pub struct VolumeProblem {
    /// The condition that reports it.
    pub kind: Kind,
    /// The severity of that condition.
    pub severity: Severity,
    /// The time at which it began, in seconds since 1970.
    pub since: i64,
    /// The rest of a sentence whose subject is the volume.
    pub cause: String,
    /// The fix.
    pub remedy: String,
}

/// Returns the problem with a volume's directories, if the records are current and show one.
pub fn problem(state: &VolumeClusterState, volume: &Volume) -> Option<VolumeProblem> {
    let (record, board) = (state.record(&volume.name), state.board_of(&volume.node));
    let is_busy =
        record.pending(state.now).is_some() || record.repositories.iter().any(|it| it.is_running);
    let is_current =
        board.is_none_or(|it| it.is_up && !is_busy && survey::is_current(state, &it.node));
    if !is_current || volume.is_released || !schedule::is_scheduled(state, volume) {
        return None;
    }
    let all = choice::candidates(state, &volume.name);
    let choice = choice::choose(state, volume, &all, board.is_none());
    let fix = |first: &str| match &choice {
        Choice::Newest(newest) => {
            format!("{first}run `{}`", choice::command_for_newest(state, volume, newest))
        }
        Choice::Undecided { .. } | Choice::Nothing => {
            let refusal = choice::refusal(state, volume, &choice, None);
            refusal.fix.unwrap_or_else(|| {
                let path = choice::quoted(&volume.path.to_string_lossy());
                format!(
                    "it has no copy; to start without data, run `mkdir -p -m 777 {path}` on {}",
                    volume.node
                )
            })
        }
    };
    let problem = |kind, cause: String, remedy| {
        let since = all.iter().map(|it| it.time).max().unwrap_or(volume.created_at).min(state.now);
        Some(VolumeProblem { kind, severity: Severity::Warning, since, cause, remedy })
    };
    let missing =
        |cause: &str, remedy| problem(Kind::VolumeDirectoryMissing, cause.to_owned(), remedy);
    if board.is_none() {
        let cause = "cannot be used, because no board of the cluster is that node";
        return missing(cause, fix("")).filter(|_| choice != Choice::Nothing);
    }
    match &record.directory(&volume.node, &volume.path)?.state {
        DirectoryState::Unmounted(point) => {
            let failure = VolumeFailure::unmounted(&volume.node, point);
            missing(&format!("cannot be used, because {failure}"), failure.fix?)
        }
        DirectoryState::Missing => missing("has no directory, so its app cannot start", fix("")),
        DirectoryState::Empty => {
            let has_data = choice::newest(&all).iter().any(|it| it.bytes != Some(0));
            let keep = format!(
                "; to keep it empty, run `k3s-server volume backup {} --force`",
                volume.claim
            );
            missing("is empty, although it had data", fix("stop the app, and ") + &keep)
                .filter(|_| has_data)
        }
        DirectoryState::Present => {
            let own = all.iter().find(|it| it.is_live_directory_of(volume))?;
            let newest = choice::newest(&all);
            if let Some(other) = newest.iter().find(|it| !it.is_live_directory_of(volume)) {
                let relation =
                    if other.covers(own) { "is older than" } else { "has diverged from" };
                let cause = format!("has a directory that {relation} {other}");
                return problem(Kind::VolumeDirectoryStale, cause, fix("stop the app, and "));
            }
            let (cause, remedy) = left_behind(state, volume, own, &all)?;
            problem(Kind::VolumeDirectoryLeftBehind, cause, remedy)
        }
    }
}

/// Returns the cause and the fix for a directory whose changes are nowhere else, and which the
/// operator has not seen when the volume moved.
fn left_behind(
    state: &VolumeClusterState,
    volume: &Volume,
    own: &Candidate,
    all: &[Candidate],
) -> Option<(String, String)> {
    all.iter().find_map(|other| {
        let Source::Directory(directory) = &other.source else { return None };
        let is_seen = other == own || directory.changes.is_none() || own.has_absorbed(other);
        (!is_seen && other.obstacle.is_none()).then(|| {
            let (node, path) = (&directory.node, directory.path.display());
            let until = to_the_minute(other.time);
            let cause = format!("lacks changes up to {until} that only {node}:{path} has");
            let remedy = format!(
                "copy what you need from there, and run `{}`; to go back to that directory \
                 instead, stop the app and run `{}`",
                choice::command_for(state, volume, own, None),
                choice::command_for(state, volume, other, None)
            );
            (cause, remedy)
        })
    })
}
