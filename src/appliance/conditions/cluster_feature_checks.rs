//! What the reports say of the cluster's address, of a rollout and of K3s' certificates, and what
//! is wrong with these.

use std::collections::BTreeMap;
use std::time::Duration;

use k3s_server_base::events::EventId;
use k3s_server_base::timings::Timings;

use super::condition::{Kind, Severity};
use super::formatting::one_line;
use super::tracker::Finding;
use crate::boards::ReportedBoard;
use crate::cluster_address;
use crate::rollout::certificates::{day, is_overdue};
use crate::rollout::{Rollout, RolloutState, RolloutView, STOPPED_REMEDY};

/// A certificate that ends within so many seconds is critical.
const LAST_WEEK: i64 = 7 * 86_400;

/// A board that boots has no link and no unit for a while.
const OBSTACLE_PATIENCE: Duration = Duration::from_secs(30);

/// Longer than a worker takes to boot after a power cut, or to find another server.
const WORKER_PATIENCE: Duration = Duration::from_mins(3);

/// For so long a rollout may be paused without a warning.
const PAUSE_EXCUSED: Duration = Duration::from_hours(24);

/// In times that a board may be away: more than the leader allows any job.
const TURN_LIMITS: u32 = 13;

/// The cluster's address, rollout, workers and certificates, by the reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterOverview {
    /// The cluster's address, if it has one.
    pub address: Option<cluster_address::AddressOverview>,
    /// The rollout, unless it is over.
    pub rollout: Option<Rollout>,
    /// Each worker, and whether it answers.
    pub workers: Vec<(String, bool)>,
    /// When K3s' first certificate ends on each server and worker that answers.
    pub certificates: BTreeMap<String, i64>,
    /// When the first of K3s' CAs ends.
    pub authority_end: Option<i64>,
}

impl ClusterOverview {
    pub(super) fn of(reports: &[ReportedBoard]) -> Self {
        let RolloutView { boards, rollout, .. } = RolloutView::of(reports);
        let facts =
            || boards.iter().filter_map(|one| Some((&one.name, &one.state.as_ref()?.facts)));
        let ends =
            facts().filter_map(|(name, facts)| Some((one_line(name), facts.certificates_end?)));
        let workers = boards.iter().filter(|board| board.is_worker);
        Self {
            address: cluster_address::AddressOverview::of(reports),
            rollout,
            workers: workers.map(|one| (one_line(&one.name), one.state.is_some())).collect(),
            certificates: ends.collect(),
            authority_end: facts().filter_map(|(_, facts)| facts.authority_end).min(),
        }
    }

    /// The board that has its turn in a rollout.
    pub fn turn(&self) -> Option<&str> {
        self.rollout.as_ref()?.turn()
    }

    /// The server that holds the address.
    pub fn holder(&self) -> Option<&str> {
        self.address.as_ref()?.holder.as_deref()
    }

    /// `idle`, `running` or `stopped`. One that its owner has paused counts as running.
    pub fn rollout_state(&self) -> &'static str {
        match self.rollout.as_ref().map(|rollout| &rollout.state) {
            None | Some(RolloutState::Done | RolloutState::Cancelled(_)) => "idle",
            Some(RolloutState::Running | RolloutState::Paused) => "running",
            Some(RolloutState::Stopped(_)) => "stopped",
        }
    }

    /// The rollout in one line.
    pub fn rollout_summary(&self) -> Option<String> {
        self.rollout.as_ref().map(|rollout| one_line(&rollout.summary()))
    }

    /// What is wrong. `ends` are the last known [`Self::certificates`]: silence renews none.
    /// `clock` tells the time of a board, or of the cluster.
    pub(super) fn judge(
        &self,
        ends: &BTreeMap<String, i64>,
        clock: impl Fn(Option<&str>) -> i64,
    ) -> Vec<Finding> {
        let mut found = Vec::new();
        if let Some(Rollout { name, state: RolloutState::Stopped(why), .. }) = &self.rollout {
            let sentence = one_line(&format!("The rollout \"{name}\" has stopped: {why}"));
            found.push(Finding::new(Kind::RolloutStopped, sentence, STOPPED_REMEDY));
        }
        found.extend(self.address.iter().flat_map(address));
        found.extend(
            self.workers.iter().filter(|(_, answers)| !answers).map(|(name, _)| away(name)),
        );
        for (name, end) in ends {
            let remedy = "run `k3s-server restart`: K3s renews them when it starts";
            let finding =
                ending(&format!("K3s' certificates on {name}"), *end, clock(Some(name)), remedy);
            found.extend(finding.map(|one| Finding { board: Some(name.clone()), ..one }));
        }
        let remedy = "replace them with `k3s certificate rotate-ca`, as K3s' manual describes";
        found.extend(
            self.authority_end.and_then(|end| ending("K3s' CAs", end, clock(None), remedy)),
        );
        found
    }
}

/// No certificate is renewed by a rollout while another one is under way.
pub(super) fn waiting(view: &RolloutView) -> Option<Finding> {
    let rollout = view.rollout.as_ref().filter(|rollout| rollout.goes_on())?;
    let (name, limit) = (&rollout.name, Timings::of_process().turn_patience);
    let (how, patience, excused) = match (rollout.turn(), &rollout.state) {
        (Some(board), _) => {
            (format!("does not end the turn of {board}"), limit * TURN_LIMITS, Duration::ZERO)
        }
        (None, RolloutState::Paused) => ("is paused".to_owned(), Duration::ZERO, PAUSE_EXCUSED),
        (None, _) => {
            let why = view.unwell(Some(&rollout.step()?.board));
            let why = why.unwrap_or_else(|| "a node is not uncordoned yet".to_owned());
            (format!("waits, because {why}"), OBSTACLE_PATIENCE, limit)
        }
    };
    let sentence = one_line(&format!("The rollout \"{name}\" {how}"));
    let remedy = "remove what it waits for, or run `k3s-server rollout resume` or `k3s-server rollout cancel`: \
                  it holds up the renewal of certificates";
    let board = rollout.turn().map(one_line);
    Some(Finding {
        board,
        patience,
        excused,
        ..Finding::new(Kind::RolloutWaiting, sentence, remedy)
    })
}

