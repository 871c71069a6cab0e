//! A server's role in rollouts: it reports its state, passes its own jobs to the root unit and,
//! while it is the leader, advances the rollout record.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use prost::Message as _;

use super::board::agent::BoardAgent;
use super::drained_apps::recording::record_before_drain;
use super::leader::card_records::CardRecords;
use super::leader::decisions::{Leader, node_name};
use super::leader::rules::{missed_settings, waiting};
use super::leader::sequencing;
use super::record::action::RolloutAction;
use super::record::error::RolloutError;
use super::record::job::{BoardState, JobOrder, JobTask, RolloutJob};
use super::record::plan::{Origin, RegisteredWorkers, Rollout, RolloutPlan};
use super::record::settings::{SealedChange, SettingsChange};
use super::record::unchecked::UncheckedWatch;
use super::record::view::{RolloutBoard, RolloutReport, RolloutView};
use super::running_command;
use crate::boards::poweroff_files;
use crate::boards::record::{self, RecordError, RevisedRecord};
use crate::boards::silence;
use crate::boards::{K3sHealth, ReportRegistry};
use k3s_server_base::announce;
use k3s_server_base::env::threads;
use k3s_server_base::events::{EventId, trouble};
use k3s_server_base::fix_steps::Fixable as _;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::status;
use k3s_server_k3s::credentials;
use k3s_server_k3s::objects::schema::NodeObject;
use k3s_server_k3s::objects::{self, Object as _};
use k3s_server_k3s::release::K3sVersion;
use k3s_server_raft::{Node, Role};
use k3s_server_store::apply;
use k3s_server_store::mvcc::StoreView as _;

/// The interval at which the record is read. A changed report triggers an iteration immediately.
const INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which the leader reads the workers' Nodes.
const WORKERS_INTERVAL: Duration = Duration::from_secs(10);

const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// A shared handle to a server's rollout task.
#[derive(Clone)]
pub struct RolloutCoordinator {
    pub(crate) node: Node,
    pub(crate) boards: ReportRegistry,
    /// The data directory, whose CA key decrypts the settings of a rollout.
    db_dir: Option<PathBuf>,
    step_timeout: Duration,
    worker_reports: Arc<Mutex<BTreeMap<String, (Instant, BoardState)>>>,
}

/// The state that the loop keeps between iterations.
struct LoopState {
    local: BoardAgent,
    leader: Leader,
    card_records: Option<CardRecords>,
    is_leaving: bool,
    workers_reviewed: Option<Instant>,
    /// The rollout summary that was logged last.
    logged: Option<String>,
    unchecked: UncheckedWatch,
}

/// The data that one iteration reads from the store.
struct StoredRecords {
    rollout: Result<RevisedRecord<Rollout>, RecordError>,
    workers: RevisedRecord<RegisteredWorkers>,
    last_reset: Vec<u8>,
    running_command: Option<String>,
}

impl RolloutCoordinator {
    /// Creates the coordinator.
    pub fn new(node: Node, boards: ReportRegistry) -> Self {
        let step_timeout = Timings::of_process().rollout_step_timeout;
        Self { node, boards, step_timeout, db_dir: None, worker_reports: Arc::default() }
    }

    /// Sets the data directory, without which a job gets no settings.
    #[must_use]
    pub fn with_db_dir(self, db_dir: PathBuf) -> Self {
        Self { db_dir: Some(db_dir), ..self }
    }

    /// Overrides the time for which a node may be unreachable during its step.
    #[must_use]
    pub fn with_step_timeout(self, step_timeout: Duration) -> Self {
        Self { step_timeout, ..self }
    }

    /// Returns the state of all nodes, as known to this server.
    pub fn view(&self) -> Arc<RolloutView> {
        RolloutView::shared(&self.boards.all())
    }

    /// Starts a rollout.
    pub async fn begin(&self, plan: RolloutPlan) -> Result<Rollout, RolloutError> {
        let RevisedRecord { value, revision } = record::get::<Rollout>(&self.node)?;
        let id = self.node.env().entropy.next_u64();
        let rollout = sequencing::begin(value.as_ref(), &self.view(), &plan, id)?;
        if record::swap(&self.node, revision, Some(&rollout)).await? {
            return Ok(rollout);
        }
        Err(RolloutError::Busy("it has just started".to_owned()))
    }

