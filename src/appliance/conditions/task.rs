//! The task that checks the local server and the cluster once a second, and publishes the
//! conditions.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use k3s_server_base::metrics::backups;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::pki::clock_is_unset;
use k3s_server_cluster::status::{self, Outage};

use super::cluster_checks;
use super::formatting::{one_line, unix};
use super::io_checks::{IoCheckInputs, SlowFacts};
use super::monitor::ConditionMonitor;
use super::overview::HealthOverview;
use super::sections::ConditionsSection;
use super::sections::MissingServers;
use super::sensors::Sensors;
use super::servers::BoardOverview;
use super::setup_checks;
use super::tracker::FindingTracker;
use super::{cluster_feature_checks, kubernetes, local_checks, pods, probe_checks, resets};
use crate::boards::{K3sHealth, ReportedBoard};
use crate::rollout::RolloutView;
use k3s_server_base::events::trouble;
use k3s_server_base::task_health;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The interval between hardware measurements.
const MEASURE_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps `monitor` and this server's report up to date, for as long as the node runs.
pub async fn run(inputs: IoCheckInputs, monitor: ConditionMonitor) {
    let node = inputs.node.clone();
    let sensors = Sensors::find(&node, inputs.path.clone());
    inputs.boards.publish(&sensors.measurements(&node));
    wait_for_first_reports(&inputs).await;
    let name = inputs.config.node_name.clone();
    let mut checker = Checker {
        facts: local_checks::BoardFacts {
            name,
            worn: sensors.worn(),
            ..local_checks::BoardFacts::default()
        },
        inputs,
        monitor,
        sensors,
        measured: None,
        restarts: Restarts::default(),
        certificates: BTreeMap::new(),
        own: FindingTracker::default(),
        cluster: FindingTracker::default(),
    };
    loop {
        let slow = checker.inputs.io_results.0.borrow().clone();
        checker.check(&slow.unwrap_or_default());
        task_health::rest(&*node.env().clock, CHECK_INTERVAL).await;
    }
}

/// Waits until every server has either reported or timed out; before that, the cluster would
/// wrongly look healthy. The wait for the first I/O check is bounded, because the card may be
/// stuck.
async fn wait_for_first_reports(IoCheckInputs { node, boards, io_results, .. }: &IoCheckInputs) {
    let is_known = |board: &ReportedBoard| {
        board.has_reported || crate::boards::silence::UNREACHABLE <= board.silent_for
    };
    let mut slow = io_results.0.subscribe();
    tokio::select! {
        _ = slow.wait_for(Option::is_some) => {}
        () = node.env().clock.sleep(crate::boards::silence::UNREACHABLE) => {}
    }
    let mut changes = boards.changes();
    while !boards.all().iter().all(is_known) {
        tokio::select! {
            () = changes.changed() => {}
            () = node.env().clock.sleep(CHECK_INTERVAL) => {}
        }
    }
}

/// The times at which systemd recently restarted K3s.
#[derive(Debug, Default)]
struct Restarts {
    counted: Option<u32>,
    times: VecDeque<Instant>,
}

impl Restarts {
    /// Records systemd's current restart count and returns the number of recent restarts. Restarts
    /// before the first call are ignored, because their times are unknown.
    fn count_recent(&mut self, count: Option<u32>, now: Instant) -> usize {
        if let (Some(before), Some(count)) = (self.counted, count) {
            self.times.extend((before..count).map(|_| now));
        }
        self.counted = count.or(self.counted);
        self.times.retain(|at| now.saturating_duration_since(*at) < local_checks::RESTARTS_WITHIN);
        self.times.len()
    }
}

