//! Summarizes and checks the cluster address, the current rollout, the workers and K3s'
//! certificates.

use std::collections::BTreeMap;
use std::time::Duration;

use super::certificate_dates::{CRITICAL_EXPIRY_SECONDS, authority_ending};
use crate::boards::ReportedBoard;
use crate::cluster_address;
use crate::cluster_address::protocol::AddressObstacle;
use crate::conditions::condition::{Kind, Severity};
use crate::conditions::tracker::Finding;
use crate::rollout::board::certificates::{day, is_overdue};
use crate::rollout::record::window::UpgradeSchedule;
use crate::rollout::{Rollout, RolloutState, RolloutView};
use k3s_server_base::events::EventId;
use k3s_server_base::formatting::one_line;
use k3s_server_base::timings::Timings;

/// The grace period for problems with the cluster address: a booting server has neither a network
/// link nor the address unit for a while.
const OBSTACLE_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The time for which an unreachable worker is only a notice. It exceeds the time that a worker
/// needs to boot after a power cut, or to connect to another server.
const WORKER_WARNING_AFTER: Duration = Duration::from_mins(3);

/// The state of the cluster address, rollout, workers and certificates, according to the reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterOverview {
    /// The state of the cluster address, if one is configured.
    pub address: Option<cluster_address::AddressOverview>,
    /// The current rollout, if one is unfinished.
    pub rollout: Option<Rollout>,
    /// The next window of `auto-upgrade`, if a server has one.
    pub auto_upgrade: Option<UpgradeSchedule>,
    /// The name of each worker, and whether it is reachable.
    pub workers: Vec<(String, bool)>,
    /// The earliest expiry of a K3s certificate on each reachable node, in Unix seconds.
    pub certificates: BTreeMap<String, i64>,
    /// The earliest expiry of a K3s CA certificate, in Unix seconds.
    pub authority_end: Option<i64>,
}

impl ClusterOverview {
    pub(crate) fn of(reports: &[ReportedBoard]) -> Self {
        let view = RolloutView::shared(reports);
        let boards = &view.boards;
        let facts =
            || boards.iter().filter_map(|one| Some((&one.name, &one.state.as_ref()?.facts)));
        let ends =
            facts().filter_map(|(name, facts)| Some((one_line(name), facts.certificates_end?)));
        let workers = boards.iter().filter(|board| board.is_worker);
        Self {
            address: cluster_address::AddressOverview::of(reports),
            auto_upgrade: UpgradeSchedule::earliest(reports),
            rollout: view.rollout.clone(),
            workers: workers.map(|one| (one_line(&one.name), one.state.is_some())).collect(),
            certificates: ends.collect(),
            authority_end: facts().filter_map(|(_, facts)| facts.authority_end).min(),
        }
    }

    /// Returns the name of the node that the rollout is currently working on.
    pub fn current_node(&self) -> Option<&str> {
        self.rollout.as_ref()?.current_node()
    }

    /// Returns the name of the server that holds the cluster address.
    pub fn holder(&self) -> Option<&str> {
        self.address.as_ref()?.holder.as_deref()
    }

    /// Returns `idle`, `running` or `stopped`. A rollout that the operator paused counts as
    /// running.
    pub fn rollout_state(&self) -> &'static str {
        match self.rollout.as_ref().map(|rollout| &rollout.state) {
            None | Some(RolloutState::Done | RolloutState::Cancelled(_)) => "idle",
            Some(RolloutState::Running | RolloutState::Paused) => "running",
            Some(RolloutState::Stopped(_)) => "stopped",
        }
    }

    /// Returns a one-line summary of the current rollout.
    pub fn rollout_summary(&self) -> Option<String> {
        self.rollout.as_ref().map(|rollout| one_line(&rollout.summary()))
    }

    /// Returns the problems with the cluster address, workers and certificates.
    ///
    /// `ends` holds the last known [`Self::certificates`], so that the warning persists while a
    /// node is unreachable. `clock` returns the time on the named node, or the cluster's time for
    /// `None`.
    pub(crate) fn evaluate(
        &self,
        ends: &BTreeMap<String, i64>,
        clock: impl Fn(Option<&str>) -> i64,
    ) -> Vec<Finding> {
        let mut found = Vec::new();
        found.extend(self.address.iter().flat_map(address));
        found.extend(
            self.workers
                .iter()
                .filter(|(_, is_reachable)| !is_reachable)
                .map(|(name, _)| unreachable_worker(name)),
        );
        for (name, end) in ends {
            let remedy = "run `k3s-server restart`: K3s renews its certificates when it starts";
            let finding =
                ending(&format!("K3s' certificates on {name}"), *end, clock(Some(name)), remedy);
            found.extend(finding.map(|one| Finding { board: Some(name.clone()), ..one }));
        }
        found.extend(self.authority_end.and_then(|end| authority_ending(end, clock(None))));
        found
    }
}