fn away(name: &str) -> Finding {
    let remedy = format!(
        "check its power and its cable; if it is gone for good, run `k3s-server rollout forget {name}`"
    );
    let sentence = format!("The worker {name} does not answer");
    let finding = Finding::new(Kind::WorkerAway, sentence, &remedy);
    let patience = Timings::of_process().pause(WORKER_PATIENCE);
    Finding { board: Some(name.to_owned()), patience, ..finding }
}

fn ending(what: &str, end: i64, wall: i64, remedy: &str) -> Option<Finding> {
    is_overdue(end, wall).then(|| {
        let ends = if end <= wall { "expired" } else { "expire" };
        let is_close = end.saturating_sub(wall) < LAST_WEEK;
        Finding::new(Kind::CertificateEnding, format!("{what} {ends} on {}", day(end)), remedy)
            .with(if is_close { Severity::Critical } else { Severity::Warning })
    })
}

fn address(seen: &cluster_address::AddressOverview) -> Vec<Finding> {
    let address = seen.address;
    let conflict = seen.conflict.map(|mac| {
        let sentence = format!("The device {mac} answers for the cluster's address {address}");
        let remedy = EventId::ClusterAddressConflict.remedy().unwrap_or_default();
        Finding::new(Kind::AddressConflict, sentence, remedy).with(Severity::Critical)
    });
    let obstacles = seen.obstacles.iter().map(|(name, obstacle)| {
        let sentence = format!("{name} cannot hold the cluster's address: {address} {obstacle}");
        let finding = Finding::new(Kind::AddressUnusable, one_line(&sentence), obstacle.remedy());
        Finding { board: Some(one_line(name)), patience: OBSTACLE_PATIENCE, ..finding }
    });
    let is_unexplained =
        seen.holder.is_none() && seen.conflict.is_none() && seen.obstacles.is_empty();
    let unheld = is_unexplained.then(|| {
        let sentence = format!("No server holds the cluster's address {address}");
        let remedy = "`journalctl -u k3s-server` on the servers shows why none takes it";
        Finding {
            patience: OBSTACLE_PATIENCE,
            ..Finding::new(Kind::AddressUnusable, sentence, remedy)
        }
    });
    conflict.into_iter().chain(unheld).chain(obstacles).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_address::AddressReport;
    use crate::cluster_address::protocol::{Mac, Obstacle};
    use crate::conditions::examples::{WALL, board, rollout};
    use crate::rollout::RolloutReport;

    fn found(boards: &[ReportedBoard]) -> Vec<String> {
        let shared = ClusterOverview::of(boards);
        let found = shared.judge(&shared.certificates, |_| WALL);
        found.iter().map(|one| format!("{}: {}", one.severity.word(), one.sentence)).collect()
    }

    #[test]
    fn certificates_are_named_when_their_renewal_is_overdue() {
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
    fn a_rollout_that_stops_is_a_condition_and_excuses_no_board() {
        let with = |state| {
            [board(1)
                .with(&RolloutReport { rollout: Some(rollout(state)), ..RolloutReport::default() })]
        };
        let (running, stopped) =
            (with(RolloutState::Running), with(RolloutState::Stopped("late".to_owned())));
        assert!(found(&running).is_empty());
        assert_eq!(found(&stopped), ["warning: The rollout \"reboot\" has stopped: late"]);
        let [running, stopped] = [running, stopped].map(|boards| ClusterOverview::of(&boards));
        assert_eq!((running.turn(), running.rollout_state()), (Some("pi-2"), "running"));
        assert_eq!((stopped.turn(), stopped.rollout_state()), (None, "stopped"));
    }

    #[test]
    fn a_conflict_that_one_server_hears_is_the_clusters() {
        let quiet =
            || AddressReport { address: Some([10, 0, 0, 50].into()), ..AddressReport::default() };
        let boards = [
            board(1).with(&AddressReport {
                obstacle: Some(Obstacle::NoArp("wg0".to_owned())),
                ..quiet()
            }),
            board(2).with(&AddressReport { conflict: Some(Mac([2, 0, 0, 0, 0, 9])), ..quiet() }),
        ];
        assert_eq!(
            found(&boards),
            [
                "critical: The device 02:00:00:00:00:09 answers for the cluster's address 10.0.0.50",
                "warning: pi-1 cannot hold the cluster's address: 10.0.0.50 is in the network of wg0, which has no ARP",
            ]
        );
    }

    #[test]
    fn a_worker_is_away_when_no_server_hears_it() {
        let hearing = |number, state| {
            let workers = [("pi-4".to_owned(), state)].into();
            board(number).with(&RolloutReport { workers, ..RolloutReport::default() })
        };
        assert!(found(&[hearing(1, None), hearing(2, Some(<_>::default()))]).is_empty());
        assert_eq!(
            found(&[hearing(1, None), hearing(2, None)]),
            ["warning: The worker pi-4 does not answer"]
        );
    }
}
