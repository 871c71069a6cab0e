//! Computes the list of volumes and the conditions that `status` and the status page show.

mod coverage;
mod directories;
mod problem;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use self::problem::Problem;
use crate::model::failure::{SECOND_TARGET_STEPS, VolumeFailure, VolumeFailureKind};
use crate::model::records::{BackupPolicy, BackupTarget, FOUND_WITHOUT_VOLUME, Repository};
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::activity::{INTERRUPT, RunningJob};
use crate::rules::old_copies::{self, OldCopy};
use crate::rules::restore::advice;
use crate::rules::{choice, last_copy, new_volumes, policy, schedule};
use k3s_server_appliance::boards::volume_jobs::unreachable_store_fix;
use k3s_server_appliance::conditions::{
    CardCopies, Kind, Severity, VolumeCopy, VolumeOverview, VolumeReport,
};
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::{one_line, to_the_minute};

/// The longest time that a backup may be late, in seconds. It covers a reboot and two retries.
const GRACE_MAX: u32 = 3_600;

/// The seconds for which a new volume may lack its first copy under the headline "All is well".
const FIRST_COPY_GRACE: i64 = 10 * 60;

/// The seconds after which the absence of any target is reported. The other servers need a moment
/// to report that they have seen a new policy.
const NO_TARGET_GRACE: i64 = 30;

/// The number of deleted claims in the report that the servers exchange.
const DELETED_MAX: usize = 20;

/// Returns the report for `status` and the page. It names each claim once, and only some of the
/// deleted ones.
pub fn summary(state: &VolumeClusterState) -> VolumeReport {
    let mut report = report(state);
    let mut claims = BTreeSet::new();
    let mut deleted_count = 0;

    for volume in std::mem::take(&mut report.volumes) {
        let is_first_of_claim = claims.insert(volume.claim.clone());
        let is_deleted = volume.node.is_empty();
        if is_deleted {
            if !is_first_of_claim || deleted_count == DELETED_MAX {
                continue;
            }
            deleted_count += 1;
        }
        report.volumes.push(volume);
    }
    report
}

/// Returns every volume, then the deleted ones that still have data, and the conditions.
pub fn report(state: &VolumeClusterState) -> VolumeReport {
    let existing = state.volumes.values().map(|volume| existing_volume(state, volume));
    let mut volumes: Vec<_> = existing.chain(deleted_volumes(state)).collect();
    volumes.sort_by_cached_key(|volume| {
        let is_deleted = volume.node.is_empty();
        let last_copied_at = volume.copies.iter().map(|copy| copy.time).max();
        (is_deleted, volume.claim.clone(), Reverse(last_copied_at))
    });

    let old = old_copies::freeable(state);
    let problems = problems(state, &old);
    for volume in &mut volumes {
        volume.lacks_directory = problems.iter().any(|it| it.is_missing_directory_of(&volume.name));
    }

    let old_sizes = old.iter().filter(|copy| !copy.is_adopted).map(|copy| copy.bytes);
    VolumeReport {
        volumes,
        cards: cards(state),
        conditions: problem::conditions(state, &problems),
        old_copies_bytes: old_sizes.reduce(u64::saturating_add),
        lacks_copies: state.volumes.values().any(|it| awaits_first_copy(state, it, &problems)),
        is_unchecked: state.is_enabled() && state.bound_volumes().any(|it| is_unchecked(state, it)),
    }
}

/// Returns what the copies take on the card of each server that has measured it.
fn cards(state: &VolumeClusterState) -> Vec<CardCopies> {
    let mut cards = Vec::new();
    for (server, usage) in &state.cards {
        if state.has_target(&BackupTarget::Server(server.clone())) {
            let server = one_line(server);
            cards.push(CardCopies { server, bytes: usage.bytes, limit_bytes: usage.limit });
        }
    }
    cards
}

/// Returns whether a volume that is no longer new has no copy, and no warning says so. The owner
/// may have silenced such a warning.
fn awaits_first_copy(state: &VolumeClusterState, volume: &Volume, problems: &[Problem]) -> bool {
    if !volume.needs_copy() || state.now <= volume.created_at + FIRST_COPY_GRACE {
        return false;
    }

    let own_card = state.board_of(&volume.node).map(|it| BackupTarget::Server(it.name.clone()));
    let has_copy = state.record(&volume.name).repositories.iter().any(|repository| {
        let Repository { target, .. } = repository;
        state.has_target(target)
            && Some(target) != own_card.as_ref()
            && repository.newest().is_some()
    });
    !has_copy
        && policy::are_copies_wanted(state)
        && !problems.iter().any(|problem| problem.is_warning_about(&volume.name))
}

