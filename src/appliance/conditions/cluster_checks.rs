//! Decides what is wrong with the cluster as a whole, and with the servers that cannot say it.

use std::time::{Duration, Instant};

use k3s_server_base::events::EventId;
use k3s_server_base::proto::etcdserverpb::AlarmType;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::status::Outage;

use super::condition::{Kind, Severity};
use super::formatting::span;
use super::overview::Overview;
use super::servers::{BoardOverview, RESET_REMEDY, away, has_quorum};
use super::tracker::Finding;
use k3s_server_raft::majority;

/// The schedule has waited for so long when a backup is old.
const BACKUP_LATE: Duration = Duration::from_hours(2);

/// A board that has not come back from its turn by then stops the rollout.
const REBOOT_MAX: Duration = Duration::from_mins(10);

/// What the owner has chosen for copies of backups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Copies {
    /// The servers copy each other's.
    pub(super) are_taken: bool,
    /// Backups go to a directory that the owner has named, which may be on another device.
    pub(super) go_elsewhere: bool,
    /// By then a copy has been made, if one can be.
    pub(super) patience: Duration,
}

/// What this server knows beside the reports.
#[derive(Clone, Debug, Default)]
pub(super) struct ClusterFacts {
    pub(super) outage: Option<Outage>,
    pub(super) alarms: Vec<AlarmType>,
    pub(super) backup_overdue: Duration,
    pub(super) copies: Copies,
}

/// What is wrong. The overview's own conditions play no part.
pub(super) fn judge(facts: &ClusterFacts, overview: &Overview, now: Instant) -> Vec<Finding> {
    let whole =
        [quorum(facts, overview, now), alarm(facts), backup_age(facts), copy(facts, overview)];
    let has_quorum = whole[0].is_none();
    let away = overview.boards.iter().filter_map(|board| away(board, has_quorum));
    whole.into_iter().flatten().chain(away).collect()
}

/// A server without a vote is told of no outage, so the reports count too.
fn quorum(facts: &ClusterFacts, overview: &Overview, now: Instant) -> Option<Finding> {
    let outage = facts.outage.clone().or_else(|| {
        let voters = || overview.boards.iter().filter(|board| board.is_voter);
        let silent = voters().filter(|board| !board.answers());
        let silent: Vec<_> = silent.map(|board| (board.name.clone(), board.host.clone())).collect();
        (!has_quorum(&overview.boards)).then(|| Outage {
            since: now,
            voters: voters().count(),
            silent,
        })
    })?;
    let sentence = format!("There is no quorum: writes wait for {}", outage.awaited());
    let mut finding = Finding::new(Kind::NoQuorum, sentence, outage.remedy());
    if outage.voters.saturating_sub(outage.silent.len()) < majority(outage.voters) {
        finding.remedy = [&finding.remedy, "; ", RESET_REMEDY].concat();
    }
    let lasted = now.saturating_duration_since(outage.since);
    let severity = if is_planned(overview) { Severity::Notice } else { Severity::Critical };
    Some(Finding { lasted, ..finding.with(severity) })
}

/// One of two servers reboots in its turn.
fn is_planned(overview: &Overview) -> bool {
    let mut voters = overview.boards.iter().filter(|board| board.is_voter);
    let has_turn = |board: &BoardOverview| {
        overview.shared.turn() == Some(&board.name) && board.away_for < Some(REBOOT_MAX)
    };
    voters.clone().count() == 2 && voters.any(|board| !board.is_own && has_turn(board))
}

fn alarm(ClusterFacts { alarms, .. }: &ClusterFacts) -> Option<Finding> {
    let (why, remedy) = if alarms.contains(&AlarmType::Corrupt) {
        (
            "the servers' data differs (CORRUPT)",
            "find the member that differs, remove it and join it again",
        )
    } else if alarms.contains(&AlarmType::Nospace) {
        let remedy = "free space on the full cards; for a quota, compact and defragment, or raise \
                      `quota-backend-bytes`, then `etcdctl alarm disarm`";
        ("its cards or its quota are full (NOSPACE)", remedy)
    } else {
        return None;
    };
    let sentence = format!("The datastore refuses writes: {why}");
    Some(Finding::new(Kind::DatastoreAlarm, sentence, remedy).with(Severity::Critical))
}

