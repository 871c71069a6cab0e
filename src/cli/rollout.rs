//! The commands `restart`, `reboot` and `rollout`.

use std::io::{self, Write};

use clap::{Arg, ArgAction};

use super::call::Call;
use super::failure::CommandFailure;
use super::options::Format;
use super::options::{formats, on_server, with_keys};
use super::table;
use k3s_server_appliance::reconfigure;
use k3s_server_appliance::rollout::certificates::Renewal;
use k3s_server_appliance::rollout::certificates::day;
use k3s_server_appliance::rollout::job_runner::JobRunner;
use k3s_server_appliance::rollout::sequencing::{self, OperatorRequest};
use k3s_server_appliance::rollout::{
    Action, Rollout, RolloutBoard, RolloutError, RolloutPlan, RolloutState, RolloutView, Scope,
    command,
};
use k3s_server_appliance::rollout::{ActionHandler, FollowUp};
use k3s_server_base::env::host;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_host::telemetry::logging::{self, Logging};
use k3s_server_settings::config::Config;

/// What `k3s-server-turn.service` runs.
const TAKE_TURN: &str = "take-turn";

const NO_WAIT: &str = "no-wait";

/// For every command that begins a rollout.
pub(super) fn no_wait() -> Arg {
    Arg::new(NO_WAIT)
        .long(NO_WAIT)
        .action(ArgAction::SetTrue)
        .help("Return at once, without showing the progress")
}

/// Whether such a command follows its rollout.
pub(super) fn waits(call: &Call<'_>) -> bool {
    !call.flag(NO_WAIT)
}

const IGNORE_BUDGETS: &str = "ignore-budgets";

/// For every command that drains.
pub(super) fn ignore_budgets() -> Arg {
    Arg::new(IGNORE_BUDGETS)
        .long(IGNORE_BUDGETS)
        .action(ArgAction::SetTrue)
        .help("Go on although a disruption budget keeps a pod from moving")
}

pub(super) fn ignores_budgets(call: &Call<'_>) -> bool {
    call.flag(IGNORE_BUDGETS)
}

fn command(name: &'static str, about: &'static str) -> clap::Command {
    on_server(clap::Command::new(name)).about(about)
}

fn boards() -> Arg {
    Arg::new("boards")
        .value_name("BOARD")
        .num_args(1..)
        .help("Servers or workers, by name [default: all]")
}

pub(super) fn restart_parser() -> clap::Command {
    command("restart", "Restart K3s on one board after the other; pods keep running")
        .args([boards(), no_wait()])
}

pub(super) fn reboot_parser() -> clap::Command {
    command("reboot", "Drain and reboot one board after the other").args([
        boards(),
        no_wait(),
        ignore_budgets(),
    ])
}

pub(super) fn parser() -> clap::Command {
    let watch = Arg::new("watch")
        .long("watch")
        .short('w')
        .action(ArgAction::SetTrue)
        .conflicts_with("output")
        .help("Show the progress until the rollout ends; fail if it stops");
    let worker = Arg::new("worker").value_name("WORKER").required(true).help("Its name");
    clap::Command::new("rollout")
        .about("Show or steer what goes through the boards one at a time")
        .subcommand_required(true)
        .disable_help_subcommand(true)
        .subcommands([
            command(
                "status",
                "Show the last rollout, the boards, and when K3s' certificates expire",
            )
            .args([formats(&["table", "json"]), watch]),
            command("pause", "Give no further board its turn until the rollout is resumed"),
            command("resume", "Go on after a pause or a stop; a failed step is tried again")
                .args([no_wait(), ignore_budgets()]),
            command(
                "cancel",
                "End the rollout and its drain; a board that has begun its job finishes it",
            ),
            command("forget", "Stop waiting for a worker that is gone for good").arg(worker),
            with_keys(clap::Command::new(TAKE_TURN), false)
                .about("Do this board's job; what k3s-server-turn.service runs")
                .hide(true),
        ])
}

/// `restart` and `reboot`
pub(super) fn begin(call: &mut Call<'_>) -> Result<(), CommandFailure> {
    let (name, names) = (call.path[0], call.values("boards"));
    let action = if name == "reboot" { Action::Reboot } else { Action::RestartK3s };
    let on = if names.is_empty() { Scope::All } else { Scope::Boards(names) };
    let plan = RolloutPlan {
        ignores_budgets: ignores_budgets(call),
        ..RolloutPlan::one(name, action, on)
    };
    begin_and_follow(&call.connection()?, plan, waits(call), call.out)
}

/// Begins a rollout, and shows its progress if it is waited for.
pub(super) fn begin_and_follow(
    connection: &ClientTarget,
    plan: RolloutPlan,
    waits: bool,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    Ok(block_on(async {
        let rollout = command::begin(connection, &host::env(), plan).await?;
        follow(connection, &rollout, waits, out).await
    })??)
}

/// `rollout …`
pub(super) fn run(call: &mut Call<'_>) -> Result<(), CommandFailure> {
    if call.subcommand() == Some(TAKE_TURN) {
        return take_turn(&call.config_of_k3s()?);
    }
    Ok(block_on(steer(&call.connection()?, call))??)
}

