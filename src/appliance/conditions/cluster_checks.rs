//! Checks the cluster as a whole (quorum, alarms, backups) and reports servers that are
//! unreachable.

use std::time::{Duration, Instant};

use k3s_server_base::events::EventId;
use k3s_server_base::proto::etcdserverpb::AlarmType;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::status::Outage;

use super::condition::{Kind, Severity};
use super::formatting::span;
use super::overview::HealthOverview;
use super::servers::{BoardOverview, RESET_REMEDY, has_quorum, unreachable_server};
use super::tracker::Finding;
use k3s_server_raft::majority;

/// The delay after which an overdue scheduled backup raises `backup-old`.
const BACKUP_LATE: Duration = Duration::from_hours(2);

/// The time after which a rollout stops if the rebooted server has not come back.
const REBOOT_MAX: Duration = Duration::from_mins(10);

/// The configuration for keeping copies of backups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CopySettings {
    /// Whether the servers copy each other's backups.
    pub(super) between_servers: bool,
    /// Whether backups go to a directory that the operator chose, which may be on another device.
    pub(super) has_custom_directory: bool,
    /// The time within which a new backup is normally copied.
    pub(super) grace_period: Duration,
}

/// The local inputs of the cluster checks, in addition to the servers' reports.
#[derive(Clone, Debug, Default)]
pub(super) struct ClusterFacts {
    pub(super) outage: Option<Outage>,
    pub(super) alarms: Vec<AlarmType>,
    pub(super) backup_overdue: Duration,
    pub(super) copies: CopySettings,
}

/// Returns the cluster-wide problems. Ignores the conditions that `overview` already contains.
pub(super) fn evaluate(
    facts: &ClusterFacts,
    overview: &HealthOverview,
    now: Instant,
) -> Vec<Finding> {
    let whole =
        [quorum(facts, overview, now), alarm(facts), backup_age(facts), copy(facts, overview)];
    let has_quorum = whole[0].is_none();
    let unreachable =
        overview.boards.iter().filter_map(|board| unreachable_server(board, has_quorum));
    whole.into_iter().flatten().chain(unreachable).collect()
}

/// Checks for a lost quorum. Raft reports no outage to a learner, so the reports are checked too.
fn quorum(facts: &ClusterFacts, overview: &HealthOverview, now: Instant) -> Option<Finding> {
    let outage = facts.outage.clone().or_else(|| {
        let voters = || overview.boards.iter().filter(|board| board.is_voter);
        let silent = voters().filter(|board| !board.is_reachable());
        let silent: Vec<_> = silent.map(|board| (board.name.clone(), board.host.clone())).collect();
        (!has_quorum(&overview.boards)).then(|| Outage {
            since: now,
            voters: voters().count(),
            silent,
        })
    })?;
    let sentence =
        format!("There is no quorum: writes are blocked waiting for {}", outage.awaited());
    let mut finding = Finding::new(Kind::NoQuorum, sentence, outage.remedy());
    if outage.voters.saturating_sub(outage.silent.len()) < majority(outage.voters) {
        finding.remedy = [&finding.remedy, "; ", RESET_REMEDY].concat();
    }
    let lasted = now.saturating_duration_since(outage.since);
    let severity = if is_planned(overview) { Severity::Notice } else { Severity::Critical };
    Some(Finding { lasted, ..finding.with(severity) })
}

/// Returns whether the quorum is lost only because a rollout is rebooting one of two servers.
fn is_planned(overview: &HealthOverview) -> bool {
    let mut voters = overview.boards.iter().filter(|board| board.is_voter);
    let is_current_step = |board: &BoardOverview| {
        overview.shared.current_node() == Some(&board.name)
            && board.unreachable_for < Some(REBOOT_MAX)
    };
    voters.clone().count() == 2 && voters.any(|board| !board.is_own && is_current_step(board))
}

fn alarm(ClusterFacts { alarms, .. }: &ClusterFacts) -> Option<Finding> {
    let (why, remedy) = if alarms.contains(&AlarmType::Corrupt) {
        (
            "the data differs between servers (CORRUPT)",
            "find the server whose data differs, remove it from the cluster and join it again",
        )
    } else if alarms.contains(&AlarmType::Nospace) {
        let remedy = "free up space on the full cards; if the quota was reached, delete objects or \
             raise `quota-backend-bytes`; writes resume by themselves below 90% of the quota";
        ("its cards are full or its quota is reached (NOSPACE)", remedy)
    } else {
        return None;
    };
    let sentence = format!("The datastore is rejecting writes: {why}");
    Some(Finding::new(Kind::DatastoreAlarm, sentence, remedy).with(Severity::Critical))
}

fn backup_age(ClusterFacts { backup_overdue, .. }: &ClusterFacts) -> Option<Finding> {
    (BACKUP_LATE <= *backup_overdue).then(|| {
        let sentence =
            format!("The scheduled backup is {} overdue", span(backup_overdue.as_secs()));
        let remedy = EventId::BackupMissing.remedy().unwrap_or_default();
        // After a power cut the leader takes the backup immediately, but the other servers only see
        // it at their next check.
        let grace_period = Timings::of_process().backup_settle * 3 / 2;
        Finding { grace_period, ..Finding::new(Kind::BackupOld, sentence, remedy) }
    })
}

