//! `install`: sets up a board from the arguments and variables of K3s' own installer. `install.sh`
//! runs it twice: as a dry run before it changes anything, and again after installing the packages.

use std::io;
use std::path::Path;
use std::time::Duration;

use clap::Args;

use super::call::{CommandContext, explain_keys};
use super::failure::{CommandFailure, Exit, failed};
use super::k3s::install::{
    begin_start, is_startable, keep_cluster_release, progress, save_proxy, wait_for_k3s,
};
use super::options::AFTER_HELP;
use k3s_server_base::env::host;
use k3s_server_base::hardware;
use k3s_server_cluster::client::block_on;
use k3s_server_host::systemctl::{self, DATASTORE};
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::existing_config::conflicts;
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::existing_config::lost_settings;
use k3s_server_k3s::install::arguments::{InstallRefusal, InstallerArguments};
use k3s_server_k3s::install::plan::{self, InstallPlan};
use k3s_server_k3s::install::{self, BinaryChange, companions, start};
use k3s_server_k3s::service::{program, units};
use k3s_server_k3s::storage::{disks, grant};
use k3s_server_k3s::worker::{self, link};
use k3s_server_settings::config::keys::DEFAULT_DB_DIR;
use k3s_server_settings::config::{self, Config, ConfigSources, EnvVariables, KeyRole};

/// The time that a board has to join. Scripts may install the first server at the same time.
const JOIN_TIMEOUT: Duration = Duration::from_mins(3);

/// The additional time that K3s has to start once the board has joined. A slow SD card needs it.
const START_TIMEOUT: Duration = Duration::from_mins(7);

/// The time that a worker's daemon has for its first report once K3s runs.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Configure this board and install K3s, from the arguments and variables of K3s' installer
///
/// install.sh runs this command. It writes the flags and K3S_ variables to /etc/k3s/config.yaml,
/// installs K3s, and starts both k3s-server and K3s. In an existing configuration file, it changes
/// the settings of this board, and refuses to change those of the cluster. K3s' own configuration
/// in /etc/rancher/k3s is used too. If neither `server` nor `agent` is given, setting K3S_URL makes
/// this board a worker. The command fails if the board does not join its cluster.
///
/// INSTALL_K3S_VERSION, _CHANNEL, _ARTIFACT_URL, _EXEC, _SKIP_DOWNLOAD, _SKIP_START, _SKIP_ENABLE
/// and _FORCE_RESTART work as in K3s' installer. A variable that is not supported is refused.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct InstallArgs {
    /// Check everything, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// `server` or `agent`, followed by the flags of K3s
    #[arg(value_name = "ARGUMENT", num_args = 0.., trailing_var_arg = true)]
    #[arg(allow_hyphen_values = true)]
    arguments: Vec<String>,
}

fn refused(exit: Exit) -> impl Fn(InstallRefusal) -> CommandFailure {
    move |InstallRefusal { text, fix }| CommandFailure { exit, text, fix }
}

pub(super) fn run(args: &InstallArgs, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let arguments = InstallerArguments::parse(&args.arguments, &call.world.variables)
        .map_err(refused(Exit::Usage))?;
    let files = ConfigSources {
        command_line: Vec::new(),
        environment: EnvVariables::new(),
        ..call.request()
    };

    let paths = call.paths();
    let planned =
        plan::plan(&arguments, files.clone(), &paths).map_err(refused(Exit::Configuration))?;
    let config = &planned.config;
    let effective = EffectiveConfig::of(config, &paths);
    let [data_dir, storage] = disks::directories_of_k3s(config, &effective);
    if let Some(missing) = disks::find_missing(&[&config.db_dir, &data_dir, &storage]) {
        return Err(failed(&missing).fix("mount the disk, and run the installer again"));
    }

    let download = plan::download(&arguments, config).map_err(refused(Exit::Failed))?;
    let check_flags = || {
        let checked = arguments.check_unlisted_flags(&program::path(), BoardRole::of(config));
        checked.map_err(refused(Exit::Usage))
    };
    if download.is_none() {
        check_flags()?;
    }
    if args.dry_run {
        return Ok(writeln!(call.out, "the installation can proceed; nothing was changed")?);
    }

    let mut report = progress(call.out);
    planned.notes.iter().cloned().for_each(&mut report);

    // K3s comes first, because a configured board bootstraps or joins a cluster at its next boot.
    let mut change = BinaryChange::Kept;
    if let Some(mut request) = download {
        keep_cluster_release(&mut request, &effective.with_data_dir(config), &mut report)?;
        let installed = block_on(install::install(&host::env(), &request, &mut report))?;
        change = installed.map_err(|error| refused(Exit::Failed)(error.into()))?;
        check_flags()?;
    }
    companions::create(&paths, BoardRole::of(config), &arguments.k3s_variables, &mut report)
        .map_err(failed)?;
    write_config_file(&planned, &call.world.paths.default_file, &mut report)?;

    let warnings = config::load(&files)
        .map_or_else(|errors| errors, |loaded| explain_keys(loaded, &paths).problems);
    warnings.iter().for_each(|problem| report(problem.to_string()));
    drop(report);
    drop(describe(&planned, call));

    save_proxy(call)?;
    if systemctl::is_booted() && !(arguments.skips_enable && paths.is_handed_over()) {
        let verb = if arguments.skips_enable { "disable" } else { "enable" };
        systemctl::run(&["--quiet", "--no-reload", verb, DATASTORE]).map_err(failed)?;
    }
    if arguments.skips_start {
        return Ok(());
    }

    let is_changed = change == BinaryChange::Replaced || planned.has_changes();
    let version_before_start = program::version();
    start_and_verify(config, arguments.forces_restart || is_changed, call)?;

    if let Some(version) = program::version()
        && version_before_start.as_ref() != Some(&version)
    {
        progress(call.out)(format!("this board has received the cluster's K3s {version}"));
    }
    Ok(())
}

