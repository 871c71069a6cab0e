//! The task that checks the local server and the cluster once a second, and publishes the
//! conditions.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, UNIX_EPOCH};

use super::after_pause;
use super::checks::setup_checks;
use super::checks::{
    cluster_checks, kubernetes, local_checks, probe_checks, resets, worker_checks,
};
use super::io_checks::{IoCheckInputs, SlowFacts};
use super::monitor::ConditionMonitor;
use super::overview::HealthOverview;
use super::sections::{BackupSummary, ConditionsSection, MissingServers};
use super::sensors::Sensors;
use super::tracker::{Finding, FindingTracker};
use super::workloads::PodReport;
use crate::boards::faults::{MEASURE_INTERVAL, Restarts, SupplyFault};
use crate::boards::own_pause::OwnPause;
use crate::boards::silence::WORKER_UNRESPONSIVE;
use crate::boards::{K3sHealth, ReportedBoard};
use crate::rollout::RolloutView;
use k3s_server_base::events::{fields, trouble};
use k3s_server_base::formatting::{one_line, unix};
use k3s_server_base::metrics::backups;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::pki::clock_is_unset;
use k3s_server_cluster::status::{self, Outage};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps `monitor` and this server's report up to date, for as long as the node runs.
pub async fn run(inputs: IoCheckInputs, monitor: ConditionMonitor) {
    let node = inputs.node.clone();
    let sensors = Sensors::find(&node, inputs.path.clone());
    inputs.boards.publish(&sensors.measurements(&node, own_backup(&inputs)));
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
        shown_pause: None,
        postponed_since: None,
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

/// Returns the time to compare certificates against: the clock of the server `board`, which its K3s
/// uses, or else the median of all clocks. One wrong clock must not make every certificate look
/// expired.
fn clock(overview: &HealthOverview, board: Option<&str>, local_time: i64) -> i64 {
    let mut times = Vec::new();
    for server in &overview.boards {
        let Some(measurements) = &server.measurements else { continue };
        if board == Some(&server.name) {
            return measurements.clock;
        }
        times.push(measurements.clock);
    }

    times.sort_unstable();
    let median = times.get(times.len().saturating_sub(1) / 2);
    median.copied().unwrap_or(local_time)
}

fn own_backup(inputs: &IoCheckInputs) -> Option<BackupSummary> {
    Some(BackupSummary::of(&(inputs.newest_own_backup)()?, &inputs.config.node_name))
}

/// Gives the cluster's newest backup to the metrics, D-Bus and the server's status.
fn note_newest_backup(overview: &HealthOverview) {
    let newest = overview.backup.as_ref().map(|backup| backups::Newest {
        name: backup.name.clone(),
        made: UNIX_EPOCH + Duration::from_secs(backup.made.try_into().unwrap_or(0)),
        bytes: backup.bytes,
        servers: backup.servers.clone(),
    });
    backups::note(|seen| seen.newest = newest);
}

/// Returns the servers that a reset left behind, and that have not joined again.
fn still_left_behind(slow: &SlowFacts, view: &RolloutView) -> Vec<MissingServers> {
    let present: Vec<_> = view.boards.iter().map(|board| one_line(&board.name)).collect();
    slow.left_behind.iter().filter(|server| !present.contains(&server.name)).cloned().collect()
}

/// Returns whether the board `name` is a worker, or a server that is not known to be without K3s.
fn may_have_k3s(overview: &HealthOverview, name: &str) -> bool {
    let is_worker = overview.shared.workers.iter().any(|(worker, _)| worker == name);
    let mut servers = overview.boards.iter().filter(|server| server.name == name);

    is_worker || servers.any(|server| server.k3s_state_name() != Some("absent"))
}

struct Checker {
    inputs: IoCheckInputs,
    monitor: ConditionMonitor,
    sensors: Sensors,
    measured: Option<Instant>,
    /// The last pause of this process that has its event.
    shown_pause: Option<OwnPause>,
    /// The time since which the checks have been waiting for reports after a pause.
    postponed_since: Option<Instant>,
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
    /// Evaluates all conditions once, and publishes them if they have changed.
    fn check(&mut self, slow: &SlowFacts) {
        let now = self.inputs.node.env().clock.now();
        self.measure_if_due(now);
        self.show_own_pause();

        // This comes first, because a report may arrive between the two calls.
        let is_catching_up = self.inputs.boards.is_catching_up();
        let reports = self.inputs.boards.all();
        let overview = HealthOverview::of(&reports);
        let awaits_workers = self.shown_pause.is_some_and(|pause| {
            after_pause::awaits_workers(pause, &self.monitor.last_overview(), &overview, now)
        });
        // Further pauses do not extend the wait, because a server may keep pausing.
        if (is_catching_up || awaits_workers)
            && now < *self.postponed_since.get_or_insert(now) + WORKER_UNRESPONSIVE
        {
            return;
        }
        self.postponed_since = None;

        note_newest_backup(&overview);
        let view = RolloutView::shared(&reports);
        self.update_facts(&overview, slow, now);
        self.facts.differs_from_worker =
            worker_checks::contradict_clock_of(&self.facts.name, &view.boards);
        self.update_certificates(&overview);

        let local_findings = self.local_findings(slow, now);
        let left_behind = still_left_behind(slow, &view);
        let mut cluster_findings = self.cluster_findings(&reports, &overview, &view, slow, now);
        cluster_findings.extend(self.reset_findings(&left_behind, slow, now));
        let waiting = self.inputs.peer_records.waiting.all(now);
        resets::explain_orders(&mut cluster_findings, &waiting, &self.facts.name);

        let IoCheckInputs { node, boards, config, .. } = &self.inputs;
        let section = ConditionsSection {
            leader: status::status(node).leader.map(|leader| leader.get()),
            own: self.own.update(local_findings, now, self.facts.wall),
            cluster: self.cluster.update(cluster_findings, now, self.facts.wall),
            left_behind,
            failing_pods: self.pod_report().failing_apps,
            silenced: config.texts("silence-notices").into_iter().map(str::to_owned).collect(),
        };

        if boards.own::<ConditionsSection>().as_ref() == Some(&section) {
            self.monitor.show(overview);
        } else {
            boards.publish(&section);
            self.monitor.show(HealthOverview::of(&boards.all()));
        }
    }

    /// Returns what the feature process has last found. If that fails, a task's condition says so.
    fn pod_report(&self) -> PodReport {
        self.inputs.boards.own().unwrap_or_default()
    }

    /// Adds an event and a log entry if this process was paused since the last check.
    fn show_own_pause(&mut self) {
        let last_pause = self.inputs.boards.last_pause();
        if let Some(pause) = last_pause
            && last_pause != self.shown_pause
        {
            let sentence = after_pause::sentence(&self.facts.name, pause);
            tracing::warn!({ fields::CODE } = "process-paused", "{sentence}");
            self.monitor.record_event(sentence);
        }
        self.shown_pause = last_pause;
    }

    /// Returns the problems that only this server can observe.
    fn local_findings(&self, slow: &SlowFacts, now: Instant) -> Vec<Finding> {
        let IoCheckInputs { node, boards, config, .. } = &self.inputs;
        let name = &self.facts.name;

        let mut findings = local_checks::evaluate(&self.facts, &self.own, now);
        findings.extend(resets::data_quarantined(name, slow, node.env().clock.wall()));
        findings.extend(super::checks::lost_files::finding(name, &slow.lost_files, &findings));
        if self.sensors.is_volatile {
            findings.push(setup_checks::volatile_datastore(name));
        }

        findings
            .extend(setup_checks::names_taken(&boards.own().unwrap_or_default(), self.facts.wall));
        findings.extend(super::checks::backups::of_server(&backups::seen(), config));
        findings
    }

    /// Returns the problems that every server derives from the reports and from the datastore.
    fn cluster_findings(
        &self,
        reports: &[ReportedBoard],
        overview: &HealthOverview,
        view: &RolloutView,
        slow: &SlowFacts,
        now: Instant,
    ) -> Vec<Finding> {
        let IoCheckInputs { node, boards, config, .. } = &self.inputs;
        let time_on = |board: Option<&str>| clock(overview, board, self.facts.wall);

        // The datastore.
        let facts =
            cluster_checks::ClusterFacts { outage: Outage::of(node), alarms: slow.alarms.clone() };
        let mut findings = cluster_checks::evaluate(&facts, overview, now);
        findings.extend(super::checks::joins::evaluate(&slow.joins, self.facts.wall));
        if slow.has_published_token {
            findings.push(super::checks::published_token::finding());
        }
        findings.extend(super::checks::backups::of_cluster(
            &backups::seen(),
            &config.backups,
            slow.backup_directory,
            overview,
        ));
        findings.extend(slow.quota.iter().map(super::checks::quota::QuotaUsage::finding));

        // Rollouts, and what they maintain: versions, settings and certificates.
        findings.extend(overview.shared.evaluate(&self.certificates, time_on));
        findings.extend(super::checks::rollouts::evaluate(view));
        findings.extend(super::checks::rollouts::overdue(reports));
        findings.extend(super::checks::k3s_versions::evaluate(reports, view));
        findings.extend(super::checks::operating_system::evaluate(
            &view.boards,
            &overview.boards,
            config,
        ));
        findings.extend(super::checks::k3s_support::evaluate(reports, &overview.boards, config));
        findings.extend(super::checks::server_settings::evaluate(reports));
        findings.extend(super::checks::vxlan::evaluate(reports));
        findings.extend(super::checks::certificate_dates::not_yet_valid(&view.boards, |it| {
            time_on(Some(it))
        }));

        // Nodes and pods.
        let nodes = boards.own().unwrap_or_default();
        findings.extend(kubernetes::evaluate(&view.boards, &nodes, slow.awaits_first_node));
        findings
            .extend(super::checks::unreadable_objects::evaluate(boards.own().unwrap_or_default()));
        findings.extend(setup_checks::evaluate(&view.boards, &nodes));
        findings.extend(setup_checks::unmanaged_workers(&nodes));
        findings.extend(probe_checks::evaluate(&view.boards));
        findings.extend(worker_checks::evaluate(&view.boards, &overview.conditions));
        findings.extend(super::checks::setting_needs::evaluate(
            view,
            slow.old_servicelb_namespace.as_deref(),
        ));
        findings
            .extend(super::checks::security_advice::overdue_updates(&view.boards, self.facts.wall));
        findings.extend(self.pod_report().findings);
        findings.extend(super::checks::apps::evaluate(view));
        findings.extend(super::checks::memory_checks::evaluate(&view.boards));

        findings
    }

    /// Returns the findings about a restore, the servers that it left behind, and a split brain.
    fn reset_findings(
        &self,
        left_behind: &[MissingServers],
        slow: &SlowFacts,
        now: Instant,
    ) -> Vec<Finding> {
        let splits = self.inputs.peer_records.splits.all(now);
        let incompatible = self.inputs.peer_records.incompatible.all(now);
        let mut findings = Vec::new();

        for server in left_behind {
            let is_in_other_partition = splits.iter().any(|split| split.server.name == server.name)
                || incompatible.iter().any(|other| other.name == server.name);
            if !is_in_other_partition {
                findings.push(resets::missed(server, &self.facts.name));
            }
        }

        // The first finding of a kind is shown, and the upgrade must precede `resolve-split`.
        findings.extend(resets::split_with_other_release(&incompatible, &self.facts.name));
        findings.extend(resets::split(&splits));
        findings.extend(resets::restored(slow, self.facts.wall));
        findings
    }

    /// Measures at the usual interval. A change of the backups is reported at once, so that the
    /// others know of it if this server dies.
    fn measure_if_due(&mut self, now: Instant) {
        let interval = Timings::of_process().pause(MEASURE_INTERVAL);
        let is_due = self.measured.is_none_or(|at| now.saturating_duration_since(at) >= interval);

        let backup = self.monitor.last_overview().known_backups.to_report(own_backup(&self.inputs));
        let reported = &self.facts.measurements;
        if is_due || backup != reported.backup || backups::seen().in_s3 != reported.in_s3 {
            self.measured = Some(now);
            self.measure(backup);
        }
    }

    /// Reads the hardware and the settings, and publishes them to the other servers.
    fn measure(&mut self, backup: Option<BackupSummary>) {
        let IoCheckInputs { node, boards, config, .. } = &self.inputs;
        let facts = &mut self.facts;

        facts.measurements = self.sensors.measurements(node, backup);
        boards.publish(&facts.measurements);
        boards.publish(&super::checks::server_settings::ServerSettings::read(config));
        boards.publish(&super::checks::vxlan::VxlanSection::read());

        let supply = self.sensors.supply();
        facts.supply = supply.and_then(|supply| SupplyFault::of(supply, facts.measurements.clock));

        facts.errors = trouble::lasting();
        facts.unread = config.unread().to_vec();
    }

    /// Updates the inputs that are cheap enough to read at every check.
    fn update_facts(&mut self, overview: &HealthOverview, slow: &SlowFacts, now: Instant) {
        let IoCheckInputs { node, boards, damage, .. } = &self.inputs;
        let facts = &mut self.facts;
        let status = node.status();

        let wall = node.env().clock.wall();
        facts.wall = unix(wall);
        facts.is_clock_unset = clock_is_unset(wall);
        facts.clocks = overview
            .boards
            .iter()
            .filter(|board| !board.is_own)
            .filter_map(|board| board.measurements.as_ref())
            .map(|measurements| (measurements.clock, measurements.is_synchronized))
            .collect();

        facts.is_full = node.is_full();
        facts.refuses_at = slow.refuses_at;
        facts.damage = damage();
        facts.is_only_server = overview.boards.len() == 1;
        facts.stalled = node.wal().stalled_for().unwrap_or_default();
        facts.minutes = self.monitor.minutes(status.node, local_checks::PACE_MINUTES);

        let k3s = boards.own::<K3sHealth>();
        facts.k3s = k3s.map(|k3s| k3s.state);
        facts.k3s_restarts = self.restarts.count_recent(k3s.map(|k3s| k3s.restarts), now);

        let broken = node.broken_links().into_iter().find(|broken| broken.last_seen.is_none());
        facts.link = broken.map(|broken| (broken.link.describe(&status), broken.link.fix()));
    }

    /// Records the reported expiry times. That of an unreachable board is kept.
    fn update_certificates(&mut self, overview: &HealthOverview) {
        self.certificates.retain(|name, _| may_have_k3s(overview, name));
        self.certificates.extend(overview.shared.certificates.clone());
    }
}
