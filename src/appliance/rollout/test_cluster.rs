//! A cluster for unit tests: the leader's real decisions, and boards that finish each job at once.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::leader::decisions::Leader;
use super::leader::sequencing::{self, OperatorRequest};
use super::record::action::RolloutAction;
use super::record::error::RolloutError;
use super::record::job::{BoardState, JobFailure, JobOutcome, JobState, JobTask};
use super::record::plan::{PassScope, Rollout, RolloutPlan};
use super::record::upgrade::{K3sSource, Upgrade};
use super::record::view::{RolloutBoard, RolloutView};
use super::record::window::WindowState;
use crate::boards::K3sState;

pub(crate) const UPDATES: RolloutAction = RolloutAction::Upgrade(Upgrade::Updates);

pub(crate) fn k3s(version: &str) -> RolloutAction {
    RolloutAction::Upgrade(Upgrade::K3s(
        format!("{version}+k3s1").parse().unwrap(),
        K3sSource::Release,
    ))
}

/// What happens to a board's upgrades.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    NoInternet,
    Fails,
    Hangs,
    /// The board needs a reboot afterwards.
    NewKernel,
}

/// Each board's name is one letter. Those from `w` on are workers.
pub(crate) struct TestCluster {
    pub(crate) view: RolloutView,
    pub(crate) record: Option<Rollout>,
    pub(crate) leader: Leader,
    pub(crate) now: Instant,
    pub(crate) faults: BTreeMap<&'static str, Fault>,
    /// Whether upgrades change their boards. Otherwise an automatic one watches none.
    pub(crate) has_new_software: bool,
    pub(crate) refuses_drains: bool,
    pub(crate) drains: usize,
    revision: i64,
    switched_off: BTreeMap<String, BoardState>,
}

impl TestCluster {
    pub(crate) fn of(names: &str) -> Self {
        let apps = Some(super::record::apps::AppReport::default());
        let mut view = RolloutView { history: Some(1), apps, ..RolloutView::default() };
        for letter in names.chars() {
            let name = letter.to_string();
            let mut state = BoardState { k3s: K3sState::Ready, ..BoardState::default() };
            state.facts.node = name.parse().ok();
            view.boards.push(RolloutBoard {
                name,
                is_worker: letter >= 'w',
                state: Some(state),
                ..RolloutBoard::default()
            });
        }

        Self {
            view,
            record: None,
            leader: Leader::new(Duration::from_mins(10)),
            now: Instant::now(),
            faults: BTreeMap::new(),
            has_new_software: false,
            refuses_drains: false,
            drains: 0,
            revision: 1,
            switched_off: BTreeMap::new(),
        }
    }

    fn board(&mut self, name: &str) -> &mut RolloutBoard {
        self.view.boards.iter_mut().find(|board| board.name == name).unwrap()
    }

    pub(crate) fn state(&mut self, name: &str) -> &mut BoardState {
        self.board(name).state.as_mut().unwrap()
    }

    pub(crate) fn switch_off(&mut self, name: &str) {
        let state = self.board(name).state.take().unwrap();
        self.switched_off.insert(name.to_owned(), state);
    }

    pub(crate) fn switch_on(&mut self, name: &str) {
        self.board(name).state = self.switched_off.remove(name);
    }

    pub(crate) fn set_window(&mut self, window: WindowState) {
        self.state("a").window = Some(window);
    }

    pub(crate) fn summary(&self) -> String {
        self.record.as_ref().unwrap().summary()
    }

    fn new_id(&self) -> u64 {
        self.revision.unsigned_abs() << 16
    }

    pub(crate) fn store(&mut self, record: Rollout) {
        for board in &mut self.view.boards {
            board.known_job = record.job.as_ref().map(|job| job.id);
        }
        self.view.backlog = record.backlog.clone();
        self.view.rollout = if record.is_over() { None } else { Some(record.clone()) };
        self.record = Some(record);
        self.revision += 1;
    }

    pub(crate) fn begin_plan(&mut self, plan: &RolloutPlan) -> Result<(), RolloutError> {
        self.store(sequencing::begin(self.record.as_ref(), &self.view, plan, self.new_id())?);
        Ok(())
    }

    pub(crate) fn begin(&mut self, name: &str, action: RolloutAction) -> Result<(), RolloutError> {
        self.begin_plan(&RolloutPlan::one(name, action, PassScope::All))
    }

    /// Begins a rollout on all boards, and runs it for five minutes.
    pub(crate) fn roll_out(&mut self, name: &str, action: RolloutAction) -> String {
        self.begin(name, action).unwrap();
        self.run_minutes(5)
    }

    pub(crate) fn request(&mut self, request: OperatorRequest) {
        self.store(sequencing::apply_request(self.record.as_ref(), request).unwrap());
    }

    /// Returns the boards that have started an action or a reboot, in order.
    pub(crate) fn run_minutes(&mut self, minutes: u32) -> String {
        (0..minutes * 12).map(|_| self.tick()).collect()
    }

    /// Runs until this board has started a job, and the leader has seen the outcome.
    pub(crate) fn run_past(&mut self, name: &str) {
        assert!((0..100).any(|_| self.tick() == name), "{}", self.summary());
        self.tick();
    }

    /// Lets five seconds pass, and returns the board that has started an action or a reboot.
    pub(crate) fn tick(&mut self) -> String {
        self.now += Duration::from_secs(5);
        self.leader.observe(&self.view, self.now);
        let id = self.new_id();
        if let Some(next) =
            self.leader.decide(self.record.as_ref(), self.revision, &self.view, self.now, id)
        {
            self.store(next);
        }

        let mut boards = self.view.boards.iter();
        let due = boards
            .find_map(|board| sequencing::due(self.record.as_ref()?, &self.view, &board.name));
        let Some(job) = due.cloned() else { return String::new() };
        let fault = self.faults.get(job.board.as_str()).copied();
        let is_drain = matches!(job.task, JobTask::Drain(_));
        let is_refused = is_drain && self.refuses_drains;
        let unchanged_job = if self.has_new_software { None } else { Some(job.id) };
        self.drains += usize::from(is_drain);
        let state = self.state(&job.board);

        let outcome = match (&job.task, fault) {
            (JobTask::Act(RolloutAction::Upgrade(_)), Some(Fault::Hangs)) => None,
            (JobTask::Act(UPDATES), Some(Fault::NewKernel)) => Some(JobOutcome::NeedsReboot),
            _ if is_refused => Some(JobOutcome::Failed("a budget refuses".to_owned())),
            (JobTask::Act(action @ RolloutAction::Upgrade(_)), Some(fault)) => {
                state.facts.failure = Some(JobFailure {
                    job: job.id,
                    action: action.clone(),
                    has_changed: fault == Fault::Fails,
                });
                if fault != Fault::Fails {
                    state.facts.unchanged_job = Some(job.id);
                }
                Some(JobOutcome::Failed("apt failed".to_owned()))
            }
            _ => {
                if let JobTask::Act(RolloutAction::Upgrade(Upgrade::K3s(version, _))) = job.task {
                    state.facts.withdrawn_k3s =
                        state.facts.k3s.filter(|earlier| *earlier > version);
                    state.facts.k3s = Some(version);
                }
                state.facts.unchanged_job = unchanged_job;
                state.k3s = K3sState::Ready;
                state.wants_renewal = false;
                Some(JobOutcome::Done)
            }
        };
        state.job = Some(JobState { id: job.id, activity: job.task.to_string(), outcome });
        if job.task.runs_on_any_server() { String::new() } else { job.board }
    }
}
