//! Runs this board's rollout job as root, in `k3s-server-turn.service`.
//!
//! # Invariants
//!
//! - A job is stored on the card before it starts, and until its outcome is stored. systemd starts
//!   the unit while that file exists, so the job continues after a power cut even if the daemon
//!   does not start.
//! - A drain or an uncordon is not continued after a reboot. Another server may have taken it over,
//!   and a late drain would leave the node cordoned forever.
//! - A finished job is never run again.
//! - What worked is stored before a job changes anything. From then on, a full card stops neither
//!   the check nor the rollback.

use std::cell::{Cell, RefCell};
use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::boot_packages;
use super::certificates;
use super::cordon::{cordon, uncordon};
use super::exits::Exits;
use super::hung_job;
use super::mailbox::FileMailbox;
use super::network_check::NetworkTests;
use super::observer::Observer;
use super::pod_check::PodCheck;
use super::step_check::{self, Answer, Baseline, Before, Observation};
use crate::boards::kubelet_uptime::KubeletUptime;
use crate::rollout::record::action::{
    ActionHandler, FollowUp, JobContext, NodeName, RolloutAction,
};
use crate::rollout::record::baseline;
use crate::rollout::record::check::PodCheckState;
use crate::rollout::record::encryption_keys::EncryptionKeys;
use crate::rollout::record::error::REVERTED;
use crate::rollout::record::job::{
    JobFailure, JobOrder, JobOutcome, JobState, JobTask, RootFacts, RootState,
};
use k3s_server_base::env::{Env, kept_file, small_file};
use k3s_server_base::run_dir;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::client::block_on;
use k3s_server_cluster::token::Token;
use k3s_server_host::root_requests::RootRequest;
use k3s_server_host::systemctl::{self, UnitState};
use k3s_server_k3s::K3sPaths;
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::node_sync::drain::Drain;
use k3s_server_k3s::node_sync::drain::DrainError;
use k3s_server_k3s::repair::flannel_subnet::has_run_flannel;
use k3s_server_k3s::service::kubectl::Kubectl;
use k3s_server_k3s::service::program;
use k3s_server_k3s::test_pod;
use k3s_server_k3s::worker::agent_password;
use k3s_server_settings::config::Config;

/// Root's state directory, which holds the running job and the outcome of the last one.
const DIRECTORY: &str = k3s_server_base::state_dir::TURN;
const UNFINISHED: &str = "unfinished.json";
const LAST: &str = "last.json";

const UNIT: &str = "k3s-server-turn.service";

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

const POLL: Duration = Duration::from_secs(1);

/// The unit's variable for the number of seconds that K3s must stay ready. K3s notifies systemd
/// before its kubelet and its network have started, and those can still make it exit.
const STEADY: &str = "STEADY_SECONDS";

/// The time for which a cordon or an uncordon is retried, because Kubernetes may be electing its
/// leaders. It is well below the time after which the leader delegates the job to another server: a
/// cordon after that server's uncordon would stay.
const KUBECTL_RETRY_TIME: Duration = Duration::from_secs(20);
const KUBECTL_INTERVAL: Duration = Duration::from_secs(5);

/// The length limit of a progress or failure text, which goes into the rollout record and into
/// every report.
const TEXT_CHARACTERS_MAX: usize = 1000;

/// The stored progress of a job.
#[derive(Serialize, Deserialize)]
pub(crate) struct UnfinishedJob {
    order: JobOrder,
    /// The id of the boot in which the job started.
    boot: String,
    performed: Option<FollowUp>,
    /// The failure because of which the job is being undone.
    failed: Option<String>,
    /// What worked before the job, once that has been observed.
    #[serde(default)]
    before: Option<Baseline>,
    /// Whether the board's Node was ready before the job.
    #[serde(default)]
    was_node_ready: bool,
    /// Whether K3s ran its own flannel before the job.
    #[serde(default)]
    had_flannel: bool,
}

/// The effect of a job on the pod network.
#[derive(Clone, Copy)]
enum PodNetwork {
    Kept,
    /// The operator installs another network plugin afterwards, and no pod starts until then.
    Replaced,
}

/// The reason why a board does not work after an action.
enum StepFailure {
    OfChange(String),
    /// The API server responds only since the change, so a rollback might undo a repair.
    OfUnknownAge(String),
}

