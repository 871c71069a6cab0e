//! Computes the list of volumes and the conditions that `status` and the status page show.

mod coverage;
mod directories;
mod problem;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use self::problem::Problem;
use crate::activity::{INTERRUPT, RunningJob};
use crate::failure::VolumeFailureKind;
use crate::old_copies::{self, OldCopy};
use crate::records::{BackupPolicy, BackupTarget, FOUND_WITHOUT_VOLUME, Repository};
use crate::restore::advice;
use crate::state::{Volume, VolumeClusterState};
use crate::{choice, schedule};
use k3s_server_appliance::conditions::formatting::{one_line, to_the_minute};
use k3s_server_appliance::conditions::{Kind, Severity, VolumeCopy, VolumeOverview, VolumeReport};
use k3s_server_base::fix_steps;

/// The longest time that a backup may be late, in seconds. It covers a reboot and two retries.
const GRACE_MAX: u32 = 3_600;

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
        conditions: problem::conditions(state, &problems),
        old_copies_bytes: old_sizes.reduce(u64::saturating_add),
        is_unchecked: state.is_enabled() && state.bound_volumes().any(|it| is_unchecked(state, it)),
    }
}

fn existing_volume(state: &VolumeClusterState, volume: &Volume) -> VolumeOverview {
    let note = match volume.exclusion {
        None if !state.is_enabled() => Some("volume backups are off"),
        exclusion => exclusion,
    };
    let mut overview = VolumeOverview {
        claim: one_line(&volume.claim),
        node: one_line(&volume.node),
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
    let Some(policy) = state.policy.as_ref().filter(|policy| policy.is_enabled) else {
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
    let board = state.board_of(&volume.node).filter(|it| it.is_up && !it.lacks_surveys);
    board.zip(state.surveys.get(&volume.node)).is_some_and(|(it, last)| it.member != last.member)
}

fn overview(state: &VolumeClusterState, name: &str, note: Option<&str>) -> VolumeOverview {
    let record = state.record(name);
    let repositories: Vec<_> =
        record.repositories.iter().filter(|it| state.has_target(&it.target)).collect();
    let copies: Vec<_> = repositories.iter().filter_map(|it| newest_copy(state, it)).collect();

    let note = match (note, record.expires_at) {
        (Some("deleted"), Some(FOUND_WITHOUT_VOLUME)) => {
            "found without a volume in this cluster; copies kept until `volume forget`".to_owned()
        }
        (Some(note), _) if !state.gets_new_copies(name) && !copies.is_empty() => {
            format!("{note}; copies kept until `volume forget`")
        }
        (Some(note), _) => note.to_owned(),
        (None, _) if repositories.iter().any(|it| it.is_running) => "backup started".to_owned(),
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
    Some(VolumeCopy {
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

fn failed(state: &VolumeClusterState, volume: &Volume, repository: &Repository) -> Option<Problem> {
    use VolumeFailureKind::{Damaged, Diverged, Inconsistent, Missing, Other, Unmounted};
    let failure = repository.failure.as_ref()?;
    // The conditions on the directory report these causes.
    let is_of_directory = matches!(failure.kind, Missing | Unmounted)
        || (failure.kind == Diverged && !directories::is_known(state, volume));
    if is_of_directory && !volume.is_released {
        return None;
    }
    // restic's own messages are for the journal and for `volume backup`.
    let reason = if failure.kind == Damaged {
        "restic check found errors"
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
    let fix = failure.remedy(volume.label()).unwrap_or_else(|| retry(volume));
    let may_pass = matches!(failure.kind, Inconsistent | Other) && repository.failures == 1;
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
    if targets.is_empty() {
        // The other servers need a moment to report that they have seen a new policy.
        let deadline = policy.enabled_at.max(volume.created_at) + 30;
        let cause = "has no copy, because no other server can receive one";
        let fix = "add a server, or run `k3s-server volume enable` with --disk or --s3";
        return Vec::from_iter(overdue_after(state, volume, deadline, cause, fix));
    }

    let record = state.record(&volume.name);
    let failed = targets.iter().filter_map(|it| failed(state, volume, record.repository(it)?));
    let late = targets.iter().filter_map(|target| late_copy(state, policy, volume, target));
    failed.chain(late).collect()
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
            let started_at = repository.filter(|it| it.failure.is_none()).map(|it| it.attempted_at);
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
    overdue_after(state, volume, deadline, &cause, &retry(volume))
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
