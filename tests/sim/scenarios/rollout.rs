//! Rollouts during power cuts, board failures and partitions. The servers run the production code.
//! Root's unit, K3s and the cordons are a model, which checks each job at the moment when it is
//! ordered.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use k3s_server::boards::{self, K3sHealth, K3sState, record};
use k3s_server::raft::Role;
use k3s_server::rollout::leader::sequencing::{self, OperatorRequest};
use k3s_server::rollout::{
    BoardAgent, JobOrder, JobOutcome, JobState, JobTask, Mailbox, PassScope, Rollout,
    RolloutAction, RolloutCoordinator, RolloutPlan, RolloutState, RolloutView, RootFacts,
    RootState,
};
use k3s_server::testkit::Random;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::Scenario;
use crate::machine::Machine;
use crate::partition::Shape;
use crate::world::{World, trace};

/// The prefix of the names of these scenarios. The seed and the number of servers follow it.
pub(super) const PREFIX: &str = "a_rollout_takes_no_second_server_down_";

const TICK: Duration = Duration::from_millis(200);
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const FAULT_DURATION: Duration = Duration::from_secs(400);
const OVER_WITHIN: Duration = Duration::from_secs(400);

/// The time within which the rollout must know of a fault. A server counts as missing after three
/// seconds without a report, and the report of that may be as old again.
const NOTICED_WITHIN: Duration = Duration::from_secs(8);

struct Board {
    machine: Machine,
    name: String,
    /// The time at which the power returns.
    off_until: Option<Instant>,
    /// The time at which the board or its K3s went down, and the time at which K3s will be ready.
    down: Option<(Instant, Instant)>,
    /// The job that root's unit is running, and the earliest time at which it ends.
    job: Option<(JobOrder, Instant)>,
    last: Option<JobState>,
}

impl Board {
    /// Returns whether K3s has been down for so long that the rollout must know it.
    fn lacks_k3s(&self) -> bool {
        self.down.is_some_and(|(since, _)| is_known(since))
    }

    /// Returns whether the rollout must not count this board for the quorum. Its datastore is back
    /// some seconds before its K3s.
    fn lacks_datastore(&self) -> bool {
        let runs_step =
            self.job.as_ref().is_some_and(|(order, _)| !order.task.runs_on_any_server());
        runs_step || (self.off_until.is_some() && self.lacks_k3s())
    }
}

fn is_known(fault_since: Instant) -> bool {
    fault_since.elapsed() > NOTICED_WITHIN
}

struct Model {
    world: World,
    random: Random,
    boards: Vec<Board>,
    cut_since: Option<Instant>,
    cordoned: BTreeSet<String>,
    /// The boards that have completed their step in this rollout.
    finished: BTreeSet<String>,
    jobs_fail: bool,
    /// Whether all faults that could prevent a leadership transfer have ended.
    is_calm: bool,
}

#[derive(Clone)]
struct Shared(Arc<Mutex<Model>>);

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Model> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The model of root's unit on the board with this index.
struct Root(Shared, usize);

impl Mailbox for Root {
    fn state(&self) -> Option<RootState> {
        let Board { name, job, last, .. } = &self.0.lock().boards[self.1];
        let working = job.as_ref().map(|(order, _)| JobState {
            id: order.id,
            activity: order.task.to_string(),
            outcome: None,
        });
        let facts = RootFacts { node: name.parse().ok(), ..RootFacts::default() };
        Some(RootState { facts, job: working.or_else(|| last.clone()) })
    }

    fn order(&self, order: &JobOrder) -> io::Result<()> {
        self.0.lock().begin(self.1, order);
        Ok(())
    }

    fn request_facts(&self) -> io::Result<()> {
        Ok(())
    }
}

impl Model {
    fn in_seconds(&mut self, least: u64, most: u64) -> Instant {
        Instant::now() + Duration::from_secs(least + self.random.below(most - least))
    }