/// The stored outcome of the last job.
#[derive(Serialize, Deserialize)]
struct FinishedJob {
    #[serde(flatten)]
    state: JobState,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    failure: Option<JobFailure>,
    #[serde(default)]
    is_unchanged: bool,
}

impl FinishedJob {
    fn new(order: &JobOrder, outcome: JobOutcome, has_changed: bool) -> Self {
        let failure = match (&order.task, &outcome) {
            (JobTask::Act(action), JobOutcome::Failed(_)) => {
                Some(JobFailure { job: order.id, action: action.clone(), has_changed })
            }
            _ => None,
        };
        let state = JobState { id: order.id, activity: String::new(), outcome: Some(outcome) };
        Self { state, failure, is_unchanged: !has_changed }
    }
}

/// The handler for [`RolloutAction::RestartK3s`] and [`RolloutAction::Reboot`].
impl ActionHandler for FollowUp {
    fn perform(&self, context: &JobContext<'_>) -> Result<FollowUp, String> {
        if *self == Self::RestartK3s && k3s_unit(context.is_worker).is_none() {
            return Err("cannot restart K3s: it is not installed, or its unit is masked".to_owned());
        }
        Ok(*self)
    }
}

/// The runner of this board's rollout jobs.
pub struct JobRunner<'a> {
    config: &'a Config,
    env: &'a Env,
    handler_for: &'a dyn Fn(&RolloutAction) -> Box<dyn ActionHandler>,
    files: FileMailbox,
    state: RefCell<RootState>,
    check: PodCheck<'a>,
    /// Whether the job is known to have changed nothing.
    is_unchanged: Cell<bool>,
}

/// Returns the kernel's random id of the current boot.
pub(crate) fn boot() -> String {
    fs::read_to_string(BOOT_ID).unwrap_or_default()
}

fn one_line(text: &str) -> String {
    format!("{:.TEXT_CHARACTERS_MAX$}", text.trim()).replace(char::is_control, " ")
}

impl<'a> JobRunner<'a> {
    /// Creates a runner. `config` must have the data directory that K3s actually uses.
    pub fn new(
        config: &'a Config,
        env: &'a Env,
        handler_for: &'a dyn Fn(&RolloutAction) -> Box<dyn ActionHandler>,
    ) -> Self {
        Self {
            config,
            env,
            handler_for,
            files: FileMailbox::of_root(),
            state: RefCell::default(),
            check: PodCheck::load(env, Path::new(DIRECTORY)),
            is_unchanged: Cell::new(false),
        }
    }

    /// Publishes the facts from K3s' files, and runs the pending job if there is one. Must be run
    /// again after an error.
    pub fn run(&self) -> io::Result<()> {
        RootRequest::ReadCertificates.take()?;
        baseline::publish(self.env, self.config);

        let last: Option<JobState> = self.read(LAST);
        let has_ended = |order: &JobOrder| last.as_ref().is_some_and(|last| last.id == order.id);
        let unfinished = self
            .read::<UnfinishedJob>(UNFINISHED)
            .filter(|job| !has_ended(&job.order))
            .filter(|job| !job.order.task.runs_on_any_server() || job.boot == boot());

        let order = match self.files.waiting() {
            Ok(order) => Some(order).filter(|order| !has_ended(order)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return self.resume(unfinished);
            }
            Err(error) => {
                // Log only the kind: the error may quote the file, which may contain the token.
                tracing::warn!(
                    "ignoring a job from the daemon that this release cannot parse: {}",
                    error.kind()
                );
                None
            }
        };

        let job = unfinished.or_else(|| order.map(|order| self.new_job(order)));
        if let Some(job) = &job {
            if let Err(error) = self.store(UNFINISHED, job) {
                return self.refuse(job, &error);
            }
            self.publish_started(job)?;
        }
        self.files.remove_order()?;
        self.resume(job)
    }

    fn new_job(&self, order: JobOrder) -> UnfinishedJob {
        UnfinishedJob {
            order,
            boot: boot(),
            performed: None,
            failed: None,
            before: None,
            was_node_ready: false,
            had_flannel: has_run_flannel(&self.config.data_dir),
        }
    }

