//! Finds the volumes that do not have the newest data of their claims. A fix names a restore only
//! if that can be planned, and otherwise repeats the alternatives with which it would stop.

use std::collections::BTreeMap;

use super::problem::Problem;
use crate::model::failure::{Result, VolumeFailure};
use crate::model::records::{DirectoryState, HoldScope};
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::choice::{self, Candidate};
use crate::rules::restore::advice::{self, VolumeRestore};
use crate::rules::restore::command::{RestoreCommand, undelete_command};
use crate::rules::restore::plan::RestoreProgress;
use crate::rules::restore::selection::is_established;
use crate::rules::{apps, changes, old_copies, survey};
use k3s_server_appliance::conditions::{Kind, Severity};
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::{size, to_the_minute};

/// The time for which a new volume that is reserved for a claim may lack its directory.
const PREPARATION_SECONDS: u64 = 10 * 60;

/// The most claims that the fix of a namespace names.
const CLAIMS_MAX: usize = 8;

/// Returns at most one problem for each volume whose records are current.
pub(super) fn problems(state: &VolumeClusterState) -> Vec<Problem> {
    let included = state.bound_volumes().filter(|volume| volume.exclusion.is_none());
    let mut all: Vec<_> = included.filter_map(|volume| problem_of(state, volume)).collect();
    share_fixes_of_recreated_claims(state, &mut all);

    // After a new card or a fire, one command repairs all volumes.
    let lost: Vec<_> = all.iter_mut().filter(|problem| problem.is_wrong_directory()).collect();
    if lost.len() > 1
        && state.reading_server().is_none()
        && works(state, &RestoreCommand { may_restart: true, ..Default::default() })
    {
        for problem in lost {
            let others = fix_steps::steps(&problem.finding.remedy).into_iter().skip(1);
            problem.finding.remedy = fix_steps::numbered(
                ["run `k3s-server volume restore --restart`"].into_iter().chain(others),
            );
        }
    }
    all
}

fn problem_of(state: &VolumeClusterState, volume: &Volume) -> Option<Problem> {
    if state.record(&volume.name).pending_restore(state.now).is_some() || volume.is_held {
        return waiting_restore(state, volume);
    }

    let directory = state.live_directory(volume).map(|directory| &directory.state);
    let is_absent =
        matches!(directory, Some(DirectoryState::Missing | DirectoryState::Unmounted(_)));
    if is_known(state, volume) || (is_absent && state.is_up(&volume.node)) {
        wrong_directory(state, volume).or_else(|| recreated(state, volume))
    } else {
        None
    }
}

/// Returns whether the record describes a volume's directory and its generations as they are now.
pub(super) fn is_known(state: &VolumeClusterState, volume: &Volume) -> bool {
    let record = state.record(&volume.name);
    let is_copied =
        record.repositories.iter().any(|it| it.is_running && state.obstacle(&it.target).is_none());
    let board = state.board_of(&volume.node);
    record.pending(state.now).is_none()
        && board.is_none_or(|it| it.is_up && !is_copied && survey::is_current(state, &it.node))
}

/// Returns the volumes that a restore of several apps has left held, because it failed or was
/// interrupted.
pub(super) fn kept_holds(state: &VolumeClusterState) -> impl Iterator<Item = Problem> {
    state.bound_volumes().filter(|it| changes::is_hold_unattended(state, it)).filter_map(|volume| {
        let scope = state.record(&volume.name).held_by?;
        let namespace = volume.namespace();
        let command = RestoreCommand {
            namespace: (scope == HoldScope::Namespace).then(|| namespace.to_owned()),
            may_restart: true,
            ..RestoreCommand::default()
        };
        let refusal = command
            .volumes(state)
            .ok()?
            .into_iter()
            .find_map(|it| try_command(state, it, &command).err());
        let cause =
            "keeps its pods from starting, because a restore of several apps has not finished";
        let fix =
            advice::after_kept_hold(refusal.and_then(|it| it.fix).as_deref(), scope, namespace);
        let mut problem = Problem::of(state, volume, Kind::VolumeRestoreWaiting, cause, fix);
        problem.finding.board = None;
        Some(Problem { since: state.holds.get(&volume.name).copied(), ..problem })
    })
}

fn waiting_restore(state: &VolumeClusterState, volume: &Volume) -> Option<Problem> {
    let record = state.record(&volume.name);
    let node = &record.pending_restore(state.now).filter(|it| !state.is_up(&it.node))?.node;
    let other = if state.is_up(&volume.node) {
        format!("or cancel the move: `k3s-server volume backup {}`", volume.claim)
    } else {
        format!("or use another node: `{}`", advice::move_command(&volume.node))
    };
    let fix = fix_steps::numbered([format!("start {node}, and the restore continues"), other]);
    let cause = format!("waits for its restore on {node}, which is unreachable");
    Some(
        Problem::of(state, volume, Kind::VolumeRestoreWaiting, &cause, fix)
            .since(record.request.as_ref()?.time),
    )
}