fn existing_volume(state: &VolumeClusterState, volume: &Volume) -> VolumeOverview {
    let is_kept_off_cards = volume.exclusion.is_none() && state.is_kept_off_cards(volume);
    let note = match volume.exclusion {
        None if !policy::are_copies_wanted(state) => Some("volume backups are off"),
        None if volume.awaits_last_copy() => Some(last_copy::PENDING),
        None if is_kept_off_cards => Some("on an encrypted device, so no card gets a copy"),
        exclusion => exclusion,
    };
    let mut overview = VolumeOverview {
        claim: one_line(&volume.claim),
        node: one_line(&volume.node),
        is_kept_off_cards,
        ..overview(state, &volume.name, note)
    };

    // A copy on the volume's own card is lost together with the volume.
    let own_board = state.board_of(&volume.node).map(|board| board.name.as_str());
    overview.has_copy = overview.copies.iter().any(|copy| {
        Some(&*copy.target) != own_board && !copy.is_unverified && !copy.is_unreachable
    });

    let is_node_running = state.is_up(&volume.node) || state.is_unregistered_worker(&volume.node);
    if overview.has_copy && !is_node_running {
        overview.move_command = Some(one_line(&advice::move_command(&volume.node)));
    }
    if is_restoring(state, volume) {
        overview.note = "restoring".to_owned();
    }
    if volume.is_released {
        let separator = if overview.note.is_empty() { "" } else { "; " };
        overview.note.insert_str(0, &format!("a released volume of {}{separator}", overview.claim));
    }
    overview
}

/// Returns the deleted volumes that still have a copy or a directory.
fn deleted_volumes(state: &VolumeClusterState) -> Vec<VolumeOverview> {
    let claims_in_use: BTreeSet<_> = state.bound_volumes().map(|volume| &volume.claim).collect();

    let mut volumes = Vec::new();
    for name in state.records.keys().filter(|name| !state.volumes.contains_key(*name)) {
        let is_recreated = claims_in_use.contains(&state.record(name).claim);
        let note = if is_recreated { "an earlier volume of this claim" } else { "deleted" };
        let volume = overview(state, name, Some(note));
        if volume.has_copy
            || choice::everything(state, name).iter().any(|data| data.directory().is_some())
        {
            volumes.push(volume);
        }
    }
    volumes
}

fn is_restoring(state: &VolumeClusterState, volume: &Volume) -> bool {
    volume.is_held || schedule::is_being_restored(state, &volume.name)
}

fn problems(state: &VolumeClusterState, old: &[OldCopy]) -> Vec<Problem> {
    let mut problems = coverage::problems(state);
    problems.extend(directories::kept_holds(state));
    if !policy::are_copies_wanted(state) {
        return problems;
    }
    let Some(policy) = &state.policy else {
        for volume in state.volumes.values().filter(|it| schedule::is_scheduled(state, it)) {
            // With another server, backups are about to begin.
            if state.boards.iter().all(|board| !board.is_server || board.node == volume.node) {
                problems.extend(without_target(state, volume, volume.created_at));
            }
        }
        return problems;
    };

    let directory_problems = directories::problems(state);
    for volume in state.volumes.values().filter(|it| schedule::is_scheduled(state, it)) {
        // The wrong directory is also the reason why its backups fail, and has the one fix.
        let has_wrong_directory = directory_problems
            .iter()
            .any(|it| it.is_wrong_directory() && it.volume.as_ref() == Some(&volume.name));
        if !has_wrong_directory && !is_restoring(state, volume) {
            problems.extend(backup_problems(state, policy, volume));
        }
    }

    problems.extend(directory_problems);
    problems.extend(coverage::of_old_copies(state, old));
    problems
}

/// Returns whether the last survey of a volume's server is from before a new card or a restore of
/// the datastore.
fn is_unchecked(state: &VolumeClusterState, volume: &Volume) -> bool {
    let board = state.board_of(&volume.node).filter(|it| it.is_up);
    board.zip(state.surveys.get(&volume.node)).is_some_and(|(it, last)| it.member != last.member)
}

fn overview(state: &VolumeClusterState, name: &str, note: Option<&str>) -> VolumeOverview {
    let record = state.record(name);
    let repositories: Vec<_> =
        record.repositories.iter().filter(|it| state.has_target(&it.target)).collect();
    let copies: Vec<_> = repositories.iter().filter_map(|it| newest_copy(state, it)).collect();
    let has_card_copy =
        repositories.iter().any(|it| it.target.is_card() && !it.generations.is_empty());

    let note = match (note, record.expires_at) {
        (Some("deleted"), Some(FOUND_WITHOUT_VOLUME)) => {
            "found without a volume in this cluster; copies kept until `volume forget`".to_owned()
        }
        (Some(note), _) if new_volumes::was_deleted_on_first_day(state, name) && has_card_copy => {
            format!("{note}; a card that needs the space may delete its copies")
        }
        (Some(note), _) if !state.gets_new_copies(name) && !copies.is_empty() => {
            format!("{note}; copies kept until `volume forget`")
        }
        (Some(note), _) => note.to_owned(),
        (None, _) if repositories.iter().any(|it| it.is_running) => "backup started".to_owned(),
        (None, _) if repositories.iter().any(|it| it.is_waiting_for_space()) => {
            "waiting until its receiver has freed space".to_owned()
        }
        (None, _) => String::new(),
    };

    VolumeOverview {
        name: one_line(name),
        claim: one_line(if record.claim.is_empty() { name } else { &record.claim }),
        has_copy: !copies.is_empty(),
        copies,
        note,
        ..VolumeOverview::default()
    }
}

