//! Keeps the data for the status page and the metrics in memory, for the lifetime of the process.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::checks::{cluster_checks, resets};
use super::history::{CardHistory, CardUsage, UsageGraph};
use super::login_message::LoginMessage;
use super::overview::HealthOverview;
use super::recent::{self, RecentEvent};
use super::sections::ConditionsSection;
use super::servers::own_name;
use super::tracker::{Finding, FindingTracker};
use crate::boards::{ReportedBoard, silence};
use k3s_server_base::env::Clock;
use k3s_server_base::formatting::unix;
use k3s_server_base::proto::node::Order;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::split_brain::splits::Split;
use k3s_server_cluster::start_check::LackOfSpace;
use k3s_server_cluster::status::Outage;
use k3s_server_raft::Member;

/// The number of recent events that are kept.
const EVENTS_MAX: usize = 20;

/// The maximum age of an overview that is shown. An older one means that the condition task is
/// stuck.
const MAX_OVERVIEW_AGE: Duration = Duration::from_secs(15);

/// The information available to a server whose startup is blocked.
#[derive(Debug)]
pub struct BlockedStartup<'a> {
    /// The voters, and the local server.
    pub members: &'a [Member],
    /// The local server's id.
    pub own: NodeId,
    /// The servers that startup is waiting for. Ignored if `lack` is set.
    pub outage: &'a Outage,
    /// The shortage of disk space, if the card is too full to join.
    pub lack: Option<LackOfSpace>,
    /// The other partitions of a split brain, which run without this server.
    pub splits: &'a [Split],
    /// The order that keeps this server from serving.
    pub order: Option<&'a Order>,
}

impl BlockedStartup<'_> {
    /// Returns an empty report for each member, sorted by name. The awaited ones are unreachable.
    fn reports(&self, now: Instant) -> Vec<ReportedBoard> {
        let waited = now.saturating_duration_since(self.outage.since);
        let mut reports = Vec::new();

        for member in self.members {
            let mut report = ReportedBoard::new(member.clone(), member.id == self.own);
            if self.outage.silent.iter().any(|(name, _)| *name == member.name) {
                report.silent_for = waited.max(silence::UNREACHABLE);
                report.has_reported = false;
            }
            reports.push(report);
        }

        reports.sort_by(|a, b| a.member.name.cmp(&b.member.name));
        reports
    }

    fn findings(&self, reports: &[ReportedBoard], now: Instant) -> Vec<Finding> {
        let mut facts = cluster_checks::ClusterFacts::default();
        if self.lack.is_none() && self.order.is_none() {
            facts.outage = Some(self.outage.clone());
        }
        let overview = HealthOverview::of(reports);
        let mut findings = cluster_checks::evaluate(&facts, &overview, now);

        if let Some(lack) = self.lack
            && let Some(local) = self.members.iter().find(|member| member.id == self.own)
        {
            findings.push(resets::insufficient_space(&local.name, lack));
        }

        match self.order {
            Some(order) => findings.push(resets::ordered(order, own_name(&overview.boards))),
            None => findings.extend(resets::split(self.splits)),
        }
        findings
    }
}

/// A shared handle to the latest overview, the cards' histories and the recent events.
#[derive(Clone)]
pub struct ConditionMonitor {
    clock: Arc<dyn Clock>,
    started: Instant,
    state: Arc<Mutex<MonitorState>>,
}

#[derive(Default)]
struct MonitorState {
    /// The latest overview, even if it is no longer valid.
    overview: Arc<HealthOverview>,
    /// The time at which `overview` was computed, or `None` if it is no longer valid.
    shown: Option<Instant>,
    histories: BTreeMap<NodeId, CardHistory>,
    /// The recent events, newest first.
    events: VecDeque<RecentEvent>,
    login_message: LoginMessage,
}

impl MonitorState {
    fn add_event(&mut self, event: RecentEvent) {
        self.events.push_front(event);
        self.events.truncate(EVENTS_MAX);
    }

    fn invalidate(&mut self) {
        self.shown = None;
        self.login_message.withdraw();
    }
}

/// A copy of the monitor's data at one point in time.
#[derive(Clone, Debug)]
pub struct MonitorSnapshot {
    /// The cluster overview, or `None` while this server has no information about its cluster.
    pub overview: Option<Arc<HealthOverview>>,
    /// The time since `overview` was computed; zero if there is none.
    pub overview_age: Duration,
    /// The latest overview, even if it is no longer valid.
    pub last_overview: Arc<HealthOverview>,
    /// The time at which the process started.
    pub started: Instant,
    /// The I/O history of each server's card.
    pub graphs: BTreeMap<NodeId, UsageGraph>,
    /// The recent events, newest first.
    pub events: Vec<RecentEvent>,
    /// The time at which the snapshot was taken.
    pub now: Instant,
    /// The time at which the snapshot was taken, in Unix seconds.
    pub wall: i64,
}