    /// Returns the reason why this board must not go down now, if there is one.
    fn reason_to_wait(&self, at: usize) -> Option<String> {
        let board = &self.boards[at];
        let others: Vec<_> = self.boards.iter().filter(|it| it.name != board.name).collect();
        if board.down.is_none() && !others.is_empty() && others.iter().all(|it| it.lacks_k3s()) {
            return Some("it has the last API server".to_owned());
        }

        let unavailable: Vec<_> =
            others.iter().filter(|it| it.lacks_datastore()).map(|it| &it.name).collect();

        // Five servers keep their quorum without this one and one more.
        let spare = self.boards.len().saturating_sub(3) / 2;
        if unavailable.len() > spare {
            return Some(format!("{unavailable:?} are down or run a step"));
        }

        let leads = self.boards[at]
            .machine
            .live()
            .is_some_and(|live| live.node.status().role == Role::Leader);
        if leads && self.is_calm && 1 < self.boards.len() {
            return Some("it is the leader".to_owned());
        }
        if spare == 0 && self.cut_since.is_some_and(is_known) {
            return Some("a link is cut".to_owned());
        }
        None
    }

    fn begin(&mut self, at: usize, order: &JobOrder) {
        let (name, task) = (self.boards[at].name.clone(), &order.task);
        trace!(self.world, "{name} {task}");
        let is_repeated = self.boards[at].last.as_ref().is_some_and(|last| last.id == order.id);
        let reason_to_wait = match task {
            _ if is_repeated || self.boards[at].job.is_some() => {
                Some("it has already run this job or is running another".to_owned())
            }
            JobTask::Act(_) | JobTask::Reboot => self.reason_to_wait(at),
            JobTask::Drain(_) | JobTask::Uncordon(_) => None,
        };
        if let Some(why) = reason_to_wait {
            self.world.violation(|| {
                format!("{name} was ordered to run the job `{task}`, although {why}")
            });
        }
        if let JobTask::Drain(node) = task {
            self.cordoned.insert(node.to_string());
        }
        let ends = self.in_seconds(1, if matches!(task, JobTask::Drain(_)) { 20 } else { 3 });
        self.boards[at].job = Some((order.clone(), ends));
        if !task.runs_on_any_server() {
            // An action may restart the datastore too, as apt does.
            self.switch_off(at, 1, 8);
        }
    }

    fn switch_off(&mut self, at: usize, least: u64, most: u64) {
        let on = self.in_seconds(least, most);
        let ready = on + Duration::from_secs(1 + self.random.below(4));
        let board = &mut self.boards[at];
        board.machine.power_cut();
        board.off_until = Some(on);
        board.down = Some((board.down.map_or_else(Instant::now, |(since, _)| since), ready));
        board.job.take_if(|(order, _)| order.task.runs_on_any_server());
    }

    fn tick(&mut self, at: usize) {
        let (now, board) = (Instant::now(), &mut self.boards[at]);
        if board.off_until.take_if(|on| *on <= now).is_some() {
            board.machine.start();
        }
        board.down.take_if(|(_, ready)| *ready <= now);
        let is_up = board.down.is_none();
        let Some((order, _)) = board.job.take_if(|(_, ends)| is_up && *ends <= now) else { return };
        let outcome = match &order.task {
            _ if self.jobs_fail && self.random.percent(5) => {
                JobOutcome::Failed("injected failure".to_owned())
            }
            JobTask::Act(_) if self.random.percent(50) => JobOutcome::NeedsReboot,
            JobTask::Act(_) | JobTask::Reboot => {
                self.finished.insert(board.name.clone());
                JobOutcome::Done
            }
            JobTask::Drain(_) => JobOutcome::Done,
            JobTask::Uncordon(node) => {
                self.cordoned.remove(node.as_str());
                JobOutcome::Done
            }
        };
        if order.task == JobTask::Reboot {
            // The reboot itself has happened even if the job fails, because only K3s was late.
            self.finished.insert(board.name.clone());
        }
        board.last =
            Some(JobState { id: order.id, activity: String::new(), outcome: Some(outcome) });
    }
}