    /// Runs this server's part of rollouts, for as long as the node runs.
    pub async fn run(self, local: BoardAgent) {
        let mut loop_state = LoopState {
            local,
            leader: Leader::new(self.step_timeout),
            card_records: self.db_dir.as_ref().map(|dir| CardRecords::read(&self.node, dir)),
            is_leaving: false,
            workers_reviewed: None,
            logged: None,
            unchecked: UncheckedWatch::default(),
        };
        let mut changes = self.boards.changes();
        loop {
            match self.iterate(&mut loop_state).await {
                // A failed proposal means a lost quorum, which has its own condition.
                Ok(()) | Err(RolloutError::Record(RecordError::Propose(_))) => {}
                Err(error) => task_health::failed(error),
            }
            tokio::select! {
                biased;
                () = changes.changed() => {}
                () = task_health::rest(&*self.node.env().clock, Timings::of_process().pause(INTERVAL)) => {}
            }
        }
    }

    async fn iterate(&self, loop_state: &mut LoopState) -> Result<(), RolloutError> {
        let StoredRecords { rollout, workers, last_reset, running_command } =
            self.node.store().beside_writer(|| self.stored())?;
        // Reporting and urgent certificate renewal continue even if the record cannot be parsed.
        let readable = match rollout {
            Err(error @ RecordError::Unreadable(..)) => {
                task_health::failed(format_args!(
                    "{error}; run `k3s-server rollout cancel` to discard it"
                ));
                None
            }
            found => Some(found?),
        };
        let record = readable.as_ref().and_then(|found| found.value.as_ref());
        loop_state.log_progress(record, || self.view());

        let status = status::status(&self.node);
        let Some(name) = status.member(status.node).map(|own| own.name.as_str()) else {
            return Ok(());
        };
        let registered = workers.value.unwrap_or_default();
        let report = self.report(loop_state, record, name, &registered, &last_reset);
        let report = RolloutReport { running_command, ..report };
        self.boards.publish(&report);
        if report.is_leaving != loop_state.is_leaving {
            self.node.set_stopping(report.is_leaving);
            loop_state.is_leaving = report.is_leaving;
        }

        let view = self.view();
        let now = self.node.env().clock.now();
        loop_state.leader.observe(&view, now);
        if poweroff_files::is_powering_off() {
            return Ok(());
        }

        let rollout = report.rollout.as_ref();
        loop_state.end_unwanted_drain(rollout, &report.board, name);
        if let Some(job) = rollout.and_then(|rollout| sequencing::due(rollout, &view, name)) {
            self.take(loop_state, job).await;
            return Ok(());
        }
        if waiting::may_renew_alone(&view, name) {
            loop_state.local.renew_if_urgent(name, &report.board);
        }

        if let Some(card_records) = &mut loop_state.card_records
            && let Some(stored) = &readable
            && (report.leads || report.board.datastore_problem.is_none())
        {
            card_records.reconcile(&self.node, stored, &view).await?;
        }

        if !report.leads {
            loop_state.leader.step_down();
            return Ok(());
        }
        if let Some(RevisedRecord { revision, .. }) = &readable {
            let new_id = self.node.env().entropy.next_u64();
            if let Some(next) = loop_state.leader.decide(record, *revision, &view, now, new_id) {
                record::swap(&self.node, *revision, Some(&next)).await?;
            }
        }
        Ok(self.review_workers(loop_state, &registered, workers.revision, &view).await?)
    }

    fn report(
        &self,
        loop_state: &mut LoopState,
        record: Option<&Rollout>,
        name: &str,
        workers: &RegisteredWorkers,
        last_reset: &[u8],
    ) -> RolloutReport {
        let status = status::status(&self.node);
        let k3s = self.boards.own::<K3sHealth>();
        let mut board = loop_state.local.state(k3s.unwrap_or_default().state);

        let problem = if k3s.is_none() {
            Some("is starting")
        } else if status.leader.is_none() {
            Some("has no leader")
        } else if status.member(status.node).is_none_or(|own| own.learner) {
            Some("is not a voter yet")
        } else if !status.settled {
            Some("is waiting for a membership change")
        } else {
            None
        };
        board.datastore_problem = problem.map(str::to_owned);

        let mut worker_states = self.worker_states(workers);
        for member in status.members.iter() {
            worker_states.remove(&member.name);
        }
        let versions =
            workers.nodes.iter().filter_map(|(name, node)| Some((name.clone(), node.k3s?)));

        // Reports are sent every second, and only commands need the previous rollout.
        let mut rollout = record.cloned();
        if let Some(rollout) = &mut rollout {
            rollout.backlog.previous = None;
        }

        let job = record.filter(|it| it.is_active()).and_then(|it| it.job.as_ref());
        let history = [&status.cluster.get().to_le_bytes()[..], last_reset].concat();
        RolloutReport {
            board,
            is_leaving: job.is_some_and(|job| job.board == name),
            leads: status.role == Role::Leader,
            unreachable_peer: self.unreachable_peer(),
            history: Some(crc32c::crc32c(&history)),
            workers: worker_states,
            worker_versions: versions.collect(),
            backlog: rollout.as_ref().map(|it| it.backlog.clone()).unwrap_or_default(),
            rollout: rollout.filter(|it| !it.is_over()),
            unchecked_upgrade: loop_state.unchecked.observe(record, self.node.env().clock.now()),
            running_command: None,
        }
    }

