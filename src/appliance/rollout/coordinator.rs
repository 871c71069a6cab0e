//! A server's role in rollouts: it reports its state, passes its own jobs to the root unit and,
//! while it is the leader, advances the rollout record.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use prost::Message as _;

use super::action::RolloutAction;
use super::board_agent::{BoardAgent, DAILY};
use super::error::RolloutError;
use super::job::{BoardState, JobOrder, JobTask, RolloutJob};
use super::plan::{PassScope, RegisteredWorkers, Rollout, RolloutPlan, RolloutState, StepStage};
use super::sequencing::{self, Stopwatch};
use super::settings::{BoardSettings, SealedChange, SettingsChange};
use super::view::{RolloutReport, RolloutView};
use crate::boards::poweroff_files;
use crate::boards::record::{self, RecordError, RevisedRecord};
use crate::boards::silence;
use crate::boards::{K3sHealth, ReportRegistry};
use k3s_server_base::announce;
use k3s_server_base::env::threads;
use k3s_server_base::events::{EventId, trouble};
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::status;
use k3s_server_k3s::credentials;
use k3s_server_raft::{Node, Role};
use k3s_server_store::apply;

/// The interval at which the record is read. A changed report triggers an iteration immediately.
const INTERVAL: Duration = Duration::from_secs(1);

const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// A shared handle to a server's rollout task.
#[derive(Clone)]
pub struct RolloutCoordinator {
    pub(super) node: Node,
    pub(super) boards: ReportRegistry,
    /// The data directory, whose CA key decrypts the settings of a rollout.
    db_dir: Option<PathBuf>,
    step_timeout: Duration,
    worker_reports: Arc<Mutex<BTreeMap<String, (Instant, BoardState)>>>,
}

/// The state that the loop keeps between iterations.
struct LoopState {
    local: BoardAgent,
    stopwatch: Stopwatch,
    is_leaving: bool,
    renewal_begun: Option<Instant>,
    /// The rollout summary that was logged last.
    logged: Option<String>,
}

/// The data that one iteration reads from the store. It is read in one go, because each blocking
/// read moves the other tasks to another thread.
struct StoredRecords {
    rollout: Result<RevisedRecord<Rollout>, RecordError>,
    workers: RevisedRecord<RegisteredWorkers>,
    last_reset: Vec<u8>,
}

