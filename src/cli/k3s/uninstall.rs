//! `k3s uninstall`: the way out.

use clap::Args;

use crate::cli::call::{Call, confirm};
use crate::cli::failure::CommandFailure;
use crate::cli::options::ConfigFlags;
use k3s_server_base::env::host;
use k3s_server_k3s::install::{InstallError, uninstall};

/// Stop this board's pods and remove the K3s that `k3s install` installed
///
/// Also removes the container images, and asks before deleting local volumes. Run it as root. The
/// datastore and K3s' keys are kept, so `k3s install` returns the board to the cluster. To delete
/// the datastore too, run `apt purge k3s-server`.
#[derive(Args)]
pub(in crate::cli) struct UninstallArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// Delete the local volumes without asking
    #[arg(long)]
    delete_volumes: bool,
}

pub(super) fn run(args: &UninstallArgs, call: &mut Call<'_>) -> Result<(), CommandFailure> {
    let failed =
        |error: InstallError| CommandFailure::failed(error.to_string()).remedied(error.remedy());
    let (env, data_dir) = (host::env(), call.config_of_k3s()?.data_dir.clone());
    uninstall::check(&env).map_err(failed)?;
    let volumes = uninstall::volumes(&data_dir);
    for volume in &volumes {
        writeln!(call.out, "local volume: {}", volume.display())?;
    }
    call.out.flush()?;
    let deletes = volumes.is_empty()
        || args.delete_volumes
        || confirm("Delete these volumes? They have no other copy.");
    let doomed = if deletes { &volumes[..] } else { &[] };
    // A terminal that is gone must not stop it half way.
    let mut say = |text: String| drop(writeln!(call.out, "{text}"));
    uninstall::uninstall(&env, &data_dir, doomed, &mut say).map_err(failed)?;
    if !deletes {
        say("the volumes stay".to_owned());
    }
    say("K3s is removed. The datastore stays; `apt purge k3s-server` deletes it".to_owned());
    Ok(())
}
