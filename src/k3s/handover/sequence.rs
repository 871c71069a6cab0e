//! The steps of one handover, in their order.
//!
//! 1. On a server, stop a K3s whose data is being replaced ([`stop_for_restore`]). On a worker,
//!    resolve a `.local` server name ([`resolve_server`]).
//! 2. Write K3s' files ([`Handover`]).
//! 3. Publish the lease policy, K3s' variables, the configuration conflicts and the inputs.
//! 4. Remove from the datastore what would block K3s: finalizers, an old node password or address.
//! 5. Stop the K3s of the other role, and start that of this one.

use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use thiserror::Error;

use super::files::{Handover, HandoverError, HandoverOutcome, last_restore};
use super::inputs::HandoverInputs;
use super::{finalizers, own_authority, watched_files};
use crate::existing_config::{conflicts, differences};
use crate::generated_config::key_support::KeySupport;
use crate::generated_config::vxlan::VxlanVariables;
use crate::generated_config::{lease_policy, settings, variables};
use crate::network::address_choice::HostNetwork;
use crate::network::own_address;
use crate::node_sync::{address, password};
use crate::service::effective::EffectiveConfig;
use crate::service::{program, role, units};
use crate::shared_settings::shared;
use crate::worker::server_address::{self, ResolvedServer};
use crate::{K3sPaths, server_file};
use k3s_server_base::env::host;
use k3s_server_base::run_dir;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_host::systemctl::{K3S, K3S_AGENT};
use k3s_server_settings::config::{self, Config, ConfigSources, EnvVariables};

/// The longest time by which the removal of finalizers delays the start of K3s.
const FINALIZERS_TIMEOUT: Duration = Duration::from_secs(15);

