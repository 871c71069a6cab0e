//! `k3s install`: its arguments, and what follows the installation until `kubectl` works.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, value_parser};
use k3s_server_base::env::host;
use k3s_server_base::hardware;
use k3s_server_base::systemd::phase::PhaseReport;
use k3s_server_base::wrap::hanging;
use k3s_server_cluster::client;
use k3s_server_k3s::install::release::{Checksum, K3sVersion, PINNED, RELEASES};
use k3s_server_k3s::install::start::{self, StartOutcome};
use k3s_server_k3s::install::{self, BinaryChange, InstallRequest};
use k3s_server_settings::config::FIRST_STEPS;

use crate::cli::call::Call;
use crate::cli::failure::CommandFailure;
use crate::cli::server::is_configured;
use k3s_server_base::run_dir;
use k3s_server_host::systemctl;
use k3s_server_k3s::install::InstallError;

pub(in crate::cli) const ON_BOOT_PARTITION: &str = "/boot/firmware/k3s-server.yaml";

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
    #[arg(long, help = format!("K3s release [default: {PINNED}, unless a newer one is installed]"))]
    version: Option<K3sVersion>,
    /// Expected SHA-256 checksum of the binary [default for a download: the built-in checksum, or
    /// else the one published with the release]
    #[arg(long, value_name = "HEX")]
    sha256: Option<Checksum>,
    #[arg(long, value_name = "URL", value_parser = mirror, conflicts_with = "file")]
    #[arg(help = format!("Download from URL/VERSION/FILE [default: {RELEASES}]"))]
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

fn mirror(text: &str) -> Result<String, &'static str> {
    let url = text.parse::<http::Uri>().ok().filter(|url| url.query().is_none());
    let is_one = url.is_some_and(|url| matches!(url.scheme_str(), Some("http" | "https")));
    is_one.then(|| text.to_owned()).ok_or("expected a URL such as https://mirror.lan/k3s")
}

pub(super) fn run(args: InstallK3sArgs, call: &mut Call<'_>) -> Result<(), CommandFailure> {
    let request = InstallRequest {
        file: args.file,
        version: args.version,
        checksum: args.sha256,
        releases: args.mirror.unwrap_or_else(|| RELEASES.to_owned()),
        replace: args.replace,
    };
    let wait = (!args.no_start).then(|| Duration::from_secs(args.wait));
    let installed =
        client::block_on(install::install(&host::env(), &request, &mut teller(call.out)))?;
    finish(call, installed.map_err(refused)?, wait)
}

/// Prints lines at once. A terminal that is gone must not stop an installation half way.
pub(in crate::cli) fn teller(out: &mut dyn io::Write) -> impl FnMut(String) {
    |text| drop(writeln!(out, "{text}").and_then(|()| out.flush()))
}

fn refused(error: InstallError) -> CommandFailure {
    CommandFailure::failed(error.to_string()).remedied(error.remedy())
}

/// Starts the K3s that is in place and waits for it, or says what it lacks. Without `wait` nothing
/// is started.
pub(in crate::cli) fn finish(
    call: &mut Call<'_>,
    change: BinaryChange,
    wait: Option<Duration>,
) -> Result<(), CommandFailure> {
    let (is_configured, mut say) = (is_configured(&call.world.paths), teller(call.out));
    let proxy = client::block_on(install::keep_proxy(&host::env(), &call.world.variables))?;
    if let Some(file) = proxy.map_err(refused)? {
        say(format!("K3s uses the same proxy: see {}", file.display()));
    }
    let Some(wait) = wait else { return Ok(()) };
    let board = hardware::look(Path::new("/"), Path::new("/"));
    let memory = board.missing.iter().find(|missing| missing.is_memory_controller());
    if !is_configured && Path::new(ON_BOOT_PARTITION).exists() {
        say(format!("next: reboot; the board then adopts {ON_BOOT_PARTITION}"));
    } else if !is_configured {
        say(hanging("next: ", FIRST_STEPS));
    }
    if let Some(memory) = memory {
        say(hanging("next: ", &format!("{}: {}", memory.what, memory.fix)));
    }
    if !is_configured || memory.is_some() {
        return Ok(());
    }
    if !systemctl::is_booted() {
        say("systemd does not run here; K3s starts when this system boots".to_owned());
        return Ok(());
    }
    start(change, wait, &mut say)
}

fn start(
    change: BinaryChange,
    wait: Duration,
    say: &mut dyn FnMut(String),
) -> Result<(), CommandFailure> {
    let failed =
        |error: io::Error| CommandFailure::failed(format!("K3s is installed, but {error}"));
    start::begin(change == BinaryChange::Replaced).map_err(failed)?;
    say(format!("waiting up to {} s for K3s", wait.as_secs()));
    let of_store = || {
        let report = PhaseReport::read(Path::new(run_dir::DAEMON));
        report.map_or(String::new(), |report| format!("; k3s-server says: {}", report.detail))
    };
    match start::wait(&*host::env().clock, wait).map_err(failed)? {
        StartOutcome::Runs(systemctl::K3S_AGENT) => say("K3s runs as a worker".to_owned()),
        StartOutcome::Runs(_) => say("K3s runs; see `sudo kubectl get nodes`".to_owned()),
        StartOutcome::Pending => {
            say(format!("K3s is not ready yet, and goes on starting{}", of_store()))
        }
        StartOutcome::Failed(unit) => {
            let said = if unit == systemctl::DATASTORE { of_store() } else { String::new() };
            return Err(CommandFailure::failed(format!(
                "K3s is installed, but {unit} has failed{said}"
            ))
            .fix(format!("correct what `journalctl -b -u {unit}` names, and run this again")));
        }
    }
    Ok(())
}
