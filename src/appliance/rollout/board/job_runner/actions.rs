//! Performs a job's action, verifies the board afterwards, and reverts a change that has failed.

use std::io;
use std::time::Duration;

use super::{DIRECTORY, JobRunner, UNFINISHED, UnfinishedJob, boot};
use crate::rollout::board::boot_packages;
use crate::rollout::board::cordon::{cordon, uncordon};
use crate::rollout::board::exits::Exits;
use crate::rollout::board::network_check::NetworkTests;
use crate::rollout::board::observer::Observer;
use crate::rollout::board::step_check::{self, Answer, Before, Observation};
use crate::rollout::record::action::{ActionHandler, FollowUp, JobContext, NodeName};
use crate::rollout::record::error::REVERTED;
use crate::rollout::record::job::{JobOrder, JobOutcome, JobTask};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::token::Token;
use k3s_server_host::systemctl;
use k3s_server_k3s::node_sync::drain::{Drain, DrainError};
use k3s_server_k3s::repair::flannel_subnet::has_run_flannel;
use k3s_server_k3s::service::kubectl::Kubectl;

/// The time for which a cordon or an uncordon is retried, because Kubernetes may be electing its
/// leaders. It is well below the time after which the leader delegates the job to another server: a
/// cordon after that server's uncordon would stay.
const KUBECTL_RETRY_TIME: Duration = Duration::from_secs(20);

const KUBECTL_INTERVAL: Duration = Duration::from_secs(5);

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

impl<'a> JobRunner<'a> {
    pub(super) fn execute(&self, job: &mut UnfinishedJob) -> Result<JobOutcome, String> {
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

    pub(super) fn observer<'o>(&'o self, progress: &'o dyn Fn(&str)) -> Observer<'o> {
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
}
