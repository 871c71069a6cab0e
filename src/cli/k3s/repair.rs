//! `k3s repair`: quarantines the damaged state of containerd or of the kubelet, and makes K3s
//! unpack its damaged programs again.

use std::io::{self, Write};
use std::path::Path;
use std::process::Command;

use clap::Args;

use crate::cli::call::CommandContext;
use crate::cli::failure::{CommandFailure, failed};
use crate::cli::options::ConfigFlags;
use k3s_server_base::env::host;
use k3s_server_base::run_dir;
use k3s_server_host::systemctl;
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::repair::runtime_state::{self, DamagedState, StateDirectories, quarantine};
use k3s_server_k3s::repair::unpacked;
use k3s_server_k3s::service::detect::K3sInstallation;
use k3s_server_k3s::service::{program, runs};

const STOP_PODS: &str = "/usr/libexec/k3s-server-stop-pods";

/// Quarantine a damaged containerd database or kubelet checkpoint, and restart K3s
///
/// Run it as root on the board that `status` names. The files are moved, not deleted, and no volume
/// is changed. If containerd's database is damaged, this board's containers are stopped, and its
/// images are pulled or imported again. The programs that K3s has unpacked are verified too, and
/// unpacked again if one is damaged.
#[derive(Args)]
pub(in crate::cli) struct RepairArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// Quarantine the state of both, even if neither has reported damage
    #[arg(long)]
    force: bool,
}

pub(super) fn run(args: &RepairArgs, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    if !nix::unistd::geteuid().is_root() {
        return Err(failed("only root can repair K3s").fix("run this command with `sudo`"));
    }
    let config = call.config_of_k3s()?;
    let Some(installation) = K3sInstallation::of_host(BoardRole::of(&config)) else {
        return Err(failed("K3s is not installed on this board")
            .fix("run this command on the board that `k3s-server status` names"));
    };

    let has_damaged_programs = verify_programs(&installation.program, &config.data_dir, call.out)?;
    let directories =
        StateDirectories::of(&config).with_settings_of_k3s(&k3s_server_k3s::K3sPaths::default());
    let damage = if args.force {
        Some(DamagedState::ContainerdDatabase)
    } else {
        runtime_state::find_damage(&directories)
    };
    if damage.is_none() && !has_damaged_programs {
        writeln!(
            call.out,
            "containerd and the kubelet report no damage on this board, so nothing was changed"
        )?;
        return Ok(writeln!(call.out, "if pods still cannot start here, add --force")?);
    }

    let unit = installation.unit;
    systemctl::run(&["stop", &unit]).map_err(failed)?;
    // systemd keeps its count of restarts if the unit was about to restart, and the old errors in
    // the journal would then count again. A unit that is no longer loaded has no count.
    let _not_loaded = systemctl::run(&["reset-failed", &unit]);

    // K3s is started again even if the move fails.
    let moved = damage.map_or(Ok(()), |damage| {
        move_state(damage, &directories, call.out).map_err(|error| {
            failed(format!("cannot quarantine {damage}: {error}"))
                .fix("make sure that its disk is writable and not full, and repeat this command")
        })
    });
    writeln!(call.out, "starting K3s")?;
    let started = systemctl::run(&["--no-block", "start", &unit]);
    moved?;
    started.map_err(failed)?;
    Ok(writeln!(call.out, "`k3s-server status` shows when this board is ready")?)
}

/// Returns whether the next start of K3s will replace damaged programs. Fails if K3s' own binary
/// does not run, because stopping the pods would then repair nothing.
fn verify_programs(
    binary: &Path,
    data_dir: &Path,
    out: &mut dyn Write,
) -> Result<bool, CommandFailure> {
    if program::version_of(binary).is_none() {
        let why = format!("`{} --version` fails, so nothing was changed", binary.display());
        return Err(failed(why).fix(
            "run `k3s-server k3s install --replace --version VERSION` with the version that \
             `kubectl get nodes` shows; without a network, use --file",
        ));
    }

    let damaged = unpacked::mark_if_damaged(binary, data_dir).map_err(|error| {
        failed(format!("cannot verify K3s' unpacked programs: {error}"))
            .fix("make sure that their disk is writable, and repeat this command")
    })?;
    let Some(release) = damaged else { return Ok(false) };
    writeln!(out, "a program in {} is damaged, so K3s unpacks itself again", release.display())?;
    Ok(true)
}

/// Always moves the checkpoints: they describe containerd's containers, and the kubelet cannot
/// report their damage while containerd does not start.
fn move_state(
    damage: DamagedState,
    directories: &StateDirectories,
    out: &mut dyn Write,
) -> io::Result<()> {
    let disk = host::env().disk;
    if let Some(path) = quarantine::kubelet(&*disk, &directories.kubelet)? {
        writeln!(out, "moved the kubelet's checkpoints to {}", path.display())?;
    }
    if damage == DamagedState::ContainerdDatabase {
        out.flush()?;
        // A container that containerd has forgotten would share its volume with its replacement.
        let status = Command::new(STOP_PODS).arg("for-good").status()?;
        if !status.success() {
            return Err(io::Error::other(format!("{STOP_PODS} ended with {status}")));
        }
        if let Some(path) = quarantine::containerd(&*disk, &directories.data_dir)? {
            writeln!(out, "moved containerd's database and images to {}", path.display())?;
            writeln!(out, "delete that directory when the pods run again, or if space is short")?;
        }
    }
    runs::forget_restarts(Path::new(run_dir::HANDOVER))
}
