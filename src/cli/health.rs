//! The `health` command, which tells an A/B update system whether this release works on this
//! server.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::call::CommandContext;
use super::failure::CommandFailure;
use k3s_server_base::env::host;
use k3s_server_base::run_dir;
use k3s_server_base::systemd::health::{self, ReleaseHealth};
use k3s_server_cluster::client::block_on;

/// Check after an update whether this release works on this server
///
/// Intended for systems that roll back to the previous image on failure (see
/// k3s-server-health.service). The release counts as broken if it rejects the configuration, cannot
/// open the log or the state, or cannot use the certificates. A server that is only waiting for
/// other servers counts as healthy.
#[derive(Args)]
#[command(after_help = EXIT_STATUS)]
pub(super) struct HealthArgs {
    /// Time to wait for the server to become healthy before it counts as broken [default: 300]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    timeout: Option<u64>,
    /// Runtime directory of the unit [default: /run/k3s-server]
    #[arg(long, value_name = "DIR")]
    runtime_dir: Option<PathBuf>,
}

const EXIT_STATUS: &str =
    "Exit status: 0 healthy or waiting for other servers, 1 broken, 64 invalid usage.";

/// Waits for the server's startup result. Succeeds if this release may stay installed, and fails if
/// the release itself is broken.
pub(super) fn run(args: HealthArgs, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let directory = args.runtime_dir.unwrap_or_else(|| run_dir::DAEMON.into());
    let timeout = args.timeout.map_or(health::DEFAULT_TIMEOUT, Duration::from_secs);
    match block_on(health::watch(&directory, &*host::env().clock, timeout))? {
        ReleaseHealth::Healthy(why) => Ok(writeln!(call.out, "well: {why}")?),
        ReleaseHealth::Broken(why) => Err(CommandFailure::failed(format!("broken: {why}")).fix(
            "`journalctl -u k3s-server -b` has the details; an image with two slots rolls \
                 back to the other slot",
        )),
    }
}
