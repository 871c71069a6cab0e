//! Puts the reports of all boards together into one picture of the cluster.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::cluster_feature_checks::ClusterOverview;
use super::condition::{Condition, Kind, Severity};
use super::sections::MissingServers;
use super::sections::{BackupSummary, Verdict};
use super::servers::{self, BoardOverview};
use super::task_checks::Ailing;
use super::tracker::Finding;
use crate::boards::ReportedBoard;
use k3s_server_base::timings::Timings;
use k3s_server_raft::majority;

/// What a board's turn in a rollout explains.
const EXPECTED_IN_A_TURN: [Kind; 7] = [
    Kind::ServerAway,
    Kind::WorkerAway,
    Kind::K3sNotReady,
    Kind::NodeNotReady,
    Kind::PodsWaiting,
    Kind::LinkBroken,
    Kind::Unknown,
];

/// The cluster as one server sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overview {
    /// The servers, by name.
    pub boards: Vec<BoardOverview>,
    /// What is wrong, the most urgent first.
    pub conditions: Vec<Condition>,
    /// How many more servers may fail before writes wait.
    pub may_fail: usize,
    /// The newest backup that a server knows.
    pub backup: Option<BackupSummary>,
    /// Whether that is in S3.
    pub is_backup_in_s3: bool,
    /// The address, the rollout and the certificates.
    pub shared: ClusterOverview,
    /// The servers that a reset has left behind, and that are still missed.
    pub left_behind: Vec<MissingServers>,
}

impl Overview {
    /// Of these reports.
    pub fn of(reports: &[ReportedBoard]) -> Self {
        let verdicts: Vec<Verdict> =
            reports.iter().map(|board| board.section().unwrap_or_default()).collect();
        let own = reports.iter().zip(&verdicts).find(|(board, _)| board.is_own);
        let own = own.map(|(_, verdict)| verdict.clone()).unwrap_or_default();
        let boards: Vec<BoardOverview> =
            reports.iter().map(|board| BoardOverview::of(board, own.leader)).collect();
        let heard = boards.iter().zip(&verdicts).filter(|(board, _)| board.answers());
        let heard: Vec<&Verdict> = heard.map(|(_, verdict)| verdict).collect();
        let shared = ClusterOverview::of(reports);
        let own_vitals =
            boards.iter().find(|board| board.is_own).and_then(|own| own.vitals.as_ref());
        let wall = own_vitals.map_or(0, |vitals| vitals.clock);
        let mut found = own.cluster;
        // The verdict may be a second old, or its task may hang.
        let fresh = servers::by_silence(&boards).into_iter().map(|one| one.at(wall));
        let fresh: Vec<_> =
            fresh.filter(|one| found.iter().all(|known| known.key() != one.key())).collect();
        found.extend(fresh);
        for (report, board) in reports.iter().zip(&boards).filter(|(_, board)| board.answers()) {
            found.extend(report.section::<Ailing>().unwrap_or_default().0);
            found.extend(
                report.section::<Verdict>().is_none().then(|| unheard(&board.name).at(wall)),
            );
        }
        let conditions = merged(found, &heard, shared.turn(), wall);

        let vitals = || boards.iter().filter_map(|board| board.vitals.as_ref());
        let backups = vitals().filter_map(|vitals| vitals.backup.as_ref());
        let backup = backups.max_by_key(|backup| (backup.made, backup.servers.len())).cloned();
        let name = backup.as_ref().map(|backup| &backup.name);
        let is_backup_in_s3 = name.is_some() && vitals().any(|one| one.in_s3.as_ref() == name);
        let may_fail = may_fail(&boards, &conditions);
        Self {
            boards,
            conditions,
            may_fail,
            backup,
            is_backup_in_s3,
            shared,
            left_behind: own.left_behind,
        }
    }

    /// That of the most urgent condition that is an alarm.
    pub fn severity(&self) -> Option<Severity> {
        self.conditions.first().filter(|first| first.is_alarm()).map(|first| first.severity)
    }

