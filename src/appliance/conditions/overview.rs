//! Combines the reports of all servers into one overview of the cluster.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::checks::cluster_feature_checks::ClusterOverview;
use super::checks::pods::PodList;
use super::checks::task_checks::TaskConditions;
use super::condition::{Condition, Kind, OF_A_LOST_BOARD, Severity};
use super::known_backups::KnownBackups;
use super::sections::MissingServers;
use super::sections::{BackupSummary, ConditionsSection};
use super::servers::{self, BoardOverview};
use super::tracker::Finding;
use super::volumes::{CardCopies, VolumeOverview, VolumeReport};
use crate::boards::{K3sState, ReportedBoard};
use k3s_server_base::timings::Timings;
use k3s_server_raft::majority;

/// The conditions that are expected on the node that a rollout is currently working on.
const EXPECTED_DURING_ROLLOUT: [Kind; 8] = [
    Kind::ServerAway,
    Kind::WorkerAway,
    Kind::K3sNotReady,
    Kind::NodeNotReady,
    Kind::PodsWaiting,
    Kind::PodsNotStarting,
    Kind::LinkBroken,
    Kind::Unknown,
];

/// The state of the cluster, as seen by one server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthOverview {
    /// The servers, sorted by name.
    pub boards: Vec<BoardOverview>,
    /// The active conditions, most urgent first.
    pub conditions: Vec<Condition>,
    /// The active conditions that the operator has silenced, which are not in `conditions`.
    pub silenced: Vec<Condition>,
    /// The number of further server failures that the cluster can tolerate without losing quorum.
    pub tolerated_failures: usize,
    /// The newest known backup, with the responding servers that have it.
    pub backup: Option<BackupSummary>,
    /// Whether the newest backup has been uploaded to S3.
    pub is_backup_in_s3: bool,
    /// The backups that any server has reported, including the servers that are away.
    pub known_backups: KnownBackups,
    /// The state of the cluster address, the rollout and the certificates.
    pub shared: ClusterOverview,
    /// The servers that have not rejoined since a reset and are still reported as missing.
    pub left_behind: Vec<MissingServers>,
    /// The volumes and their copies; empty until volume backups have begun.
    pub volumes: Vec<VolumeOverview>,
    /// See [`VolumeReport::cards`].
    pub card_copies: Vec<CardCopies>,
    /// See [`VolumeReport::old_copies_bytes`].
    pub old_copies_bytes: Option<u64>,
    /// See [`VolumeReport::is_unchecked`].
    pub has_unchecked_volumes: bool,
    /// See [`VolumeReport::lacks_copies`].
    pub has_uncopied_volumes: bool,
    /// The pods that crash or wait for a reason of their own, which is no condition.
    pub failing_pods: PodList,
}

impl HealthOverview {
    /// Builds the overview from the servers' reports.
    pub fn of(reports: &[ReportedBoard]) -> Self {
        let local_report = reports.iter().find(|report| report.is_own);
        let local: ConditionsSection =
            local_report.and_then(ReportedBoard::section).unwrap_or_default();
        let volumes: VolumeReport =
            local_report.and_then(ReportedBoard::section).unwrap_or_default();

        let boards: Vec<_> =
            reports.iter().map(|report| BoardOverview::of(report, local.leader)).collect();
        let shared = ClusterOverview::of(reports);
        let wall = local_time(&boards);
        let reported = ReportedConditions::of(reports, &boards, wall);

        let mut conditions = local.cluster;
        add_unreachable_servers(&mut conditions, &boards, wall);
        conditions.extend(reported.split_brain().cloned());
        conditions.extend(reported.of_tasks);
        conditions.extend(volumes.conditions);
        let mut conditions = merged(conditions, &reported.sections, shared.current_node(), wall);
        conditions.retain(|condition| !is_outdated(condition, &boards));

        let tolerated_failures = tolerated_failures(&boards, &conditions);
        let (silenced, conditions) = split_off_silenced(conditions, &local.silenced);

        let known_backups = KnownBackups::of(reports, &boards);
        let backup = known_backups.newest_with_responding_holders();
        Self {
            tolerated_failures,
            silenced,
            is_backup_in_s3: backup.as_ref().is_some_and(|backup| known_backups.is_in_s3(backup)),
            known_backups,
            boards,
            conditions,
            backup,
            shared,
            left_behind: local.left_behind,
            volumes: volumes.volumes,
            card_copies: volumes.cards,
            old_copies_bytes: volumes.old_copies_bytes,
            has_unchecked_volumes: volumes.is_unchecked,
            has_uncopied_volumes: volumes.lacks_copies,
            failing_pods: local.failing_pods,
        }
    }