/// Checks that a command can be planned for a volume's app.
fn try_command(
    state: &VolumeClusterState,
    volume: &Volume,
    command: &RestoreCommand,
) -> Result<()> {
    VolumeRestore { state, volume, command }.plan(&RestoreProgress::default()).map(drop)
}

/// Returns whether a command can be planned for all volumes that it is about.
fn works(state: &VolumeClusterState, command: &RestoreCommand) -> bool {
    command
        .volumes(state)
        .is_ok_and(|all| all.iter().all(|it| try_command(state, it, command).is_ok()))
}

/// Returns the fix that gives a volume its newest data, or `None` if its app lacks a copy.
fn restore_fix(state: &VolumeClusterState, volume: &Volume) -> Option<String> {
    let Volume { claim, node, .. } = volume;
    let mut command = RestoreCommand { may_restart: true, ..RestoreCommand::default() };
    if state.is_up(node) {
        command.to = Some(node.clone());
    } else {
        command.from_node = Some(node.clone());
    }

    let alone = match try_command(state, volume, &command) {
        Ok(()) => "",
        Err(VolumeFailure { fix: Some(fix), .. }) => return Some(fix),
        Err(_) => {
            try_command(state, volume, &RestoreCommand { is_alone: true, ..command.clone() })
                .ok()?;
            " --alone"
        }
    };

    let scope = if state.is_up(node) {
        format!("{claim} --to")
    } else if works(state, &command) {
        "--from-node".to_owned()
    } else {
        format!("{claim} --from-node")
    };
    Some(format!(
        "run `k3s-server volume restore {scope} {}{alone} --restart`",
        fix_steps::quoted(node)
    ))
}

/// Returns the fix that restores a volume, followed by the command that does without its data.
fn restore_or(state: &VolumeClusterState, volume: &Volume, action: &str, command: &str) -> String {
    if state.reading_server().is_some() {
        return "run `k3s-server volume restore --restart`, which waits until the servers have read their copies".to_owned();
    }
    match restore_fix(state, volume) {
        Some(fix) if fix.contains(command) => fix,
        Some(fix) => with_step(&fix, &format!("or {action}: `{command}`")),
        None => format!("{action}: `{command}`"),
    }
}

fn restore_or_keep(state: &VolumeClusterState, volume: &Volume) -> String {
    let keep = format!("k3s-server volume backup {} --force", volume.claim);
    restore_or(state, volume, "keep the directory as it is", &keep)
}

/// Returns the problem of a volume whose directory does not have all of the claim's newest data.
fn wrong_directory(state: &VolumeClusterState, volume: &Volume) -> Option<Problem> {
    let candidates = choice::candidates(state, volume);
    let mut problem = if state.board_of(&volume.node).is_none() {
        node_without_board(state, volume, &candidates)?
    } else {
        match &state.live_directory(volume)?.state {
            DirectoryState::Unmounted(point) => {
                let failure = VolumeFailure::unmounted(&volume.node, point);
                let cause = format!("cannot be used, because {failure}");
                let mut problem =
                    Problem::of(state, volume, Kind::VolumeDirectoryMissing, &cause, failure.fix?);
                problem.finding.is_independent = true;
                problem
            }
            DirectoryState::Missing => missing_directory(state, volume, &candidates),
            DirectoryState::Empty => emptied_directory(state, volume, &candidates)?,
            DirectoryState::Present => stale_directory(state, volume, &candidates)?,
        }
    };

    problem.since.get_or_insert_with(|| wrong_since(state, volume, &candidates));
    Some(problem)
}

/// Returns the time from which both the present directory and the other data have been known.
fn wrong_since(state: &VolumeClusterState, volume: &Volume, candidates: &[Candidate]) -> i64 {
    let found_at = match state.board_of(&volume.node) {
        Some(_) => state.record(&volume.name).directory_changed_at,
        None => state.surveys.get(&volume.node).map_or(0, |last| last.time),
    };
    let others = candidates.iter().filter(|it| !it.is_live_directory_of(volume));
    others.map(|other| other.time).fold(found_at.max(volume.created_at), i64::max)
}

