//! Computes the list of volumes and the conditions that `status` and the status page show.

mod coverage;
mod directories;
mod problem;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use self::problem::Problem;
use crate::failure::VolumeFailureKind;
use crate::records::{BackupPolicy, BackupTarget, FOUND_WITHOUT_VOLUME, Repository};
use crate::restore::advice;
use crate::state::{Volume, VolumeClusterState};
use crate::{choice, old_copies, schedule};
use k3s_server_appliance::conditions::formatting::{one_line, to_the_minute};
use k3s_server_appliance::conditions::{Kind, Severity, VolumeCopy, VolumeOverview, VolumeReport};

/// The longest time that a backup may be late, in seconds. It covers a reboot and two retries.
const GRACE_MAX: u32 = 3_600;

/// The number of deleted claims in the report that the servers exchange.
const DELETED_MAX: usize = 20;

/// Returns the report for `status` and the page. It names each claim once, and only some of the
/// deleted ones.
pub fn summary(state: &VolumeClusterState) -> VolumeReport {
    let mut report = report(state);
    let (mut claims, mut deleted) = (BTreeSet::new(), 0..DELETED_MAX);
    report.volumes.retain(|it| {
        let is_first = claims.insert(it.claim.clone());
        !it.node.is_empty() || (is_first && deleted.next().is_some())
    });
    report
}

/// Returns every volume, then the deleted ones that still have data, and the conditions.
pub fn report(state: &VolumeClusterState) -> VolumeReport {
    let existing = state.volumes.values().map(|volume| {
        let note = volume.exclusion.or((!state.is_enabled()).then_some("volume backups are off"));
        let overview = overview(state, &volume.name, note);
        // A copy on the volume's own card is lost together with the volume.
        let own = state.board_of(&volume.node).map(|board| board.name.as_str());
        let counts =
            |it: &VolumeCopy| Some(&*it.target) != own && !it.is_unverified && !it.is_unreachable;
        let has_copy = overview.copies.iter().any(counts);
        let can_move = has_copy && !state.is_up(&volume.node);
        let is_restored = volume.is_held || schedule::is_being_restored(state, &volume.name);
        VolumeOverview {
            claim: one_line(&volume.claim),
            node: one_line(&volume.node),
            has_copy,
            move_command: can_move.then(|| one_line(&advice::move_command(&volume.node))),
            note: if is_restored { "restoring".to_owned() } else { overview.note },
            ..overview
        }
    });
    let deleted = state.records.keys().filter(|name| !state.volumes.contains_key(*name));
    let used: BTreeSet<_> = state.bound_volumes().map(|volume| &volume.claim).collect();
    let note = |name| {
        if used.contains(&state.record(name).claim) {
            "an earlier volume of this claim"
        } else {
            "deleted"
        }
    };
    let deleted = deleted.map(|name| overview(state, name, Some(note(name)))).filter(|it| {
        it.has_copy || choice::everything(state, &it.name).iter().any(|it| it.directory().is_some())
    });
    let mut volumes: Vec<_> = existing.chain(deleted).collect();
    volumes.sort_by_cached_key(|it| {
        (
            it.node.is_empty(),
            it.claim.clone(),
            Reverse(it.copies.iter().map(|copy| copy.time).max()),
        )
    });

    let mut problems = coverage::problems(state);
    problems.extend(directories::kept_holds(state));
    let old = old_copies::freeable(state);
    if let Some(policy) = state.policy.as_ref().filter(|policy| policy.is_enabled) {
        let of_directories = directories::problems(state);
        for volume in state.volumes.values().filter(|it| schedule::is_scheduled(state, it)) {
            // The wrong directory is also the reason why its backups fail, and has the one fix.
            let is_cause =
                |it: &Problem| it.is_wrong_directory() && it.volume.as_ref() == Some(&volume.name);
            let is_restored = volume.is_held || schedule::is_being_restored(state, &volume.name);
            if !is_restored && !of_directories.iter().any(is_cause) {
                problems.extend(backup_problems(state, policy, volume));
            }
        }
        problems.extend(of_directories);
        problems.extend(coverage::of_old_copies(state, &old));
    }
    VolumeReport {
        volumes,
        conditions: problem::conditions(state, &problems),
        old_copies_bytes: old
            .iter()
            .filter(|it| !it.is_adopted)
            .map(|it| it.bytes)
            .reduce(u64::saturating_add),
        is_unchecked: state.is_enabled() && state.bound_volumes().any(|it| is_unchecked(state, it)),
    }
}