    /// Returns the conditions for display. A state that a rollout explains needs no action, so it
    /// has no fix here. JSON and D-Bus keep every fix.
    pub fn shown_conditions(&self) -> Vec<Condition> {
        let mut conditions = self.conditions.clone();
        let Some(node) = self.shared.current_node() else { return conditions };

        let wall = local_time(&self.boards);
        for condition in &mut conditions {
            if is_expected_during_step(condition, node, wall) && !condition.is_independent {
                condition.remedy.clear();
            }
        }
        conditions
    }

    /// Lists the silenced conditions with their boards, if there are any.
    pub fn silenced_summary(&self) -> Option<String> {
        let mut entries = Vec::new();
        for Condition { id, board, app, .. } in &self.silenced {
            entries.push(match app.as_ref().or(board.as_ref()) {
                Some(subject) => format!("{id} ({subject})"),
                None => id.clone(),
            });
        }
        if entries.is_empty() { None } else { Some(entries.join(", ")) }
    }

    /// Returns the severity of the headline, or `None` if all is well.
    pub fn severity(&self) -> Option<Severity> {
        let is_degraded = !self.is_healthy()
            || !self.unready_boards().is_empty()
            || self.has(Kind::WorkerAway)
            || self.has(Kind::AppNotReturned)
            || self.has_uncopied_volumes
            || !self.boards_not_starting_pods().is_empty();
        self.alarm().or(is_degraded.then_some(Severity::Notice))
    }

    /// Returns the highest severity among the conditions, ignoring notices.
    fn alarm(&self) -> Option<Severity> {
        self.conditions.first().filter(|first| first.is_alarm()).map(|first| first.severity)
    }

    /// Returns whether Kubernetes serves, if it is installed, and no condition needs the operator.
    pub fn is_healthy(&self) -> bool {
        self.alarm().is_none() && self.kubernetes_outage().is_none() && !self.has_unchecked_volumes
    }

