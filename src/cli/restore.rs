//! `k3s-server restore`: one command on one board.
//!
//! Root asks, and stops and starts the service. The backup is read by two children, which open the
//! files that they need and then go on as the owner of the data directory: the first says what
//! would happen while the server still runs, the second does it.

use std::fs::{self, DirBuilder};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::{Args, ValueEnum};
use k3s_server_base::env::account::become_owner;
use k3s_server_base::env::host;
use k3s_server_cluster::client;
use k3s_server_data::restore::{self, Reach, RestoreError, RestoreRequest, unit};
use k3s_server_k3s::worker;
use k3s_server_settings::config::{self, Config, Variables};
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Uid, User, chown};

use super::call::{Call, confirm};
use super::environment::CommandEnvironment;
use super::failure::failed;
use super::failure::{CommandFailure, Exit};
use super::options::{AFTER_HELP, ConfigFlags};

/// The service's account.
const ACCOUNT: &str = "k3s-server";

/// Restore the whole cluster from a backup
///
/// Run it as root on one server. The command reads the backup, asks for confirmation, and restarts
/// this server with the backup's data. Every server that it reaches resyncs from this one and
/// restarts K3s, and a single server that is powered off does so when it returns. Unreachable
/// servers that form a quorum of their own keep their data.
///
/// Each server keeps its previous data in quarantine; see `k3s-server quarantine list`.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// Path of a backup file, the name of a backup on this server or in S3, or a name from
    /// `quarantine list`
    backup: PathBuf,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Test the backup on a spare board: restore it as a separate cluster that the real cluster
    /// never accepts as its own
    #[arg(long)]
    trial: bool,
    /// Run one step, as a child process of this command
    #[arg(long, hide = true)]
    step: Option<Step>,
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

/// Whether the service is the one that uses this data directory: `--config` may name another.
fn is_of_the_unit(config: &Config, world: &CommandEnvironment) -> bool {
    let installed = config::load_to_run(&config::ConfigSources {
        command_line: Vec::new(),
        environment: Variables::default(),
        host: world.host.clone(),
        paths: world.paths.clone(),
    });
    installed.is_ok_and(|loaded| loaded.config.db_dir == config.db_dir) && unit::is_installed()
}

pub(super) fn run(arguments: &RestoreArgs, call: &mut Call<'_>) -> Result<(), CommandFailure> {
    let (config, world, out) = (&call.config()?, call.world, &mut *call.out);
    if let Some(step) = arguments.step {
        return as_owner(config, arguments, step, out);
    }
    if worker::is_worker(config) {
        return Err(CommandFailure::configuration(
            "this board is a worker (`agent`) and has no datastore",
        ));
    }
    let (is_new, of_unit) = (!config.db_dir.exists(), is_of_the_unit(config, world));
    if is_new && of_unit {
        make_for_the_service(&config.db_dir)?;
    }
    let done = ask_and_replace(arguments, of_unit, world, out);
    if done.is_err() && is_new {
        // Succeeds only if it is empty.
        drop(fs::remove_dir(&config.db_dir));
    }
    done
}

fn ask_and_replace(
    arguments: &RestoreArgs,
    of_unit: bool,
    world: &CommandEnvironment,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    child(world, Step::Preview)?;
    if !arguments.yes && !confirm("Restore it?") {
        return Err(
            failed("not confirmed; nothing was changed").fix("answer with y, or add `--yes`")
        );
    }
    if !of_unit {
        child(world, Step::Replace)?;
        return Ok(writeln!(out, "the restored data counts from the next start of this server")?);
    }
    // A terminal that goes away must not leave the service stopped.
    SigSet::from_iter([Signal::SIGHUP, Signal::SIGINT]).thread_block().map_err(failed)?;
    let was_wanted = unit::is_wanted();
    unit::stop().map_err(failed)?;
    if let Err(failure) = child(world, Step::Replace) {
        if was_wanted {
            unit::resume().map_err(failed)?;
        }
        return Err(failure);
    }
    unit::start().map_err(|error| failed(format!("the backup is restored, but {error}")))?;
    Ok(writeln!(out, "this server serves the restored data")?)
}

/// As `StateDirectory=` of the unit would make it.
fn make_for_the_service(dir: &Path) -> Result<(), CommandFailure> {
    let in_dir = |error: &dyn std::fmt::Display| failed(format!("{}: {error}", dir.display()));
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|error| in_dir(&error))?;
    match User::from_name(ACCOUNT).ok().flatten().filter(|_| Uid::effective().is_root()) {
        Some(user) => chown(dir, Some(user.uid), Some(user.gid)).map_err(|error| in_dir(&error)),
        None => Ok(()),
    }
}

/// This command once more, for one step. The child says itself what went wrong.
fn child(world: &CommandEnvironment, step: Step) -> Result<(), CommandFailure> {
    let mut command = Command::new(std::env::current_exe().map_err(failed)?);
    let step = match step {
        Step::Preview => "--step=preview",
        Step::Replace => "--step=replace",
    };
    command.args(["restore", step]).args(world.arguments.iter().skip(2));
    let status = command.stdin(Stdio::null()).status().map_err(failed)?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) if code == i32::from(Exit::Configuration.status()) => {
            Err(CommandFailure::configuration(""))
        }
        Some(_) => Err(failed("")),
        None => Err(failed(format!("the restore has ended early ({status})"))),
    }
}

fn as_owner(
    config: &Config,
    RestoreArgs { backup, trial, .. }: &RestoreArgs,
    step: Step,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let env = host::env();
    let reach = if *trial { Reach::Trial } else { Reach::All };
    let request = client::block_on(RestoreRequest::open(config, &env, backup))??;
    become_owner(&config.db_dir).map_err(failed)?;
    let said = if step == Step::Preview {
        client::block_on(restore::preview(config, &env, (&request, reach)))??
    } else {
        let progress = &mut |progress| drop(writeln!(out, "{progress}"));
        client::block_on(restore::replace(config, &env, (&request, reach), progress))??
    };
    // What was done stays done, also if the terminal has gone.
    drop(writeln!(out, "{said}"));
    Ok(())
}