/// Describes a repository by its newest consistent generation, or else by its newest one.
fn newest_copy(state: &VolumeClusterState, repository: &Repository) -> Option<VolumeCopy> {
    let newest = repository.newest().or(repository.generations.last())?;
    let oldest = repository.generations.iter().find(|generation| !generation.is_unverified);
    Some(VolumeCopy {
        oldest_time: oldest.map(|generation| generation.time),
        target: one_line(&repository.target.to_string()),
        time: newest.time,
        bytes: newest.bytes,
        generations: repository.generations.len(),
        is_unverified: newest.is_unverified,
        is_unreachable: state.obstacle(&repository.target).is_some(),
    })
}

fn retry(volume: &Volume) -> String {
    format!(
        "run `k3s-server volume backup {}`, which prints the cause of a failure",
        volume.label()
    )
}

/// Returns the fix of a failed backup. If the cause is outside the cluster, only the next backup
/// shows that it is gone.
fn fix_of(failure: &VolumeFailure, volume: &Volume) -> String {
    use VolumeFailureKind::{Interrupted, NotInstalled, Other, Refused};
    let Some(fix) = failure.fix(volume.label()) else { return retry(volume) };
    if !matches!(failure.kind, NotInstalled | Refused | Interrupted | Other) {
        return fix;
    }

    let repeat = format!("then run `k3s-server volume backup {}`", volume.label());
    fix_steps::numbered(fix_steps::steps(&fix).into_iter().chain([&*repeat]))
}

fn failed(state: &VolumeClusterState, volume: &Volume, repository: &Repository) -> Option<Problem> {
    use VolumeFailureKind::{
        Diverged, Full, Inconsistent, Interrupted, LowMemory, Missing, Other, Unmounted,
    };
    let failure = repository.failure.as_ref()?;
    // The conditions on the directory report these causes.
    let is_of_directory = matches!(failure.kind, Missing | Unmounted)
        || (failure.kind == Diverged && !directories::is_known(state, volume));
    if is_of_directory && !volume.is_released {
        return None;
    }
    // restic's own messages are for the journal and for `volume backup`.
    let reason = if repository.is_damaged() {
        "the repository is damaged, and gets no new generations"
    } else if failure.message.starts_with("restic") && failure.message.contains(" failed") {
        "restic could not use the repository"
    } else {
        &failure.message
    };
    let kind = if failure.kind == Inconsistent {
        Kind::VolumeBackupInconsistent
    } else {
        Kind::VolumeBackupFailed
    };
    let cause = format!("has a failed backup to {}: {reason}", repository.target);
    let fix = fix_of(failure, volume);
    // A card frees more space for the next attempt.
    let is_temporary = matches!(failure.kind, Inconsistent | Interrupted | LowMemory | Other)
        || (failure.kind == Full && repository.target.is_card());
    let may_pass = is_temporary && repository.failures == 1;
    let problem = Problem::of(state, volume, kind, &cause, fix).since(repository.attempted_at);
    Some(problem.with(if may_pass { Severity::Notice } else { Severity::Warning }))
}

/// Returns a problem for each target of a volume that has a failed backup or no recent copy.
fn backup_problems(
    state: &VolumeClusterState,
    policy: &BackupPolicy,
    volume: &Volume,
) -> Vec<Problem> {
    let targets = schedule::targets(state, volume);
    if targets.is_empty() && state.is_kept_off_cards(volume) {
        // `coverage` reports this.
        return Vec::new();
    }
    if targets.is_empty() {
        let since = policy.enabled_at.max(volume.created_at);
        return Vec::from_iter(without_target(state, volume, since));
    }

    // Another receiver may have taken the place of one whose repository is damaged.
    let record = state.record(&volume.name);
    let damaged = record.repositories.iter().filter(|it| {
        it.is_damaged() && state.has_target(&it.target) && !targets.contains(&it.target)
    });
    let mut problems: Vec<_> = damaged.filter_map(|it| failed(state, volume, it)).collect();

    for target in &targets {
        let repository = record.repository(target);
        let kind = repository.and_then(|it| Some(it.failure.as_ref()?.kind));
        // The second target is the fix for a volume that is too large for the cards.
        if kind == Some(VolumeFailureKind::TooLarge) && policy.second_target.is_some() {
            continue;
        }

        problems.extend(repository.and_then(|it| failed(state, volume, it)));
        if !kind.is_some_and(explains_lateness) {
            problems.extend(late_copy(state, policy, volume, target));
        }
    }
    problems
}