/// Returns the time to compare certificates against: the clock of the server `board`, which its K3s
/// uses, or else the median of all clocks. One wrong clock must not make every certificate look
/// expired.
fn clock(overview: &HealthOverview, board: Option<&str>, own: i64) -> i64 {
    let clocks = || {
        overview
            .boards
            .iter()
            .filter_map(|one| Some((&*one.name, one.measurements.as_ref()?.clock)))
    };
    let mut all: Vec<i64> = clocks().map(|(_, clock)| clock).collect();
    all.sort_unstable();
    let middle = all.get(all.len().saturating_sub(1) / 2).copied().unwrap_or(own);
    clocks().find(|(name, _)| Some(*name) == board).map_or(middle, |(_, clock)| clock)
}

struct Checker {
    inputs: IoCheckInputs,
    monitor: ConditionMonitor,
    sensors: Sensors,
    measured: Option<Instant>,
    facts: local_checks::BoardFacts,
    restarts: Restarts,
    /// The last certificate expiry that each node reported.
    certificates: BTreeMap<String, i64>,
    own: FindingTracker,
    cluster: FindingTracker,
}

impl Drop for Checker {
    fn drop(&mut self) {
        self.monitor.clear();
    }
}

impl Checker {
    fn check(&mut self, slow: &SlowFacts) {
        let now = self.inputs.node.env().clock.now();
        let pause = Timings::of_process().pause(MEASURE_INTERVAL);
        if self.measured.is_none_or(|at| pause <= now.saturating_duration_since(at)) {
            self.measured = Some(now);
            self.measure();
        }
        let reports = self.inputs.boards.all();
        let overview = HealthOverview::of(&reports);
        self.gather(&overview, now);
        self.facts.refuses_at = slow.refuses_at;

        let IoCheckInputs { node, boards, config, .. } = &self.inputs;
        let facts =
            cluster_checks::ClusterFacts { outage: Outage::of(node), alarms: slow.alarms.clone() };
        let (mut found, wall) =
            (local_checks::evaluate(&self.facts, &self.own, now), self.facts.wall);
        found.extend(resets::data_quarantined(&self.facts.name, slow, node.env().clock.wall()));
        found.extend(
            self.sensors.is_volatile.then(|| setup_checks::volatile_datastore(&self.facts.name)),
        );
        found.extend(setup_checks::names_taken(&boards.own().unwrap_or_default(), wall));
        let mut of_all = cluster_checks::evaluate(&facts, &overview, now);
        of_all.extend(slow.has_published_token.then(super::published_token::finding));
        let seen = backups::seen();
        found.extend(super::backups::of_server(&seen, config));
        of_all.extend(super::backups::of_cluster(&seen, &config.backups, &overview));
        of_all.extend(
            overview.shared.evaluate(&self.certificates, |board| clock(&overview, board, wall)),
        );
        let view = RolloutView::of(&reports);
        of_all.extend(cluster_feature_checks::waiting(&view));
        of_all.extend(slow.quota.iter().map(super::quota::QuotaUsage::finding));
        of_all.extend(super::k3s_versions::evaluate(&reports, &view));
        of_all.extend(super::k3s_support::evaluate(&reports, &overview.boards, config));
        of_all.extend(super::server_settings::evaluate(&reports));
        let clock_of = |board: &str| clock(&overview, Some(board), wall);
        of_all.extend(super::certificate_dates::not_yet_valid(&view.boards, clock_of));
        of_all.extend(kubernetes::evaluate(&view.boards, &boards.own().unwrap_or_default()));
        of_all.extend(super::unreadable_objects::evaluate(boards.own().unwrap_or_default()));
        of_all.extend(setup_checks::evaluate(&view.boards, &boards.own().unwrap_or_default()));
        of_all.extend(probe_checks::evaluate(&view.boards));
        of_all.extend(pods::evaluate(&slow.pods, &view, &boards.own().unwrap_or_default(), now));
        of_all.extend(super::memory_checks::evaluate(&view.boards));
        let splits = self.inputs.peer_records.splits.all(now);
        let mut left_behind = slow.left_behind.clone();
        left_behind.retain(|one| view.boards.iter().all(|board| one_line(&board.name) != one.name));
        let is_silent =
            |one: &&MissingServers| splits.iter().all(|split| split.server.name != one.name);
        of_all.extend(left_behind.iter().filter(is_silent).map(resets::missed));
        of_all.extend(resets::split(&splits).into_iter().chain(resets::restored(slow, wall)));
        resets::explain_orders(&mut of_all, &self.inputs.peer_records.waiting.all(now));
        let section = ConditionsSection {
            leader: status::status(node).leader.map(|leader| leader.get()),
            own: self.own.update(found, now, wall),
            cluster: self.cluster.update(of_all, now, wall),
            left_behind,
            failing_pods: pods::failing_apps(&slow.pods, now),
        };
        if boards.own::<ConditionsSection>().as_ref() == Some(&section) {
            self.monitor.show(overview);
        } else {
            boards.publish(&section);
            self.monitor.show(HealthOverview::of(&boards.all()));
        }
    }