fn node_without_board(
    state: &VolumeClusterState,
    volume: &Volume,
    candidates: &[Candidate],
) -> Option<Problem> {
    // A Node without k3s-server has no board either, and its volumes work.
    let was_never_managed = candidates.is_empty() && apps::node(state, &volume.node).is_some();
    let node = state.nodes.iter().find(|node| node.metadata.name == volume.node);
    let has_agent_token = node.is_some_and(k3s_server_k3s::worker::uses_agent_token);
    if was_never_managed || has_agent_token || state.is_unregistered_worker(&volume.node) {
        return None;
    }

    let restore =
        restore_fix(state, volume).unwrap_or_else(|| format!("bring back {}", volume.node));
    let delete = format!("kubectl delete {}", volume.annotated_object);
    let give_up = format!("or give up the data with `{delete}`, and create the claim again");
    let cause = "cannot be used, because no board of the cluster is that node";
    let fix = with_step(&restore, &give_up);
    Some(Problem::of(state, volume, Kind::VolumeDirectoryMissing, cause, fix))
}

fn missing_directory(
    state: &VolumeClusterState,
    volume: &Volume,
    candidates: &[Candidate],
) -> Problem {
    let cause = if candidates.is_empty() && state.reading_server().is_none() {
        "has no directory and no copy"
    } else {
        "has no directory, so its app lacks its data"
    };

    let path = fix_steps::quoted(&volume.path.to_string_lossy());
    let create = format!("start without data, by running this on {}", volume.node);
    let fix = restore_or(state, volume, &create, &format!("mkdir -p -m 777 {path}"));
    let problem = Problem::of(state, volume, Kind::VolumeDirectoryMissing, cause, fix);

    // `undelete` creates a volume without its claim, and only then restores the directory.
    let is_being_prepared =
        volume.claim_uid.is_empty() && state.now.abs_diff(volume.created_at) < PREPARATION_SECONDS;
    if is_being_prepared { problem.with(Severity::Notice) } else { problem }
}

fn emptied_directory(
    state: &VolumeClusterState,
    volume: &Volume,
    candidates: &[Candidate],
) -> Option<Problem> {
    if choice::newest(candidates).iter().all(|newest| newest.bytes == Some(0)) {
        return None;
    }

    let cause = "is empty, although it had data";
    let fix = restore_or_keep(state, volume);
    Some(Problem::of(state, volume, Kind::VolumeDirectoryMissing, cause, fix))
}

fn stale_directory(
    state: &VolumeClusterState,
    volume: &Volume,
    candidates: &[Candidate],
) -> Option<Problem> {
    let live = candidates.iter().find(|it| it.is_live_directory_of(volume))?;
    let Some(other) = choice::newest(candidates).into_iter().find(|newest| newest != live) else {
        let mut others = old_copies::left_behind(volume, candidates).into_iter();
        return left_behind(state, volume, live, others.find(|it| it.obstacle.is_none())?);
    };

    let relation = if choice::has_started_empty(volume, candidates) {
        "began empty, and lacks"
    } else if other.covers(live) {
        "is older than"
    } else {
        "has diverged from"
    };
    let cause = format!("has a directory that {relation} {other}");
    let fix = restore_or_keep(state, volume);
    Some(Problem::of(state, volume, Kind::VolumeDirectoryStale, &cause, fix))
}

fn with_step(fix: &str, step: &str) -> String {
    fix_steps::numbered(fix_steps::steps(fix).into_iter().chain([step]))
}

/// Returns the problem of a volume that lacks the changes in the directory `other`.
fn left_behind(
    state: &VolumeClusterState,
    volume: &Volume,
    own: &Candidate,
    other: &Candidate,
) -> Option<Problem> {
    let directory = other.directory()?;
    let place = format!("{}:{}", directory.node, directory.path.display());
    let cause = format!("lacks changes up to {} that only {place} has", to_the_minute(other.time));
    let restore = VolumeRestore { state, volume, command: &RestoreCommand::default() };
    let fix = fix_steps::numbered([
        format!("copy what you need from there, and run `{}`", restore.command_for(own)),
        format!("or go back to that directory: `{}`", restore.command_for(other)),
    ]);
    Some(Problem::of(state, volume, Kind::VolumeDirectoryLeftBehind, &cause, fix).since(other.time))
}

/// Returns the notice on a claim that was created again, and has not got its earlier data.
fn recreated(state: &VolumeClusterState, volume: &Volume) -> Option<Problem> {
    // The commands of the fix need the last copy.
    if state.other_volumes(volume).into_iter().any(|name| state.awaits_last_copy(name)) {
        return None;
    }
    let earlier = choice::predecessors(state, volume);
    let offered = offered_data(state, &earlier)?;

    let amount = offered.bytes.map(|bytes| format!(" of {}", size(bytes))).unwrap_or_default();
    let time = to_the_minute(offered.time);
    let cause = format!("was created again without its earlier data{amount} from {time}");
    let fix = recreated_fix(state, volume, &earlier, &volume.claim)?;
    let problem = Problem::of(state, volume, Kind::VolumeClaimRecreated, &cause, fix);
    Some(problem.with(Severity::Notice).since(volume.created_at))
}

