//! `k3s install`: installs K3s, and starts it on a configured board.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, value_parser};

use crate::cli::call::CommandContext;
use crate::cli::failure::{CommandFailure, failed};
use crate::cli::server::is_configured;
use k3s_server_appliance::upgrade::cluster_version;
use k3s_server_base::env::host;
use k3s_server_base::hardware::{self, Missing};
use k3s_server_base::run_dir;
use k3s_server_base::systemd::phase::PhaseReport;
use k3s_server_base::wrap::hanging;
use k3s_server_cluster::client;
use k3s_server_host::systemctl;
use k3s_server_k3s::install::plan::BOOT_PARTITION_FILE;
use k3s_server_k3s::install::start::{self, StartOutcome};
use k3s_server_k3s::install::{self, BinaryChange, InstallError, InstallRequest};
use k3s_server_k3s::release::{Checksum, K3sVersion, RELEASES};
use k3s_server_k3s::service::program;
use k3s_server_settings::config::{Config, FIRST_STEPS};

/// Install K3s and kubectl, and start K3s
///
/// Installs K3s as /usr/local/bin/k3s, with kubectl, crictl and ctr, and starts it if this board is
/// configured. Run it as root. A download is verified against its checksum. After a power cut the
/// board has either the old or the new binary; run the command again to finish.
///
/// With a newer version, the command upgrades and restarts K3s. Upgrade one board at a time,
/// servers first.
#[derive(Args)]
pub(in crate::cli) struct InstallK3sArgs {
    /// Install this K3s binary instead of downloading one
    #[arg(long, value_name = "PATH")]
    file: Option<PathBuf>,
    /// K3s release [default: the installed one; on a new board, that of K3s' channel `stable`]
    #[arg(long)]
    version: Option<K3sVersion>,
    /// Expected SHA-256 checksum of the binary [default for a download: the one published with the
    /// release]
    #[arg(long, value_name = "HEX")]
    sha256: Option<Checksum>,
    #[arg(long, value_name = "URL", value_parser = parse_mirror, conflicts_with = "file")]
    #[arg(help = format!("Download from URL/VERSION/FILE [default: k3s-mirror, or {RELEASES}]"))]
    mirror: Option<String>,
    /// Allow overwriting a K3s that this command did not install, downgrading, or skipping a minor
    /// version
    #[arg(long)]
    replace: bool,
    /// Time to wait for K3s to start
    #[arg(long, value_name = "SECONDS", default_value = "180")]
    #[arg(value_parser = value_parser!(u64).range(0..=86_400))]
    wait: u64,
    /// Do not start or restart K3s
    #[arg(long, conflicts_with = "wait")]
    no_start: bool,
}

fn parse_mirror(text: &str) -> Result<String, &'static str> {
    let url = text.parse::<http::Uri>().ok().filter(|url| url.query().is_none());
    let is_http = url.is_some_and(|url| matches!(url.scheme_str(), Some("http" | "https")));
    is_http.then(|| text.to_owned()).ok_or("expected a URL such as https://mirror.lan/k3s")
}

pub(super) fn run(
    args: InstallK3sArgs,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let InstallK3sArgs { file, version, sha256, mirror, replace, wait, no_start } = args;
    let configured = || Some(call.config().ok()?.text("k3s-mirror").to_owned());
    let mirror = mirror.or_else(configured).filter(|mirror| !mirror.is_empty());
    let releases = mirror.unwrap_or_else(|| RELEASES.to_owned());
    let mut request = InstallRequest { file, version, checksum: sha256, releases, replace };
    if let Ok(config) = call.config_of_k3s() {
        keep_cluster_release(&mut request, &config, &mut progress(call.out))?;
    }

    let installed =
        client::block_on(install::install(&host::env(), &request, &mut progress(call.out)))?;
    let change = installed.map_err(install_failure)?;
    save_proxy(call)?;

    if no_start {
        return Ok(());
    }
    start_or_advise(change, Duration::from_secs(wait), call)
}

/// Names the cluster's release if K3s has run on this board and has lost its binary. The default
/// for a new board could change the cluster's minor version.
pub(in crate::cli) fn keep_cluster_release(
    request: &mut InstallRequest,
    config: &Config,
    report: &mut dyn FnMut(String),
) -> Result<(), CommandFailure> {
    let is_named = request.file.is_some() || request.version.is_some();
    if is_named || !cluster_version::has_k3s_run(config) || program::version().is_some() {
        return Ok(());
    }

    let Some(version) = cluster_version::for_lost_binary(config) else {
        return Err(failed("K3s has run on this board, but the cluster's release is unknown").fix(
            "name the release with `k3s-server k3s install --version VERSION`; `kubectl get nodes` \
             shows it on another server",
        ));
    };
    report(format!("taking K3s {version}, the cluster's release"));
    request.version = Some(version);
    Ok(())
}