/// Runs the rollout tasks of a board's daemon, and restarts them with every new process.
async fn daemon(model: Shared, at: usize) {
    let machine = model.lock().boards[at].machine.clone();
    loop {
        let Some(live) = machine.live() else {
            sleep(TICK).await;
            continue;
        };
        let local = BoardAgent::new(live.node.env(), Arc::new(Root(model.clone(), at)), true);
        let server = RolloutCoordinator::new(live.node.clone(), live.boards.clone())
            .with_step_timeout(STEP_TIMEOUT);
        let k3s = async {
            loop {
                let is_down = model.lock().boards[at].down.is_some();
                let state = if is_down { K3sState::Down } else { K3sState::Ready };
                live.boards.publish(&K3sHealth { state, ..K3sHealth::default() });
                sleep(TICK).await;
            }
        };
        tokio::select! {
            biased;
            () = live.gone() => {}
            () = k3s => {}
            () = boards::exchange(live.boards.clone(), Arc::clone(&live.transport)) => {}
            () = server.run(local) => {}
        }
    }
}

impl Scenario {
    pub(super) async fn roll_out(&mut self, name: &str) -> Result<(), String> {
        let (seed, servers) = name[PREFIX.len()..].split_once("_of_").ok_or("no such scenario")?;
        let number = |text: &str| text.parse::<usize>().map_err(|error| error.to_string());
        self.form(number(servers)?).await?;
        let board = |machine: Machine| {
            let name = machine.member().name;
            Board { machine, name, off_until: None, down: None, job: None, last: None }
        };
        let model = Shared(Arc::new(Mutex::new(Model {
            world: self.world.clone(),
            random: Random::new(number(seed)? as u64),
            boards: self.cluster.machines().into_iter().map(board).collect(),
            cut_since: None,
            cordoned: BTreeSet::new(),
            finished: BTreeSet::new(),
            jobs_fail: true,
            is_calm: false,
        })));
        let mut tasks = JoinSet::new();
        for at in 0..number(servers)? {
            tasks.spawn(daemon(model.clone(), at));
        }
        let roots = model.clone();
        tasks.spawn(async move {
            loop {
                let count = roots.lock().boards.len();
                (0..count).for_each(|at| roots.lock().tick(at));
                sleep(TICK).await;
            }
        });
        self.run_with_faults(&model).await?;
        self.run_without_faults(&model).await?;
        tasks.abort_all();
        // `end` cannot be used here: it requires unique values, and a resume writes a value again.
        let equal = self.cluster.wait(OVER_WITHIN, || self.cluster.converged()).await;
        self.cluster.compare_states();
        equal
            .map(drop)
            .ok_or_else(|| format!("the states did not converge: {:?}", self.cluster.statuses()))
    }

