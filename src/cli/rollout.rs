//! The commands `restart`, `reboot` and `rollout`.

use std::io::{self, Write};

use clap::{Args, Subcommand};

use super::call::CommandContext;
use super::failure::CommandFailure;
use super::notice;
use super::options::{ConfigFlags, OutputFormat, TableOrJson, TargetFlags};
use super::table;
use k3s_server_appliance::reconfigure;
use k3s_server_appliance::rollout::board::certificates::RenewCertificatesHandler;
use k3s_server_appliance::rollout::board::certificates::day;
use k3s_server_appliance::rollout::board::job_runner::JobRunner;
use k3s_server_appliance::rollout::leader::sequencing::{self, OperatorRequest};
use k3s_server_appliance::rollout::{ActionHandler, FollowUp, JobTask};
use k3s_server_appliance::rollout::{
    PassScope, Rollout, RolloutAction, RolloutBoard, RolloutError, RolloutPlan, RolloutState,
    RolloutView, command,
};
use k3s_server_appliance::workers::access::{self, RevocationError};
use k3s_server_base::env::host;
use k3s_server_base::fix_steps::{self, Fixable as _};
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_host::telemetry::logging::{self, LogOptions};
use k3s_server_settings::config::Config;

/// The `--no-wait` flag of every command that starts a rollout.
#[derive(Args)]
pub(super) struct WaitFlag {
    /// Return immediately instead of showing the progress
    #[arg(long)]
    no_wait: bool,
}

impl WaitFlag {
    /// Returns whether the command shows the rollout's progress until it ends.
    pub(super) const fn waits(&self) -> bool {
        !self.no_wait
    }
}

/// The `--ignore-budgets` flag of every command that drains a node.
#[derive(Args)]
pub(super) struct BudgetsFlag {
    /// Continue even if a PodDisruptionBudget prevents a pod from being evicted
    #[arg(long)]
    pub(super) ignore_budgets: bool,
}

/// Restart K3s on one board at a time; pods keep running
#[derive(Args)]
pub(super) struct RestartArgs {
    #[command(flatten)]
    target: TargetFlags,
    /// Names of servers or workers [default: all]
    #[arg(value_name = "BOARD")]
    boards: Vec<String>,
    #[command(flatten)]
    wait: WaitFlag,
}

/// Drain and reboot one board at a time
#[derive(Args)]
pub(super) struct RebootArgs {
    #[command(flatten)]
    common: RestartArgs,
    #[command(flatten)]
    budgets: BudgetsFlag,
}

/// Show or control a rollout (an operation that runs on one board at a time)
#[derive(Subcommand)]
pub(super) enum RolloutCommand {
    /// Show the latest rollout, the state of each board, and when K3s' certificates expire
    Status {
        #[command(flatten)]
        target: TargetFlags,
        #[command(flatten)]
        format: TableOrJson,
        /// Show the progress until the rollout ends; fail if it stops early
        #[arg(short, long, conflicts_with = "output")]
        watch: bool,
    },
    /// Do not start on another board until the rollout is resumed
    Pause(TargetFlags),
    /// Resume a paused or stopped rollout; a failed step is retried
    Resume {
        #[command(flatten)]
        target: TargetFlags,
        #[command(flatten)]
        wait: WaitFlag,
        #[command(flatten)]
        budgets: BudgetsFlag,
    },
    /// Cancel the rollout and any drain; a board that has started its step finishes it
    Cancel(TargetFlags),
    /// End the job that hangs on this board, and all its processes, including dpkg
    AbortJob {
        #[command(flatten)]
        keys: ConfigFlags,
    },
    /// Stop waiting for a worker that has been removed permanently
    Forget {
        #[command(flatten)]
        target: TargetFlags,
        /// Name of the worker
        worker: String,
    },
    /// Run this board's rollout step (run by k3s-server-turn.service)
    #[command(hide = true)]
    TakeTurn {
        #[command(flatten)]
        keys: ConfigFlags,
    },
}

pub(super) fn restart(
    args: RestartArgs,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let plan = RolloutPlan::one("restart", RolloutAction::RestartK3s, scope(args.boards));
    begin_and_follow(&call.connection(&args.target)?, plan, args.wait.waits(), call.out)
}

pub(super) fn reboot(
    args: RebootArgs,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let RestartArgs { target, boards, wait } = args.common;
    let plan = RolloutPlan {
        ignores_budgets: args.budgets.ignore_budgets,
        ..RolloutPlan::one("reboot", RolloutAction::Reboot, scope(boards))
    };
    begin_and_follow(&call.connection(&target)?, plan, wait.waits(), call.out)
}

fn scope(boards: Vec<String>) -> PassScope {
    if boards.is_empty() { PassScope::All } else { PassScope::Boards(boards) }
}

