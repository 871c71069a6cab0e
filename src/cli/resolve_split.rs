//! `k3s-server resolve-split`: ends a split brain, from either side.

use clap::Args;

use super::call::CommandContext;
use super::failure::{CommandFailure, failed};
use super::options::{AFTER_HELP, ConfigFlags};
use super::prompt::confirm_while_connected;
use crate::cli::call::require_server;
use k3s_server_base::env::account::become_owner;
use k3s_server_base::env::host;
use k3s_server_base::formatting::{size, span, to_the_minute, unix};
use k3s_server_cluster::client::block_on;
use k3s_server_data::restore::UNDO;
use k3s_server_data::restore::resolve_split::{self, DataToKeep, Resolution, SideSummary};

/// End a split brain by replacing the data of one side with the other's
///
/// With --keep-local, this server's side keeps its data and the servers of the other side resync
/// from it. Use this to bring in a server that was offline during a restore. Without the flag, this
/// side resyncs from the other one. The command shows each side's servers, last write and size,
/// and asks first. Each server quarantines its old data; see `k3s-server quarantine list`.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct ResolveSplitArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// A server of the other side, if there are several sides
    #[arg(value_name = "SERVER")]
    other: Option<String>,
    /// Keep the data of this server's side, and replace the data of the other side
    #[arg(long)]
    keep_local: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(
    args: ResolveSplitArgs,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let config = &call.config()?;
    require_server(config)?;
    let env = &host::env();
    become_owner(&config.db_dir).map_err(failed)?;
    let choice = DataToKeep { keep_local: args.keep_local, other: args.other.as_deref() };
    let prompt = async |resolution: &Resolution| {
        let warning = warning(resolution, unix(env.clock.wall()));
        writeln!(call.out, "{warning}").and_then(|()| call.out.flush()).is_ok()
            && (args.yes || confirm_while_connected("Continue?").await)
    };
    let report = block_on(resolve_split::resolve(config, env, choice, prompt))??;
    Ok(writeln!(call.out, "{}", report.ok_or_else(super::restore::not_confirmed)?)?)
}

/// Describes the sides, and what happens to them. `now` is the time in Unix seconds.
fn warning(Resolution { kept, replaced }: &Resolution, now: i64) -> String {
    let line = |fate: &str, SideSummary { servers, last_write, bytes }: &SideSummary| {
        let written = last_write.map(u64::cast_signed).map_or("unknown".to_owned(), |at| {
            let ago = u64::try_from(now.saturating_sub(at)).unwrap_or_default();
            format!("{} ({} ago)", to_the_minute(at), span(ago))
        });
        format!("{fate:9} {servers}\n{:9} last write {written}, size {}\n", "", size(*bytes))
    };
    let lost: String = replaced.iter().map(|side| line("Replaced:", side)).collect();
    let servers: Vec<&str> = replaced.iter().map(|side| &*side.servers).collect();
    format!(
        "{}{lost}WARNING: This replaces the data on {} with the data from {}, and restarts K3s there.\n{UNDO}",
        line("Kept:", kept),
        servers.join(", "),
        kept.servers
    )
}