fn unreachable_worker(name: &str) -> Finding {
    let remedy = format!(
        "check its power supply and network cable\n\
         or, if it is off on purpose, add `worker-away` to the list `silence-notices`, which \
         silences it for all workers\n\
         or, if it is permanently gone, run \
         `k3s-server rollout forget {name}` on a server"
    );
    let sentence = format!("The worker {name} is not responding");
    let finding = Finding::new(Kind::WorkerAway, sentence, &remedy);
    let warning_after = Timings::of_process().pause(WORKER_WARNING_AFTER);
    Finding { board: Some(name.to_owned()), warning_after, ..finding }
}

fn ending(what: &str, end: i64, wall: i64, remedy: &str) -> Option<Finding> {
    is_overdue(end, wall).then(|| {
        let ends = if end <= wall { "expired" } else { "expire" };
        let is_close = end.saturating_sub(wall) < CRITICAL_EXPIRY_SECONDS;
        Finding::new(Kind::CertificateEnding, format!("{what} {ends} on {}", day(end)), remedy)
            .with(if is_close { Severity::Critical } else { Severity::Warning })
    })
}

fn address(seen: &cluster_address::AddressOverview) -> Vec<Finding> {
    let address = seen.address;
    let mut findings = Vec::new();

    if let Some(mac) = seen.conflict {
        let sentence = format!("Another device ({mac}) is using the cluster address {address}");
        let fix = EventId::ClusterAddressConflict.fix().unwrap_or_default();
        findings.push(Finding::new(Kind::AddressConflict, sentence, fix).with(Severity::Critical));
    }

    for (name, obstacle) in &seen.obstacles {
        let sentence = format!("{name} cannot hold the cluster address: {address} {obstacle}");
        // A server at another site is no fault while the address can move between two others.
        let is_harmless =
            matches!(obstacle, AddressObstacle::Outside(_)) && seen.servers_in_network >= 2;
        let severity = if is_harmless { Severity::Notice } else { Severity::Warning };
        let fix = if is_harmless {
            format!(
                "if {} is at another site, do nothing: the others hold the address\n\
                 or else connect it to the network of the others",
                one_line(name)
            )
        } else {
            obstacle.fix().to_owned()
        };
        let finding = Finding::new(Kind::AddressUnusable, one_line(&sentence), &fix);
        findings.push(Finding {
            board: Some(one_line(name)),
            grace_period: OBSTACLE_GRACE_PERIOD,
            ..finding.with(severity)
        });
    }

    if let Some(sentence) = seen.isolation() {
        let fix = cluster_address::AddressOverview::ISOLATION_FIX;
        findings.push(Finding::new(Kind::AddressUnusable, one_line(&sentence), fix));
    }

    if seen.holder.is_none() && findings.is_empty() {
        let sentence = format!("No server holds the cluster address {address}");
        let fix =
            "run `journalctl -u k3s-server` on the servers to see why none claims the address";
        let finding = Finding::new(Kind::AddressUnusable, sentence, fix);
        findings.push(Finding { grace_period: OBSTACLE_GRACE_PERIOD, ..finding });
    }

    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_address::AddressReport;
    use crate::cluster_address::election::HolderFitness;
    use crate::cluster_address::protocol::MacAddress;
    use crate::conditions::examples::{WALL, board, rollout};
    use crate::rollout::RolloutReport;

    fn found(boards: &[ReportedBoard]) -> Vec<String> {
        let shared = ClusterOverview::of(boards);
        let found = shared.evaluate(&shared.certificates, |_| WALL);
        found.iter().map(|one| format!("{}: {}", one.severity.word(), one.sentence)).collect()
    }

    #[test]
    fn reports_certificates_whose_renewal_is_overdue() {
        let ending = |number, days: i64| {
            let mut report = RolloutReport::default();
            report.board.facts.certificates_end = Some(WALL + days * 86_400);
            board(number).with(&report)
        };
        assert_eq!(
            found(&[ending(1, 85), ending(2, 79), ending(3, 6), ending(4, -1)]),
            [
                "warning: K3s' certificates on pi-2 expire on 2027-04-04",
                "critical: K3s' certificates on pi-3 expire on 2027-01-21",
                "critical: K3s' certificates on pi-4 expired on 2027-01-14",
            ]
        );
    }

    #[test]
    fn stopped_rollout_has_no_current_node() {
        let with = |state| {
            [board(1)
                .with(&RolloutReport { rollout: Some(rollout(state)), ..RolloutReport::default() })]
        };
        let running = with(RolloutState::Running);
        let stopped = with(RolloutState::Stopped("late".to_owned()));
        let [running, stopped] = [running, stopped].map(|boards| ClusterOverview::of(&boards));
        assert_eq!((running.current_node(), running.rollout_state()), (Some("pi-2"), "running"));
        assert_eq!((stopped.current_node(), stopped.rollout_state()), (None, "stopped"));
    }

    #[test]
    fn address_conflict_seen_by_one_server_is_a_cluster_condition() {
        let quiet =
            || AddressReport { address: Some([10, 0, 0, 50].into()), ..AddressReport::default() };
        let boards = [
            board(1).with(&AddressReport {
                obstacle: Some(AddressObstacle::NoArp("wg0".to_owned())),
                ..quiet()
            }),
            board(2)
                .with(&AddressReport { conflict: Some(MacAddress([2, 0, 0, 0, 0, 9])), ..quiet() }),
        ];
        assert_eq!(
            found(&boards),
            [
                "critical: Another device (02:00:00:00:00:09) is using the cluster address \
                 10.0.0.50",
                "warning: pi-1 cannot hold the cluster address: 10.0.0.50 is in the network of \
                 wg0, which has no ARP",
            ]
        );
    }

    fn candidate() -> AddressReport {
        let address = Some([10, 0, 0, 50].into());
        AddressReport { address, fitness: HolderFitness::Ready, ..AddressReport::default() }
    }

    #[test]
    fn holder_whose_announcements_do_not_arrive_is_a_warning() {
        let isolated = AddressReport { is_isolated_from_holder: true, ..candidate() };
        let holder = AddressReport { holds: true, ..candidate() };

        assert_eq!(
            found(&[board(1).with(&isolated), board(2).with(&isolated), board(3).with(&holder)]),
            ["warning: pi-3 holds the cluster address 10.0.0.50, but its ARP announcements \
                 do not reach pi-1 and pi-2, so the address may not respond there"]
        );
        assert!(found(&[board(1).with(&candidate()), board(3).with(&holder)]).is_empty());
    }

    #[test]
    fn server_in_another_network_is_a_warning_only_if_the_address_cannot_move() {
        let outside = AddressReport {
            fitness: HolderFitness::Unfit,
            obstacle: Some(AddressObstacle::Outside(vec!["10.9.0.0/24".to_owned()])),
            ..candidate()
        };
        let holder = AddressReport { holds: true, ..candidate() };
        // The third server is rebooting.
        let boards = [board(1).with(&outside), board(2).with(&holder), board(3)];

        assert!(matches!(&found(&boards)[..], [only] if only.starts_with("notice: pi-1 ")));
        assert!(matches!(&found(&boards[..2])[..], [only] if only.starts_with("warning: pi-1 ")));
    }

    #[test]
    fn worker_is_away_only_if_no_server_receives_its_reports() {
        let hearing = |number, state| {
            let workers = [("pi-4".to_owned(), state)].into();
            board(number).with(&RolloutReport { workers, ..RolloutReport::default() })
        };
        assert!(found(&[hearing(1, None), hearing(2, Some(<_>::default()))]).is_empty());
        assert_eq!(
            found(&[hearing(1, None), hearing(2, None)]),
            ["warning: The worker pi-4 is not responding"]
        );
    }
}