    /// Reports a job as failed because it could not be stored, so that a full card stops the
    /// rollout at once.
    fn refuse(&self, job: &UnfinishedJob, error: &io::Error) -> io::Result<()> {
        let why = format!("{DIRECTORY}: {error}");
        tracing::error!("failed: {why}");
        let finished =
            FinishedJob::new(&job.order, JobOutcome::Failed(why), job.performed.is_some());
        self.publish_finished(Some(finished))?;
        self.files.remove_order()
    }

    fn resume(&self, job: Option<UnfinishedJob>) -> io::Result<()> {
        // A power cut or an abort may have interrupted a test.
        test_pod::remove(&self.config.data_dir);

        // An uncordon follows a failed reboot, and must not swallow the request to check again.
        let may_repeat_check =
            job.as_ref().is_none_or(|job| matches!(job.order.task, JobTask::Uncordon(_)));
        let mut last = self.read(LAST);
        if let Some(mut job) = job {
            self.publish_started(&job)?;
            let result =
                hung_job::keep_certificates_valid(self.config, self.env, || self.execute(&mut job));
            let outcome = match result {
                Ok(outcome) => outcome,
                Err(why) => JobOutcome::Failed(one_line(&why)),
            };
            match &outcome {
                JobOutcome::Failed(why) => tracing::error!("failed: {why}"),
                JobOutcome::Done | JobOutcome::NeedsReboot => tracing::info!("done"),
            }

            let ended = FinishedJob::new(&job.order, outcome, !self.is_unchanged.get());
            self.store_outcome(&ended)?;
            last = Some(ended);
        }
        let path = Path::new(DIRECTORY).join(UNFINISHED);
        if path.exists() {
            small_file::remove(&*self.env.disk, &path)?;
        }
        self.publish_finished(last)?;

        // The daemon starts this unit whenever K3s has become ready.
        if let Err(error) = agent_password::publish(self.config) {
            tracing::warn!("cannot publish the agent-token for new workers: {error}");
        }

        if may_repeat_check && self.should_repeat_check() {
            self.repeat_check();
            self.publish_finished(self.read(LAST))?;
        }
        Ok(())
    }

    fn should_repeat_check(&self) -> bool {
        // A K3s that is starting would look harmed, and the board's report already shows its state.
        let is_steady = |unit| first_unsteady(&[unit], steady_time()).is_none();
        self.check.has_problem()
            || (self.check.is_repeat_due() && self.k3s_unit().is_none_or(is_steady))
    }

    fn repeat_check(&self) {
        self.check.repeat(&self.observer(&|_| ()));
    }

    /// Stores a job's outcome. On a full card, the job's own record makes space for it, because the
    /// next run would otherwise repeat a change that was just reverted.
    fn store_outcome(&self, ended: &FinishedJob) -> io::Result<()> {
        if self.store(LAST, ended).is_err() {
            small_file::remove(&*self.env.disk, &Path::new(DIRECTORY).join(UNFINISHED))?;
            self.store_if_possible(LAST, ended);
        }
        Ok(())
    }

    fn store_if_possible(&self, name: &str, value: &impl Serialize) {
        if let Err(error) = self.store(name, value) {
            tracing::warn!("cannot write {DIRECTORY}/{name}: {error}");
        }
    }

