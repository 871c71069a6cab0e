//! `k3s uninstall`: removes K3s, and with `--purge` also the datastore and the configuration.

use clap::Args;

use super::install::{install_failure, progress};
use crate::cli::call::CommandContext;
use crate::cli::failure::CommandFailure;
use crate::cli::options::ConfigFlags;
use crate::cli::prompt::confirm;
use k3s_server_base::env::host;
use k3s_server_k3s::install::{purge, uninstall};

/// Stop this board's pods, and remove the K3s that `k3s install` installed
///
/// Also removes the container images, and asks before deleting local volumes. Run it as root.
/// Unless --purge is given, the datastore and K3s' keys are kept, so `k3s install` returns the
/// board to the cluster.
#[derive(Args)]
pub(in crate::cli) struct UninstallArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// Delete the local volumes without asking
    #[arg(long)]
    delete_volumes: bool,
    /// Also delete the volumes, the datastore with its local backups, and the configuration,
    /// without asking; k3s-uninstall.sh does this
    #[arg(long)]
    purge: bool,
}

pub(super) fn run(
    args: &UninstallArgs,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let env = host::env();
    let config = call.config_of_k3s()?;
    let paths = call.paths();
    let mut report = progress(call.out);

    if args.purge {
        purge::purge(&env, &config, &paths, &mut report).map_err(install_failure)?;
        report("K3s and the datastore are removed. If the cluster has other servers, run \
                `k3s-server member remove NAME` there for a server, or `kubectl delete node NAME` for a worker".to_owned());
        return Ok(());
    }
    uninstall::check(&env).map_err(install_failure)?;
    let volumes = uninstall::volumes(&config.data_dir);
    volumes.iter().for_each(|volume| report(format!("local volume: {}", volume.display())));
    let deletes_volumes = volumes.is_empty()
        || args.delete_volumes
        || confirm("Delete these volumes? They have no other copy.");
    let to_delete = if deletes_volumes { &volumes[..] } else { &[] };
    uninstall::uninstall(&env, &config.data_dir, to_delete, &mut report)
        .map_err(install_failure)?;
    if !deletes_volumes {
        report("the volumes stay".to_owned());
    }
    report("K3s is removed. The datastore stays; `apt purge k3s-server` deletes it".to_owned());
    Ok(())
}
