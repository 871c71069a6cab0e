//! `k3s prepare`: what `k3s-server-handover.service` does before every start of K3s.

use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use crate::cli::call::Call;
use crate::cli::failure::{CommandFailure, Exit};
use crate::server;
use k3s_server_appliance::cluster_address::setting;
use k3s_server_base::env::host;
use k3s_server_base::run_dir;
use k3s_server_cluster::client::{self, ClientTarget, block_on};
use k3s_server_host::systemctl;
use k3s_server_k3s::existing_config::differences;
use k3s_server_k3s::existing_config::effective::Effective;
use k3s_server_k3s::handover::files::{Handover, HandoverOutcome};
use k3s_server_k3s::handover::variables;
use k3s_server_k3s::handover::{finalizers, lease_policy, settings};
use k3s_server_k3s::node_sync::{address, password};
use k3s_server_k3s::worker::{self, mdns};
use k3s_server_k3s::{K3sPaths, own_address, program, units};
use k3s_server_settings::config::Variables;
use k3s_server_settings::config::{self, CommandLineArgument, Config};

/// How long K3s' start waits for the removal of finalizers.
const FINALIZERS_PATIENCE: Duration = Duration::from_secs(15);

/// A worker whose server has a `.local` name gets its address instead. With `--start`, a K3s that
/// has another address is stopped before, and started again.
pub(super) fn run(start: bool, call: &mut Call<'_>) -> Result<(), CommandFailure> {
    let (config, places) = (call.config_of_k3s()?, call.places());
    if !worker::is_worker(&config) {
        return prepare(&config, &places, &call.world.variables, start, call.out);
    }
    let failed =
        |error: io::Error| CommandFailure::failed(format!("the server's address: {error}"));
    let found = block_on(mdns::look_up(&config))?;
    if let Some((key, found)) = config::keys::find("server").zip(found.as_ref()) {
        writeln!(call.out, "{found}")?;
        if start && mdns::has_moved(found, &places) {
            units::stop(systemctl::K3S_AGENT, Path::new(run_dir::HANDOVER)).map_err(failed)?;
        }
        call.given.retain(|given| given.key.name != key.name);
        call.given.push(CommandLineArgument::new(key, &found.url()));
    }
    block_on(mdns::remember(&host::env(), &config, found.as_ref()))?.map_err(failed)?;
    prepare(&call.config_of_k3s()?, &places, &call.world.variables, start, call.out)?;
    found.filter(|_| start).map_or(Ok(()), |found| mdns::confirm(&found).map_err(failed))
}

fn prepare(
    config: &Config,
    places: &K3sPaths,
    own: &Variables,
    start: bool,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let env = host::env();
    let address = server::address_of_default_route;
    let connection = ClientTarget::of(config);
    let runs = &|| units::runs(systemctl::K3S);
    let store = &connection;
    let directory = run_dir::own().unwrap_or(Path::new(run_dir::HANDOVER));
    let failed =
        |error: io::Error| CommandFailure::failed(format!("{}: {error}", directory.display()));
    if start && !places.is_handed_over() {
        units::start_next(directory).map_err(failed)?;
    }
    if start && !config.boolean("agent") {
        let noted = password::note_new_card(Path::new(password::DIRECTORY));
        noted
            .map_err(|error| CommandFailure::failed(format!("{}: {error}", password::DIRECTORY)))?;
    }
    let stop = &|| units::stop(systemctl::K3S, directory);
    // A datastore that does not answer is reported by the handover.
    let cluster_address = client::block_on(setting::ask(config))?.unwrap_or(config.cluster_address);
    let address = &address;
    let handover =
        Handover { config, places, env: &env, store, runs, stop, address, cluster_address };
    let outcome = client::block_on(handover.run())?;
    let outcome = outcome.map_err(|error| {
        let exit = if error.is_configuration() { Exit::Configuration } else { Exit::Failed };
        CommandFailure { exit, ..CommandFailure::failed(error.to_string()) }
    })?;
    writeln!(out, "{outcome}")?;
    if matches!(outcome, HandoverOutcome::Server | HandoverOutcome::OwnToken(_)) {
        let found = differences::differences(config, &Effective::read(places));
        for difference in found.iter().filter(|one| one.is_argument) {
            writeln!(out, "{}", differences::overruled(difference))?;
        }
    }
    if directory.is_dir() {
        leave_terms(config, places, own, &outcome, directory).map_err(failed)?;
    }
    if outcome != HandoverOutcome::Worker {
        remove_finalizers(&connection, out)?;
    }
    let unit = match outcome {
        HandoverOutcome::Server | HandoverOutcome::OwnToken(_) => systemctl::K3S,
        HandoverOutcome::Worker => systemctl::K3S_AGENT,
        HandoverOutcome::Left(_) if start => return units::cancel_start(directory).map_err(failed),
        HandoverOutcome::Left(_) => return Ok(()),
    };
    if !start {
        return Ok(());
    }
    let effective = Effective::of(config, places);
    let mut fitted = follow_address(config, &effective, unit, directory, out);
    if unit == systemctl::K3S {
        fitted = fitted.and_then(|()| forget_former(config, &effective, out));
    }
    // K3s starts all the same, and the unit tries again.
    units::start(unit, directory)
        .and(fitted)
        .map_err(|error| CommandFailure::failed(error.to_string()))
}

