//! `k3s-server restore`: restores a backup for the whole cluster.
//!
//! The root process asks for confirmation, and stops and starts the service. Two child processes
//! read the backup. Each opens the files that it needs and then becomes the owner of the data
//! directory. The first builds the prompt while the server still runs, and the second restores.

use std::fs::{self, DirBuilder};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use clap::{Args, ValueEnum};
use k3s_server_base::env::account::become_owner;
use k3s_server_base::env::host;
use k3s_server_cluster::client;
use k3s_server_data::restore::{self, RestoreError, RestoreRequest, RestoreScope, unit};
use k3s_server_k3s::worker;
use k3s_server_settings::config::{self, Config, EnvVariables};
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Uid, User, chown};

use super::call::{CommandContext, confirm};
use super::environment::CommandEnvironment;
use super::failure::failed;
use super::failure::{CommandFailure, Exit};
use super::options::{AFTER_HELP, ConfigFlags};

/// The service's account.
const ACCOUNT: &str = "k3s-server";

/// Restore a backup for the whole cluster
///
/// Run this as root on one server. The command reads the backup, names the servers whose data it
/// replaces, and asks for confirmation. It then restarts this server with the backup's data, and
/// the other servers that it has reached resync from it. A server that is offline keeps its data
/// until you run `k3s-server resolve-split --keep-local`. Each server quarantines its old data; see
/// `k3s-server quarantine list`.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// A file, the name of a backup on this server or in S3, or a name from `quarantine list`
    backup: PathBuf,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Restore on a spare board as a separate cluster, which cannot affect the real one
    #[arg(long)]
    trial: bool,
    /// Let --trial replace the data of a cluster that is already on this board
    #[arg(long, requires = "trial")]
    replace_data: bool,
    /// Run one step, as a child process of this command
    #[arg(long, hide = true)]
    step: Option<Step>,
    /// The incarnation of a server that the prompt has named
    #[arg(long, hide = true, requires = "step")]
    confirmed: Vec<u64>,
}

/// The part of a restore that a child process runs.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Step {
    Preview,
    Replace,
}

impl From<RestoreError> for CommandFailure {
    fn from(error: RestoreError) -> Self {
        let exit = if error.is_configuration() { Exit::Configuration } else { Exit::Failed };
        Self { exit, text: error.to_string(), fix: error.remedy() }
    }
}

/// Returns the failure for a prompt that the operator has declined.
pub(super) fn not_confirmed() -> CommandFailure {
    failed("not confirmed; nothing was changed").fix("answer with y, or add `--yes`")
}

/// Returns whether the systemd service uses this data directory. `--config` may name another one.
fn is_service_directory(config: &Config, world: &CommandEnvironment) -> bool {
    let installed = config::load_to_run(&config::ConfigSources {
        command_line: Vec::new(),
        environment: EnvVariables::default(),
        host: world.host.clone(),
        paths: world.paths.clone(),
    });
    installed.is_ok_and(|loaded| loaded.config.db_dir == config.db_dir) && unit::is_installed()
}

pub(super) fn run(
    arguments: &RestoreArgs,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let (config, world, out) = (&call.config()?, call.world, &mut *call.out);
    if let Some(step) = arguments.step {
        return as_owner(config, arguments, step, out);
    }
    if worker::is_worker(config) {
        return Err(CommandFailure::configuration(
            "this board is a worker (`agent`) and has no datastore",
        ));
    }
    let (is_new, of_unit) = (!config.db_dir.exists(), is_service_directory(config, world));
    if is_new && of_unit {
        create_service_directory(&config.db_dir)?;
    }
    let done = confirm_and_replace(arguments, of_unit, world, out);
    if done.is_err() && is_new {
        // This removes the directory only if it is empty.
        drop(fs::remove_dir(&config.db_dir));
    }
    done
}