/// Gives the recreated claims of each namespace the fix and the start of the first one, so that
/// their conditions on several boards are shown as one notice.
fn share_fixes_of_recreated_claims(state: &VolumeClusterState, problems: &mut [Problem]) {
    let mut namespaces = BTreeMap::<&str, Vec<(&Volume, &mut Problem)>>::new();
    for problem in problems {
        let volume = problem.volume.as_ref().and_then(|name| state.volumes.get(name));
        if let Some(volume) = volume
            && problem.finding.kind == Kind::VolumeClaimRecreated
        {
            namespaces.entry(volume.namespace()).or_default().push((volume, problem));
        }
    }

    for members in namespaces.into_values().filter(|members| members.len() > 1) {
        let first = members[0].0;
        let named = members.iter().take(CLAIMS_MAX).map(|(volume, _)| volume.claim.as_str());
        let mut claims = named.collect::<Vec<_>>().join(", ");
        if members.len() > CLAIMS_MAX {
            claims += &format!(" and {} more", members.len() - CLAIMS_MAX);
        }

        let earlier = choice::predecessors(state, first);
        let Some(fix) = recreated_fix(state, first, &earlier, &claims) else { continue };
        for (_, problem) in members {
            problem.finding.remedy.clone_from(&fix);
            problem.since = Some(first.created_at);
        }
    }
}

fn claim_dismissal(volume: &Volume) -> String {
    format!("keep the new data, and end this notice: `k3s-server volume dismiss {}`", volume.claim)
}

/// Returns the step that ends the notices of a volume's namespace, which are about `claims`.
fn namespace_dismissal(volume: &Volume, claims: &str) -> String {
    format!(
        "keep the new data of {claims}, and end this notice: `k3s-server volume dismiss \
         --namespace {}`",
        volume.namespace()
    )
}

/// Returns the largest earlier data that `undelete` can bring back with its Secrets, or else the
/// largest of all. A notice offers only one, so that it does not grow with each installation.
fn offered_data<'a>(state: &VolumeClusterState, earlier: &'a [Candidate]) -> Option<&'a Candidate> {
    let recorded = earlier.iter().find(|data| undelete_command(state, &data.volume).is_some());
    recorded.or(earlier.first())
}

/// Returns the fix for a recreated claim. `claims` names all recreated claims of the namespace.
fn recreated_fix(
    state: &VolumeClusterState,
    volume: &Volume,
    earlier: &[Candidate],
    claims: &str,
) -> Option<String> {
    let Some(command) = undelete_command(state, &offered_data(state, earlier)?.volume) else {
        return earlier_data_fix(state, volume, earlier, claims);
    };

    // The password of a new installation would not open the earlier data.
    let mut undeletion = format!("bring back the earlier data with its Secrets: `{command}`");
    if earlier.len() > 1 {
        undeletion += ", whose preview lists the other deletions";
    }

    let steps = if is_established(state, volume) {
        [claim_dismissal(volume), format!("or {undeletion}")]
    } else {
        [undeletion, format!("or {}", namespace_dismissal(volume, claims))]
    };
    Some(fix_steps::numbered(steps))
}

/// Returns the fix that gives a recreated claim its earlier data without any Secrets.
fn earlier_data_fix(
    state: &VolumeClusterState,
    volume: &Volume,
    earlier: &[Candidate],
    claims: &str,
) -> Option<String> {
    let scope = format!("--namespace {}", volume.namespace());
    let command = &RestoreCommand {
        namespace: Some(volume.namespace().to_owned()),
        may_restart: true,
        ..RestoreCommand::default()
    };
    let restore = VolumeRestore { state, volume, command };

    let largest = Vec::from_iter(earlier.iter().find(|data| data.obstacle.is_none()).cloned());
    let mut fix = if is_established(state, volume) {
        restore.offer(String::new(), Some(claim_dismissal(volume)), &largest).fix?
    } else if works(state, command) {
        let fix = format!(
            "if the app has its earlier passwords, bring back the earlier data: `k3s-server \
             volume restore {scope} --restart`"
        );
        with_step(&fix, &format!("or {}", namespace_dismissal(volume, claims)))
    } else {
        let refusal = try_command(state, volume, command).err().and_then(|failure| failure.fix);
        let fix = match refusal {
            Some(fix) if earlier.len() == 1 || largest.is_empty() => fix,
            Some(_) | None => restore.offer(String::new(), None, &largest).fix?,
        };
        with_step(&fix, &format!("or {}", claim_dismissal(volume)))
    };

    if earlier.len() > 1 {
        let list = format!("or see all earlier data: `k3s-server volume list {}`", volume.claim);
        fix = with_step(&fix, &list);
    }
    Some(fix)
}
