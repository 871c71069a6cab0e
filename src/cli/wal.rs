//! The `wal` command, which verifies, dumps or repairs the write-ahead log.

use std::io;

use clap::{Args, Subcommand};

use super::call::CommandContext;
use super::failure::{CommandFailure, Exit, failed};
use super::options::{DirectoryArgument, OutputFormat, TextOrJson};
use k3s_server_base::env::account::become_owner;
use k3s_server_data::data_dir;

/// Inspect or repair a server's write-ahead log
#[derive(Subcommand)]
pub(super) enum WalCommand {
    /// Check every segment and frame and report the first damage; the server may be running
    Verify(InspectArgs),
    /// Print every committed write in order; the server may be running
    ///
    /// The log records that a write is committed together with a later write. After a crash or a
    /// power cut, the last acknowledged write may therefore be missing from the output, although
    /// the server still has it.
    Dump(InspectArgs),
    /// Replace the damaged log of a stopped server with a new one
    ///
    /// Use this only on the single server of a cluster, and only when acknowledged writes cannot be
    /// read. A normal start repairs any damage that loses no data, and a server that has peers
    /// should be removed from the cluster and joined again instead.
    ///
    /// The command prints what is kept and what is lost, and moves the damaged log to
    /// wal.damaged-N. The server continues from its stored state and the readable log entries after
    /// it.
    Repair {
        #[command(flatten)]
        target: DirectoryArgument,
        /// Discard acknowledged writes that cannot be read; without this flag they are only listed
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

pub(super) fn run(
    command: WalCommand,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    match command {
        WalCommand::Verify(InspectArgs { format, target }) => {
            data_dir::verify(&target.directory, format.output == OutputFormat::Json, call.out)
                .map_err(not_shown)
        }
        WalCommand::Dump(InspectArgs { format, target }) => {
            data_dir::dump(&target.directory, format.output == OutputFormat::Json, call.out)
                .map_err(not_shown)
        }
        WalCommand::Repair { target, accept_data_loss } => {
            become_owner(&target.directory).map_err(failed)?;
            data_dir::repair(&target.directory, accept_data_loss, call.out)
                .map_err(|error| CommandFailure::of(&error))
        }
    }
}

fn not_shown(error: data_dir::ToolError) -> CommandFailure {
    // `Io` is also an error of the card, which must keep its own message.
    if let data_dir::ToolError::Io(error) = &error
        && error.kind() == io::ErrorKind::BrokenPipe
    {
        return CommandFailure::silent(Exit::OutputClosed);
    }
    failed(error)
}