    async fn run_with_faults(&self, model: &Shared) -> Result<(), String> {
        let (began, mut next) = (Instant::now(), Instant::now());
        while began.elapsed() < FAULT_DURATION && !self.world.is_violated() {
            let request = match model.lock().random.below(100) {
                0 => Some(OperatorRequest::Cancel),
                1 => Some(OperatorRequest::Pause),
                2..20 => Some(OperatorRequest::Resume),
                _ => None,
            };
            self.act_as_operator(model, request, true).await?;
            if next <= Instant::now() {
                next = self.inject_fault(&mut model.lock());
            }
            sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }

    /// Heals the current partition, or injects a new fault. Returns the time of the next call.
    fn inject_fault(&self, model: &mut Model) -> Instant {
        let (network, count) = (&self.cluster.sim.network, model.boards.len());
        if model.cut_since.take().is_some() {
            network.heal();
            return model.in_seconds(10, 40);
        }
        let (any, kind) = (model.random.index(count), model.random.below(6));
        let runs_step = |board: &Board| board.down.is_some() && board.job.is_some();
        let stepping_board = model.boards.iter().position(runs_step).unwrap_or(any);
        match kind {
            0 => (0..count).for_each(|at| model.switch_off(at, 1, 15)),
            1 => model.switch_off(stepping_board, 40, 50),
            2 | 3 => model.switch_off(any, 1, 40),
            _ if 1 < count => {
                let shape = Shape::ALL[model.random.index(Shape::ALL.len())];
                let cuts = shape.cuts(&self.cluster.ids(), &mut model.random);
                cuts.iter().for_each(|(from, to)| network.cut(*from, *to));
                model.cut_since = (!cuts.is_empty()).then(Instant::now);
                return model.in_seconds(2, 40);
            }
            _ => {}
        }
        model.in_seconds(20, 70)
    }

    /// Checks that, without faults, the current rollout and then a complete new one finish. The
    /// operator helps only the first, and only if it asks for that.
    async fn run_without_faults(&self, model: &Shared) -> Result<(), String> {
        self.cluster.sim.network.heal();
        (model.lock().cut_since, model.lock().jobs_fail) = (None, false);
        let (began, mut first_over) = (Instant::now(), None);
        while began.elapsed() < OVER_WITHIN && !self.world.is_violated() {
            let found = self.act_as_operator(model, None, first_over.is_none()).await?;
            if first_over.is_none() && found.as_ref().is_some_and(needs_operator) {
                self.act_as_operator(model, Some(OperatorRequest::Resume), false).await?;
            }
            match found.filter(Rollout::is_over) {
                Some(over) if first_over.is_none_or(|id| id == over.id) => {
                    (first_over, model.lock().is_calm) =
                        (Some(over.id), over.state == RolloutState::Done);
                    self.act_as_operator(model, None, true).await?;
                }
                Some(over) if over.state == RolloutState::Done => return Ok(()),
                Some(_) | None => {}
            }
            sleep(Duration::from_secs(1)).await;
        }
        Err(format!(
            "the rollout did not finish: {:?}",
            self.act_as_operator(model, None, false).await?
        ))
    }

    /// Acts as the operator on the leader: checks the rollout's record against the model, and then
    /// begins the next rollout or applies `request` to the current one. Returns the record as it
    /// was before.
    async fn act_as_operator(
        &self,
        model: &Shared,
        request: Option<OperatorRequest>,
        begins: bool,
    ) -> Result<Option<Rollout>, String> {
        let Some(live) = self.cluster.leader() else { return Ok(None) };
        let by = (Instant::now() + Duration::from_secs(1)).into_std();
        let is_current = tokio::select! {
            biased;
            () = live.gone() => false,
            barrier = live.node.read_barrier(by) => barrier.is_ok(),
        };
        let Some(found) = record::get::<Rollout>(&live.node).ok().filter(|_| is_current) else {
            return Ok(None);
        };
        let before = found.value.as_ref();
        before.map_or(Ok(()), |rollout| model.lock().check(rollout))?;
        let next = match request {
            _ if begins && before.is_none_or(Rollout::is_over) => {
                let id = model.lock().random.next_u64();
                let action = if id.is_multiple_of(2) {
                    RolloutAction::Reboot
                } else {
                    RolloutAction::ApplyFlags
                };
                let (view, plan) = (
                    RolloutView::of(&live.boards.all()),
                    RolloutPlan::one("sim", action, PassScope::All),
                );
                sequencing::begin(before, &view, &plan, id).ok()
            }
            Some(request) => {
                sequencing::apply_request(before, request).ok().filter(|next| Some(next) != before)
            }
            None => None,
        };
        if let Some(next) = next {
            trace!(self.world, "operator: {}", next.summary());
            tokio::select! {
                biased;
                () = live.gone() => {}
                _ = record::swap(&live.node, found.revision, Some(&next)) => {}
            }
        }
        Ok(found.value)
    }
}

fn needs_operator(rollout: &Rollout) -> bool {
    rollout.state == RolloutState::Paused || (rollout.is_stopped() && !rollout.awaits_retry())
}

impl Model {
    fn check(&mut self, rollout: &Rollout) -> Result<(), String> {
        let named = rollout.cordoned.as_ref().map(ToString::to_string);
        if let Some(node) = self.cordoned.iter().find(|node| named.as_ref() != Some(node)) {
            return Err(format!(
                "{node} is cordoned, but the record does not name it: {rollout:?}"
            ));
        }
        if rollout.is_over() {
            self.finished.clear();
            return Ok(());
        }
        match rollout.steps[..rollout.done].iter().find(|step| !self.finished.contains(&step.board))
        {
            Some(step) => Err(format!("the rollout has skipped {}: {rollout:?}", step.board)),
            None => Ok(()),
        }
    }
}