    /// Describes a cluster that has K3s but no API server. No grace period applies to this.
    fn kubernetes_outage(&self) -> Option<&'static str> {
        let has = |state| self.boards.iter().any(|it| it.k3s.is_some_and(|k3s| k3s.state == state));
        // A start that has used up its grace period is a failure.
        let is_late = self.conditions.iter().any(|it| it.is(Kind::K3sNotReady) && it.is_alarm());
        if has(K3sState::Ready) || !(has(K3sState::Starting) || has(K3sState::Down)) {
            None
        } else if has(K3sState::Starting) && !is_late {
            Some("Kubernetes is starting.")
        } else if self.awaits_first_start() && !is_late {
            Some("Kubernetes has not started yet.")
        } else {
            Some("Kubernetes is down.")
        }
    }

    /// Returns whether no server has started its K3s since its boot.
    fn awaits_first_start(&self) -> bool {
        let mut all = self.boards.iter().filter_map(|board| board.k3s);
        all.all(|k3s| k3s.awaits_first_start || k3s.state == K3sState::Absent)
    }

    /// Returns the boards whose K3s or Node is not ready, even within a grace period.
    fn unready_boards(&self) -> BTreeSet<&str> {
        let is_unready = |it: &&Condition| it.is(Kind::K3sNotReady) || it.is(Kind::NodeNotReady);
        self.conditions.iter().filter(is_unready).filter_map(|it| it.board.as_deref()).collect()
    }

    /// Returns the boards that do not start their pods, even within the grace period.
    fn boards_not_starting_pods(&self) -> BTreeSet<&str> {
        self.conditions
            .iter()
            .filter(|it| it.is(Kind::PodsNotStarting))
            .filter_map(|it| it.board.as_deref())
            .collect()
    }

    fn has(&self, kind: Kind) -> bool {
        self.conditions.iter().any(|condition| condition.is(kind))
    }

    pub fn has_quorum(&self) -> bool {
        !self.has(Kind::NoQuorum)
    }

    /// Returns whether `condition` may be older than its start time, because it is about servers
    /// that were already away when the local server started.
    pub fn may_have_begun_earlier(&self, condition: &Condition) -> bool {
        let away = self.boards.iter().filter(|board| !board.is_reachable());
        let causes: Vec<_> = if condition.is(Kind::NoQuorum) {
            away.filter(|board| board.is_voter).collect()
        } else if condition.is(Kind::ServerAway) {
            away.filter(|board| condition.board.as_ref() == Some(&board.name)).collect()
        } else {
            return false;
        };
        !causes.is_empty() && causes.iter().all(|board| !board.has_reported)
    }

    /// Returns the summary line: whether the cluster is healthy, and how many server failures it
    /// can tolerate.
    pub fn headline(&self) -> String {
        if !self.has_quorum() {
            return "There is no quorum. The cluster cannot accept writes.".to_owned();
        }
        let attention = self.alarm().map(|severity| match severity {
            Severity::Notice | Severity::Warning => "The cluster needs attention.",
            Severity::Critical => "The cluster needs attention now.",
        });
        let unready = Vec::from_iter(self.unready_boards()).join(", ");
        let not_starting = Vec::from_iter(self.boards_not_starting_pods()).join(", ");
        let state = match (self.kubernetes_outage(), attention) {
            (Some(outage), Some(attention)) => return format!("{outage} {attention}"),
            (Some(outage), None) => return format!("{outage} The datastore is serving."),
            (None, Some(attention)) => attention,
            (None, None) if !not_starting.is_empty() => {
                &format!("Pods do not start on {not_starting}.")
            }
            (None, None) if self.has(Kind::WorkerAway) => "Not every worker is responding.",
            (None, None) if self.has(Kind::AppNotReturned) => {
                "Apps have not returned from a drain yet."
            }
            (None, None) if self.has_unchecked_volumes => "The volumes have not been checked yet.",
            (None, None) if !unready.is_empty() => {
                &format!("Kubernetes is not ready on {unready}.")
            }
            (None, None) if self.has_uncopied_volumes => "Not every volume has a copy yet.",
            (None, None) => "All is well.",
        };
        match self.tolerated_failures {
            0 => format!("{state} No redundancy: a server failure stops writes."),
            1 => format!("{state} The cluster can tolerate 1 server failure."),
            boards => format!("{state} The cluster can tolerate {boards} server failures."),
        }
    }
}

/// Returns the silenced conditions and the others. A board whose absence is silenced raises no
/// other condition by being off.
fn split_off_silenced(all: Vec<Condition>, ids: &[String]) -> (Vec<Condition>, Vec<Condition>) {
    let absences = all.iter().filter(|it| it.is(Kind::WorkerAway) || it.is(Kind::ServerAway));
    let off_on_purpose: Vec<_> =
        absences.filter(|it| ids.contains(&it.id)).map(|it| it.board.clone()).collect();

    all.into_iter().partition(|condition| {
        let is_effect = off_on_purpose.contains(&condition.board)
            && OF_A_LOST_BOARD.iter().any(|kind| condition.is(*kind));
        condition.severity < Severity::Critical && (is_effect || ids.contains(&condition.id))
    })
}

/// Returns whether a condition says that a ready K3s is not ready. A server publishes the state of
/// its K3s up to a second before the conditions that follow from it.
fn is_outdated(condition: &Condition, boards: &[BoardOverview]) -> bool {
    let mut ready =
        boards.iter().filter(|it| it.k3s.is_some_and(|k3s| k3s.state == K3sState::Ready));
    condition.is(Kind::K3sNotReady) && ready.any(|it| condition.board.as_ref() == Some(&it.name))
}

fn not_reported(name: &str) -> Finding {
    let sentence = format!("{name} has not reported its health yet");
    let remedy = format!(
        "wait for {name} to finish starting; if this persists, read `journalctl -u k3s-server` there"
    );
    Finding::new(Kind::Unknown, sentence, &remedy).on(name)
}