    /// Returns every registered worker, with its state if it has recently reported to this server.
    fn worker_states(&self, workers: &RegisteredWorkers) -> BTreeMap<String, Option<BoardState>> {
        let now = self.node.env().clock.now();
        let mut reports = self.worker_reports();
        reports.retain(|_, (at, _)| now < *at + silence::WORKER_UNRESPONSIVE);

        let mut states = BTreeMap::new();
        for name in workers.keys.keys() {
            states.insert(name.clone(), reports.get(name).map(|(_, state)| state.clone()));
        }
        states
    }

    fn stored(&self) -> Result<StoredRecords, RecordError> {
        let store = self.node.store().read()?;
        let resets = apply::resets(&store)?;
        let running_command = running_command::find(&store)?;
        drop(store);

        let workers = record::get(&self.node).unwrap_or_else(|error| {
            task_health::failed(format_args!(
                "{error}; run `k3s-server rollout cancel` to discard it"
            ));
            RevisedRecord { value: None, revision: 0 }
        });
        let last_reset = resets.last().map(|reset| reset.encode_to_vec()).unwrap_or_default();
        Ok(StoredRecords { rollout: record::get(&self.node), workers, last_reset, running_command })
    }

    /// Carries out [`Leader::review_workers`] from time to time.
    async fn review_workers(
        &self,
        loop_state: &mut LoopState,
        workers: &RegisteredWorkers,
        revision: i64,
        view: &RolloutView,
    ) -> Result<(), RecordError> {
        let now = self.node.env().clock.now();
        let interval = Timings::of_process().pause(WORKERS_INTERVAL);
        let is_early = loop_state.workers_reviewed.is_some_and(|at| now < at + interval);
        if is_early || *workers == RegisteredWorkers::default() {
            return Ok(());
        }
        loop_state.workers_reviewed = Some(now);

        let nodes = threads::blocking(|| self.kubelet_versions(workers, view))?;
        let Some(next) = loop_state.leader.review_workers(workers, view, &nodes, now) else {
            return Ok(());
        };
        if !record::swap(&self.node, revision, Some(&next)).await? {
            return Ok(());
        }

        for RolloutBoard { name, is_worker, .. } in &view.boards {
            if *is_worker && !next.keys.contains_key(name) {
                announce!(
                    EventId::RolloutStep,
                    "forgot the worker {name}, because it is not responding and its Node was \
                     deleted; it can register again with the cluster's token"
                );
            }
        }
        Ok(())
    }