/// The time for which a step waits for a datastore that is restarting.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The reason why a handover failed.
#[derive(Debug, Error)]
pub enum SequenceError {
    /// K3s' files could not be written.
    #[error(transparent)]
    Files(#[from] HandoverError),
    /// Another step failed.
    #[error(transparent)]
    Step(#[from] io::Error),
}

impl SequenceError {
    /// Returns whether a retry cannot succeed until the operator changes the configuration.
    pub const fn is_configuration(&self) -> bool {
        matches!(self, Self::Files(error) if error.is_configuration())
    }
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Stops a K3s whose files are from before the last restore; [`HandoverSequence::run`] starts it
/// again. This precedes every request to the datastore, which waits for that stop before it serves.
pub fn stop_for_restore(config: &Config, paths: &K3sPaths) -> io::Result<()> {
    // Without the drop-in, K3s is the operator's, or has not run yet.
    let Ok(written) = std::fs::read_to_string(paths.file()) else { return Ok(()) };
    if last_restore(&config.db_dir).is_some_and(|line| !written.contains(&line)) {
        units::stop(K3S, Path::new(run_dir::HANDOVER))?;
    }
    Ok(())
}

/// Looks up the server of a worker, if it has a `.local` name, which K3s cannot resolve. With
/// `starts_k3s`, this stops a K3s that still uses another address; [`HandoverSequence::run`] starts
/// it again.
pub fn resolve_server(
    config: &Config,
    paths: &K3sPaths,
    starts_k3s: bool,
) -> io::Result<Option<ResolvedServer>> {
    let server = block_on(server_address::look_up(config))?;
    if starts_k3s && server.as_ref().is_some_and(|server| server_address::has_moved(server, paths))
    {
        units::stop(K3S_AGENT, Path::new(run_dir::HANDOVER))?;
    }
    block_on(server_address::remember(&host::env(), config, server.as_ref()))??;
    Ok(server)
}

/// The inputs of one handover.
pub struct HandoverSequence<'a> {
    /// The configuration, with the data directory that K3s uses.
    pub config: &'a Config,
    /// The environment and the host from which the configuration was loaded.
    pub sources: &'a ConfigSources,
    /// The locations of K3s' files.
    pub paths: &'a K3sPaths,
    /// The state of the inputs before `config` was loaded.
    pub inputs: &'a HandoverInputs,
    /// The result of [`resolve_server`].
    pub resolved_server: Option<&'a ResolvedServer>,
    /// The address that the servers share.
    pub cluster_address: Option<Ipv4Addr>,
    /// Whether K3s is started at the end.
    pub starts_k3s: bool,
}

impl HandoverSequence<'_> {
    /// Runs all steps, and reports what they change.
    pub fn run(&self, out: &mut dyn Write) -> Result<(), SequenceError> {
        let Self { config, paths, starts_k3s, .. } = *self;
        let runtime_dir = run_dir::own().unwrap_or(Path::new(run_dir::HANDOVER));
        if starts_k3s && !paths.is_handed_over() {
            units::start_next(runtime_dir).map_err(at(runtime_dir))?;
        }
        if starts_k3s {
            let token = server_file(&config.data_dir, "token");
            watched_files::record(runtime_dir, &[&token, &paths.k3s_file])
                .map_err(at(runtime_dir))?;
            self.prepare_password(runtime_dir, out).map_err(at(Path::new(password::DIRECTORY)))?;
        }

        let keys = KeySupport::of(config, paths);
        for problem in keys.problems(config) {
            writeln!(out, "{problem}")?;
        }

        let outcome = self.write_files(&keys, runtime_dir)?;
        let effective = EffectiveConfig::of(config, paths);
        writeln!(out, "{outcome}")?;
        let unit = match outcome {
            HandoverOutcome::Server | HandoverOutcome::OwnToken(_) => Some(K3S),
            HandoverOutcome::Worker => Some(K3S_AGENT),
            HandoverOutcome::Left(_) => None,
        };
        if unit == Some(K3S) {
            let found = differences::differences(config, &effective);
            for difference in found.iter().filter(|difference| difference.is_argument) {
                writeln!(out, "{}", differences::overruled(difference))?;
            }
        }

        if runtime_dir.is_dir() {
            self.publish(&effective, unit, runtime_dir).map_err(at(runtime_dir))?;
        }
        if unit != Some(K3S_AGENT) {
            remove_finalizers(&ClientTarget::of(config), out)?;
        }
        if !starts_k3s {
            return Ok(());
        }

        role::restrict_to(unit, runtime_dir)?;
        match unit {
            None => Ok(units::cancel_start(runtime_dir).map_err(at(runtime_dir))?),
            Some(unit) => Ok(self.start(&effective, unit, runtime_dir, out)?),
        }
    }

    fn prepare_password(&self, runtime_dir: &Path, out: &mut dyn Write) -> io::Result<()> {
        let directory = Path::new(password::DIRECTORY);
        if !self.config.boolean("agent") {
            return password::note_new_card(directory);
        }
        let certificate = self.config.data_dir.join("agent/client-kubelet.crt");
        let has_run = self.paths.is_handed_over() || certificate.exists();
        if block_on(password::ensure_of_worker(&host::env(), directory, has_run))?? {
            writeln!(out, "replaced this worker's node password, which was empty or lost")?;
        }
        password::publish_replacement_id(directory, runtime_dir)
    }

    fn write_files(
        &self,
        keys: &KeySupport,
        runtime_dir: &Path,
    ) -> Result<HandoverOutcome, SequenceError> {
        let mut config = self.config.clone();
        if let Some(server) = self.resolved_server {
            let mut sources = self.sources.clone();
            let key = config::keys::find("server");
            sources
                .command_line
                .extend(key.map(|it| config::CommandLineArgument::new(it, &server.url())));
            let loaded =
                config::load_to_run(&sources).map_err(|it| io::Error::other(it.to_string()))?;
            config = loaded.config.with_data_dir(config.data_dir.clone());
        }

        let families: Vec<_> = config.network.cluster_cidrs.iter().map(|it| it.family()).collect();
        let interface = config.text("flannel-iface");
        let in_use = own_address::noted(runtime_dir);

        let handover = Handover {
            config: &config,
            keys,
            paths: self.paths,
            env: &host::env(),
            store: &ClientTarget::of(&config),
            runs: &|| units::runs(K3S),
            stop: &|| units::stop(K3S, runtime_dir),
            address: &|| HostNetwork::read().default_address(),
            node_ips: &|| {
                HostNetwork::of_board(&config.db_dir).node_ips_for_k3s(interface, in_use, &families)
            },
            cluster_address: self.cluster_address,
        };
        Ok(block_on(handover.run())??)
    }

    /// Publishes what the daemon and K3s' unit need. `unit` is `None` for a K3s that is left alone.
    fn publish(
        &self,
        effective: &EffectiveConfig,
        unit: Option<&str>,
        directory: &Path,
    ) -> io::Result<()> {
        let config = self.config;

        let mut policy = None;
        if unit == Some(K3S) {
            let hostname = nix::unistd::gethostname()?;
            let node = program::own_node(config, effective);
            let arguments = settings::component_arguments(config, &settings::elsewhere(effective));
            policy = Some(arguments.terms(&hostname.to_string_lossy(), &node));
        }
        lease_policy::publish(directory, policy.as_ref())?;

        let mut given = EnvVariables::new();
        let mut conflicts = Vec::new();
        if let Some(unit) = unit {
            let already_set = effective.variable_names();
            given = variables::for_k3s(unit == K3S_AGENT, &already_set, &self.sources.environment);
            conflicts = conflicts::find(config, effective, &self.sources.host);
        }

        shared::publish(directory, config, effective)?;
        VxlanVariables::of(effective).publish(directory)?;
        own_authority::publish(directory, &config.data_dir)?;
        conflicts::publish(directory, &conflicts)?;
        variables::publish(directory, &given)?;
        self.inputs.publish(directory)
    }

    /// Starts K3s even if the preparation fails. The error makes systemd repeat the handover.
    fn start(
        &self,
        effective: &EffectiveConfig,
        unit: &str,
        runtime_dir: &Path,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let mut prepared = self.follow_address(effective, unit, runtime_dir, out);
        if unit == K3S {
            // A new address also restarts the datastore, which then refuses connections for a
            // moment. K3s would exit if it started with the Node's previous address.
            let remove = || remove_stale_node_data(self.config, effective, out);
            prepared = prepared.and_then(|()| with_retries(remove));
        }
        units::start(unit, runtime_dir).and(prepared)?;
        self.resolved_server.map_or(Ok(()), server_address::confirm)
    }

    /// Stops a K3s whose address is gone, and records the address that its next start will use.
    fn follow_address(
        &self,
        effective: &EffectiveConfig,
        unit: &str,
        runtime_dir: &Path,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let is_fixed = !self.config.settings().items("node-ip").is_empty()
            || effective.all.one("node-ip").is_some();
        let interface = self.config.text("flannel-iface");
        let in_use = own_address::noted(runtime_dir);
        let network = HostNetwork::of_board(&self.config.db_dir);
        let current = if is_fixed { None } else { network.choose(interface, in_use) };

        if units::runs(unit) {
            let lost = own_address::has_lost(runtime_dir, &network, interface)
                .filter(|lost| Some(*lost) != current);
            let Some((lost, current)) = lost.zip(current) else {
                return Ok(());
            };
            writeln!(
                out,
                "K3s is restarted: this board has the address {current}, and no longer {lost}"
            )?;
            units::stop(unit, runtime_dir)?;
        }
        own_address::note(runtime_dir, current)
    }
}

/// Repeats a step until it succeeds, and returns its last error after [`RETRY_TIMEOUT`].
fn with_retries(mut step: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    let began = Instant::now();
    loop {
        let result = step();
        if result.is_ok() || RETRY_TIMEOUT <= began.elapsed() {
            return result;
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

/// A failure does not prevent the start of K3s, because the next handover retries.
fn remove_finalizers(datastore: &ClientTarget, out: &mut dyn Write) -> io::Result<()> {
    let mut lines = Vec::new();
    let removed = block_on(async {
        let report = &mut |line| lines.push(line);
        let removal =
            tokio::time::timeout(FINALIZERS_TIMEOUT, finalizers::remove(datastore, report));
        removal.await.map_err(io::Error::from)?.map_err(io::Error::other)
    })?;
    lines.extend(
        removed.err().map(|error| format!("cannot remove the finalizers of K3s' etcd: {error}")),
    );
    lines.iter().try_for_each(|line| writeln!(out, "{line}"))
}

/// Deletes the node password of this server's previous SD card, and its Node's previous address.
fn remove_stale_node_data(
    config: &Config,
    effective: &EffectiveConfig,
    out: &mut dyn Write,
) -> io::Result<()> {
    let datastore = ClientTarget::of(config);
    let node = program::own_node(config, effective);
    if block_on(password::forget_former(&datastore, Path::new(password::DIRECTORY), &node))?? {
        writeln!(out, "the node password of the former card of {node} is deleted")?;
    }
    if units::runs(K3S) {
        return Ok(());
    }
    match block_on(address::forget_former(&datastore, &node))?.map_err(io::Error::other)? {
        Some(previous) => writeln!(out, "the Node {node} no longer has the address {previous}"),
        None => Ok(()),
    }
}