/// Starts K3s if the board is ready for it, and otherwise prints the operator's next step.
fn start_or_advise(
    change: BinaryChange,
    timeout: Duration,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let is_configured = is_configured(&call.world.paths);
    let config = call.config_of_k3s().ok();
    let mut report = progress(call.out);

    if !is_configured && Path::new(BOOT_PARTITION_FILE).exists() {
        report(format!("next: reboot; the board then adopts {BOOT_PARTITION_FILE}"));
    } else if !is_configured {
        report(hanging("next: ", FIRST_STEPS));
    }

    let startable = if is_configured { is_startable(&mut report) } else { is_startable(&mut drop) };
    match startable {
        Err(missing) => report(hanging("next: ", &format!("{}: {}", missing.what, missing.fix))),
        Ok(true) if is_configured => {
            begin_start(change == BinaryChange::Replaced)?;
            if let Some(state) = wait_for_k3s(config.as_ref(), timeout, &mut report)? {
                report(format!("K3s is not ready yet, and goes on starting{state}"));
            }
        }
        Ok(_) => {}
    }
    Ok(())
}

/// Returns a function that prints a line at once. It ignores write errors, because a closed
/// terminal must not interrupt an installation.
pub(in crate::cli) fn progress(out: &mut dyn io::Write) -> impl FnMut(String) {
    |text| drop(writeln!(out, "{text}").and_then(|()| out.flush()))
}

pub(super) fn install_failure(error: InstallError) -> CommandFailure {
    CommandFailure::of(&error)
}

/// Gives K3s the proxy of this command's environment.
pub(in crate::cli) fn save_proxy(call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let saved = client::block_on(install::keep_proxy(&host::env(), &call.world.variables))?;
    if let Some(file) = saved.map_err(install_failure)? {
        progress(call.out)(format!("K3s uses the same proxy: see {}", file.display()));
    }
    Ok(())
}

/// Returns whether systemd can start K3s now, or the kernel feature without which K3s would fail.
pub(in crate::cli) fn is_startable(report: &mut dyn FnMut(String)) -> Result<bool, Missing> {
    if !systemctl::is_booted() {
        report("systemd is not running, so K3s starts when this system boots".to_owned());
        return Ok(false);
    }
    let board = hardware::inspect(Path::new("/"), Path::new("/"));
    board.missing.into_iter().find(Missing::is_memory_controller).map_or(Ok(true), Err)
}

fn not_started(error: io::Error) -> CommandFailure {
    failed(format!("K3s is installed, but cannot be started: {error}"))
}

/// Requests the start of the datastore and K3s.
pub(in crate::cli) fn begin_start(restart: bool) -> Result<(), CommandFailure> {
    start::begin(restart).map_err(not_started)
}

/// Waits for K3s. If K3s is still starting after `timeout`, returns the daemon's state as the end
/// of a sentence.
pub(in crate::cli) fn wait_for_k3s(
    config: Option<&Config>,
    timeout: Duration,
    report: &mut dyn FnMut(String),
) -> Result<Option<String>, CommandFailure> {
    report(format!("waiting up to {} s for K3s", timeout.as_secs()));
    let daemon_state = || {
        let phase = PhaseReport::read(Path::new(run_dir::DAEMON));
        phase.map_or(String::new(), |phase| format!("; k3s-server reports: {}", phase.detail))
    };
    match start::wait(&*host::env().clock, config, timeout).map_err(not_started)? {
        StartOutcome::Runs(systemctl::K3S_AGENT) => report("K3s runs as a worker".to_owned()),
        StartOutcome::Runs(_) => report("K3s runs; see `sudo kubectl get nodes`".to_owned()),
        StartOutcome::Pending => return Ok(Some(daemon_state())),
        StartOutcome::Failed(unit) => {
            let state = if unit == systemctl::DATASTORE { daemon_state() } else { String::new() };
            return Err(failed(format!("K3s is installed, but {unit} has failed{state}"))
                .fix(format!("correct what `journalctl -b -u {unit}` names, and run this again")));
        }
    }
    Ok(None)
}