/// Checks that the newest backup has a copy. A missing copy is a warning only if one was expected.
fn copy(ClusterFacts { copies, .. }: &ClusterFacts, overview: &HealthOverview) -> Option<Finding> {
    let backup = overview.backup.as_ref().filter(|_| !overview.is_backup_in_s3)?;
    let [server] = backup.servers.as_slice() else { return None };
    let (severity, remedy) = if copies.between_servers && 1 < overview.boards.len() {
        let remedy = "free up space on the other servers' cards, and check that `backup-copies` is large \
             enough";
        // If no other server is reachable, no copy can be made, and `server-away` is the warning.
        let has_others =
            overview.boards.iter().any(|board| board.name != *server && board.is_reachable());
        (if has_others { Severity::Warning } else { Severity::Notice }, remedy)
    } else if copies.has_custom_directory {
        return None;
    } else {
        (Severity::Notice, "set `etcd-s3`, or `etcd-snapshot-dir` to a directory on another device")
    };
    let sentence = format!("The newest backup has no copy: it exists only on {server}");
    let finding = Finding::new(Kind::BackupWithoutCopy, sentence, remedy);
    Some(Finding { grace_period: copies.grace_period, ..finding.with(severity) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::examples::{board, rollout};
    use crate::conditions::sections::BackupSummary;

    fn found(servers: u64, change: impl Fn(&mut ClusterFacts, &mut HealthOverview)) -> Vec<String> {
        let copies = CopySettings { between_servers: true, ..CopySettings::default() };
        let mut facts = ClusterFacts { copies, ..ClusterFacts::default() };
        let mut overview = HealthOverview::of(&(1..=servers).map(board).collect::<Vec<_>>());
        change(&mut facts, &mut overview);
        let found = evaluate(&facts, &overview, Instant::now());
        found.iter().map(|one| format!("{} {}", one.severity.word(), one.kind.id())).collect()
    }

    #[test]
    fn quorum_is_lost_with_half_of_the_voters_but_not_with_a_learner() {
        let with_unreachable = |count: usize| {
            move |_: &mut ClusterFacts, overview: &mut HealthOverview| {
                let last = overview.boards.iter_mut().rev().take(count);
                last.for_each(|board| {
                    board.unreachable_for = Some(crate::boards::silence::UNREACHABLE)
                });
            }
        };
        let (gone, lost) = ("warning server-away", "critical no-quorum");
        assert!(found(3, with_unreachable(0)).is_empty());
        assert_eq!(found(3, with_unreachable(1)), [gone]);
        assert_eq!(found(3, with_unreachable(2)), [lost, gone, gone]);
        assert_eq!(found(2, with_unreachable(1)), [lost, gone]);
        let learner = found(2, |facts, overview| {
            with_unreachable(1)(facts, overview);
            overview.boards[1].is_voter = false;
        });
        assert_eq!(learner, ["notice server-away"]);
    }

    #[test]
    fn reports_overdue_backups_and_backups_without_a_copy() {
        let late = |by| found(3, move |facts, _| facts.backup_overdue = by);
        assert!(late(BACKUP_LATE / 2).is_empty());
        assert_eq!(late(BACKUP_LATE), ["warning backup-old"]);

        for (servers, holders, in_s3, elsewhere, expected) in [
            (3, 1, false, false, Some("warning backup-without-copy")),
            (3, 2, false, false, None),
            (3, 1, true, false, None),
            (1, 1, false, false, Some("notice backup-without-copy")),
            (1, 1, false, true, None),
        ] {
            let actual = found(servers, |facts, overview| {
                let servers = vec!["pi-1".to_owned(); holders];
                overview.backup = Some(BackupSummary { servers, ..BackupSummary::default() });
                (overview.is_backup_in_s3, facts.copies.has_custom_directory) = (in_s3, elsewhere);
            });
            assert_eq!(actual, Vec::from_iter(expected), "{servers} {holders} {in_s3} {elsewhere}");
        }
    }

    #[test]
    fn planned_reboot_of_one_of_two_servers_is_a_notice_until_it_times_out() {
        let first = |unreachable_for| {
            found(2, |_, overview| {
                overview.shared.rollout = Some(rollout(crate::rollout::RolloutState::Running));
                (overview.boards[1].is_own, overview.boards[1].unreachable_for) =
                    (false, Some(unreachable_for));
            })
            .remove(0)
        };
        assert_eq!(first(REBOOT_MAX / 2), "notice no-quorum");
        assert_eq!(first(REBOOT_MAX), "critical no-quorum");
    }

    #[test]
    fn each_datastore_alarm_has_its_own_fix() {
        let remedy = |kind| {
            alarm(&ClusterFacts { alarms: vec![kind], ..ClusterFacts::default() }).unwrap().remedy
        };
        assert!(remedy(AlarmType::Corrupt).starts_with("find the server whose data differs"));
        let full = remedy(AlarmType::Nospace);
        assert!(full.contains("if the quota was reached") && !full.contains("CORRUPT"), "{full}");
    }
}