/// Returns whether the last survey of a volume's server is from before a new card or a restore of
/// the datastore.
fn is_unchecked(state: &VolumeClusterState, volume: &Volume) -> bool {
    let board = state.board_of(&volume.node).filter(|it| it.is_up && !it.lacks_surveys);
    board.zip(state.surveys.get(&volume.node)).is_some_and(|(it, last)| it.member != last.member)
}

fn overview(state: &VolumeClusterState, name: &str, note: Option<&str>) -> VolumeOverview {
    let record = state.record(name);
    let repositories = || record.repositories.iter().filter(|it| state.has_target(&it.target));
    let copies = repositories().filter_map(|repository| {
        let (newest, target) =
            (repository.newest().or(repository.generations.last())?, &repository.target);
        Some(VolumeCopy {
            target: one_line(&target.to_string()),
            time: newest.time,
            bytes: newest.bytes,
            generations: repository.generations.len(),
            is_unverified: newest.is_unverified,
            is_unreachable: state.obstacle(target).is_some(),
        })
    });
    let copies: Vec<_> = copies.collect();
    let note = match (note, record.expires_at) {
        (Some("deleted"), Some(FOUND_WITHOUT_VOLUME)) => {
            "found without a volume in this cluster; copies kept until `volume forget`".to_owned()
        }
        (Some(note), _) if !state.is_protected(name) && !copies.is_empty() => {
            format!("{note}; copies kept until `volume forget`")
        }
        (Some(note), _) => note.to_owned(),
        (None, _) if repositories().any(|it| it.is_running) => "backup started".to_owned(),
        (None, _) => String::new(),
    };
    let claim = one_line(if record.claim.is_empty() { name } else { &record.claim });
    let (name, has_copy) = (one_line(name), !copies.is_empty());
    VolumeOverview { name, claim, has_copy, copies, note, ..VolumeOverview::default() }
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
    let record = state.record(&volume.name);
    let targets = schedule::targets(state, volume);
    let expected_since = policy.enabled_at.max(volume.created_at);
    let overdue = |since: i64, cause: &str, fix: &str| {
        (since < state.now)
            .then(|| Problem::of(state, volume, Kind::VolumeBackupOverdue, cause, fix).since(since))
    };
    if targets.is_empty() {
        let fix = "add a server, or run `k3s-server volume enable` with --disk or --s3";
        // The other servers need a moment to report that they have seen a new policy.
        return Vec::from_iter(overdue(
            expected_since + 30,
            "has no copy, because no other server can receive one",
            fix,
        ));
    }
    let late = |target: &BackupTarget| {
        let repository = record.repository(target);
        // A new receiver continues the series of the previous one.
        let series = record
            .repositories
            .iter()
            .filter(|it| it.target == *target || (it.target.is_card() && target.is_card()));
        let last = series.filter_map(|it| Some(it.newest()?.time)).max();
        let due = last.map(|time| time + i64::from(policy.interval_seconds));
        let (due, cause) = match repository.and_then(Repository::newest) {
            Some(newest) => {
                (due, format!("was last copied to {target} at {}", to_the_minute(newest.time)))
            }
            None => {
                let started =
                    repository.filter(|it| it.failure.is_none()).map(|it| it.attempted_at);
                (last.max(started), format!("has no copy on {target}"))
            }
        };
        let grace = i64::from(policy.interval_seconds.min(GRACE_MAX));
        overdue(due.unwrap_or(0).max(expected_since) + grace, &cause, &retry(volume))
    };
    let failed = targets.iter().filter_map(|it| failed(state, volume, record.repository(it)?));
    failed.chain(targets.iter().filter_map(late)).collect()
}