/// The conditions in the reports of the reachable servers.
#[derive(Default)]
struct ReportedConditions {
    sections: Vec<ConditionsSection>,
    /// The failures of background tasks, and a condition for each report that lacks its section.
    of_tasks: Vec<Condition>,
}

impl ReportedConditions {
    /// Collects the conditions. `boards` has the same order as `reports`.
    fn of(reports: &[ReportedBoard], boards: &[BoardOverview], wall: i64) -> Self {
        let mut reported = Self::default();

        for (report, board) in reports.iter().zip(boards) {
            if !board.is_reachable() {
                continue;
            }

            reported.of_tasks.extend(report.section::<TaskConditions>().unwrap_or_default().0);
            match report.section() {
                Some(section) => reported.sections.push(section),
                None => reported.of_tasks.push(not_reported(&board.name).at(wall)),
            }
        }

        reported
    }

    /// Returns a split brain that any server reports. It concerns the whole cluster, even if only
    /// one server reaches the other partition.
    fn split_brain(&self) -> Option<&Condition> {
        self.sections
            .iter()
            .flat_map(|section| &section.cluster)
            .find(|condition| condition.is(Kind::SplitCluster))
    }
}

/// Returns the time of the local server's last measurements, in seconds since 1970.
fn local_time(boards: &[BoardOverview]) -> i64 {
    let local = boards.iter().find(|board| board.is_own);
    let measurements = local.and_then(|board| board.measurements.as_ref());
    measurements.map_or(0, |measurements| measurements.clock)
}

/// Checks reachability again: the local findings may be a second old, or their task may be stuck.
fn add_unreachable_servers(conditions: &mut Vec<Condition>, boards: &[BoardOverview], wall: i64) {
    for finding in servers::reachability_findings(boards) {
        let condition = finding.at(wall);
        if conditions.iter().all(|known| known.key() != condition.key()) {
            conditions.push(condition);
        }
    }
}

/// Merges this server's cluster-wide conditions with the local conditions that each reachable
/// server reports. `current_node` is the node that a rollout is working on.
fn merged(
    mut conditions: Vec<Condition>,
    reachable: &[ConditionsSection],
    current_node: Option<&str>,
    wall: i64,
) -> Vec<Condition> {
    for condition in &mut conditions {
        condition.since = earliest_start(condition, reachable).unwrap_or(condition.since);
    }
    conditions.extend(reachable.iter().flat_map(|section| section.own.iter().cloned()));

    for condition in &mut conditions {
        if current_node.is_some_and(|node| is_expected_during_step(condition, node, wall)) {
            condition.severity = Severity::Notice;
            condition.sentence.push_str(" (expected: a rollout is working on that node)");
        }
    }

    conditions.sort_by_key(|condition| (Reverse(condition.severity), position_of_kind(condition)));

    // Remove duplicates: two members share a name while a reinstalled server replaces its previous
    // member.
    let mut keys = BTreeSet::new();
    conditions.retain(|condition| {
        keys.insert((condition.id.clone(), condition.board.clone(), condition.app.clone()))
    });
    conditions
}

/// Returns the earliest start of `condition` that any server with a correct clock reports, so that
/// the time survives a server's restart.
fn earliest_start(condition: &Condition, sections: &[ConditionsSection]) -> Option<i64> {
    sections
        .iter()
        .filter(|section| !has_wrong_clock(section))
        .flat_map(|section| &section.cluster)
        .filter(|reported| reported.key() == condition.key())
        .map(|reported| reported.since)
        .min()
}

fn has_wrong_clock(section: &ConditionsSection) -> bool {
    section.own.iter().any(|condition| condition.is(Kind::ClockWrong))
}

/// Returns whether a rollout step on `node` explains `condition`. That ends with the step timeout,
/// even if the rollout record still names the node.
fn is_expected_during_step(condition: &Condition, node: &str, wall: i64) -> bool {
    let timeout = Timings::of_process().rollout_step_timeout.as_secs().cast_signed();

    condition.board.as_deref() == Some(node)
        && EXPECTED_DURING_ROLLOUT.iter().any(|kind| condition.is(*kind))
        && wall.saturating_sub(condition.since) <= timeout
}

