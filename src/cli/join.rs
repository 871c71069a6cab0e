//! The `join` command, which makes the next start leave the cluster on disk and join the configured
//! one.

use std::io::{self, Write as _};
use std::sync::Arc;

use clap::Args;

use super::call::CommandContext;
use super::check::refusal;
use super::failure::{CommandFailure, failed};
use super::options::{AFTER_HELP, ConfigFlags};
use super::prompt::confirm;
use k3s_server_base::env::account::become_owner;
use k3s_server_base::env::host;
use k3s_server_cluster::join;
use k3s_server_data::recovery;

/// Leave the current cluster and join the one named in the configuration
///
/// At its next start, this server quarantines its data (nothing is deleted) and joins the cluster
/// named by `server` and `token`. Use it for a server that bootstrapped a cluster by mistake, that
/// still has the data of a previous cluster, or that was left out of a cluster reset.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct JoinArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(args: &JoinArgs, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let config = &call.config()?;
    become_owner(&config.db_dir).map_err(failed)?;
    let refusal = || match refusal(config, Arc::new(join::NetworkDialer)) {
        // With the list, a server without a cluster to join could end up in a new, empty one.
        Some(refusal) if refusal.certain || !config.cluster_servers.is_empty() => {
            Some(refusal.text)
        }
        Some(doubt) => {
            // The cluster may be reachable by the time this server starts.
            drop(writeln!(
                io::stderr(),
                "the configured cluster cannot be reached right now: {doubt}"
            ));
            None
        }
        None => None,
    };
    recovery::join_command::run(&host::env(), config, args.yes, &refusal, &confirm, call.out)
        .map_err(|error| CommandFailure::of(&error).of_configuration_if(error.is_configuration()))
}
