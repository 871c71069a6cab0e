//! Runs node instances one after another within one process.
//!
//! When a node needs a new id, or the host's address changes, the current instance ends and a new
//! one starts. [`ProcessContext`] outlives the instances.

use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::context::ProcessContext;
use super::error::RunError;
use super::host::address;
use super::host::upstream;
use super::instance::{EndReason, RunningInstance, begin, save, stop, wait};
use k3s_server_appliance::boards::config_report::Refusal;
use k3s_server_appliance::conditions;
use k3s_server_appliance::workers::refusal;
use k3s_server_base::announce;
use k3s_server_base::backoff::Backoff;
use k3s_server_base::env::host;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::panics;
use k3s_server_base::systemd::{StartupPhase, StopReason, extend_while_moving};
use k3s_server_base::versions::INCOMPATIBLE_FIX;
use k3s_server_cluster::listen::ListenError;
use k3s_server_data::data_dir::replaced::DirectoryWatch;
use k3s_server_data::recovery::instance_end::AfterInstance;
use k3s_server_settings::config::Config;
use k3s_server_settings::critical_flags::{FlagMismatch, FlagsError, Mismatches};

/// The time that the previous instance's tasks may take to release its ports.
const CLOSING_MAX: Duration = Duration::from_secs(10);
const CLOSING_POLL: Duration = Duration::from_millis(50);

/// The loop that runs node instances, and the state that it carries from one to the next.
pub(super) struct RestartLoop<'a> {
    context: &'a ProcessContext,
    /// The loaded configuration, updated with the host's current address.
    config: Config,
    rejoins: Backoff,
    moves: Backoff,
    /// The time until which the previous instance or process may still hold the ports.
    closing_until: Option<Instant>,
}

impl<'a> RestartLoop<'a> {
    pub(super) fn new(config: &Config, context: &'a ProcessContext) -> Self {
        Self {
            context,
            config: config.clone(),
            rejoins: Backoff::rejoining(),
            moves: Backoff::moving(),
            // systemd may still hold sockets of the previous process.
            closing_until: context
                .inherited
                .is_some()
                .then(|| context.env.clock.now() + CLOSING_MAX),
        }
    }

    /// Runs instances until the server stops or fails. `is_boot` is true for the first start since
    /// the board booted.
    pub(super) async fn run(mut self, is_boot: bool) -> Result<(), RunError> {
        let context = self.context;
        if is_boot && address::is_found(&self.config) {
            let found = tokio::select! {
                found = address::await_dhcp(&self.config, &context.env) => found,
                _reason = context.shutdown.begun() => return Ok(()),
            };
            self.move_to(found)?;
        }
        loop {
            let ended = run_instance(&self).await;
            // Release the sockets however the instance ended, because the next one binds its own.
            drop(context.sockets.take());
            let next = tokio::select! {
                biased;
                // Prefer the instance's own result, because a failing service also requests a
                // shutdown.
                next = self.next(ended) => next,
                _reason = context.shutdown.begun() => Some(Ok(())),
            };
            if let Some(ended) = next {
                if let Some(refusal) = ended.as_ref().err().and_then(refusal_of) {
                    Box::pin(refusal::report(&self.config, &context.env, refusal)).await;
                }
                return ended;
            }
        }
    }

    /// Updates the configuration after the host's address has changed or disappeared.
    fn move_to(&mut self, address: Option<IpAddr>) -> Result<(), RunError> {
        self.config = self.config.at_address(address);
        self.context.dbus_state.moved(&self.config)
    }

    /// Handles the end of an instance. Returns the process's result, or `None` to start another
    /// instance.
    async fn next(
        &mut self,
        ended: Result<AfterInstance, RunError>,
    ) -> Option<Result<(), RunError>> {
        let clock = Arc::clone(&self.context.env.clock);
        let closing = self.closing_until.is_some_and(|until| clock.now() < until);

        match ended {
            Ok(AfterInstance::Stop) => return Some(Ok(())),
            Ok(AfterInstance::Done(guidance)) => {
                tracing::info!("{guidance}");
                return Some(Ok(()));
            }
            Ok(AfterInstance::RestartWithNewId) => {
                let pause = self.rejoins.pause(clock.now());
                if !pause.is_zero() {
                    tracing::info!("restarting the node in {} s", pause.as_secs());
                    clock.sleep(pause).await;
                }
                self.rejoins.count(clock.now());
            }
            Ok(AfterInstance::Restart) => {}
            Ok(AfterInstance::JoinThrough(server)) => {
                self.config = self.config.joining(server);
                self.rejoins.count(clock.now());
            }
            Ok(AfterInstance::MoveTo(address)) => {
                if let Err(error) = self.move_to(Some(address)) {
                    return Some(Err(error));
                }
                self.moves.count(clock.now());
            }
            Err(RunError::Listen(ListenError::InUse { .. })) if closing => {
                clock.sleep(CLOSING_POLL).await;
                return None;
            }
            Err(RunError::Listen(error @ ListenError::InUse { .. })) => {
                return Some(Err(upstream::explain(error)));
            }
            // The detected address disappeared before it could be bound.
            Err(RunError::Listen(ListenError::NoSuchAddress { .. }))
                if address::is_found(&self.config) =>
            {
                clock.sleep(CLOSING_POLL).await;
                return self.move_to(address::find(&self.config)).err().map(Err);
            }
            Err(error) => return Some(Err(error)),
        }

        self.closing_until = Some(clock.now() + CLOSING_MAX);
        None
    }
}