impl RolloutCoordinator {
    /// Creates the coordinator and publishes a first report, because a server without one is taken
    /// for an older release.
    pub fn new(node: Node, boards: ReportRegistry) -> Self {
        let board = BoardState {
            datastore_problem: Some("is starting".to_owned()),
            settings: Some(BoardSettings::default()),
            ..BoardState::default()
        };
        boards.publish(&RolloutReport { board, ..RolloutReport::default() });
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
    pub fn view(&self) -> RolloutView {
        RolloutView::of(&self.boards.all())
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

    /// Cancels the rollout `id` if it is running and no step is in progress. Returns whether it was
    /// cancelled.
    pub async fn cancel_between_steps(&self, id: u64) -> bool {
        let Ok(RevisedRecord { value: Some(mut rollout), revision }) =
            record::get::<Rollout>(&self.node)
        else {
            return false;
        };
        if (rollout.id, &rollout.state, rollout.stage)
            != (id, &RolloutState::Running, StepStage::Waiting)
        {
            return false;
        }
        sequencing::cancel(&mut rollout, "because its maintenance window has closed");
        record::swap(&self.node, revision, Some(&rollout)).await.unwrap_or(false)
    }

    /// Resumes the rollout `id` if a disruption budget has stopped it. Returns whether it did.
    pub async fn retry_after_budget(&self, id: u64) -> Result<bool, RecordError> {
        let RevisedRecord { value, revision } = record::get::<Rollout>(&self.node)?;
        let Some(stopped) = value.filter(|it| it.id == id && it.is_stopped_by_budget()) else {
            return Ok(false);
        };
        let resumed = Rollout { state: RolloutState::Running, ..stopped };
        record::swap(&self.node, revision, Some(&resumed)).await
    }

    /// Runs this server's part of rollouts, for as long as the node runs.
    pub async fn run(self, local: BoardAgent) {
        let mut loop_state = LoopState {
            local,
            stopwatch: Stopwatch::default(),
            is_leaving: false,
            renewal_begun: None,
            logged: None,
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
        let StoredRecords { rollout, workers, last_reset } = threads::blocking(|| self.stored())?;
        // Reporting and urgent certificate renewal continue even if the record cannot be parsed.
        let (RevisedRecord { value, revision }, is_readable) = match rollout {
            Err(error @ RecordError::Unreadable(..)) => {
                task_health::failed(format_args!(
                    "{error}; run `k3s-server rollout cancel` to discard it"
                ));
                (RevisedRecord { value: None, revision: 0 }, false)
            }
            found => (found?, true),
        };
        loop_state.log_progress(value.as_ref());
        let rollout = value.filter(|rollout| !rollout.is_over());
        let status = status::status(&self.node);
        let Some(name) = status.member(status.node).map(|own| own.name.as_str()) else {
            return Ok(());
        };
        let report =
            self.report(loop_state, rollout.clone(), name, workers.value.clone(), &last_reset);
        self.boards.publish(&report);
        let (view, now) = (self.view(), self.node.env().clock.now());
        if report.is_leaving != loop_state.is_leaving {
            self.node.will_stop(report.is_leaving);
            loop_state.is_leaving = report.is_leaving;
        }
        if poweroff_files::is_powering_off() {
            return Ok(());
        }
        loop_state.end_unwanted_drain(rollout.as_ref(), &report.board, name);
        if let Some(job) =
            rollout.as_ref().and_then(|rollout| sequencing::due(rollout, &view, name))
        {
            self.take(loop_state, job).await;
            return Ok(());
        }
        let mut states = view.boards.iter().filter_map(|board| board.state.as_ref());
        if states.all(|state| state.working().is_none()) {
            loop_state.local.renew_if_urgent(name, &report.board);
        }
        if report.leads {
            self.forget_promoted(workers).await?;
        }
        match rollout {
            Some(rollout) if report.leads => {
                let waited = loop_state.stopwatch.read(&rollout, revision, &view, now);
                if let Some(next) = sequencing::step(&rollout, &view, waited, self.step_timeout) {
                    record::swap(&self.node, revision, Some(&next)).await?;
                }
            }
            None if report.leads && is_readable => self.renew(loop_state, &view, now).await?,
            Some(_) | None => loop_state.stopwatch = Stopwatch::default(),
        }
        Ok(())
    }

    fn report(
        &self,
        loop_state: &mut LoopState,
        rollout: Option<Rollout>,
        name: &str,
        known: Option<RegisteredWorkers>,
        last_reset: &[u8],
    ) -> RolloutReport {
        let status = status::status(&self.node);
        let k3s = self.boards.own::<K3sHealth>();
        let mut board = loop_state.local.state(k3s.unwrap_or_default().state);
        let own_problem = [
            (k3s.is_none(), "is starting"),
            (status.leader.is_none(), "has no leader"),
            (status.member(status.node).is_none_or(|own| own.learner), "is not a voter yet"),
            (!status.settled, "is waiting for a membership change"),
        ];
        let own_problem = own_problem.into_iter().find(|(is_so, _)| *is_so);
        board.datastore_problem = own_problem.map(|(_, why)| why.to_owned());
        let job = rollout.as_ref().filter(|one| one.is_active()).and_then(|one| one.job.as_ref());
        let history = [&status.cluster.get().to_le_bytes()[..], last_reset].concat();
        let mut known = known.unwrap_or_default();
        known.keys.retain(|name, _| status.members.iter().all(|member| member.name != *name));
        let (now, mut worker_reports) = (self.node.env().clock.now(), self.worker_reports());
        worker_reports
            .retain(|_, (at, _)| now.saturating_duration_since(*at) < silence::WORKER_UNRESPONSIVE);
        let worker = |name: String| {
            let state = worker_reports.get(&name).map(|(_, state)| state.clone());
            (name, state)
        };
        RolloutReport {
            board,
            is_leaving: job.is_some_and(|job| job.board == name),
            leads: status.role == Role::Leader,
            unreachable_peer: self.missed(),
            history: Some(crc32c::crc32c(&history)),
            workers: known.keys.into_keys().map(worker).collect(),
            rollout,
        }
    }

    fn stored(&self) -> Result<StoredRecords, RecordError> {
        let resets = apply::resets(&self.node.store().read()?)?;
        let workers = record::get(&self.node).unwrap_or_else(|error| {
            task_health::failed(format_args!(
                "{error}; run `k3s-server rollout cancel` to discard it"
            ));
            RevisedRecord { value: None, revision: 0 }
        });
        let last_reset = resets.last().map(|reset| reset.encode_to_vec()).unwrap_or_default();
        Ok(StoredRecords { rollout: record::get(&self.node), workers, last_reset })
    }

    /// Removes workers that have become servers from the worker record, so that they are not
    /// counted twice.
    async fn forget_promoted(
        &self,
        known: RevisedRecord<RegisteredWorkers>,
    ) -> Result<(), RecordError> {
        let RevisedRecord { value: Some(mut workers), revision } = known else { return Ok(()) };
        let (before, members) = (workers.keys.len(), self.node.status().members);
        workers.keys.retain(|name, _| members.iter().all(|member| member.name != *name));
        if workers.keys.len() < before {
            record::swap(&self.node, revision, Some(&workers)).await?;
        }
        Ok(())
    }

    fn missed(&self) -> Option<String> {
        let silent =
            self.view().boards.into_iter().find(|one| !one.is_worker && one.state.is_none());
        let is_broken = !self.node.broken_links().is_empty();
        silent.map(|board| board.name).or(is_broken.then(|| "another server".to_owned()))
    }

    /// Transfers leadership if necessary, and then passes the job to the root unit. The cluster
    /// address moves because of [`RolloutReport::is_leaving`], and no unit stops before it has
    /// moved.
    async fn take(&self, loop_state: &LoopState, job: &RolloutJob) {
        if !job.task.runs_on_any_server() && self.node.status().role == Role::Leader {
            self.node.leave_leadership().await;
        }
        if let Some(order) = self.due_now(&job.board).await {
            loop_state.local.order(&order);
        }
    }

    /// Returns the job that the node `name` may start, according to a linearizable read of the
    /// record.
    pub(super) async fn due_now(&self, name: &str) -> Option<JobOrder> {
        let deadline = self.node.env().clock.now() + READ_TIMEOUT;
        let _barrier = self.node.read_barrier(deadline).await.ok()?;
        let rollout = record::get::<Rollout>(&self.node).ok()?.value?;
        let view = self.view();
        let order = JobOrder::from(sequencing::due(&rollout, &view, name)?);
        let (ignores_budgets, drain_seconds) = (rollout.ignores_budgets, view.drain_seconds());
        let is_worker = view.board(name)?.is_worker;
        let settings = (order.task == JobTask::Act(RolloutAction::ApplySettings))
            .then(|| self.settings(&rollout));
        let settings =
            settings.flatten().map(|change| change.for_step(is_worker, rollout.done == 0));
        Some(JobOrder { settings, ignores_budgets, drain_seconds, ..order })
    }

    fn settings(&self, rollout: &Rollout) -> Option<SettingsChange> {
        let sealed = record::get::<SealedChange>(&self.node)
            .ok()?
            .value
            .filter(|it| it.rollout == rollout.id)?;
        sealed.open(&threads::blocking(|| credentials::read(self.db_dir.as_ref()?).ok())?.key)
    }

    /// Starts a rollout to renew certificates if any node needs it. Does so only while all nodes
    /// are healthy, because a waiting rollout would block the operator's own.
    async fn renew(
        &self,
        loop_state: &mut LoopState,
        view: &RolloutView,
        now: Instant,
    ) -> Result<(), RolloutError> {
        let wants = |name: &String| view.state(name).is_some_and(|state| state.wants_renewal);
        let names: Vec<_> = view.boards.iter().map(|one| one.name.clone()).filter(wants).collect();
        let is_early = loop_state.renewal_begun.is_some_and(|at| now < at + DAILY);
        if !names.is_empty() && !is_early && view.unhealthy_reason(None).is_none() {
            let plan = RolloutPlan::one(
                "certificates",
                RolloutAction::RenewCertificates,
                PassScope::Boards(names),
            );
            self.begin(plan).await?;
            loop_state.renewal_begun = Some(now);
        }
        Ok(())
    }

    /// Records a worker's report.
    pub(super) fn visited(&self, name: &str, state: BoardState) {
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
    fn log_progress(&mut self, rollout: Option<&Rollout>) {
        let Some(rollout) = rollout.filter(|one| !one.is_over() || self.logged.is_some()) else {
            return;
        };
        let summary = rollout.summary();
        if self.logged.as_ref() == Some(&summary) {
            return;
        }
        if let RolloutState::Stopped(why) = &rollout.state {
            announce!(EventId::RolloutStopped, fix: Some(super::error::stopped_remedy(why)), "rollout {summary}");
        } else {
            trouble::end(EventId::RolloutStopped);
            announce!(EventId::RolloutStep, "rollout {summary}");
        }
        self.logged = Some(summary);
    }
}
