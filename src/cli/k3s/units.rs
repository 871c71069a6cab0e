//! The hidden subcommands of `k3s` that the package's units and its generator run.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use crate::cli::call::CommandContext;
use crate::cli::failure::{CommandFailure, Exit, failed};
use crate::cli::server::is_configured;
use k3s_server_base::env::{host, threads};
use k3s_server_cluster::identity;
use k3s_server_host::systemctl::{self, DATASTORE};
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::existing_config::{carry, lost_settings, start_refusal};
use k3s_server_k3s::handover::config_owner::{self, ConfigOwner};
use k3s_server_k3s::repair::runtime_state::quarantine;
use k3s_server_k3s::repair::{empty_keys, unpacked};
use k3s_server_k3s::service::detect::{self, K3sInstallation};
use k3s_server_k3s::service::{program, units};
use k3s_server_k3s::storage::{disks, grant};
use k3s_server_k3s::{BoardRole, K3sPaths, worker};
use k3s_server_settings::config::keys::DEFAULT_DATA_DIR;
use k3s_server_settings::config::{
    self, Config, EnvVariables, LoadedConfig, MergedSettings, read_unnamed_layer,
};

const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn locate(call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let role = call.config().map_or(BoardRole::Server, |config| BoardRole::of(&config));
    if let Some((why, fix)) = detect::unit_problem(&call.paths(), role) {
        writeln!(call.out, "{why}\n  fix: {fix}")?;
    }
    let found = K3sInstallation::find(&call.paths(), role);
    let K3sInstallation { unit, program, .. } =
        found.ok_or_else(|| CommandFailure::silent(Exit::Failed))?;
    Ok(writeln!(call.out, "K3s is {}, in {unit}", program.display())?)
}

pub(super) fn alias(directory: &Path, call: &CommandContext<'_>) -> Result<(), CommandFailure> {
    let sandbox = grant::override_writable_paths(&call.paths(), directory);
    detect::write_aliases(&call.paths(), directory).and(sandbox).map_err(failed)
}

/// Runs in K3s' unit with K3s' variables, and therefore reads K3s' configuration rather than ours.
pub(super) fn unpack(call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let paths = call.paths();
    let (handed_over, _) = read_unnamed_layer(&fs::read(paths.file()).unwrap_or_default());
    let handed_over = MergedSettings::merge(&[handed_over], &[], &EnvVariables::new());
    let effective =
        EffectiveConfig::of_role(&paths, BoardRole::worker_if(handed_over.one("server").is_some()));
    let ours = handed_over.one("data-dir").filter(|_| !effective.is_argument("data-dir"));
    let data_dir = ours.map(|item| PathBuf::from(&item.text)).or_else(|| effective.data_dir());

    let report = &mut |line| drop(writeln!(call.out, "{line}"));
    let unpacked = unpacked::ensure_unpacked(&program::path(), data_dir.as_deref(), report);
    let data_dir = data_dir.as_deref().unwrap_or(Path::new(DEFAULT_DATA_DIR));
    if let Some(path) = quarantine::finish_interrupted(&*host::env().disk, data_dir)? {
        report(format!("moved the rest of containerd's state to {}", path.display()));
    }
    if paths.is_handed_over() {
        empty_keys::delete(data_dir, report)
            .map_err(|error| failed(format!("cannot delete an empty key file of K3s: {error}")))?;
    }
    unpacked.map_err(|error| failed(format!("cannot verify K3s' unpacked files: {error}")))
}

fn wait_until_mounted(directories: &[&Path]) -> Result<(), CommandFailure> {
    disks::wait_until_mounted(&*host::env().clock, directories)
        .map_err(|missing| failed(&missing).fix(missing.fix()))
}

fn record_refusal(reason: Option<&str>) -> Result<(), CommandFailure> {
    start_refusal::record(reason).map_err(|error| {
        failed(format!("cannot record the result of checking K3s' configuration: {error}"))
    })
}

/// Runs as root before every start of the daemon. The daemon itself reports an invalid
/// configuration.
pub(super) fn prepare_datastore(call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    record_refusal(None)?;
    config_owner::publish(&call.paths()).map_err(failed)?;
    let Ok(loaded) = config::load_to_run(&call.request()) else { return Ok(()) };

    // The daemon cannot read all the evidence for this refusal.
    if let Some(refusal) = lost_settings::refusal(&loaded) {
        return record_refusal(Some(&refusal.to_string()));
    }
    if let Err(error) = lost_settings::keep_copies(&loaded) {
        writeln!(call.out, "cannot keep a copy of the configuration: {error}")?;
    }

    let paths = call.paths();
    wait_for_datastore_disks(&loaded, &paths)?;

    // The plan depends on what is on the disks, which may have been mounted only now.
    let config = match carry::plan(&loaded, &paths) {
        Some(carry::CarriedSettings { refusal: Some(why), .. }) => {
            let fix = "correct K3s' configuration, then run `systemctl start k3s-server`";
            return record_refusal(Some(&format!("{why}\n  fix: {fix}")));
        }
        Some(carried) => carried.loaded.config,
        None => loaded.config.clone(),
    };
    let config = EffectiveConfig::of(&config, &paths).with_data_dir(&config);

    grant::db_dir(&config, &paths, call.out).map_err(|error| {
        failed(format!("cannot prepare db-dir {}: {error}", config.db_dir.display()))
    })?;
    if worker::is_worker(&config) && config.boolean("with-node-id") {
        worker::node_id::publish(&host::env())
            .map_err(|error| failed(format!("cannot prepare the id for with-node-id: {error}")))?;
    }

    if let Err(error) = grant::backup_sandbox(&config, &paths, call.out) {
        writeln!(call.out, "cannot open the unit's sandbox for backups: {error}")?;
    }
    if let Err(error) = record_mounts(config, paths) {
        writeln!(call.out, "cannot record the mount points of the data directories: {error}")?;
    }
    Ok(())
}