    /// Reads a record. The daemon orders a job again if its record is lost, and the check still
    /// has that job's baseline.
    fn read<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        let path = Path::new(DIRECTORY).join(name);
        let stored = kept_file::read(&*self.env.disk, &path, kept_file::json).into_result();
        stored.unwrap_or_else(|error| {
            tracing::warn!("the record of a job is lost: {error}");
            None
        })
    }

    fn publish_finished(&self, last: Option<FinishedJob>) -> io::Result<()> {
        let mut state = RootState { facts: self.facts(), job: None };
        if let Some(last) = last {
            state.facts.failure = last.failure;
            if last.is_unchanged {
                state.facts.unchanged_job = Some(last.state.id);
            }
            state.job = Some(last.state);
        }
        self.files.show(&state)
    }

    /// Ends the running job as failed, from outside the unit. Returns its task, if there is a job.
    pub fn abort(&self) -> io::Result<Option<JobTask>> {
        let Some(job) = self.read::<UnfinishedJob>(UNFINISHED) else { return Ok(None) };

        // The outcome is stored first, so that no later run continues the job.
        let outcome = JobOutcome::Failed("the operator has aborted the job".to_owned());
        self.store(LAST, &FinishedJob::new(&job.order, outcome, true))?;
        systemctl::run(&["restart", UNIT]).map_err(io::Error::other)?;
        Ok(Some(job.order.task))
    }

    fn store(&self, name: &str, value: &impl Serialize) -> io::Result<()> {
        let dir = Path::new(DIRECTORY);
        let bytes = serde_json::to_vec(value)?;
        if !dir.exists() {
            self.env.disk.create_dir_all(dir)?;
            self.env.disk.sync_dir(dir.parent().unwrap_or(dir))?;
        }
        block_on(small_file::replace(self.env, &dir.join(name), &bytes))?
    }

    fn publish_started(&self, UnfinishedJob { order, .. }: &UnfinishedJob) -> io::Result<()> {
        let job = JobState { id: order.id, activity: order.task.to_string(), outcome: None };
        self.state.replace(RootState { facts: self.facts(), job: Some(job) });
        self.files.show(&self.state.borrow())
    }

    fn progress(&self, activity: &str) {
        tracing::info!("this board {activity}");
        let mut state = self.state.borrow_mut();
        state.job.iter_mut().for_each(|job| job.activity = one_line(activity));
        // A failure here is ignored, because publishing the outcome would fail in the same way and
        // is checked.
        drop(self.files.show(&state));
    }

    fn facts(&self) -> RootFacts {
        let of_host = RootFacts {
            drain_seconds: self.drain_seconds(),
            boot: Some(boot()),
            ..super::software::observe(self.env, self.config)
        };
        if self.k3s_unit().is_none() {
            return of_host;
        }
        let node =
            program::own_node(self.config, &EffectiveConfig::of(self.config, &K3sPaths::default()))
                .parse()
                .ok();
        RootFacts {
            node: node.filter(|_| !self.config.boolean("disable-agent")),
            k3s: program::version().and_then(|version| version.parse().ok()),
            encryption_keys: Some(EncryptionKeys::read(&self.config.data_dir)),
            pod_check: self.check.state().map(PodCheckState::into_report),
            ..certificates::with_dates(self.config, of_host)
        }
    }

    fn drain_seconds(&self) -> Option<u64> {
        self.config.duration("drain-timeout").map(|timeout| timeout.as_secs())
    }

    fn execute(&self, job: &mut UnfinishedJob) -> Result<JobOutcome, String> {
        let task = job.order.task.clone();
        if step_check::is_checked(&task) && job.before.is_none() {
            self.begin_check(job)?;
        }

        self.progress(&task.to_string());
        match task {
            JobTask::Act(action) => return self.act(job, &*(self.handler_for)(&action)),
            JobTask::Reboot if job.boot == boot() => self.reboot()?,
            JobTask::Reboot => {
                self.wait_until_ready(None)?;
                self.conclude_check(job, self.pod_network(job))?;
            }
            JobTask::Drain(node) => self.drain(&job.order, &node)?,
            JobTask::Uncordon(node) => self.with_retries(uncordon, &node)?,
        }
        Ok(JobOutcome::Done)
    }

    fn observer<'o>(&'o self, progress: &'o dyn Fn(&str)) -> Observer<'o> {
        Observer { config: self.config, env: self.env, progress }
    }

    /// Finds out and stores what works before the job changes anything.
    fn begin_check(&self, job: &mut UnfinishedJob) -> Result<(), String> {
        // A power cut may have interrupted the first observation. A K3s that is only starting must
        // not count as broken, and one that stays down is observed as such.
        if job.boot != boot() {
            drop(self.wait_until_ready(Some(Exits::default())));
        }

        self.is_unchanged.set(true);
        let progress = |activity: &str| self.progress(activity);
        let observer = self.observer(&progress);
        let before =
            self.check.begin(&job.order, observer.node_name(), || match self.k3s_unit() {
                Some(_) => observer.present_state(NetworkTests::ALL),
                None => Observation::untestable("it has no K3s"),
            })?;
        job.was_node_ready = before.node == Before::Worked;
        job.before = Some(before);

        if let Err(error) = self.store(UNFINISHED, job) {
            self.check.withdraw();
            return Err(format!("{DIRECTORY}: {error}"));
        }
        self.is_unchanged.set(false);
        Ok(())
    }

    /// Fails unless what worked before the job is seen working.
    fn conclude_check(&self, job: &UnfinishedJob, network: PodNetwork) -> Result<(), String> {
        let Some(before) = &job.before else { return Ok(()) };
        let after = match network {
            PodNetwork::Kept => {
                self.observer(&|activity| self.progress(activity)).after_change(before)
            }
            PodNetwork::Replaced => Observation::untestable("the pod network is being replaced"),
        };

        match self.check.conclude(job.order.id, before, &after).problem() {
            Some(why) => Err(why.to_owned()),
            None => Ok(()),
        }
    }

    /// Returns whether the restarted K3s has turned flannel off, which a worker learns in no other
    /// way. An upgrade is no reason for that.
    fn pod_network(&self, job: &UnfinishedJob) -> PodNetwork {
        let is_upgrade = job.before.as_ref().is_some_and(|before| before.change.is_upgrade());
        let has_lost_flannel = job.had_flannel && !has_run_flannel(&self.config.data_dir);
        if has_lost_flannel && !is_upgrade { PodNetwork::Replaced } else { PodNetwork::Kept }
    }

    fn act(
        &self,
        job: &mut UnfinishedJob,
        handler: &dyn ActionHandler,
    ) -> Result<JobOutcome, String> {
        let token = job.order.token.as_deref().and_then(|token| Token::parse(token).ok());
        let token = token.map(|token| token.password.text());
        let settings = job.order.settings.clone();
        let context = JobContext {
            job: job.order.id,
            settings: settings.as_ref(),
            config: self.config,
            env: self.env,
            is_worker: self.config.boolean("agent"),
            token: token.as_deref(),
            progress: &|activity| self.progress(activity),
            unchanged: &|| self.is_unchanged.set(true),
        };

        let performed = match job.performed {
            Some(follow_up) => Ok(follow_up),
            None => handler.perform(&context),
        };
        let follow_up = match performed {
            Ok(follow_up) => follow_up,
            Err(why) if handler.reverts_any_failure() => {
                job.failed = Some(why);
                FollowUp::Nothing
            }
            Err(why) => {
                if self.is_unchanged.get() {
                    self.check.withdraw();
                }
                return Err(why);
            }
        };
        job.performed = Some(follow_up);
        self.store_if_possible(UNFINISHED, job);

        // A retry finds nothing to install, although its first attempt has changed the board.
        if follow_up != FollowUp::Nothing || self.check.is_retry() {
            self.is_unchanged.set(false);
        }

        let with_node = job.was_node_ready && handler.keeps_node_ready(&context);
        if job.failed.is_none() {
            match self.verify(handler, &context, follow_up, job) {
                Ok(()) => {}
                Err(StepFailure::OfChange(why)) => job.failed = Some(why),
                Err(StepFailure::OfUnknownAge(why)) => {
                    return Err(format!(
                        "{why}; the change was kept, because Kubernetes did not respond before it"
                    ));
                }
            }
        }
        let Some(why) = &job.failed else {
            let needs_reboot = follow_up == FollowUp::Reboot;
            return Ok(if needs_reboot { JobOutcome::NeedsReboot } else { JobOutcome::Done });
        };

        self.store_if_possible(UNFINISHED, job);
        let why = self.revert(handler, &context, why, with_node);
        if follow_up == FollowUp::RestartK3s && self.check.has_problem() {
            // The board should work again if the change was reverted.
            self.repeat_check();
        }
        Err(why)
    }

    /// Puts a performed action into effect, and checks that the board works with it.
    fn verify(
        &self,
        handler: &dyn ActionHandler,
        context: &JobContext<'_>,
        follow_up: FollowUp,
        job: &UnfinishedJob,
    ) -> Result<(), StepFailure> {
        let fails_early = handler.reverts_any_failure() && follow_up == FollowUp::RestartK3s;
        let exits = if fails_early { Some(Exits::default()) } else { None };

        self.restart_if_needed(follow_up).map_err(StepFailure::OfChange)?;
        self.wait_until_ready(exits).map_err(StepFailure::OfChange)?;

        let network = if handler.keeps_node_ready(context) {
            self.pod_network(job)
        } else {
            PodNetwork::Replaced
        };
        if self.is_unchanged.get() {
            self.check.withdraw();
        } else if let Err(why) = self.conclude_check(job, network) {
            return Err(if job.was_node_ready {
                StepFailure::OfChange(why)
            } else {
                StepFailure::OfUnknownAge(why)
            });
        }

        // This comes last, because an upgrade's check deletes the previous K3s.
        handler.check(context).map_err(StepFailure::OfChange)
    }

    /// Undoes an action that has failed for the reason `why`. Returns the text for the operator.
    fn revert(
        &self,
        handler: &dyn ActionHandler,
        context: &JobContext<'_>,
        why: &str,
        with_node: bool,
    ) -> String {
        let why = handler.explain_failure(context, why);

        match handler.undo(context) {
            Ok(FollowUp::RestartK3s) => match self.follow(FollowUp::RestartK3s, with_node) {
                Ok(()) if handler.reverts_any_failure() => format!("{why}; {REVERTED}"),
                Ok(()) => format!("{why}; the change was reverted"),
                Err(again) => format!("{why}; after reverting the change: {again}"),
            },
            Ok(FollowUp::Nothing) if handler.reverts_any_failure() => format!("{why}; {REVERTED}"),
            Ok(FollowUp::Nothing | FollowUp::Reboot) => why,
            Err(again) => format!("{why}; {again}"),
        }
    }

    /// Carries out a follow-up, and waits until the board is ready.
    fn follow(&self, follow_up: FollowUp, with_node: bool) -> Result<(), String> {
        self.restart_if_needed(follow_up)?;
        self.wait_until_ready(None)?;
        if with_node { self.wait_for_node() } else { Ok(()) }
    }

    fn restart_if_needed(&self, follow_up: FollowUp) -> Result<(), String> {
        if follow_up == FollowUp::RestartK3s
            && let Some(unit) = self.k3s_unit()
        {
            // The start limit would refuse the restart that follows an undo.
            drop(systemctl::run(&["reset-failed", unit]));
            // A blocking call would hang on a K3s that never becomes ready.
            systemctl::run(&["--no-block", "restart", unit]).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    fn wait_for_node(&self) -> Result<(), String> {
        let limit = Timings::of_process().rollout_step_timeout;
        if self.observer(&|activity| self.progress(activity)).wait_for_node(limit) == Answer::Works
        {
            return Ok(());
        }
        Err(format!("its Node was not seen ready in {} s", limit.as_secs()))
    }

    /// Reboots the board. The shutdown ends this process, so a return is always an error.
    fn reboot(&self) -> Result<(), String> {
        boot_packages::check_bootable()?;
        systemctl::run(&["--no-block", "reboot"]).map_err(|error| error.to_string())?;
        std::thread::sleep(Timings::usual().rollout_step_timeout);
        Err("the board did not reboot".to_owned())
    }

    fn drain(&self, order: &JobOrder, node: &NodeName) -> Result<(), String> {
        let is_cordoned = self.with_retries(cordon, node);
        self.is_unchanged.set(is_cordoned.is_err());
        if !is_cordoned? {
            return Ok(());
        }
        let usual = Timings::of_process().rollout_step_timeout / 2;
        let drain = Drain {
            kubectl: &Kubectl::of(self.config),
            node: node.as_str(),
            ignores_budgets: order.ignores_budgets,
            node_returns: true,
            timeout: order
                .drain_seconds
                .max(self.drain_seconds())
                .map_or(usual, Duration::from_secs),
            is_wanted: &|| !self.files.is_aborted(order.id),
        };
        let progress = &mut |waits: &str| self.progress(&format!("{}: {waits}", order.task));
        drain.run(&*self.env.clock, progress).map_err(|error| match error {
            DrainError::Budget { has_evicted, .. } => {
                self.is_unchanged.set(!has_evicted);
                format!(
                    "{error}; to reboot anyway, run `k3s-server rollout resume --ignore-budgets`"
                )
            }
            DrainError::Api(_) | DrainError::Cancelled => error.to_string(),
        })
    }

    fn with_retries<T>(
        &self,
        call: fn(&Kubectl, &NodeName) -> io::Result<T>,
        node: &NodeName,
    ) -> Result<T, String> {
        let kubectl = Kubectl::of(self.config);
        let deadline = self.env.clock.now() + KUBECTL_RETRY_TIME;
        loop {
            let done = call(&kubectl, node);
            if done.is_ok() || deadline <= self.env.clock.now() {
                return done.map_err(|error| error.to_string());
            }
            std::thread::sleep(Timings::of_process().pause(KUBECTL_INTERVAL));
        }
    }

    fn k3s_unit(&self) -> Option<&'static str> {
        k3s_unit(self.config.boolean("agent"))
    }

    /// Waits until the datastore and K3s have been ready for the required time. Both notify systemd
    /// of their readiness. With `exits`, fails early if K3s keeps exiting.
    fn wait_until_ready(&self, mut exits: Option<Exits>) -> Result<(), String> {
        let timings = Timings::of_process();
        let steady = steady_time();
        let began = self.env.clock.now();
        let units: Vec<&str> = [systemctl::DATASTORE].into_iter().chain(self.k3s_unit()).collect();
        let mut shown = String::new();
        let mut kubelet = KubeletUptime::default();

        loop {
            let Some(UnsteadyUnit { unit, state, age }) = first_unsteady(&units, steady) else {
                return Ok(());
            };

            if unit == systemctl::K3S_AGENT {
                let age = kubelet.ready_for(Path::new(run_dir::HANDOVER), self.env.clock.now());
                if age.is_some_and(|age| age >= steady) {
                    return Ok(());
                }
            }

            if unit != systemctl::DATASTORE
                && let Some(exits) = &mut exits
                && let Some(state) = state
            {
                let elapsed = self.env.clock.now() - began;
                // systemd gives up by itself on a unit that has reached its start limit.
                if exits.should_give_up(state.restarts, elapsed) || state.stays("failed") {
                    return Err(format!(
                        "{unit} has exited repeatedly (see `journalctl -u {unit}`)"
                    ));
                }
            }

            let (activity, verb, limit) = match age {
                None => (format!("is waiting for {unit}"), "become", timings.rollout_step_timeout),
                Some(_) => (
                    format!("is checking that {unit} stays ready"),
                    "stayed",
                    timings.rollout_step_timeout + steady,
                ),
            };
            if began + limit <= self.env.clock.now() {
                return Err(format!("{unit} has not {verb} ready in {} s", limit.as_secs()));
            }

            if activity != shown {
                self.progress(&activity);
                shown = activity;
            }
            std::thread::sleep(timings.pause(POLL));
        }
    }
}

