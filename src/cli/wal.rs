//! `wal verify`, `wal dump` and `wal repair`.

use std::io;

use clap::{Arg, ArgAction};

use super::call::Call;
use super::failure::{CommandFailure, failed};
use super::options::{Format, directory_argument, output};
use k3s_server_base::env::account::become_owner;
use k3s_server_data::data_dir;

const ACCEPT_DATA_LOSS: &str = "accept-data-loss";

pub(super) fn parser() -> clap::Command {
    clap::Command::new("wal")
        .about("Inspect a log, of a running or a stopped node, or repair a damaged one")
        .subcommand_required(true)
        .disable_help_subcommand(true)
        .subcommand(
            on_directory(clap::Command::new("verify"))
                .about("Check every segment and frame and report the first damage"),
        )
        .subcommand(
            on_directory(clap::Command::new("dump")).about("Print every committed write in order"),
        )
        .subcommand(repair())
}

fn on_directory(command: clap::Command) -> clap::Command {
    command.arg(output()).arg(directory_argument())
}

fn repair() -> clap::Command {
    clap::Command::new("repair")
        .about("Start the damaged log of a stopped node over")
        .long_about(
            "Start the damaged log of a stopped node over. For the only server of a cluster: a node with others is \
             removed from the cluster and joins it again. A normal start repairs damage that loses nothing. Use this command \
             only when acknowledged writes cannot be read. It prints what is kept and what is lost, moves the damaged log \
             to wal.damaged-N beside it, and goes on with the state and what can be read of the log after it.",
        )
        .arg(directory_argument())
        .arg(
            Arg::new(ACCEPT_DATA_LOSS)
                .long(ACCEPT_DATA_LOSS)
                .action(ArgAction::SetTrue)
                .help("Give up acknowledged writes that cannot be read; without it they are only listed"),
        )
}

pub(super) fn run(call: &mut Call<'_>) -> Result<(), CommandFailure> {
    let (directory, json) = (call.directory(), call.format() == Format::Json);
    match call.subcommand() {
        Some("verify") => data_dir::verify(&directory, json, call.out).map_err(not_shown),
        Some("dump") => data_dir::dump(&directory, json, call.out).map_err(not_shown),
        _ => {
            become_owner(&directory).map_err(failed)?;
            data_dir::repair(&directory, call.flag(ACCEPT_DATA_LOSS), call.out)
                .map_err(|error| failed(&error).remedied(error.remedy()))
        }
    }
}

fn not_shown(error: data_dir::ToolError) -> CommandFailure {
    let seen_enough = |error: &io::Error| error.kind() == io::ErrorKind::BrokenPipe;
    if matches!(&error, data_dir::ToolError::Io(error) if seen_enough(error)) {
        return io::Error::from(io::ErrorKind::BrokenPipe).into();
    }
    failed(error)
}