    fn measure(&mut self) {
        let (IoCheckInputs { node, boards, config, .. }, facts) = (&self.inputs, &mut self.facts);
        facts.measurements = self.sensors.measurements(node);
        boards.publish(&facts.measurements);
        boards.publish(&super::server_settings::ServerSettings::read(config));
        let supply = self.sensors.supply();
        facts.is_voltage_low = supply.is_some_and(|supply| supply.is_low);
        facts.last_undervoltage = supply.and_then(|supply| supply.undervoltage_events?.last);
        (facts.errors, facts.unread) = (trouble::lasting(), config.unread().to_vec());
    }

    /// Updates the inputs that are cheap enough to read at every check.
    fn gather(&mut self, overview: &HealthOverview, now: Instant) {
        let (IoCheckInputs { node, boards, damaged_locations, .. }, facts) =
            (&self.inputs, &mut self.facts);
        let (wall, status) = (node.env().clock.wall(), node.status());
        (facts.wall, facts.is_clock_unset) = (unix(wall), clock_is_unset(wall));
        let others = overview.boards.iter().filter(|board| !board.is_own);
        let others = others.filter_map(|board| board.measurements.as_ref());
        facts.clocks =
            others.map(|measurements| (measurements.clock, measurements.is_synchronized)).collect();
        (facts.is_full, facts.damaged) = (node.is_full(), damaged_locations());
        facts.stalled = node.wal().stalled_for().unwrap_or_default();
        facts.minutes = self.monitor.minutes(status.node, local_checks::PACE_MINUTES);
        let k3s = boards.own::<K3sHealth>();
        facts.k3s = k3s.map(|k3s| k3s.state);
        facts.k3s_restarts = self.restarts.count_recent(k3s.map(|k3s| k3s.restarts), now);
        let HealthOverview { boards: servers, shared, .. } = overview;
        self.certificates.retain(|name, _| {
            let has_k3s = |board: &BoardOverview| board.k3s_state_name() != Some("absent");
            servers.iter().any(|board| board.name == *name && has_k3s(board))
                || shared.workers.iter().any(|(worker, _)| worker == name)
        });
        self.certificates.extend(shared.certificates.clone());
        let broken = node.broken_links().into_iter().find(|broken| broken.last_seen.is_none());
        facts.link = broken.map(|broken| (broken.link.describe(&status), broken.link.remedy()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_restarts_since_the_first_check_within_the_window() {
        let (mut restarts, start) = (Restarts::default(), Instant::now());
        for (minute, count, expected) in [
            (0, None, 0),
            (1, Some(40), 0),
            (2, Some(42), 2),
            (3, Some(0), 2),
            (4, Some(1), 3),
            (17, Some(1), 1),
            (19, Some(1), 0),
        ] {
            let now = start + Duration::from_mins(minute);
            assert_eq!(restarts.count_recent(count, now), expected, "minute {minute}");
        }
    }
}