impl std::fmt::Debug for ConditionMonitor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Monitor").finish_non_exhaustive()
    }
}

impl ConditionMonitor {
    /// Creates the monitor of the server `name`, and records the server's start as the first event.
    pub fn new(name: &str, clock: Arc<dyn Clock>) -> Self {
        let started = clock.now();
        let sentence = format!("k3s-server {} has started on {name}", env!("CARGO_PKG_VERSION"));
        let events = [RecentEvent { at: started, severity: None, sentence }].into();
        Self {
            clock,
            started,
            state: Arc::new(Mutex::new(MonitorState { events, ..MonitorState::default() })),
        }
    }

    /// Makes the monitor publish the text for logins in the daemon's runtime directory.
    #[must_use]
    pub fn with_login_message(self, runtime_dir: Option<&Path>) -> Self {
        self.state().login_message = LoginMessage::new(runtime_dir);
        self
    }

    fn state(&self) -> MutexGuard<'_, MonitorState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn minute(&self) -> u64 {
        self.clock.now().saturating_duration_since(self.started).as_secs() / 60
    }

    /// Returns the latest overview, which is usually about a second old. Returns `None` while this
    /// server has no current information about its cluster.
    pub fn overview(&self) -> Option<Arc<HealthOverview>> {
        let state = self.state();
        let is_fresh = state.shown.is_some_and(|at| self.clock.now() < at + MAX_OVERVIEW_AGE);
        is_fresh.then(|| Arc::clone(&state.overview))
    }

    /// Returns the latest overview, even if it is no longer valid.
    pub(super) fn last_overview(&self) -> Arc<HealthOverview> {
        Arc::clone(&self.state().overview)
    }

    /// Adds an event that no difference between two overviews shows.
    pub(super) fn record_event(&self, sentence: String) {
        self.state().add_event(RecentEvent { at: self.clock.now(), severity: None, sentence });
    }

    /// Returns a copy of everything that the status page shows.
    pub fn snapshot(&self) -> MonitorSnapshot {
        let overview = self.overview();
        let minute = self.minute();
        let state = self.state();
        let overview_age = match (&overview, state.shown) {
            (Some(_), Some(shown)) => self.clock.now().saturating_duration_since(shown),
            _ => Duration::ZERO,
        };
        MonitorSnapshot {
            overview,
            overview_age,
            last_overview: Arc::clone(&state.overview),
            started: self.started,
            graphs: state.histories.iter().map(|(id, one)| (*id, one.graph(minute))).collect(),
            events: state.events.iter().cloned().collect(),
            now: self.clock.now(),
            wall: unix(self.clock.wall()),
        }
    }

    /// Invalidates the overview when the node stops. It stays unavailable until the next node runs.
    pub fn clear(&self) {
        self.state().invalidate();
    }

    /// Publishes an overview that explains why this server cannot start yet.
    pub fn publish_blocked_startup(&self, startup: &BlockedStartup<'_>) {
        let now = self.clock.now();
        let reports = startup.reports(now);
        let findings = startup.findings(&reports, now);
        let mut conditions =
            FindingTracker::default().update(findings, now, unix(self.clock.wall()));

        // Keep the previous start time. A recomputed one may differ by a second, which would emit a
        // D-Bus change signal.
        if let Some(previous) = self.overview() {
            for condition in &mut conditions {
                if let Some(known) =
                    previous.conditions.iter().find(|it| it.key() == condition.key())
                {
                    condition.since = known.since;
                }
            }
        }

        let section = ConditionsSection { cluster: conditions, ..ConditionsSection::default() };
        let reports: Vec<_> = reports.into_iter().map(|report| report.with(&section)).collect();
        self.show(HealthOverview::of(&reports));
    }

    /// Publishes a new overview, and updates the events and card histories from it.
    pub(crate) fn show(&self, overview: HealthOverview) {
        let now = self.clock.now();
        let minute = self.minute();
        let mut state = self.state();

        // A server that is still receiving its initial data has no member list yet.
        if overview.boards.is_empty() {
            state.invalidate();
            return;
        }
        state.shown = Some(now);
        state.login_message.show(&overview);

        for event in recent::between(&state.overview, &overview, now) {
            state.add_event(event);
        }

        state.histories.retain(|id, _| overview.boards.iter().any(|board| board.id == *id));
        for board in &overview.boards {
            if let Some(measurements) = &board.measurements {
                state.histories.entry(board.id).or_default().record(minute, &measurements.counters);
            }
        }

        state.overview = Arc::new(overview);
    }

    /// Returns the statistics of a server's card for the last `count` minutes, newest first.
    pub(super) fn minutes(&self, id: NodeId, count: u64) -> Vec<CardUsage> {
        let minute = self.minute();
        let state = self.state();
        let last = state.histories.get(&id).into_iter().flat_map(|one| one.last(minute, count));
        last.map(|(_, usage)| *usage).collect()
    }
}
