//! Computes the list of volumes and the conditions that `status` and the status page show.

use std::collections::{BTreeMap, BTreeSet};

use crate::choice;
use crate::directory_conditions::{self, VolumeProblem as Problem};
use crate::failure::VolumeFailureKind;
use crate::records::{BackupPolicy, BackupTarget, NEVER, VolumeRecord};
use crate::schedule;
use crate::state::{Volume, VolumeClusterState};
use k3s_server_appliance::conditions::formatting::{one_line, to_the_minute};
use k3s_server_appliance::conditions::{
    Condition, Kind, Severity, VolumeCopy, VolumeOverview, VolumeReport,
};

/// The longest time that a backup may be late, in seconds. It covers a reboot and two retries.
const GRACE_MAX: u32 = 3_600;

/// Returns every volume, then the deleted ones that still have copies, and the conditions.
pub fn report(state: &VolumeClusterState) -> VolumeReport {
    let existing = state.volumes.values().map(|volume| {
        let record = state.record(&volume.name);
        let is_enabled = state.policy.as_ref().is_some_and(|policy| policy.is_enabled);
        let note = volume.exclusion.or((!is_enabled).then_some("volume backups are off"));
        let mut overview = overview(state, &volume.name, &record, note);
        (overview.claim, overview.node) = (one_line(&volume.claim), one_line(&volume.node));
        // A copy on the volume's own card is lost together with the volume.
        let own = state.board_of(&volume.node).map(|board| board.name.as_str());
        overview.has_copy =
            overview.copies.iter().any(|it| Some(&*it.target) != own && !it.is_unverified);
        let elsewhere = choice::destination(state, volume).filter(|node| *node != volume.node);
        overview.move_command = elsewhere.filter(|_| overview.has_copy).map(|node| {
            one_line(&format!("k3s-server volume restore {} --to {node}", choice::name_of(volume)))
        });
        overview
    });
    let deleted = state.records.iter().filter(|(name, _)| !state.volumes.contains_key(*name));
    let deleted = deleted.map(|(name, (record, _))| overview(state, name, record, Some("deleted")));
    let mut volumes: Vec<_> = existing.chain(deleted.filter(|it| it.has_copy)).collect();
    volumes.sort_by_key(|volume| (volume.node.is_empty(), volume.claim.clone()));
    let conditions = [conditions(state), crate::coverage::conditions(state)].concat();
    VolumeReport { volumes, conditions }
}

fn overview(
    state: &VolumeClusterState,
    name: &str,
    record: &VolumeRecord,
    note: Option<&str>,
) -> VolumeOverview {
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
        })
    });
    let copies: Vec<_> = copies.collect();
    let note = match (note, record.expires_at) {
        (Some(_), Some(NEVER)) => {
            "found without a volume in this cluster; copies kept until `volume forget`".to_owned()
        }
        (Some(note), Some(end)) => format!("{note}; copies kept until {}", to_the_minute(end)),
        (Some(note), None) => note.to_owned(),
        (None, _) if record.pending_restore(state.now).is_some() => "restoring".to_owned(),
        (None, _) if repositories().any(|it| it.is_running) => "backup started".to_owned(),
        (None, _) => String::new(),
    };
    let claim = one_line(if record.claim.is_empty() { name } else { &record.claim });
    let (name, has_copy) = (one_line(name), !copies.is_empty());
    VolumeOverview { name, claim, has_copy, copies, note, ..VolumeOverview::default() }
}