/// Starts a rollout, and shows its progress until it ends if `waits` is set.
pub(super) fn begin_and_follow(
    connection: &ClientTarget,
    plan: RolloutPlan,
    waits: bool,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    Ok(block_on(async {
        let env = host::env();
        let beginning = command::begin(connection, &env, plan);
        let rollout = notice::if_slow(notice::CLUSTER, out, beginning).await?;
        follow(connection, &rollout, waits, out).await
    })??)
}

pub(super) fn run(
    command: RolloutCommand,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let done = match command {
        RolloutCommand::TakeTurn { .. } => return run_step(&call.config_of_k3s()?),
        RolloutCommand::AbortJob { .. } => return abort_job(call),
        RolloutCommand::Status { target, format, watch } => {
            block_on(status(&call.connection(&target)?, format.output, watch, call.out))
        }
        RolloutCommand::Pause(target) => {
            block_on(request(&call.connection(&target)?, OperatorRequest::Pause, false, call.out))
        }
        RolloutCommand::Resume { target, wait, budgets } => {
            let resume = if budgets.ignore_budgets {
                OperatorRequest::ResumePastBudgets
            } else {
                OperatorRequest::Resume
            };
            block_on(request(&call.connection(&target)?, resume, wait.waits(), call.out))
        }
        RolloutCommand::Cancel(target) => block_on(cancel(&call.connection(&target)?, call.out)),
        RolloutCommand::Forget { target, worker } => {
            block_on(access::forget(&call.connection(&target)?, &worker))??;
            return Ok(writeln!(call.out, "rollouts no longer wait for {worker}")?);
        }
    };
    Ok(done??)
}

async fn status(
    connection: &ClientTarget,
    format: OutputFormat,
    watch: bool,
    out: &mut dyn Write,
) -> Result<(), RolloutError> {
    let (rollout, view) = command::fetch_state(connection).await?;
    if watch {
        return follow(connection, &rollout.ok_or(RolloutError::Idle)?, true, out).await;
    }
    let show = if format == OutputFormat::Json { show_json } else { show_table };
    Ok(show(rollout.as_ref(), &view, out)?)
}

async fn cancel(connection: &ClientTarget, out: &mut dyn Write) -> Result<(), RolloutError> {
    if command::discard_unreadable(connection).await? {
        writeln!(
            out,
            "deleted an unreadable rollout record; check `kubectl get nodes` for a node that is \
             still cordoned"
        )?;
        if command::fetch_state(connection).await?.0.is_none_or(|rollout| rollout.has_ended()) {
            return Ok(());
        }
    }
    request(connection, OperatorRequest::Cancel, false, out).await
}

async fn request(
    connection: &ClientTarget,
    request: OperatorRequest,
    waits: bool,
    out: &mut dyn Write,
) -> Result<(), RolloutError> {
    follow(connection, &command::send_request(connection, request).await?, waits, out).await
}

pub(super) async fn follow(
    connection: &ClientTarget,
    rollout: &Rollout,
    waits: bool,
    out: &mut dyn Write,
) -> Result<(), RolloutError> {
    if !waits {
        return Ok(writeln!(out, "{}", rollout.summary())?);
    }
    if rollout.is_active() {
        writeln!(out, "The rollout continues if you press Ctrl-C or this board reboots.")?;
    }
    command::follow(connection, &host::env(), rollout.id, out).await
}

/// Returns the number of finished steps and the total number of steps for a board.
fn step_counts(rollout: Option<&Rollout>, board: &RolloutBoard) -> (usize, usize) {
    let Some(Rollout { steps, done, .. }) = rollout else { return (0, 0) };
    let count = |first| steps.iter().take(first).filter(|step| step.board == board.name).count();
    (count(*done), count(steps.len()))
}

fn show_fix(rollout: &Rollout, view: &RolloutView, out: &mut dyn Write) -> io::Result<()> {
    match view.stop_error(rollout).and_then(|error| error.fix()) {
        Some(remedy) => writeln!(out, "{}", fix_steps::wrapped("  fix: ", &remedy)),
        None => Ok(()),
    }
}

fn show_table(
    rollout: Option<&Rollout>,
    view: &RolloutView,
    out: &mut dyn Write,
) -> io::Result<()> {
    match rollout {
        Some(rollout) => {
            writeln!(out, "{}", rollout.summary())?;
            show_fix(rollout, view, out)?;
            for note in rollout.unchecked_notes() {
                writeln!(out, "  {note}")?;
            }
            sequencing::describe_activity(rollout, view)
                .iter()
                .try_for_each(|activity| writeln!(out, "  {activity}"))?;
            if let Some(node) = &rollout.cordoned {
                writeln!(out, "  the node {node} is temporarily cordoned")?;
            }

            for deferred in rollout.backlog.deferred.iter().rev() {
                writeln!(out, "deferred: {}", deferred.summary())?;
                show_fix(deferred, view, out)?;
            }
            for missed in &rollout.backlog.missed {
                writeln!(out, "{} has missed {}", missed.board, missed.upgrade)?;
            }
        }
        None => writeln!(out, "no rollout has run in this cluster")?,
    }
    let row = |board: &RolloutBoard| {
        let (done, all) = step_counts(rollout, board);
        let end = board.state.as_ref().and_then(|state| state.facts.certificates_end);
        let unhealthy =
            board.unhealthy_reason().map(|why| why[board.name.len()..].trim().to_owned());
        [
            board.name.clone(),
            if board.is_worker { "worker" } else { "server" }.to_owned(),
            if all == 0 { String::new() } else { format!("{done} of {all}") },
            unhealthy.unwrap_or_else(|| "healthy".to_owned()),
            end.map(day).unwrap_or_default(),
        ]
    };
    let rows: Vec<_> = view.boards.iter().map(row).collect();
    table::draw(["BOARD", "ROLE", "STEPS", "STATE", "CERTIFICATES EXPIRE"], &rows, out)
}

