//! `wal verify`, `wal dump` and `wal repair`.

use std::io;

use clap::{Args, Subcommand};

use super::call::Call;
use super::failure::{CommandFailure, failed};
use super::options::{DirectoryArgument, Format, TextOrJson};
use k3s_server_base::env::account::become_owner;
use k3s_server_data::data_dir;

#[derive(Subcommand)]
#[command(about = "Inspect a log, of a running or a stopped node, or repair a damaged one")]
pub(super) enum WalCommand {
    #[command(about = "Check every segment and frame and report the first damage")]
    Verify(InspectArgs),
    #[command(about = "Print every committed write in order")]
    Dump(InspectArgs),
    #[command(about = "Start the damaged log of a stopped node over")]
    #[command(
        long_about = "Start the damaged log of a stopped node over. For the only server of a cluster: a node with others is \
             removed from the cluster and joins it again. A normal start repairs damage that loses nothing. Use this command \
             only when acknowledged writes cannot be read. It prints what is kept and what is lost, moves the damaged log \
             to wal.damaged-N beside it, and goes on with the state and what can be read of the log after it."
    )]
    Repair {
        #[command(flatten)]
        target: DirectoryArgument,
        #[arg(
            help = "Give up acknowledged writes that cannot be read; without it they are only listed"
        )]
        #[arg(long)]
        accept_data_loss: bool,
    },
}

#[derive(Args)]
pub(super) struct InspectArgs {
    #[command(flatten)]
    format: TextOrJson,
    #[command(flatten)]
    target: DirectoryArgument,
}

pub(super) fn run(command: WalCommand, call: &mut Call<'_>) -> Result<(), CommandFailure> {
    match command {
        WalCommand::Verify(InspectArgs { format, target }) => {
            data_dir::verify(&target.directory, format.output == Format::Json, call.out)
                .map_err(not_shown)
        }
        WalCommand::Dump(InspectArgs { format, target }) => {
            data_dir::dump(&target.directory, format.output == Format::Json, call.out)
                .map_err(not_shown)
        }
        WalCommand::Repair { target, accept_data_loss } => {
            become_owner(&target.directory).map_err(failed)?;
            data_dir::repair(&target.directory, accept_data_loss, call.out)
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