/// Returns the sort key among conditions of one severity. Those of a newer release come last.
fn position_of_kind(condition: &Condition) -> usize {
    Kind::ALL.iter().position(|kind| condition.is(*kind)).unwrap_or(usize::MAX)
}

/// Returns how many more voters can fail without losing quorum. A server with a full card counts as
/// failed, because it responds but cannot store writes.
fn tolerated_failures(boards: &[BoardOverview], conditions: &[Condition]) -> usize {
    if conditions.iter().any(|condition| condition.is(Kind::NoQuorum)) {
        return 0;
    }

    let voters: Vec<_> = boards.iter().filter(|board| board.is_voter).collect();
    let working =
        voters.iter().filter(|voter| voter.is_reachable() && !has_full_card(voter, conditions));
    working.count().saturating_sub(majority(voters.len()))
}

fn has_full_card(board: &BoardOverview, conditions: &[Condition]) -> bool {
    conditions
        .iter()
        .filter(|condition| condition.board.as_ref() == Some(&board.name))
        .any(|condition| condition.is(Kind::CardFull) && condition.severity == Severity::Critical)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::boards::K3sHealth;
    use crate::boards::silence::UNREACHABLE;
    use crate::conditions::examples::{WALL, board, condition, rollout};
    use crate::conditions::tracker::FindingTracker;
    use crate::rollout::RolloutState;

    fn condition_lines(overview: &HealthOverview) -> Vec<String> {
        let line = |one: &Condition| format!("{} {:?} {}", one.id, one.board, one.since);
        overview.conditions.iter().map(line).collect()
    }

    #[test]
    fn headline_names_boards_that_start_no_pods_before_that_is_a_warning() {
        let own = vec![condition(Kind::PodsNotStarting, Some("pi-1"), Severity::Notice, 0)];
        let section = ConditionsSection { own, ..ConditionsSection::default() };

        let overview = HealthOverview::of(&[board(1).with(&section)]);

        assert!(overview.headline().starts_with("Pods do not start on pi-1."));
        assert_eq!(overview.severity(), Some(Severity::Notice));
    }

    #[test]
    fn unreachable_worker_is_never_called_well() {
        let workers = vec![("pi-4".to_owned(), false)];
        let shared = ClusterOverview { workers, ..ClusterOverview::default() };
        let found = shared.evaluate(&[].into(), |_| 0);
        let cluster = FindingTracker::default().update(found, std::time::Instant::now(), 0);
        let section = ConditionsSection { cluster, ..ConditionsSection::default() };

        let overview = HealthOverview::of(&[board(1).with(&section)]);

        assert!(!overview.headline().contains("All is well"));
        assert_eq!(overview.severity(), Some(Severity::Notice));
    }

    #[test]
    fn failure_tolerance_is_the_number_of_working_voters_beyond_the_quorum() {
        for (voters, unreachable, full, expected) in
            [(1, 0, 0, 0), (2, 0, 0, 0), (3, 0, 0, 1), (3, 1, 0, 0), (4, 0, 0, 1), (5, 0, 0, 2)]
                .into_iter()
                .chain([(5, 1, 0, 1), (5, 1, 1, 0), (3, 0, 1, 0), (3, 2, 0, 0)])
        {
            let mut boards: Vec<ReportedBoard> = (1..=voters + 1).map(board).collect();
            boards.last_mut().unwrap().member.learner = true;
            boards
                .iter_mut()
                .skip(1)
                .take(unreachable)
                .for_each(|one| one.silent_for = UNREACHABLE);
            let own = vec![condition(Kind::CardFull, Some("pi-1"), Severity::Critical, 0); full];
            boards[0] = board(1).with(&ConditionsSection { own, ..ConditionsSection::default() });
            assert_eq!(
                HealthOverview::of(&boards).tolerated_failures,
                expected,
                "{voters} {unreachable} {full}"
            );
        }
    }

    #[test]
    fn uses_the_earliest_start_time_and_ignores_reports_of_unreachable_servers() {
        let warning = |kind, board, since| condition(kind, Some(board), Severity::Warning, since);
        let section = |own, since| {
            let cluster = vec![warning(Kind::ServerAway, "pi-4", since)];
            ConditionsSection { leader: Some(4), own, cluster, ..ConditionsSection::default() }
        };
        let later = Condition { id: "later".to_owned(), ..warning(Kind::TooHot, "pi-2", 5) };
        let full = condition(Kind::CardFull, Some("pi-2"), Severity::Critical, 7);
        let mut boards = [
            board(1).with(&section(vec![], 900)),
            board(2).with(&section(vec![later, full], 100)),
            board(3).with(&section(vec![warning(Kind::ClockWrong, "pi-3", 1)], 2)),
            board(4).with(&section(vec![warning(Kind::TooHot, "pi-4", 3)], 4)),
            board(5),
        ];
        boards[3].silent_for = UNREACHABLE;
        let overview = HealthOverview::of(&boards);
        assert_eq!(
            condition_lines(&overview),
            [
                r#"card-full Some("pi-2") 7"#,
                r#"server-away Some("pi-4") 100"#,
                r#"clock-wrong Some("pi-3") 1"#,
                r#"later Some("pi-2") 5"#,
            ]
        );
        assert_eq!(
            overview.headline(),
            "The cluster needs attention now. No redundancy: a server failure stops writes."
        );
        assert_eq!((overview.boards[3].role(), &overview.boards[3].measurements), ("away", &None));
    }

    #[test]
    fn outage_is_dated_only_if_the_local_server_has_seen_it_begin() {
        let undated = |third_has_reported| {
            let mut reports = [board(1), board(2), board(3)];
            reports[1].silent_for = UNREACHABLE;
            reports[1].has_reported = false;
            reports[2].silent_for = UNREACHABLE;
            reports[2].has_reported = third_has_reported;

            let overview = HealthOverview::of(&reports);
            let mut conditions = overview.conditions.clone();
            conditions.retain(|condition| overview.may_have_begun_earlier(condition));
            Vec::from_iter(conditions.into_iter().map(|it| it.board.unwrap_or(it.id)))
        };

        assert_eq!(undated(false), ["no-quorum", "pi-2", "pi-3"]);
        assert_eq!(undated(true), ["pi-2"]);
    }

    #[test]
    fn rollout_step_downgrades_only_expected_conditions_of_its_own_node() {
        let warning = |kind, board| condition(kind, Some(board), Severity::Warning, 0);
        let all = vec![
            warning(Kind::ServerAway, "pi-2"),
            warning(Kind::TooHot, "pi-2"),
            warning(Kind::ServerAway, "pi-3"),
        ];
        assert!(merged(all.clone(), &[], Some("pi-2"), 601).iter().all(Condition::is_alarm));
        let all = merged(all, &[], Some("pi-2"), 600);
        let quiet: Vec<_> = all.iter().filter(|one| !one.is_alarm()).map(Condition::key).collect();
        assert_eq!(quiet, [("server-away", Some("pi-2"), None)]);
    }

    #[test]
    fn only_a_state_that_the_rollout_causes_is_shown_without_its_fix() {
        let mut overview = HealthOverview::of(&[board(1)]);
        overview.shared.rollout = Some(rollout(RolloutState::Running));
        let node = overview.shared.current_node().unwrap().to_owned();
        let on = |kind, board: &str| Condition {
            remedy: "check it".to_owned(),
            ..condition(kind, Some(board), Severity::Notice, WALL)
        };
        overview.conditions = vec![
            on(Kind::ServerAway, &node),
            on(Kind::ServerAway, "another"),
            on(Kind::TooHot, &node),
            Condition { is_independent: true, ..on(Kind::PodsNotStarting, &node) },
        ];

        let shown = overview.shown_conditions();

        let has_fix: Vec<_> = shown.iter().map(|one| !one.remedy.is_empty()).collect();
        assert_eq!(has_fix, [false, true, true, true]);
    }

    #[test]
    fn silenced_condition_is_only_listed_unless_it_is_critical() {
        for (severity, is_silenced) in [(Severity::Warning, true), (Severity::Critical, false)] {
            let section = ConditionsSection {
                own: vec![condition(Kind::CardFull, Some("pi-1"), severity, 0)],
                silenced: vec![Kind::CardFull.id().to_owned()],
                ..ConditionsSection::default()
            };
            let overview = HealthOverview::of(&[board(1).with(&section)]);

            assert_eq!(overview.is_healthy(), is_silenced);
            let summary = overview.silenced_summary();
            assert_eq!(summary.as_deref(), is_silenced.then_some("card-full (pi-1)"));
        }
    }

    #[test]
    fn silenced_absence_covers_the_pods_that_wait_for_that_board_only() {
        let on = |kind, name| condition(kind, Some(name), Severity::Warning, 0);
        let all =
            vec![on(Kind::WorkerAway, "w"), on(Kind::PodsWaiting, "w"), on(Kind::PodsWaiting, "x")];
        let (silenced, others) = split_off_silenced(all, &[Kind::WorkerAway.id().to_owned()]);
        assert_eq!((silenced.len(), others), (2, vec![on(Kind::PodsWaiting, "x")]));
    }

    #[test]
    fn k3s_is_never_both_ready_and_reported_as_not_ready() {
        let own = vec![condition(Kind::K3sNotReady, Some("pi-1"), Severity::Notice, 0)];
        let section = ConditionsSection { own, ..ConditionsSection::default() };
        for (state, expected) in [(K3sState::Starting, 1), (K3sState::Ready, 0)] {
            let report = board(1).with(&section).with(&K3sHealth { state, ..K3sHealth::default() });
            assert_eq!(HealthOverview::of(&[report]).conditions.len(), expected);
        }
    }

    #[test]
    fn healthy_requires_every_server_to_respond_and_report_its_health() {
        let with_second =
            |second| condition_lines(&HealthOverview::of(&[board(1), second, board(3)]));
        assert_eq!(with_second(board(2)), [""; 0]);
        let unresponsive = ReportedBoard::new(board(2).member, false);
        assert_eq!(with_second(unresponsive), [r#"unknown Some("pi-2") 1800000000"#]);
        let mut silent = board(2);
        silent.silent_for = UNREACHABLE;
        assert_eq!(with_second(silent), [r#"server-away Some("pi-2") 1799999995"#]);
        let hangs =
            TaskConditions(vec![condition(Kind::TaskFailing, Some("pi-2"), Severity::Warning, 3)]);
        assert_eq!(with_second(board(2).with(&hangs)), [r#"duty-failing Some("pi-2") 3"#]);
    }

    #[test]
    fn headline_names_the_state_of_kubernetes_within_the_grace_period() {
        use K3sState::{Absent, Down, Ready, Starting};
        use Severity::{Notice, Warning};
        for (states, severity, is_healthy, expected) in [
            ([Absent, Absent], None, true, "All is well."),
            ([Ready, Ready], None, true, "All is well."),
            ([Down, Absent], None, false, "Kubernetes is down."),
            ([Down, Starting], Some(Notice), false, "Kubernetes is starting."),
            ([Starting, Starting], Some(Warning), false, "Kubernetes is down. The cluster needs"),
            ([Starting, Ready], Some(Notice), true, "Kubernetes is not ready on pi-1."),
        ] {
            let own = severity.map(|it| condition(Kind::K3sNotReady, Some("pi-1"), it, 0));
            let section = ConditionsSection { own: Vec::from_iter(own), ..Default::default() };
            let [first, second] = states.map(|state| K3sHealth { state, ..K3sHealth::default() });
            let overview =
                HealthOverview::of(&[board(1).with(&section).with(&first), board(2).with(&second)]);
            assert!(overview.headline().starts_with(expected), "{}", overview.headline());
            assert_eq!(overview.is_healthy(), is_healthy, "{states:?}");
        }
    }

    #[test]
    fn k3s_before_its_first_start_is_called_down_only_after_the_grace_period() {
        let k3s = K3sHealth { state: K3sState::Down, restarts: 0, awaits_first_start: true };
        for (severity, expected) in [
            (Severity::Notice, "Kubernetes has not started yet."),
            (Severity::Warning, "Kubernetes is down."),
        ] {
            let own = vec![condition(Kind::K3sNotReady, Some("pi-1"), severity, 0)];
            let section = ConditionsSection { own, ..Default::default() };
            let overview = HealthOverview::of(&[board(1).with(&section).with(&k3s)]);
            assert!(overview.headline().starts_with(expected) && !overview.is_healthy());
        }
    }
}