fn show_json(rollout: Option<&Rollout>, view: &RolloutView, out: &mut dyn Write) -> io::Result<()> {
    let board = |board: &RolloutBoard| {
        let (done, all) = step_counts(rollout, board);
        let end = board.state.as_ref().and_then(|state| state.facts.certificates_end);
        serde_json::json!({
            "name": board.name,
            "worker": board.is_worker,
            "turns_done": done,
            "turns": all,
            "trouble": board.unhealthy_reason(),
            "certificates_end": end.map(day),
        })
    };
    let rollout = rollout.map(|rollout| {
        let (state, reason) = match &rollout.state {
            RolloutState::Running => ("running", None),
            RolloutState::Paused => ("paused", None),
            RolloutState::Stopped(why) => ("stopped", Some(why)),
            RolloutState::Cancelled(why) => ("cancelled", Some(why)),
            RolloutState::Done => ("done", None),
        };
        serde_json::json!({
            "name": rollout.name,
            "state": state,
            "reason": reason,
            "turn": rollout.current_node(),
            "cordoned": rollout.cordoned,
            "unchecked_pods": rollout.unchecked_pods,
            "omitted_tests": rollout.omitted_tests,
            "already_failing": rollout.already_failing,
            "skipped": rollout.skipped_boards(),
            "will_retry": rollout.awaits_retry(),
            "deferred": Vec::from_iter(rollout.backlog.deferred.iter().map(|it| &it.name)),
        })
    });
    let boards: Vec<_> = view.boards.iter().map(board).collect();
    writeln!(out, "{:#}", serde_json::json!({ "rollout": rollout, "boards": boards }))
}

fn abort_job(call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    if !nix::unistd::geteuid().is_root() {
        return Err(CommandFailure::failed("only root can abort a job").fix("run it with sudo"));
    }

    let config = call.config()?;
    let Some(task) = JobRunner::new(&config, &host::env(), &handler_for).abort()? else {
        return Err(CommandFailure::failed("no job is running on this board")
            .fix("run this on the board that `k3s-server status` names"));
    };

    writeln!(
        call.out,
        "Aborted the job \"{} {task}\". Its changes were not undone.",
        config.node_name
    )?;
    if matches!(task, JobTask::Act(RolloutAction::Upgrade(upgrade)) if upgrade.uses_apt()) {
        writeln!(
            call.out,
            "The next upgrade, or `dpkg --configure --pending`, finishes the installation."
        )?;
    }
    Ok(())
}

/// Runs this board's rollout step, as root.
fn run_step(config: &Config) -> Result<(), CommandFailure> {
    let failed = |error: &dyn std::fmt::Display| CommandFailure::failed(error.to_string());
    let logs = logging::init(&LogOptions { debug: config.debug, filter: None });
    let _logs = logs.map_err(|error| failed(&error))?;
    JobRunner::new(config, &host::env(), &handler_for).run().map_err(|error| failed(&error))
}

/// Returns the handler that carries out an action as root.
fn handler_for(action: &RolloutAction) -> Box<dyn ActionHandler> {
    match action {
        RolloutAction::RestartK3s => Box::new(FollowUp::RestartK3s),
        RolloutAction::Reboot => Box::new(FollowUp::Reboot),
        RolloutAction::RenewCertificates => Box::new(RenewCertificatesHandler),
        RolloutAction::ApplyFlags => Box::new(reconfigure::ApplySettingsHandler::RecordedFlags),
        RolloutAction::ApplySettings => Box::new(reconfigure::ApplySettingsHandler::OfJob),
        RolloutAction::ApplyToken => Box::new(reconfigure::ApplyTokenHandler),
        RolloutAction::SecretsEncrypt(step) => Box::new(reconfigure::SecretsEncryptHandler(*step)),
        RolloutAction::Upgrade(what) => Box::new(what.clone()),
    }
}

impl From<RevocationError> for CommandFailure {
    fn from(error: RevocationError) -> Self {
        Self::of(&error)
    }
}