/// Runs one node instance, from binding its ports until it has stopped.
async fn run_instance(restart_loop: &RestartLoop<'_>) -> Result<AfterInstance, RunError> {
    let context = restart_loop.context;
    let mut running = tokio::select! {
        started = start(restart_loop) => match started? {
            ControlFlow::Continue(running) => running,
            ControlFlow::Break(next) => return Ok(next),
        },
        // A node may wait hours for its peers, and must be stoppable during that time.
        reason = context.shutdown.begun() => {
            announce!(
                EventId::Stopping,
                { fields::REASON } = %reason,
                "stopping before startup finished: {reason}"
            );
            if reason.is_requested() {
                context.notifier.keep(&context.sockets.take());
            }
            return Ok(AfterInstance::Stop);
        }
        () = extend_while_moving(context.notifier, &*context.env.clock, host::written_bytes) => {
            unreachable!("extends the systemd timeout until it is dropped")
        }
    };

    let boards = running.boards.clone();
    let name = &restart_loop.config.node_name;
    let directory = DirectoryWatch::open(&*context.env.disk, &restart_loop.config.db_dir)?;
    let end = tokio::select! {
        error = directory.failed(&*context.env.clock) => EndReason::Failed(error.into()),
        end = wait(&mut running) => end,
        // This runs here rather than as a task, because nothing would monitor that task.
        never = conditions::publish_task_conditions(&context.task_status, &boards, name) => match never {},
    };

    announce_stop(restart_loop, &end);
    prepare_to_stop(context, &running, &end).await;
    let stopped = tokio::select! {
        stopped = stop(running) => stopped,
        () = extend_while_moving(context.notifier, &*context.env.clock, host::written_bytes) => {
            unreachable!("extends the systemd timeout until it is dropped")
        }
    };
    directory.check()?;

    match end {
        EndReason::Next(next) => Ok(next),
        EndReason::Failed(error) => Err(error),
        EndReason::Requested(StopReason::Failed(what)) => Err(RunError::Failed(what)),
        EndReason::Requested(_) => {
            stopped?;
            announce!(EventId::Stopped, "stopped; all data is on disk");
            Ok(AfterInstance::Stop)
        }
    }
}

/// Gives up the cluster address, the sockets and the published state, while Raft still runs.
async fn prepare_to_stop(context: &ProcessContext, running: &RunningInstance, end: &EndReason) {
    running.node.set_stopping(true);
    context.cluster_address.give_up().await;

    // Close the duplicates before the port closes, so that no client waits for a process that will
    // not start.
    let sockets = context.sockets.take();
    if matches!(end, EndReason::Requested(reason) if reason.is_requested()) {
        context.notifier.keep(&sockets);
        panics::contain(running.lifecycle.announce_shutdown()).await;
        save(running).await;
    }
    drop(sockets);

    context.dbus_state.show(None);
    context.metrics_server.clear();
}

fn announce_stop(restart_loop: &RestartLoop<'_>, end: &EndReason) {
    let reason = match end {
        EndReason::Next(_) => return,
        EndReason::Requested(reason) => reason.clone(),
        EndReason::Failed(error) => StopReason::Failed(error.to_string()),
    };
    restart_loop.context.notifier.stopping();
    restart_loop.context.phases.set(StartupPhase::Stopping, reason.to_string());
    announce!(EventId::Stopping, { fields::REASON } = %reason, "stopping: {reason}");
}

async fn start(
    restart_loop: &RestartLoop<'_>,
) -> Result<ControlFlow<AfterInstance, RunningInstance>, RunError> {
    let pause = restart_loop.moves.pause(restart_loop.context.env.clock.now());
    let (mut running, unsettled) =
        match begin(&restart_loop.config, restart_loop.context, pause).await? {
            ControlFlow::Continue(begun) => begun,
            ControlFlow::Break(next) => return Ok(ControlFlow::Break(next)),
        };
    let follower = unsettled.follower;
    running.serving.spawn(async move { Ok(follower.run().await) });
    running.serving.spawn(unsettled.settling.run(unsettled.settled, unsettled.stopping));
    Ok(ControlFlow::Continue(running))
}

/// Returns the report for the cluster, if the error means that the cluster does not accept this
/// server.
fn refusal_of(error: &RunError) -> Option<Refusal> {
    if let RunError::Flags(FlagsError::Differ(mismatches)) = error {
        return Some(refusal_of_flags(mismatches));
    }

    if let RunError::NameTaken(_) = error {
        return Some(Refusal {
            reason: "a running server has the same name".to_owned(),
            fix: "give that board another `node-name`, and reboot it".to_owned(),
            is_name_taken: true,
            ..Refusal::default()
        });
    }

    let RunError::Incompatible(detail) = error else { return None };
    let fix = INCOMPATIBLE_FIX.to_owned();
    Some(Refusal { reason: detail.clone(), fix, ..Refusal::default() })
}

fn refusal_of_flags(mismatches: &Mismatches) -> Refusal {
    let mut differences = Vec::new();
    let mut edits = Vec::new();

    for mismatch in mismatches.iter() {
        let FlagMismatch { flag, here, cluster, .. } = mismatch;
        differences.push(format!("{flag} is {here} instead of {}", cluster.value()));
        if cluster.value().is_empty() {
            edits.push(format!("remove `{flag}`"));
        } else {
            edits.push(format!("write `{}`", mismatch.line()));
        }
    }

    Refusal {
        reason: differences.join(" and "),
        fix: format!("in that board's file, {}, and reboot the board", edits.join(" and ")),
        ..Refusal::default()
    }
}