async fn steer(connection: &ClientTarget, call: &mut Call<'_>) -> Result<(), RolloutError> {
    let (wish, waits) = match call.subcommand() {
        Some("pause") => (OperatorRequest::Pause, false),
        Some("resume") => (
            if ignores_budgets(call) {
                OperatorRequest::ResumePastBudgets
            } else {
                OperatorRequest::Resume
            },
            waits(call),
        ),
        Some("cancel") => {
            if command::discard_unreadable(connection).await? {
                writeln!(
                    call.out,
                    "a record that could not be read is deleted; `kubectl get nodes` shows whether a node is left cordoned"
                )?;
                if command::look(connection).await?.0.is_none_or(|rollout| rollout.has_ended()) {
                    return Ok(());
                }
            }
            (OperatorRequest::Cancel, false)
        }
        Some("forget") => {
            let name = call.word("worker");
            command::forget(connection, &name).await?;
            return Ok(writeln!(call.out, "rollouts no longer wait for {name}")?);
        }
        _ => {
            let (rollout, view) = command::look(connection).await?;
            if call.flag("watch") {
                return follow(connection, &rollout.ok_or(RolloutError::Idle)?, true, call.out)
                    .await;
            }
            let show = if call.format() == Format::Json { show_json } else { show_table };
            return Ok(show(rollout.as_ref(), &view, call.out)?);
        }
    };
    follow(connection, &command::wish(connection, wish).await?, waits, call.out).await
}

async fn follow(
    connection: &ClientTarget,
    rollout: &Rollout,
    waits: bool,
    out: &mut dyn Write,
) -> Result<(), RolloutError> {
    if !waits {
        return Ok(writeln!(out, "{}", rollout.summary())?);
    }
    if rollout.goes_on() {
        writeln!(out, "The rollout goes on after Ctrl-C, and when this board reboots.")?;
    }
    command::follow(connection, &host::env(), rollout.id, out).await
}

/// How many of a board's turns have ended, and how many it has.
fn turns_of(rollout: Option<&Rollout>, board: &RolloutBoard) -> (usize, usize) {
    let Some(Rollout { steps, done, .. }) = rollout else { return (0, 0) };
    let count = |first| steps.iter().take(first).filter(|step| step.board == board.name).count();
    (count(*done), count(steps.len()))
}

fn show_table(
    rollout: Option<&Rollout>,
    view: &RolloutView,
    out: &mut dyn Write,
) -> io::Result<()> {
    match rollout {
        Some(rollout) => {
            writeln!(out, "{}", rollout.summary())?;
            if let RolloutState::Stopped(why) = &rollout.state {
                let remedy = RolloutError::Stopped(why.clone()).remedy();
                writeln!(out, "  fix: {}", remedy.unwrap_or_default())?;
            }
            sequencing::doing(rollout, view)
                .iter()
                .try_for_each(|doing| writeln!(out, "  {doing}"))?;
            if let Some(node) = &rollout.cordoned {
                writeln!(out, "  the node {node} is cordoned for now")?;
            }
        }
        None => writeln!(out, "this cluster has had no rollout")?,
    }
    let row = |board: &RolloutBoard| {
        let (done, all) = turns_of(rollout, board);
        let end = board.state.as_ref().and_then(|state| state.facts.certificates_end);
        let unwell = board.unwell().map(|why| why[board.name.len()..].trim().to_owned());
        [
            board.name.clone(),
            if board.is_worker { "worker" } else { "server" }.to_owned(),
            if all == 0 { String::new() } else { format!("{done} of {all}") },
            unwell.unwrap_or_else(|| "well".to_owned()),
            end.map(day).unwrap_or_default(),
        ]
    };
    let rows: Vec<_> = view.boards.iter().map(row).collect();
    table::draw(["BOARD", "ROLE", "TURNS", "STATE", "CERTIFICATES END"], &rows, out)
}

fn show_json(rollout: Option<&Rollout>, view: &RolloutView, out: &mut dyn Write) -> io::Result<()> {
    let board = |board: &RolloutBoard| {
        let (done, all) = turns_of(rollout, board);
        let end = board.state.as_ref().and_then(|state| state.facts.certificates_end);
        serde_json::json!({
            "name": board.name,
            "worker": board.is_worker,
            "turns_done": done,
            "turns": all,
            "trouble": board.unwell(),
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
            "turn": rollout.turn(),
            "cordoned": rollout.cordoned,
        })
    });
    let boards: Vec<_> = view.boards.iter().map(board).collect();
    writeln!(out, "{:#}", serde_json::json!({ "rollout": rollout, "boards": boards }))
}

/// Does this board's job, as root.
fn take_turn(config: &Config) -> Result<(), CommandFailure> {
    let failed = |error: &dyn std::fmt::Display| CommandFailure::failed(error.to_string());
    let logs = logging::init(&Logging { debug: config.debug, filter: None });
    let _logs = logs.map_err(|error| failed(&error))?;
    JobRunner::new(config, &host::env(), &work_of).run().map_err(|error| failed(&error))
}

/// Root's side of an action.
fn work_of(action: &Action) -> Box<dyn ActionHandler> {
    match action {
        Action::RestartK3s => Box::new(FollowUp::RestartK3s),
        Action::Reboot => Box::new(FollowUp::Reboot),
        Action::RenewCertificates => Box::new(Renewal),
        Action::ApplyFlags => Box::new(reconfigure::ApplyFlagsHandler),
        Action::ApplyToken => Box::new(reconfigure::ApplyTokenHandler),
        Action::SecretsEncrypt(step) => Box::new(reconfigure::SecretsEncryptHandler(*step)),
        Action::Upgrade(what) => Box::new(what.clone()),
    }
}