/// Returns one condition for each kind and node, because these two identify a condition.
fn conditions(state: &VolumeClusterState) -> Vec<Condition> {
    let Some(policy) = state.policy.as_ref().filter(|it| it.is_enabled) else { return Vec::new() };
    let mut grouped = BTreeMap::<_, Vec<_>>::new();
    for volume in state.volumes.values().filter(|volume| schedule::is_scheduled(state, volume)) {
        let of_directory = directory_conditions::problem(state, volume);
        for problem in problems(state, policy, volume).into_iter().chain(of_directory) {
            grouped.entry((problem.kind, &volume.node)).or_default().push((volume, problem));
        }
    }
    let conditions = grouped.into_iter().filter_map(|((kind, node), problems)| {
        let since = problems.iter().map(|(_, problem)| problem.since).min()?;
        let (volume, worst) = problems.iter().max_by_key(|(_, problem)| problem.severity)?;
        let volumes: BTreeSet<_> = problems.iter().map(|(volume, _)| &volume.name).collect();
        let more = match volumes.len() - 1 {
            0 => String::new(),
            more => format!(" (and {more} more on this node)"),
        };
        let sentence = format!("The volume {} on {node}{more} {}", volume.claim, worst.cause);
        Some(Condition {
            id: kind.id().to_owned(),
            board: Some(one_line(state.board_of(node).map_or(node, |board| &board.name))),
            severity: worst.severity,
            since,
            sentence: one_line(&sentence),
            remedy: worst
                .remedy
                .replace("CLAIM", &one_line(choice::name_of(volume)))
                .replace(char::is_control, " "),
        })
    });
    conditions.collect()
}

fn problems(state: &VolumeClusterState, policy: &BackupPolicy, volume: &Volume) -> Vec<Problem> {
    let (record, targets) = (state.record(&volume.name), schedule::targets(state, volume));
    let expected_since = policy.enabled_at.max(volume.created_at);
    let grace = i64::from(policy.interval_seconds.min(GRACE_MAX));
    let remedy = "run `k3s-server volume backup CLAIM`, which prints the cause of a failure";
    let overdue = |since: i64, cause: String, remedy: &str| {
        let (kind, severity) = (Kind::VolumeBackupOverdue, Severity::Warning);
        (since < state.now).then_some(Problem {
            kind,
            severity,
            since,
            cause,
            remedy: remedy.to_owned(),
        })
    };
    if targets.is_empty() {
        let remedy = "add a server, or run `k3s-server volume enable` with --disk or --s3";
        let cause = "has no copy, because no other server can receive one".to_owned();
        // The other servers need a moment to report that they have seen a new policy.
        return overdue(expected_since + 30, cause, remedy).into_iter().collect();
    }
    let of_target = |target: &BackupTarget| {
        let repository = record.repository(target);
        let newest = repository.and_then(|repository| repository.newest());
        let failed = repository.and_then(|repository| {
            let failure = repository.failure.as_ref()?;
            let is_transient =
                matches!(failure.kind, VolumeFailureKind::Inconsistent | VolumeFailureKind::Other);
            let is_first = is_transient && repository.failures == 1;
            Some(Problem {
                kind: match failure.kind == VolumeFailureKind::Inconsistent {
                    true => Kind::VolumeBackupInconsistent,
                    false => Kind::VolumeBackupFailed,
                },
                severity: if is_first { Severity::Notice } else { Severity::Warning },
                since: repository.attempted_at,
                cause: format!("has a failed backup to {target}: {failure}"),
                remedy: failure.remedy("CLAIM").unwrap_or_else(|| remedy.to_owned()),
            })
        });
        let late = match newest {
            Some(newest) => {
                let due = (newest.time + i64::from(policy.interval_seconds)).max(expected_since);
                let cause =
                    format!("was last copied to {target} at {}", to_the_minute(newest.time));
                overdue(due + grace, cause, remedy)
            }
            // A receiver that is new has had no time yet, unless no other copy is recent either.
            None => {
                let started = repository.map(|it| it.attempted_at).filter(|_| failed.is_none());
                let last = record
                    .repositories
                    .iter()
                    .filter_map(|it| Some(it.newest()?.time))
                    .chain(started)
                    .max();
                let since = last.map_or(expected_since, |last| last.max(expected_since));
                overdue(since + grace, format!("has no copy on {target}"), remedy)
            }
        };
        failed.into_iter().chain(late).collect::<Vec<_>>()
    };
    targets.iter().flat_map(of_target).collect()
}