    /// Whether the owner has nothing to do.
    pub fn is_well(&self) -> bool {
        self.severity().is_none()
    }

    /// Whether writes have their quorum.
    pub fn has_quorum(&self) -> bool {
        !self.conditions.iter().any(|condition| condition.is(Kind::NoQuorum))
    }

    /// Answers "is it well, and how many boards may fail?".
    pub fn headline(&self) -> String {
        if !self.has_quorum() {
            return "There is no quorum. The cluster accepts no changes.".to_owned();
        }
        let state = match self.severity() {
            None | Some(Severity::Notice) => "All is well.",
            Some(Severity::Warning) => "The cluster works, and needs attention.",
            Some(Severity::Critical) => "The cluster needs attention now.",
        };
        match self.may_fail {
            0 => format!("{state} No board may fail."),
            1 => format!("{state} 1 board may fail."),
            boards => format!("{state} {boards} boards may fail."),
        }
    }
}

fn unheard(name: &str) -> Finding {
    let sentence = format!("{name} has not said yet how it is");
    let remedy = "wait for its start; if this lasts, upgrade that server, whose release may be too old to say";
    Finding::new(Kind::Unknown, sentence, remedy).on(name)
}

/// What this server finds of the cluster, and what each server that answers finds of its board.
fn merged(
    mut all: Vec<Condition>,
    heard: &[&Verdict],
    turn: Option<&str>,
    wall: i64,
) -> Vec<Condition> {
    // A server that has restarted learns from the others when a condition began.
    let has_right_clock =
        |verdict: &&&Verdict| !verdict.own.iter().any(|one| one.is(Kind::ClockWrong));
    for condition in &mut all {
        let others = heard.iter().filter(has_right_clock).flat_map(|verdict| &verdict.cluster);
        let starts = others.filter(|other| other.key() == condition.key()).map(|other| other.since);
        condition.since = starts.min().unwrap_or(condition.since);
    }
    all.extend(heard.iter().flat_map(|verdict| verdict.own.iter().cloned()));
    for condition in &mut all {
        let is_expected = EXPECTED_IN_A_TURN.iter().any(|kind| condition.is(*kind));
        // Whatever the record says.
        let is_late = Timings::of_process().turn_patience.as_secs().cast_signed()
            < wall.saturating_sub(condition.since);
        if is_expected && !is_late && turn.is_some() && condition.board.as_deref() == turn {
            condition.severity = Severity::Notice;
            condition.sentence.push_str("; it has its turn in a rollout");
        }
    }
    let place = |condition: &Condition| Kind::ALL.iter().position(|kind| condition.is(*kind));
    all.sort_by_key(|one| (Reverse(one.severity), place(one).unwrap_or(usize::MAX)));
    // Two members have one name while a server replaces its former self.
    let mut keys = BTreeSet::new();
    all.retain(|one| keys.insert((one.id.clone(), one.board.clone())));
    all
}

