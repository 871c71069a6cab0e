//! The `server` command, which runs the daemon of a server or a worker, and `first-steps`, which
//! the unit runs before it.

use std::path::Path;

use clap::Args;

use super::call::{CommandContext, explain_keys};
use super::failure::{CommandFailure, failed};
use super::options::{AFTER_HELP, ConfigFlags};
use crate::server;
use k3s_server_appliance::workers;
use k3s_server_base::env::host;
use k3s_server_base::fix_steps::Fixable as _;
use k3s_server_base::systemd::{Notifier, Phases};
use k3s_server_cluster::client::block_on;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::listen::Inherited;
use k3s_server_k3s::existing_config::start_refusal;
use k3s_server_k3s::install::plan::BOOT_PARTITION_FILE;
use k3s_server_k3s::worker;
use k3s_server_settings::config::{self, LoadedConfig};

/// The environment files that the unit reads.
const VARIABLES: [&str; 2] =
    ["/etc/default/k3s-server", "/etc/systemd/system/k3s-server.service.env"];

/// Run the datastore server
///
/// Accepts the configuration file and the flags of `k3s server`. Settings that concern only K3s are
/// validated and passed to K3s before it starts.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct ServerArgs {
    #[command(flatten)]
    keys: ConfigFlags<true>,
}

/// Runs the daemon. A configuration error is also recorded as the startup phase, for `health` and
/// `status`.
pub(super) fn run(call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let loaded = call.load().and_then(|loaded| match start_refusal::read() {
        Some(refusal) => Err(CommandFailure::configuration(refusal)),
        None => Ok(loaded),
    });
    let mut loaded = loaded.map_err(|mut refusal| {
        Phases::from_environment().failed(refusal.exit.status(), refusal.text.clone());
        if server::refuse(&refusal.text) {
            refusal.text.clear();
        }
        refusal
    })?;
    // Without unknown keys, the datastore's start does not wait for K3s' binary to be read.
    if !loaded.config.unlisted().is_empty() {
        loaded = explain_keys(loaded, &call.paths());
    }
    if worker::is_worker(&loaded.config) {
        return run_worker(&loaded);
    }
    server::run(&loaded).map_err(|server::ProcessFailure { error, logged }| {
        let failure =
            CommandFailure::failed(if logged { String::new() } else { error.to_string() });
        failure.of_configuration_if(error.is_configuration()).fix_if_any(error.fix())
    })
}

/// Runs the daemon of a worker, which has pods but no datastore.
fn run_worker(loaded: &LoadedConfig) -> Result<(), CommandFailure> {
    let config = &loaded.config;
    let env = host::env();
    let identity = Identity::load(&env, &config.db_dir).map_err(failed)?;
    if let Some(problem) = worker::obstacle(config, identity.is_some()) {
        let refusal = CommandFailure::configuration(problem.to_string());
        Phases::from_environment().failed(refusal.exit.status(), refusal.text.clone());
        return Err(refusal);
    }

    let is_registered = config.db_dir.join(worker::MEMBERSHIP_FILE).exists();
    let name = block_on(worker::node_id::worker_name(&env, config, is_registered))?
        .map_err(|error| failed(format!("cannot write to {}: {error}", config.db_dir.display())))?;
    let config = &config.with_node_name(name);

    // If this board was a server until now, it has inherited client sockets that a worker does not
    // serve.
    drop(Inherited::from_environment());
    Notifier::from_environment().remove_stored_sockets();

    let tasks = workers::client::run(config, &env);
    let shutdown = workers::client::report_shutdown(config, &env);
    worker::run(loaded, &*env.clock, tasks, shutdown).map_err(failed)
}

/// Fails if no configuration exists. This keeps the unit from starting unconfigured, because the
/// first start bootstraps or joins a cluster.
pub(super) fn first_steps(call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    if is_configured(&call.world.paths) {
        return Ok(());
    }
    if !Path::new(BOOT_PARTITION_FILE).exists() {
        return Err(failed(config::FIRST_STEPS));
    }
    Err(failed(format!(
        "found {BOOT_PARTITION_FILE}, which the package k3s-server-board applies at every boot. \
         Run `k3s-server k3s install` if K3s is not installed, and then `reboot`. \
         k3s-server.status.txt beside that file shows any errors in it"
    )))
}

/// Returns whether a configuration file, a drop-in or an environment file exists. An empty file
/// counts.
pub(super) fn is_configured(paths: &config::ConfigPaths) -> bool {
    let dropins = paths.default_file.with_added_extension("d");
    std::fs::read_dir(dropins).is_ok_and(|mut files| files.next().is_some())
        || paths.default_file.exists()
        || VARIABLES.iter().any(|file| Path::new(file).exists())
}
