//! `k3s prepare`: runs the handover before every start of K3s, for `k3s-server-handover.service`.

use std::io;
use std::time::Duration;

use crate::cli::call::CommandContext;
use crate::cli::failure::{CommandFailure, failed};
use k3s_server_appliance::cluster_address::setting;
use k3s_server_appliance::reconfigure;
use k3s_server_base::run_dir;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_data::import;
use k3s_server_k3s::handover::inputs::{ClusterInputs, HandoverInputs};
use k3s_server_k3s::handover::own_token;
use k3s_server_k3s::handover::sequence::{self, HandoverSequence};
use k3s_server_k3s::token::store::TokenStore as _;
use k3s_server_k3s::worker;
use k3s_server_settings::config::Config;

/// The longest time by which a datastore that does not respond delays [`cluster_inputs`].
const DATASTORE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn run(starts_k3s: bool, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    if starts_k3s {
        sequence::stop_for_restore(&call.config()?, &call.paths())
            .map_err(|error| failed(format!("cannot stop K3s for the restored data: {error}")))?;
    }

    let inputs = read_inputs(call)?;
    let config = call.config_of_k3s()?;
    let sources = call.request();
    let paths = call.paths();

    if let Some(etcd) = import::etcd_left_in_place(&config) {
        let why =
            format!("K3s would use its own etcd, because {} has not been renamed", etcd.display());
        let fix = "remove the cause that `journalctl -u k3s-server` shows, then run \
                   `systemctl stop k3s && systemctl restart k3s-server`";
        return Err(CommandFailure::configuration(why).fix(fix));
    }
    let mut resolved_server = None;
    if worker::is_worker(&config) {
        resolved_server = sequence::resolve_server(&config, &paths, starts_k3s)
            .map_err(|error| failed(format!("cannot find the server's address: {error}")))?;
        resolved_server.iter().try_for_each(|server| writeln!(call.out, "{server}"))?;
    }
    let stored_address = block_on(setting::fetch(&config))?.unwrap_or(config.cluster_address);
    let handover = HandoverSequence {
        config: &config,
        sources: &sources,
        paths: &paths,
        inputs: &inputs,
        resolved_server: resolved_server.as_ref(),
        // If the datastore does not respond, the handover itself reports that.
        cluster_address: reconfigure::next_address(&config).or(stored_address),
        starts_k3s,
    };
    handover
        .run(call.out)
        .map_err(|error| failed(&error).of_configuration_if(error.is_configuration()))?;

    let Some(runtime_dir) = run_dir::own() else { return Ok(()) };
    own_token::publish(runtime_dir, &config, &paths)
        .map_err(|error| failed(format!("cannot publish the state of K3s' token: {error}")))
}

fn read_inputs(call: &CommandContext<'_>) -> Result<HandoverInputs, CommandFailure> {
    let config = call.config()?;
    let cluster = cluster_inputs(&config)?;
    let default_file = &call.world.paths.default_file;
    Ok(HandoverInputs::read(&config, default_file, &call.paths(), cluster.as_ref()))
}

/// Returns the inputs from this board's datastore, if it has one that responds.
pub(super) fn cluster_inputs(config: &Config) -> io::Result<Option<ClusterInputs>> {
    if worker::is_worker(config) {
        return Ok(None);
    }

    let fetch = async {
        let flags = ClientTarget::of(config).read_flags().await?;
        let stored_address = setting::fetch(config).await.ok()?;
        Some(ClusterInputs { flags, address: reconfigure::next_address(config).or(stored_address) })
    };
    block_on(async { tokio::time::timeout(DATASTORE_TIMEOUT, fetch).await.ok().flatten() })
}