/// Tells the daemon what it may do when a board is lost, and K3s' unit its variables.
fn leave_terms(
    config: &Config,
    places: &K3sPaths,
    own: &Variables,
    outcome: &HandoverOutcome,
    directory: &Path,
) -> io::Result<()> {
    let (effective, host) = (Effective::of(config, places), nix::unistd::gethostname()?);
    let terms =
        matches!(outcome, HandoverOutcome::Server | HandoverOutcome::OwnToken(_)).then(|| {
            let owners = settings::owners(config, &settings::elsewhere(&effective));
            owners.terms(&host.to_string_lossy(), &program::own_node(config, &effective))
        });
    lease_policy::leave(directory, terms.as_ref())?;
    let given = match outcome {
        HandoverOutcome::Left(_) => Variables::new(),
        HandoverOutcome::Server | HandoverOutcome::OwnToken(_) | HandoverOutcome::Worker => {
            variables::for_k3s(
                *outcome == HandoverOutcome::Worker,
                &effective.variable_names(),
                own,
            )
        }
    };
    variables::leave(directory, &given)
}

/// A failure does not keep K3s from starting: the next hand-over tries again.
fn remove_finalizers(connection: &ClientTarget, out: &mut dyn Write) -> io::Result<()> {
    let mut lines = Vec::new();
    let done = client::block_on(async {
        let tell = &mut |line| lines.push(line);
        let done = tokio::time::timeout(FINALIZERS_PATIENCE, finalizers::remove(connection, tell));
        done.await.map_err(io::Error::from)?.map_err(io::Error::other)
    })?;
    lines.extend(done.err().map(|error| format!("finalizers of K3s' etcd may be left: {error}")));
    lines.iter().try_for_each(|line| writeln!(out, "{line}"))
}

/// Stops a K3s whose address is gone, and notes the one that it finds at its next start.
fn follow_address(
    config: &Config,
    effective: &Effective,
    unit: &str,
    runtime_dir: &Path,
    out: &mut dyn Write,
) -> io::Result<()> {
    let is_set = |key| !config.settings().items(key).is_empty() || effective.all.one(key).is_some();
    let found = match config.text("flannel-iface") {
        _ if is_set("node-ip") => None,
        "" => server::address_of_default_route(),
        name => config::address_of_interface(&server::addresses_of_interfaces(), name),
    };
    if units::runs(unit) {
        let Some((lost, found)) = own_address::has_lost(runtime_dir).zip(found) else {
            return Ok(());
        };
        writeln!(
            out,
            "K3s is restarted: this board has the address {found}, and no longer {lost}"
        )?;
        units::stop(unit, runtime_dir)?;
    }
    own_address::note(runtime_dir, found)
}

/// Takes from the datastore what this server's Node has of a former address or card.
fn forget_former(config: &Config, effective: &Effective, out: &mut dyn Write) -> io::Result<()> {
    let (connection, node) = (ClientTarget::of(config), program::own_node(config, effective));
    let directory = Path::new(password::DIRECTORY);
    if client::block_on(password::forget_former(&connection, directory, &node))?? {
        writeln!(out, "the node password of the former card of {node} is deleted")?;
    }
    if units::runs(systemctl::K3S) {
        return Ok(());
    }
    let former = client::block_on(address::forget_former(&connection, &node))?;
    match former.map_err(io::Error::other)? {
        Some(former) => writeln!(out, "the Node {node} no longer has the address {former}"),
        None => Ok(()),
    }
}