/// Writes the planned file to `path`, if there is one, and has the daemon use it.
fn write_config_file(
    planned: &InstallPlan,
    path: &Path,
    report: &mut impl FnMut(String),
) -> Result<(), CommandFailure> {
    let Some(text) = &planned.file else { return Ok(()) };

    // The daemon may still be waiting for the cluster that an earlier file named.
    if systemctl::is_booted() && !planned.has_changes() {
        systemctl::run(&["stop", DATASTORE]).map_err(failed)?;
    }

    lost_settings::update_copy(path, text)
        .map_err(|error| failed(format!("cannot write the copy of {}: {error}", path.display())))?;
    grant::file(&planned.config, path, text)
        .map_err(|error| failed(format!("cannot write {}: {error}", path.display())))?;
    report(format!("wrote {}", path.display()));
    units::wait_for_handover();

    // The handover reads K3s' settings anew, but the daemon reads its own only when it starts.
    if systemctl::is_booted() && planned.changed.iter().any(|key| key.role != KeyRole::Upstream) {
        systemctl::run(&["--no-block", "try-restart", DATASTORE]).map_err(failed)?;
    }
    Ok(())
}

/// Prints what the operator may not expect of this installation.
fn describe(planned: &InstallPlan, call: &mut CommandContext<'_>) -> io::Result<()> {
    let config = &planned.config;
    let paths = call.paths();
    let out = &mut *call.out;
    planned.carried.iter().try_for_each(|carried| carried.show(out))?;
    if let Some(remark) =
        conflicts::remark(config, &EffectiveConfig::of(config, &paths), &call.world.host)
    {
        writeln!(out, "{remark}")?;
    }
    let db_dir = config.db_dir.display();
    if worker::is_worker(config) {
        if worker::missing_join_settings(config).is_some() {
            let file = companions::environment_file(&paths, BoardRole::Worker);
            writeln!(out, "next: set K3S_URL and K3S_TOKEN, where missing, in {}", file.display())?;
        }
    } else if hardware::is_volatile(&config.db_dir) {
        writeln!(
            out,
            "warning: the datastore in {db_dir} is stored in memory, and a reboot erases it"
        )?;
    } else if config.db_dir.as_os_str() != DEFAULT_DB_DIR
        || config.settings().one("data-dir").is_some()
    {
        writeln!(out, "the datastore is in {db_dir}")?;
    }
    Ok(())
}

/// Starts the services, and fails unless the board joins its cluster and K3s becomes ready.
fn start_and_verify(
    config: &Config,
    restart: bool,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let mut report = progress(call.out);
    let can_start = is_startable(&mut report).map_err(|missing| {
        failed(format!("K3s is installed, but {}", missing.what)).fix(missing.fix)
    })?;
    if !can_start {
        return Ok(());
    }

    begin_start(restart)?;
    let has_joined = || start::has_joined(config).map_err(failed);
    let mut pending = wait_for_k3s(Some(config), JOIN_TIMEOUT, &mut report)?;
    if pending.is_some() && has_joined()? {
        pending = wait_for_k3s(Some(config), START_TIMEOUT, &mut report)?;
    }

    let is_worker = worker::is_worker(config);
    let journal = format!("`journalctl -b -u {}`", units::of_k3s(BoardRole::of(config)));
    match pending {
        Some(_) if has_joined()? => {
            Err(failed("this board has joined its cluster, but K3s is not ready")
                .fix(format!("see {journal}")))
        }
        Some(_) if is_worker => {
            Err(failed("this worker has not joined its cluster; it keeps trying").fix(format!(
                "check `server`, the token and the servers' firewall; {journal} shows the cause"
            )))
        }
        Some(state) => {
            Err(failed(format!("this board has not joined its cluster; it keeps trying{state}"))
                .fix(format!(
                    "check that k3s-server runs on the server that `server` names; {}",
                    link::firewall_fix(2380)
                )))
        }
        None => {
            if is_worker
                && let Some(link::LinkProblem { why, fix, .. }) =
                    link::wait(&*host::env().clock, REPORT_TIMEOUT)
            {
                report(format!("warning: {why}\n  fix: {fix}"));
            }
            Ok(())
        }
    }
}