/// A server whose card is full answers, and takes no writes.
fn may_fail(boards: &[BoardOverview], conditions: &[Condition]) -> usize {
    let is_out = |board: &BoardOverview| {
        conditions.iter().any(|one| {
            let is_full = one.is(Kind::CardFull) && one.severity == Severity::Critical;
            one.is(Kind::NoQuorum) || (is_full && one.board.as_ref() == Some(&board.name))
        })
    };
    let voters = || boards.iter().filter(|board| board.is_voter);
    let working = voters().filter(|board| board.answers() && !is_out(board)).count();
    working.saturating_sub(majority(voters().count()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::boards::silence::AWAY;
    use crate::conditions::examples::{board, condition};

    fn said(overview: &Overview) -> Vec<String> {
        let line = |one: &Condition| format!("{} {:?} {}", one.id, one.board, one.since);
        overview.conditions.iter().map(line).collect()
    }

    #[test]
    fn boards_that_may_fail_are_the_working_voters_beyond_a_quorum() {
        for (voters, away, full, expected) in
            [(1, 0, 0, 0), (2, 0, 0, 0), (3, 0, 0, 1), (3, 1, 0, 0), (4, 0, 0, 1), (5, 0, 0, 2)]
                .into_iter()
                .chain([(5, 1, 0, 1), (5, 1, 1, 0), (3, 0, 1, 0), (3, 2, 0, 0)])
        {
            let mut boards: Vec<ReportedBoard> = (1..=voters + 1).map(board).collect();
            boards.last_mut().unwrap().member.learner = true;
            boards.iter_mut().skip(1).take(away).for_each(|one| one.silent_for = AWAY);
            let own = vec![condition(Kind::CardFull, Some("pi-1"), Severity::Critical, 0); full];
            boards[0] = board(1).with(&Verdict { own, ..Verdict::default() });
            assert_eq!(Overview::of(&boards).may_fail, expected, "{voters} {away} {full}");
        }
    }

    #[test]
    fn the_list_has_the_earliest_start_and_nothing_that_an_absent_board_said() {
        let warning = |kind, board, since| condition(kind, Some(board), Severity::Warning, since);
        let verdict = |own, since| {
            let cluster = vec![warning(Kind::ServerAway, "pi-4", since)];
            Verdict { leader: Some(4), own, cluster, ..Verdict::default() }
        };
        let later = Condition { id: "later".to_owned(), ..warning(Kind::TooHot, "pi-2", 5) };
        let full = condition(Kind::CardFull, Some("pi-2"), Severity::Critical, 7);
        let mut boards = [
            board(1).with(&verdict(vec![], 900)),
            board(2).with(&verdict(vec![later, full], 100)),
            board(3).with(&verdict(vec![warning(Kind::ClockWrong, "pi-3", 1)], 2)),
            board(4).with(&verdict(vec![warning(Kind::TooHot, "pi-4", 3)], 4)),
            board(5),
        ];
        boards[3].silent_for = AWAY;
        let overview = Overview::of(&boards);
        assert_eq!(
            said(&overview),
            [
                r#"card-full Some("pi-2") 7"#,
                r#"server-away Some("pi-4") 100"#,
                r#"clock-wrong Some("pi-3") 1"#,
                r#"later Some("pi-2") 5"#,
            ]
        );
        assert_eq!(overview.headline(), "The cluster needs attention now. No board may fail.");
        assert_eq!((overview.boards[3].role(), &overview.boards[3].vitals), ("away", &None));
    }

    #[test]
    fn a_turn_excuses_the_absence_of_its_own_board_and_nothing_else() {
        let warning = |kind, board| condition(kind, Some(board), Severity::Warning, 0);
        let all = vec![
            warning(Kind::ServerAway, "pi-2"),
            warning(Kind::TooHot, "pi-2"),
            warning(Kind::ServerAway, "pi-3"),
        ];
        assert!(merged(all.clone(), &[], Some("pi-2"), 601).iter().all(Condition::is_alarm));
        let all = merged(all, &[], Some("pi-2"), 600);
        let quiet: Vec<_> = all.iter().filter(|one| !one.is_alarm()).map(Condition::key).collect();
        assert_eq!(quiet, [("server-away", Some("pi-2"))]);
    }

    #[test]
    fn well_is_said_only_of_servers_that_answer_and_have_judged_themselves() {
        let with_second = |second| said(&Overview::of(&[board(1), second, board(3)]));
        assert_eq!(with_second(board(2)), [""; 0]);
        let mute = ReportedBoard::new(board(2).member, false);
        assert_eq!(with_second(mute), [r#"unknown Some("pi-2") 1800000000"#]);
        let mut silent = board(2);
        silent.silent_for = AWAY;
        assert_eq!(with_second(silent), [r#"server-away Some("pi-2") 1799999995"#]);
        let hangs = Ailing(vec![condition(Kind::DutyFailing, Some("pi-2"), Severity::Warning, 3)]);
        assert_eq!(with_second(board(2).with(&hangs)), [r#"duty-failing Some("pi-2") 3"#]);
    }
}
