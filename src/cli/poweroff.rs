//! The command `poweroff`, and the commands with which the units stop this board's pods.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;

use super::call::CommandContext;
use super::failure::{CommandFailure, failed};
use k3s_server_appliance::boards::poweroff_files::now;
use k3s_server_appliance::poweroff::{command, runner};
use k3s_server_cluster::client::block_on;
use k3s_server_host::systemctl::{self, DATASTORE, UnitState};
use k3s_server_host::telemetry::logging::{self, LogOptions};
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::pod_stop::{PodGroup, RunningPods};
use k3s_server_settings::config::{keys, kinds};

/// The range of `--timeout`. The request alone needs some seconds to reach the workers.
const TIMEOUT_MIN: Duration = Duration::from_secs(30);
const TIMEOUT_MAX: Duration = Duration::from_hours(24);

/// The longest wait for the daemon to take this board's pods out of their Services, and to stop.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(10);

/// The default of `pod-shutdown-timeout`, for a configuration that cannot be loaded.
const POD_TIMEOUT: Duration = Duration::from_mins(5);

/// Stop all apps, then power off the workers and the servers
///
/// Run it as root on any board. It needs no quorum and asks no question. The boards continue if the
/// command is interrupted. To start the cluster again, switch them on in any order.
#[derive(Args)]
pub(super) struct PoweroffArgs {
    /// Time within which all boards are to be off; apps that need more than 60 % of it are killed
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = timeout)]
    timeout: Duration,
}

fn timeout(text: &str) -> Result<Duration, String> {
    let parsed = text.parse().map(Duration::from_secs).ok().or_else(|| kinds::duration(text).ok());
    let valid = parsed.filter(|timeout| (TIMEOUT_MIN..=TIMEOUT_MAX).contains(timeout));
    valid.ok_or_else(|| "expected a duration from 30s to 24h, such as 90s or 5m".to_owned())
}

pub(super) fn run(
    args: &PoweroffArgs,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    if !nix::unistd::geteuid().is_root() {
        return Err(failed("only root can power the cluster off").fix("run the command with sudo"));
    }
    if !systemctl::is_booted() || !super::server::is_configured(&call.world.paths) {
        return Err(failed(
            "this host is not a board of a cluster: k3s-server is not set up as a service",
        )
        .fix("run the command on a server or a worker"));
    }
    let name = call.config().map_or_else(|_| "this board".to_owned(), |it| it.node_name.clone());
    let see_journal =
        format!("see `journalctl -u {}`, and run `poweroff` on each board", command::UNIT);
    let has_list = command::begin(&name, args.timeout, call.out)
        .map_err(|error| failed(format!("cannot begin to power off: {error}")).fix(&see_journal))?;
    let Some(request) = command::follow(args.timeout, call.out)? else {
        return Err(failed("this board has not begun to power off in time").fix(see_journal));
    };
    let problem = match request.unreached().join(", ") {
        _ if !has_list => "could not reach any other board, because k3s-server has had no contact \
                           with the cluster since this board booted"
            .to_owned(),
        names if names.is_empty() => return Ok(()),
        names => format!("could not reach {names}"),
    };
    Err(failed(problem).fix("run `sudo poweroff` on each board that is still on"))
}

/// Returns K3s' data directory. A mistake in the configuration must not prevent a clean stop.
fn data_dir(call: &CommandContext<'_>) -> PathBuf {
    call.config_of_k3s().map(|config| config.data_dir.clone()).unwrap_or_else(|_| {
        let of_k3s = EffectiveConfig::read(&call.paths()).data_dir();
        of_k3s.unwrap_or_else(|| keys::DEFAULT_DATA_DIR.into())
    })
}

/// Carries out a request to power off on this board.
pub(super) fn power_off_board(call: &CommandContext<'_>) -> Result<(), CommandFailure> {
    let _logs = logging::init(&LogOptions { debug: false, filter: None }).map_err(failed)?;
    if block_on(runner::run(&data_dir(call))).flatten().map_err(failed)? {
        // The shutdown ends this process. An exit would make the path unit start it again.
        std::thread::sleep(TIMEOUT_MAX);
    }
    Ok(())
}

/// Prints the seconds that a pending request leaves to the containers, or nothing without one.
pub(super) fn print_seconds(call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let Some(request) = runner::pending() else { return Ok(()) };
    // Even after the deadline, a container gets a moment between SIGTERM and SIGKILL.
    let seconds = request.time_for_remaining_containers(now()).as_secs().max(1);
    Ok(writeln!(call.out, "{seconds}")?)
}

/// Stops the pods of a board that is shutting down, within the deadline of a pending `poweroff`.
pub(super) fn stop_pods(call: &CommandContext<'_>) -> Result<(), CommandFailure> {
    let _logs = logging::init(&LogOptions { debug: false, filter: None }).map_err(failed)?;
    let limit = call.config().ok().and_then(|config| config.duration("pod-shutdown-timeout"));

    block_on(stop_pod_groups(&data_dir(call), limit.unwrap_or(POD_TIMEOUT)))
        .flatten()
        .map_err(|error| failed(format!("cannot stop the pods through containerd: {error}")))
}

/// Stops the apps and then the system's pods. Each group gets at most `limit`.
async fn stop_pod_groups(data_dir: &Path, limit: Duration) -> io::Result<()> {
    let began = Instant::now();
    let request = runner::pending();
    let time_left = || {
        request.as_ref().map_or(TIMEOUT_MAX, |request| request.time_for_remaining_containers(now()))
    };

    // If containerd does not start, most of the time must remain for the script's SIGTERM.
    let found = tokio::time::timeout(time_left() / 3, RunningPods::find(data_dir)).await?;
    let Some(pods) = found? else { return Ok(()) };

    // The units are not ordered, because the datastore's start would then wait for iSCSI.
    while request.is_none() && began.elapsed() < DAEMON_TIMEOUT && is_datastore_running() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    for group in [PodGroup::Apps, PodGroup::System] {
        let group_began = Instant::now();
        pods.stop(group, &|| limit.saturating_sub(group_began.elapsed()).min(time_left())).await;
    }
    Ok(())
}

fn is_datastore_running() -> bool {
    UnitState::of(DATASTORE).is_some_and(|unit| unit.is_running())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_is_a_duration_or_seconds_within_the_limits() {
        let seconds = ["90", "90s", "5m", "29s", "25h", "soon"]
            .map(|it| timeout(it).ok().map(|it| it.as_secs()));
        assert_eq!(seconds, [Some(90), Some(90), Some(300), None, None, None]);
    }
}
