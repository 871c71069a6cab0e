//! Checks the cluster as a whole (quorum, alarms) and reports servers that are unreachable.

use std::time::{Duration, Instant};

use crate::conditions::condition::{Kind, Severity};
use crate::conditions::overview::HealthOverview;
use crate::conditions::servers::{BoardOverview, outage_in_reports, own_name, unreachable_server};
use crate::conditions::tracker::Finding;
use k3s_server_base::proto::etcdserverpb::AlarmType;
use k3s_server_cluster::status::Outage;

/// The time after which a rollout stops if the rebooted server has not come back.
const REBOOT_MAX: Duration = Duration::from_mins(10);

/// The local inputs of the cluster checks, in addition to the servers' reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterFacts {
    pub(crate) outage: Option<Outage>,
    pub(crate) alarms: Vec<AlarmType>,
}

/// Returns the cluster-wide problems. Ignores the conditions that `overview` already contains.
pub(crate) fn evaluate(
    facts: &ClusterFacts,
    overview: &HealthOverview,
    now: Instant,
) -> Vec<Finding> {
    let whole = [quorum(facts, overview, now), alarm(facts)];
    let has_quorum = whole[0].is_none();
    let unreachable =
        overview.boards.iter().filter_map(|board| unreachable_server(board, has_quorum));
    whole.into_iter().flatten().chain(unreachable).collect()
}

/// Checks for a lost quorum. Raft reports no outage to a learner, so the reports are checked too.
fn quorum(facts: &ClusterFacts, overview: &HealthOverview, now: Instant) -> Option<Finding> {
    let outage = facts.outage.clone().or_else(|| outage_in_reports(&overview.boards, now))?;

    let sentence =
        format!("There is no quorum: writes are blocked waiting for {}", outage.awaited());
    let finding = Finding::new(Kind::NoQuorum, sentence, &outage.fix(own_name(&overview.boards)));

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::examples::{board, rollout};

    fn found(servers: u64, change: impl Fn(&mut ClusterFacts, &mut HealthOverview)) -> Vec<String> {
        let mut facts = ClusterFacts::default();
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
        let gone = "warning server-away";
        let lost = "critical no-quorum";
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
    fn planned_reboot_of_one_of_two_servers_is_a_notice_until_it_times_out() {
        let first = |unreachable_for| {
            found(2, |_, overview| {
                overview.shared.rollout = Some(rollout(crate::rollout::RolloutState::Running));
                overview.boards[1].is_own = false;
                overview.boards[1].unreachable_for = Some(unreachable_for);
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
