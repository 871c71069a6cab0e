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

mod actions;
mod units;

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::units::{first_unsteady, k3s_unit, steady_time};
use super::certificates;
use super::hung_job;
use super::mailbox::FileMailbox;
use super::pod_check::PodCheck;
use super::step_check::Baseline;
use crate::rollout::record::action::{ActionHandler, FollowUp, JobContext, RolloutAction};
use crate::rollout::record::baseline;
use crate::rollout::record::check::PodCheckState;
use crate::rollout::record::encryption_keys::EncryptionKeys;
use crate::rollout::record::job::{
    JobFailure, JobOrder, JobOutcome, JobState, JobTask, RootFacts, RootState,
};
use k3s_server_base::env::{Env, kept_file, small_file};
use k3s_server_cluster::client::block_on;
use k3s_server_host::root_requests::RootRequest;
use k3s_server_host::systemctl;
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::repair::flannel_subnet::has_run_flannel;
use k3s_server_k3s::service::program;
use k3s_server_k3s::worker::agent_password;
use k3s_server_k3s::{K3sPaths, test_pod};
use k3s_server_settings::config::Config;

/// Root's state directory, which holds the running job and the outcome of the last one.
const DIRECTORY: &str = k3s_server_base::state_dir::TURN;

const UNFINISHED: &str = "unfinished.json";

const LAST: &str = "last.json";

const UNIT: &str = "k3s-server-turn.service";

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

const POLL: Duration = Duration::from_secs(1);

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
}