fn confirm_and_replace(
    arguments: &RestoreArgs,
    of_unit: bool,
    world: &CommandEnvironment,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let preview = child(world, ["--step=preview"], Stdio::piped())?;
    let (confirmed, warning) = preview.split_once('\n').unwrap_or_default();
    write!(out, "{warning}").and_then(|()| out.flush())?;
    if !arguments.yes && !confirm("Continue?") {
        return Err(not_confirmed());
    }
    let flags = ["--step=replace"].into_iter().chain(confirmed.split_whitespace());
    let replace = || child(world, flags, Stdio::inherit());
    if !of_unit {
        replace()?;
        return Ok(writeln!(out, "Start k3s-server on this board to serve the restored data.")?);
    }
    // A closed terminal must not leave the service stopped.
    SigSet::from_iter([Signal::SIGHUP, Signal::SIGINT]).thread_block().map_err(failed)?;
    let was_wanted = unit::is_wanted();
    unit::stop().map_err(failed)?;
    if let Err(failure) = replace() {
        if was_wanted {
            unit::resume().map_err(failed)?;
        }
        return Err(failure);
    }
    unit::start().map_err(|error| failed(format!("the backup is restored, but {error}")))?;
    writeln!(out, "This server now serves the restored data.")?;
    Ok(writeln!(out, "`k3s-server status` shows when K3s and any other servers are ready.")?)
}

/// Creates the data directory as the unit's `StateDirectory=` would.
fn create_service_directory(dir: &Path) -> Result<(), CommandFailure> {
    let in_dir = |error: &dyn std::fmt::Display| failed(format!("{}: {error}", dir.display()));
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|error| in_dir(&error))?;
    match User::from_name(ACCOUNT).ok().flatten().filter(|_| Uid::effective().is_root()) {
        Some(user) => chown(dir, Some(user.uid), Some(user.gid)).map_err(|error| in_dir(&error)),
        None => Ok(()),
    }
}

/// Runs this command again with additional flags, and returns its output if `stdout` is a pipe. The
/// child prints its own errors.
fn child<'a>(
    world: &CommandEnvironment,
    flags: impl IntoIterator<Item = &'a str>,
    stdout: Stdio,
) -> Result<String, CommandFailure> {
    let mut command = Command::new(std::env::current_exe().map_err(failed)?);
    command.arg("restore").args(flags).args(world.arguments.iter().skip(2));
    command.stdin(Stdio::null()).stdout(stdout).stderr(Stdio::inherit());
    let Output { status, stdout, .. } = command.output().map_err(failed)?;
    match status.code() {
        Some(0) => Ok(String::from_utf8_lossy(&stdout).into_owned()),
        Some(code) if code == i32::from(Exit::Configuration.status()) => {
            Err(CommandFailure::configuration(""))
        }
        Some(_) => Err(failed("")),
        None => Err(failed(format!("the restore was interrupted ({status})"))),
    }
}

fn as_owner(
    config: &Config,
    RestoreArgs { backup, trial, replace_data, confirmed, .. }: &RestoreArgs,
    step: Step,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let env = host::env();
    let reach = if *trial {
        RestoreScope::Trial { replaces_data: *replace_data }
    } else {
        RestoreScope::All
    };
    let mut request = client::block_on(RestoreRequest::open(config, &env, backup))??;
    request.confirmed.clone_from(confirmed);
    become_owner(&config.db_dir).map_err(failed)?;
    let report = if step == Step::Preview {
        let (warning, named) =
            client::block_on(restore::preview(config, &env, (&request, reach)))??;
        // The first line has the flags for the second child.
        let flags: Vec<String> = named.iter().map(|one| format!("--confirmed={one}")).collect();
        format!("{}\n{warning}", flags.join(" "))
    } else {
        let progress = &mut |progress| drop(writeln!(out, "{progress}"));
        client::block_on(restore::replace(config, &env, (&request, reach), progress))??
    };
    // The restore has succeeded even if the terminal is gone.
    drop(writeln!(out, "{report}"));
    Ok(())
}