    /// Returns the workers' Nodes with their kubelets' versions, and the names of other Nodes.
    fn kubelet_versions(
        &self,
        workers: &RegisteredWorkers,
        view: &RolloutView,
    ) -> Result<BTreeMap<String, Option<K3sVersion>>, RecordError> {
        /// More names than there can be boards, so that one of them belongs to no board.
        const NAMES_MAX: usize = 1_024;

        let store = self.node.store().read()?;
        let mut nodes = BTreeMap::new();
        store.visit(&objects::range_of(NodeObject::PREFIX), store.revision(), &mut |key, _| {
            let name = String::from_utf8_lossy(&key[NodeObject::PREFIX.len()..]);
            nodes.insert(name.into_owned(), None);
            let is_full = nodes.len() == NAMES_MAX;
            Ok(if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;

        for worker in workers.keys.keys() {
            let name = node_name(worker, workers, view);
            if let Some(stored) = store.get(&NodeObject::key(name), None)? {
                let version = NodeObject::read(&stored.value).and_then(|node| node.k3s_version());
                nodes.insert(name.to_owned(), version);
            }
        }
        Ok(nodes)
    }

    /// Returns the value of [`RolloutReport::unreachable_peer`].
    fn unreachable_peer(&self) -> Option<String> {
        let view = self.view();
        let status = self.node.status();
        let broken = self.node.broken_links();
        let silent: Vec<_> =
            status.members.iter().filter(|it| view.state(&it.name).is_none()).collect();

        match silent[..] {
            [] if broken.is_empty() => None,
            [peer] if broken.iter().all(|it| [it.link.from, it.link.to].contains(&peer.id)) => {
                Some(peer.name.clone())
            }
            _ => Some("another server".to_owned()),
        }
    }

    /// Transfers leadership if necessary, and then passes the job to the root unit. The cluster
    /// address moves because of [`RolloutReport::is_leaving`], and no unit stops before it has
    /// moved.
    async fn take(&self, loop_state: &LoopState, job: &RolloutJob) {
        if !job.task.runs_on_any_server() && self.node.status().role == Role::Leader {
            self.node.leave_leadership().await;
        }
        if let JobTask::Drain(node) = &job.task
            && let Err(error) = record_before_drain(&self.node, node).await
        {
            tracing::warn!(%error, "could not record the apps that must return from the drain of {node}");
        }
        if let Some(order) = self.due_now(&job.board).await {
            loop_state.local.order(&order);
        }
    }

    /// Returns the job that the node `name` may start, according to a linearizable read of the
    /// record.
    pub(crate) async fn due_now(&self, name: &str) -> Option<JobOrder> {
        let deadline = self.node.env().clock.now() + READ_TIMEOUT;
        let _barrier = self.node.read_barrier(deadline).await.ok()?;
        let rollout = record::get::<Rollout>(&self.node).ok()?.value?;
        let view = self.view();
        let order = JobOrder::from(sequencing::due(&rollout, &view, name)?);

        let ignores_budgets = rollout.ignores_budgets;
        let drain_seconds = view.drain_seconds();
        let is_worker = view.board(name)?.is_worker;
        let settings = (order.task == JobTask::Act(RolloutAction::ApplySettings))
            .then(|| self.settings(&rollout, &view, name));
        let settings =
            settings.flatten().map(|change| change.for_step(is_worker, rollout.done == 0));
        let changed_nodes = view.nodes_of(&rollout.changed_boards());
        Some(JobOrder { settings, ignores_budgets, drain_seconds, changed_nodes, ..order })
    }

    fn settings(
        &self,
        rollout: &Rollout,
        view: &RolloutView,
        name: &str,
    ) -> Option<SettingsChange> {
        let sealed = record::get::<SealedChange>(&self.node).ok()?.value?;
        let key = threads::blocking(|| credentials::read(self.db_dir.as_ref()?).ok())?.key;
        let change = sealed.open(&key)?;

        if rollout.origin() == Origin::CatchUp {
            return Some(missed_settings::change_for(&change, view.board(name)?, rollout, view));
        }
        if sealed.rollout == rollout.id { Some(change) } else { None }
    }

    /// Records a worker's report.
    pub(crate) fn visited(&self, name: &str, state: BoardState) {
        self.worker_reports().insert(name.to_owned(), (self.node.env().clock.now(), state));
    }

    fn worker_reports(&self) -> MutexGuard<'_, BTreeMap<String, (Instant, BoardState)>> {
        self.worker_reports.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LoopState {
    /// Aborts a drain that the rollout no longer wants. The root unit ignores the request for any
    /// other kind of job.
    fn end_unwanted_drain(&self, rollout: Option<&Rollout>, own: &BoardState, name: &str) {
        let delegated_job =
            rollout.and_then(|it| it.delegated_job.as_ref()).filter(|it| it.board == name);
        let wanted = rollout
            .and_then(sequencing::wanted_delegated_job)
            .map(|delegated_job| delegated_job.id);
        let id =
            own.working().map(|job| job.id).or(delegated_job.map(|delegated_job| delegated_job.id));
        id.filter(|id| Some(*id) != wanted).into_iter().for_each(|id| self.local.abort(id));
    }

    /// Logs the rollout's progress. Every server does so from the first time that it sees the
    /// rollout in progress.
    fn log_progress(&mut self, rollout: Option<&Rollout>, view: impl FnOnce() -> Arc<RolloutView>) {
        let Some(rollout) = rollout.filter(|one| !one.is_over() || self.logged.is_some()) else {
            return;
        };
        let summary = rollout.summary();
        if self.logged.as_ref() == Some(&summary) {
            return;
        }
        if let Some(error) = view().stop_error(rollout) {
            announce!(EventId::RolloutStopped, fix: error.fix().as_deref(), "rollout {summary}");
        } else {
            trouble::end(EventId::RolloutStopped);
            announce!(EventId::RolloutStep, "rollout {summary}");
        }
        self.logged = Some(summary);
    }
}
