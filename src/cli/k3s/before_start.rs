//! `k3s before-start`: checks K3s' certificates, passwords and version, invalidates its
//! outdated files, and waits for the first K3s of a new cluster. It runs in K3s' own unit.
//!
//! The handover cannot do this: it has no network access, and cannot replace the binary.

use std::path::Path;

use super::certificates;
use super::install::progress;
use crate::cli::call::CommandContext;
use crate::cli::failure::{CommandFailure, failed};
use crate::cli::server::is_configured;
use k3s_server_appliance::k3s_version;
use k3s_server_appliance::upgrade::cluster_version;
use k3s_server_base::env::host;
use k3s_server_cluster::client::block_on;
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::existing_config::previous_settings;
use k3s_server_k3s::handover::first_start;
use k3s_server_k3s::pki::password_file;
use k3s_server_k3s::repair::flannel_subnet;
use k3s_server_k3s::service::program;
use k3s_server_settings::config;

/// Fails only for a K3s that Kubernetes does not support in this cluster. A K3s that k3s-server
/// does not configure is left alone.
pub(super) fn run(call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let paths = call.paths();
    if !is_configured(&call.world.paths) || !paths.is_handed_over() {
        return Ok(());
    }

    // In K3s' unit, this variable names K3s' file.
    let mut sources = call.request();
    sources.environment.remove("K3S_CONFIG_FILE");
    let Ok(loaded) = config::load_to_run(&sources) else { return Ok(()) };
    let effective = EffectiveConfig::of(&loaded.config, &paths);
    let config = effective.with_data_dir(&loaded.config);

    let env = host::env();
    let report = &mut progress(call.out);
    cluster_version::align(&env, &config, report).map_err(|refusal| {
        let command = k3s_version::install_command(refusal.cluster);
        failed(refusal).fix(format!("run `{command}`; without a network, add --file"))
    })?;

    certificates::repair(&env, &config, report);
    match block_on(password_file::backdate_if_changed(&config))? {
        Ok(true) => report("backdated cred/passwd, so that K3s accepts a new agent-token".into()),
        Ok(false) => {}
        Err(error) => report(format!("cannot backdate K3s' cred/passwd: {error}")),
    }
    if let Err(error) =
        flannel_subnet::invalidate(Path::new(flannel_subnet::FILE), &config.data_dir)
    {
        report(format!("cannot invalidate {}: {error}", flannel_subnet::FILE));
    }
    match previous_settings::rename_outdated(&config, &effective) {
        Ok(renamed) => {
            for path in renamed {
                report(format!("renamed a file of a previous setting to {}", path.display()));
            }
        }
        Err(error) => report(format!("cannot rename K3s' files of a previous setting: {error}")),
    }

    let node = program::own_node(&config, &effective);
    Ok(block_on(first_start::wait_for_turn(&config, &node, report))?)
}