/// Returns whether the warning about such a failure makes one about the late copy needless.
const fn explains_lateness(kind: VolumeFailureKind) -> bool {
    use VolumeFailureKind::{
        Damaged, Encrypted, NotInstalled, Refused, TooLarge, UnsupportedFileSystem,
    };
    matches!(kind, Damaged | Encrypted | NotInstalled | Refused | TooLarge | UnsupportedFileSystem)
}

/// Returns the problem of a volume that has had no target since a time.
fn without_target(state: &VolumeClusterState, volume: &Volume, since: i64) -> Option<Problem> {
    let cause = "has no copy, because no other server can receive one";
    let exclude = format!("or do without a copy of it: `{}`", volume.exclusion_command());
    let steps = SECOND_TARGET_STEPS.into_iter().chain(["or add a server", &exclude]);
    overdue_after(state, volume, since + NO_TARGET_GRACE, cause, &fix_steps::numbered(steps))
}

fn late_copy(
    state: &VolumeClusterState,
    policy: &BackupPolicy,
    volume: &Volume,
    target: &BackupTarget,
) -> Option<Problem> {
    let record = state.record(&volume.name);
    let repository = record.repository(target);
    // A new receiver continues the series of the previous one.
    let series = record.repositories.iter().filter(|it| it.target.shares_series_with(target));
    let last_copied_at = series.filter_map(Repository::newest).map(|newest| newest.time).max();

    let (due_at, cause) = match repository.and_then(Repository::newest) {
        Some(newest) => (
            last_copied_at.map(|time| time + i64::from(policy.interval_seconds)),
            format!("was last copied to {target} at {}", to_the_minute(newest.time)),
        ),
        None => {
            let started =
                repository.filter(|it| it.failure.is_none() && it.space_request.is_none());
            let started_at = started.map(|it| it.attempted_at);
            (last_copied_at.max(started_at), format!("has no copy on {target}"))
        }
    };

    let due_at = due_at.unwrap_or(0).max(policy.enabled_at).max(volume.created_at);
    let grace = i64::from(policy.interval_seconds.min(GRACE_MAX));
    if state.is_unregistered_worker(&volume.node) {
        let failure = advice::unregistered_worker(volume);
        let cause = format!("{cause}, because {}", failure.message);
        return overdue_after(state, volume, due_at + grace, &cause, &failure.fix?);
    }

    let deadline = due_at + grace;
    if state.now > deadline
        && let Some(job) = RunningJob::on(state, &volume.node)
    {
        let cause = format!("{cause}, because {} {job}", volume.node);
        return overdue_after(state, volume, deadline, &cause, &fix_behind(job, volume));
    }

    if repository.is_some_and(Repository::is_waiting_for_space) {
        let cause = format!("{cause}, because {target} has not freed the space for it yet");
        let fix = format!(
            "wait until {target} has ended its present job, which `journalctl -u \
             k3s-server-volume-agent` shows there"
        );
        return overdue_after(state, volume, deadline, &cause, &fix);
    }

    // An agent that reaches no store cannot record that.
    let fix = match state.store_of(target) {
        Ok(store) if record.repositories.is_empty() => {
            let choices = unreachable_store_fix(store);
            let last_step = retry(volume);
            fix_steps::numbered(choices.lines().chain([last_step.as_str()]))
        }
        Ok(_) | Err(_) => retry(volume),
    };
    overdue_after(state, volume, deadline, &cause, &fix)
}

/// Returns the fix for a volume whose backup is late because its board runs this job.
fn fix_behind(job: RunningJob<'_>, volume: &Volume) -> String {
    let node = &volume.node;
    let wait = format!("wait until that has ended, because {node} does one job at a time");
    let RunningJob::Backup { volume: running, .. } = job else { return wait };

    let goal = if running.name == volume.name { "see its progress" } else { "go first" };
    let interrupt = format!(
        "or interrupt it to {goal}: run `k3s-server volume backup {}`, and while that waits, run \
         `{INTERRUPT}` on {node}",
        volume.label()
    );
    fix_steps::numbered([wait, interrupt])
}

/// Returns the problem of an overdue backup once `deadline` has passed.
fn overdue_after(
    state: &VolumeClusterState,
    volume: &Volume,
    deadline: i64,
    cause: &str,
    fix: &str,
) -> Option<Problem> {
    if state.now <= deadline {
        return None;
    }
    Some(Problem::of(state, volume, Kind::VolumeBackupOverdue, cause, fix).since(deadline))
}