fn steady_time() -> Duration {
    let seconds = std::env::var(STEADY).ok().and_then(|text| text.parse().ok());
    Duration::from_secs(seconds.unwrap_or_default())
}

/// A unit that has not been ready for long enough.
struct UnsteadyUnit {
    unit: &'static str,
    state: Option<UnitState>,
    /// The time for which the unit has been ready, if it is.
    age: Option<Duration>,
}

fn first_unsteady(units: &[&'static str], steady: Duration) -> Option<UnsteadyUnit> {
    for &unit in units {
        let state = UnitState::of(unit);
        let age = state.as_ref().and_then(ready_for);
        if age.is_none_or(|age| age < steady) {
            return Some(UnsteadyUnit { unit, state, age });
        }
    }
    None
}

/// Returns the name of K3s' unit, or `None` if K3s is not installed or the unit is masked.
fn k3s_unit(is_worker: bool) -> Option<&'static str> {
    let unit = if is_worker { systemctl::K3S_AGENT } else { systemctl::K3S };
    if !program::is_installed() || !systemctl::is_booted() {
        return None;
    }

    // A failed query prints nothing, and does not show that the unit is missing.
    let state = systemctl::property("LoadState", unit).unwrap_or_default();
    if state.is_empty() || state == "loaded" { Some(unit) } else { None }
}

/// Returns how long a unit has been active, or `None` if it is inactive or a restart is pending.
fn ready_for(state: &UnitState) -> Option<Duration> {
    let since = state.active_since.filter(|_| state.stays("active"))?;
    let uptime = fs::read_to_string("/proc/uptime").ok()?;
    let uptime = Duration::try_from_secs_f64(uptime.split(' ').next()?.parse().ok()?).ok()?;
    Some(uptime.saturating_sub(since))
}