fn wait_for_datastore_disks(loaded: &LoadedConfig, paths: &K3sPaths) -> Result<(), CommandFailure> {
    let config = match carry::plan(loaded, paths) {
        Some(carried) => carried.loaded.config,
        None => loaded.config.clone(),
    };
    wait_until_mounted(&[&loaded.config.db_dir, &config.db_dir])?;

    // A new server imports from K3s' data directory, or places its datastore there. A member starts
    // without that disk, so that the cluster keeps its quorum.
    if worker::is_worker(&config) || config.db_dir.join(identity::FILE).exists() {
        return Ok(());
    }
    let config = EffectiveConfig::of(&config, paths).with_data_dir(&config);
    wait_until_mounted(&[&config.data_dir])
}

/// Gives up after [`RECORD_TIMEOUT`], because the datastore does not need the disk of the volumes.
fn record_mounts(config: Config, paths: K3sPaths) -> io::Result<()> {
    let record = move || disks::record_mounts(&config, &EffectiveConfig::of(&config, &paths));
    threads::within(RECORD_TIMEOUT, record)
        .ok_or_else(|| io::Error::other("a disk does not respond"))?
}

/// Runs before the handover and before K3s. A K3s that k3s-server does not configure is left alone.
pub(super) fn wait_for_disk(call: &CommandContext<'_>) -> Result<(), CommandFailure> {
    // In K3s' unit, this variable names K3s' file.
    let mut sources = call.request();
    sources.environment.remove("K3S_CONFIG_FILE");
    let loaded = config::load_to_run(&sources).ok().filter(|_| is_configured(&call.world.paths));
    let Some(loaded) = loaded else { return Ok(()) };
    let paths = call.paths();
    let effective = EffectiveConfig::of(&loaded.config, &paths);
    if !paths.is_handed_over() && effective.names_datastore().is_some() {
        return Ok(());
    }
    let [data_dir, storage] = disks::directories_of_k3s(&loaded.config, &effective);
    wait_until_mounted(&[&data_dir, &storage])
}

/// Runs before every start of K3s. Starts the daemon if K3s needs it. On a board that has not
/// joined, restarts a running daemon whose copy of K3s' settings is outdated.
pub(super) fn follow_settings(call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let Ok(loaded) = call.load() else { return Ok(()) };
    let paths = call.paths();

    if units::k3s_lacks_datastore() && starts_with_k3s(&loaded.config, &paths)? {
        writeln!(call.out, "starting k3s-server, because K3s needs it")?;
        return units::start_datastore().map_err(failed);
    }

    let carried = carry::plan(&loaded, &paths);
    if !(carried.is_some_and(|carried| carried.is_outdated()) && units::runs(DATASTORE)) {
        return Ok(());
    }
    writeln!(call.out, "restarting k3s-server, because K3s' configuration has changed")?;
    systemctl::run(&["--no-block", "restart", DATASTORE]).map_err(failed)
}

/// Returns whether a start of K3s also starts the daemon.
///
/// K3s' installer disables the daemon together with the package's unit of K3s, and its own unit
/// does not want the daemon. A `Wants=` in the drop-in would also apply to a K3s with its own data.
fn starts_with_k3s(config: &Config, paths: &K3sPaths) -> io::Result<bool> {
    let effective = EffectiveConfig::of(config, paths);
    let config = effective.with_data_dir(config);
    // Before the handover, a missing disk may hold K3s' own data. Afterwards, the datastore starts
    // without that disk, so that the cluster keeps its quorum.
    if !paths.is_handed_over() && wait_until_mounted(&[&config.data_dir]).is_err() {
        return Ok(false);
    }
    let found = config_owner::inspect(paths, &effective, &config.data_dir, &config.db_dir);

    // Only a running datastore can show that it holds the data of a K3s that was not handed over.
    let is_imported = false;
    match config_owner::config_owner(found, is_imported) {
        ConfigOwner::K3sServer => Ok(true),
        ConfigOwner::NotImported(_) => Ok(false),
        ConfigOwner::Operator(_) => {
            let authorities = effective.values("datastore-cafile");
            let is_ours =
                authorities.iter().any(|file| Path::new(file).starts_with(&config.db_dir));
            // Such a K3s keeps running when the operator stops the datastore.
            Ok(is_ours && !units::has_run(DATASTORE)?)
        }
    }
}