fn backup_age(ClusterFacts { backup_overdue, .. }: &ClusterFacts) -> Option<Finding> {
    (BACKUP_LATE <= *backup_overdue).then(|| {
        let sentence = format!("The scheduled backup is {} late", span(backup_overdue.as_secs()));
        let remedy = EventId::BackupMissing.remedy().unwrap_or_default();
        // After a power cut the leader makes it at once. The others see it at their next look.
        let patience = Timings::of_process().backup_settle * 3 / 2;
        Finding { patience, ..Finding::new(Kind::BackupOld, sentence, remedy) }
    })
}

/// A warning only where a copy was to be expected.
fn copy(ClusterFacts { copies, .. }: &ClusterFacts, overview: &Overview) -> Option<Finding> {
    let backup = overview.backup.as_ref().filter(|_| !overview.is_backup_in_s3)?;
    let [server] = backup.servers.as_slice() else { return None };
    let (severity, remedy) = if copies.are_taken && 1 < overview.boards.len() {
        let remedy = "give the other servers room for it, on their cards and in `backup-copies`";
        // Without another server there is no copy to expect, and their absence is the alarm.
        let has_others =
            overview.boards.iter().any(|board| board.name != *server && board.answers());
        (if has_others { Severity::Warning } else { Severity::Notice }, remedy)
    } else if copies.go_elsewhere {
        return None;
    } else {
        (Severity::Notice, "set `etcd-s3`, or `etcd-snapshot-dir` to a directory on another device")
    };
    let sentence = format!("The newest backup has no copy: only {server} has it");
    let finding = Finding::new(Kind::BackupWithoutCopy, sentence, remedy);
    Some(Finding { patience: copies.patience, ..finding.with(severity) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::examples::{board, rollout};
    use crate::conditions::sections::BackupSummary;

    fn found(servers: u64, change: impl Fn(&mut ClusterFacts, &mut Overview)) -> Vec<String> {
        let copies = Copies { are_taken: true, ..Copies::default() };
        let mut facts = ClusterFacts { copies, ..ClusterFacts::default() };
        let mut overview = Overview::of(&(1..=servers).map(board).collect::<Vec<_>>());
        change(&mut facts, &mut overview);
        let found = judge(&facts, &overview, Instant::now());
        found.iter().map(|one| format!("{} {}", one.severity.word(), one.kind.id())).collect()
    }

    #[test]
    fn half_of_the_voters_away_is_no_quorum_and_a_learner_is_no_loss() {
        let away = |count: usize| {
            move |_: &mut ClusterFacts, overview: &mut Overview| {
                let last = overview.boards.iter_mut().rev().take(count);
                last.for_each(|board| board.away_for = Some(crate::boards::silence::AWAY));
            }
        };
        let (gone, lost) = ("warning server-away", "critical no-quorum");
        assert!(found(3, away(0)).is_empty());
        assert_eq!(found(3, away(1)), [gone]);
        assert_eq!(found(3, away(2)), [lost, gone, gone]);
        assert_eq!(found(2, away(1)), [lost, gone]);
        let learner = found(2, |facts, overview| {
            away(1)(facts, overview);
            overview.boards[1].is_voter = false;
        });
        assert_eq!(learner, ["notice server-away"]);
    }

    #[test]
    fn a_backup_is_late_after_hours_and_lacks_a_copy_unless_one_is_anywhere() {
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
            let said = found(servers, |facts, overview| {
                let servers = vec!["pi-1".to_owned(); holders];
                overview.backup = Some(BackupSummary { servers, ..BackupSummary::default() });
                (overview.is_backup_in_s3, facts.copies.go_elsewhere) = (in_s3, elsewhere);
            });
            assert_eq!(said, Vec::from_iter(expected), "{servers} {holders} {in_s3} {elsewhere}");
        }
    }

    #[test]
    fn reboot_of_one_of_two_servers_is_no_alarm_until_it_takes_too_long() {
        let first = |away_for| {
            found(2, |_, overview| {
                overview.shared.rollout = Some(rollout(crate::rollout::RolloutState::Running));
                (overview.boards[1].is_own, overview.boards[1].away_for) = (false, Some(away_for));
            })
            .remove(0)
        };
        assert_eq!(first(REBOOT_MAX / 2), "notice no-quorum");
        assert_eq!(first(REBOOT_MAX), "critical no-quorum");
    }

    #[test]
    fn each_alarm_of_the_datastore_has_its_own_remedy() {
        let remedy = |kind| {
            alarm(&ClusterFacts { alarms: vec![kind], ..ClusterFacts::default() }).unwrap().remedy
        };
        assert!(remedy(AlarmType::Corrupt).starts_with("find the member that differs"));
        let full = remedy(AlarmType::Nospace);
        assert!(full.contains("for a quota, compact") && !full.contains("CORRUPT"), "{full}");
    }
}
