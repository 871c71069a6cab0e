//! The commands `restart`, `reboot` and `rollout`.

use std::io::{self, Write};

use clap::{Arg, ArgAction, ArgMatches};

use super::options::{formats, on_server, with_keys};
use super::rollout_work::work_of;
use super::{Failure, World};
use crate::admin::table;
use k3s_server_appliance::rollout::certificates::day;
use k3s_server_appliance::rollout::job_runner::JobRunner;
use k3s_server_appliance::rollout::turns::{self, Wish};
use k3s_server_appliance::rollout::{
    Action, Plan, Rollout, RolloutBoard, RolloutError, Scope, State, View, command,
};
use k3s_server_base::env::host;
use k3s_server_cluster::client::{Connection, block_on};
use k3s_server_platform::k3s::Places;
use k3s_server_platform::k3s::existing::effective::Effective;
use k3s_server_platform::telemetry::logging::{self, Logging};
use k3s_server_settings::config::Config;

/// What `k3s-server-turn.service` runs.
pub(super) const TAKE_TURN: &str = "take-turn";

const NO_WAIT: &str = "no-wait";

/// What is asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Begin a rollout; whether to follow it.
    Begin(Plan, bool),
    /// Show the last one and the boards; whether as JSON.
    Status(bool),
    /// Follow the one that is under way.
    Watch,
    /// Pause, resume or cancel it; whether to follow it.
    Wish(Wish, bool),
    /// Take a worker out of all rollouts.
    Forget(String),
}

/// For every command that begins a rollout.
pub(super) fn no_wait() -> Arg {
    Arg::new(NO_WAIT)
        .long(NO_WAIT)
        .action(ArgAction::SetTrue)
        .help("Return at once, without showing the progress")
}

/// Whether such a command follows its rollout.
pub(super) fn waits(matches: &ArgMatches) -> bool {
    !matches.get_flag(NO_WAIT)
}

/// The parsers of these commands.
pub(super) fn parsers() -> [clap::Command; 3] {
    let command = |name, about| on_server(clap::Command::new(name)).about(about);
    let boards = Arg::new("boards")
        .value_name("BOARD")
        .num_args(1..)
        .help("Servers or workers, by name [default: all]");
    let watch = Arg::new("watch")
        .long("watch")
        .short('w')
        .action(ArgAction::SetTrue)
        .conflicts_with("output")
        .help("Show the progress until the rollout ends; fail if it stops");
    let worker = Arg::new("worker").value_name("WORKER").required(true).help("Its name");
    [
        command("restart", "Restart K3s on one board after the other; pods keep running")
            .args([boards.clone(), no_wait()]),
        command("reboot", "Drain and reboot one board after the other").args([boards, no_wait()]),
        clap::Command::new("rollout")
            .about("Show or steer what goes through the boards one at a time")
            .subcommand_required(true)
            .disable_help_subcommand(true)
            .subcommands([
                command(
                    "status",
                    "Show the last rollout, the boards, and when K3s' certificates end",
                )
                .args([formats(&["table", "json"]), watch]),
                command("pause", "Give no further board its turn until the rollout is resumed"),
                command("resume", "Go on after a pause or a stop; a failed step is tried again")
                    .arg(no_wait()),
                command("cancel", "End the rollout; a board that has begun its job finishes it"),
                command("forget", "Stop waiting for a worker that is gone for good").arg(worker),
                with_keys(clap::Command::new(TAKE_TURN), false)
                    .about("Do this board's job; what k3s-server-turn.service runs")
                    .hide(true),
            ]),
    ]
}

/// What one of them, or a subcommand of `rollout`, asks for.
pub(super) fn request(name: &str, matches: &ArgMatches) -> Request {
    let begin = |action| {
        let names = matches.get_many::<String>("boards");
        let on = names.map_or(Scope::All, |names| Scope::Boards(names.cloned().collect()));
        Request::Begin(Plan::one(name, action, on), waits(matches))
    };
    let word = |name| matches.get_one::<String>(name).cloned().unwrap_or_default();
    match name {
        "restart" => begin(Action::RestartK3s),
        "reboot" => begin(Action::Reboot),
        "status" if matches.get_flag("watch") => Request::Watch,
        "status" => Request::Status(word("output") == "json"),
        "pause" => Request::Wish(Wish::Pause, false),
        "resume" => Request::Wish(Wish::Resume, waits(matches)),
        "cancel" => Request::Wish(Wish::Cancel, false),
        "forget" => Request::Forget(word("worker")),
        _ => unreachable!("clap knows no other command of rollouts"),
    }
}

/// An error of a rollout, as the end of a command.
pub(super) fn failure(error: RolloutError) -> Failure {
    if let RolloutError::Io(error) = error {
        return error.into();
    }
    Failure::failed(error.to_string()).remedied(error.remedy())
}

/// Does it.
pub(super) fn run(
    connection: &Connection,
    request: Request,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let done = block_on(async {
        match request {
            Request::Begin(plan, waits) => {
                let rollout = command::begin(connection, &host::env(), plan).await?;
                follow(connection, &rollout, waits, out).await
            }
            Request::Status(as_json) => {
                let (rollout, view) = command::look(connection).await?;
                let show = if as_json { show_json } else { show_table };
                Ok(show(rollout.as_ref(), &view, out)?)
            }
            Request::Watch => {
                let rollout = command::look(connection).await?.0.ok_or(RolloutError::Idle)?;
                follow(connection, &rollout, true, out).await
            }
            Request::Wish(wish, waits) => {
                follow(connection, &command::wish(connection, wish).await?, waits, out).await
            }
            Request::Forget(name) => {
                command::forget(connection, &name).await?;
                Ok(writeln!(out, "rollouts no longer wait for {name}")?)
            }
        }
    });
    done?.map_err(failure)
}

/// Begins a rollout, and shows its progress if it is waited for.
pub fn begin_and_follow(
    connection: &Connection,
    plan: Plan,
    waits: bool,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    run(connection, Request::Begin(plan, waits), out)
}

async fn follow(
    connection: &Connection,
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

fn show_table(rollout: Option<&Rollout>, view: &View, out: &mut dyn Write) -> io::Result<()> {
    match rollout {
        Some(rollout) => {
            writeln!(out, "{}", rollout.summary())?;
            if let State::Stopped(why) = &rollout.state {
                let remedy = RolloutError::Stopped(why.clone()).remedy();
                writeln!(out, "  fix: {}", remedy.unwrap_or_default())?;
            }
            turns::doing(rollout, view).iter().try_for_each(|doing| writeln!(out, "  {doing}"))?;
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

fn show_json(rollout: Option<&Rollout>, view: &View, out: &mut dyn Write) -> io::Result<()> {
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
            State::Running => ("running", None),
            State::Paused => ("paused", None),
            State::Stopped(why) => ("stopped", Some(why)),
            State::Cancelled(why) => ("cancelled", Some(why)),
            State::Done => ("done", None),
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

/// Root's part.
pub(super) fn take_turn(config: &Config, world: &World) -> Result<(), Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::failed(error.to_string());
    let logs = logging::init(&Logging { debug: config.debug, filter: None });
    let _logs = logs.map_err(|error| failed(&error))?;
    let places = Places { k3s_file: world.paths.upstream_file.clone(), ..Places::default() };
    let config = Effective::read(&places).with_data_dir(config);
    JobRunner::new(&config, &host::env(), &work_of).run().map_err(|error| failed(&error))
}
