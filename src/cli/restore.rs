//! `k3s-server restore`: restores a backup for the whole cluster.
//!
//! The root process asks for confirmation, and stops and starts the service. Two child processes
//! read the backup. Each opens the files that it needs and then becomes the owner of the data
//! directory. The first builds the prompt while the server still runs, and the second restores.
//! A child writes each [`ChildMessage`] as one line of JSON, and only the parent prints.

use std::fs::{self, DirBuilder};
use std::io::{BufRead as _, BufReader, Write};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::{Args, ValueEnum};
use k3s_server_base::env::account::become_owner;
use k3s_server_base::env::host;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::client;
use k3s_server_cluster::token::{self, Password};
use k3s_server_data::restore::trial::TrialDropin;
use k3s_server_data::restore::{
    Restore, RestoreError, RestorePreview, RestoreProgress, RestoreRequest, RestoreScope, unit,
};
use k3s_server_k3s::worker;
use k3s_server_settings::config::{self, Config, EnvVariables};
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Uid, User, chown};
use serde::{Deserialize, Serialize};

use super::call::CommandContext;
use super::environment::CommandEnvironment;
use super::failure::failed;
use super::failure::{CommandFailure, Exit};
use super::options::{AFTER_HELP, ConfigFlags};
use super::prompt::confirm;

/// The service's account.
const ACCOUNT: &str = "k3s-server";

/// Take the WHOLE cluster back to a backup; for one app, see `undelete` and `volume`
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
    /// Restore on a spare board as a separate cluster, which runs no pods and leaves the real one
    /// alone
    #[arg(long)]
    trial: bool,
    /// Let --trial replace the data of a cluster that is already on this board
    #[arg(long, requires = "trial")]
    replace_data: bool,
    /// Restore quarantined data although a server has quarantined newer data
    #[arg(long)]
    allow_older: bool,
    /// Run one step, as a child process of this command
    #[arg(long, hide = true)]
    step: Option<Step>,
    /// The incarnation of a server that the prompt has named
    #[arg(long, hide = true, requires = "step")]
    confirmed: Vec<u64>,
    /// The node id of a server that has not responded before the prompt
    #[arg(long, hide = true, requires = "step")]
    silent: Vec<u64>,
}

/// The part of a restore that a child process runs.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Step {
    Preview,
    Replace,
}

/// A message from a child process to the parent.
#[derive(Serialize, Deserialize)]
enum ChildMessage {
    Progress(String),
    /// The result of [`Step::Preview`].
    Preview(RestorePreview),
    /// The report of [`Step::Replace`].
    Replaced(String),
    Failed {
        is_configuration: bool,
        text: String,
        fix: Option<String>,
    },
}

impl From<RestoreError> for CommandFailure {
    fn from(error: RestoreError) -> Self {
        Self::of(&error).of_configuration_if(error.is_configuration())
    }
}

/// Returns the failure for a prompt that the operator has declined.
pub(super) fn not_confirmed() -> CommandFailure {
    failed("not confirmed; nothing was changed").fix("answer with y, or add `--yes`")
}

/// Returns whether the systemd service uses this data directory. `--config` may name another one.
fn is_service_directory(config: &Config, environment: &CommandEnvironment) -> bool {
    let installed = config::load_to_run(&config::ConfigSources {
        command_line: Vec::new(),
        environment: EnvVariables::default(),
        host: environment.host.clone(),
        paths: environment.paths.clone(),
    });
    installed.is_ok_and(|loaded| loaded.config.db_dir == config.db_dir) && unit::is_installed()
}

/// Returns the token that a flag overrides. A new card needs two tokens for a backup from before a
/// rotation: one opens the backup, and the other servers accept only the other.
fn token_in_file(call: &CommandContext<'_>) -> Option<Password> {
    let mut sources = call.request();
    sources.command_line.retain(|flag| !["token", "token-file"].contains(&flag.key.name));
    if sources.command_line.len() == call.given.len() {
        return None;
    }

    let loaded = config::load_to_run(&sources).ok()?;
    token::peek(&host::env(), loaded.config.token.as_ref()?)
}

pub(super) fn run(
    arguments: &RestoreArgs,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let config = &call.config()?;
    let environment = call.world;
    let token_in_file = token_in_file(call);
    let sources = call.request();
    let out = &mut *call.out;

    if let Some(step) = arguments.step {
        let result =
            as_owner(config, token_in_file, arguments, step, out).unwrap_or_else(|failure| {
                let CommandFailure { exit, text, fix } = failure;
                ChildMessage::Failed { is_configuration: exit == Exit::Configuration, text, fix }
            });
        send(&result, out);
        return Ok(());
    }
    if worker::is_worker(config) {
        return Err(CommandFailure::configuration(
            "this board is a worker (`agent`) and has no datastore",
        ));
    }

    let is_new = !config.db_dir.exists();
    let is_service = is_service_directory(config, environment);
    if is_new && is_service {
        create_service_directory(&config.db_dir)?;
    }

    let dropin = TrialDropin::of(&sources);
    let restore = ParentProcess { arguments, config, environment, dropin: dropin.as_ref() };
    let done = confirm_and_replace(&restore, is_service, out);
    if done.is_err() && is_new {
        // This removes the directory only if it is empty.
        drop(fs::remove_dir(&config.db_dir));
    }
    done
}

/// The inputs of the parent process.
#[derive(Clone, Copy)]
struct ParentProcess<'a> {
    arguments: &'a RestoreArgs,
    config: &'a Config,
    environment: &'a CommandEnvironment,
    /// The drop-in of a trial, or `None` if the configuration is read from no file.
    dropin: Option<&'a TrialDropin<'a>>,
}

fn confirm_and_replace(
    restore: &ParentProcess<'_>,
    is_service: bool,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let ParentProcess { arguments, environment, .. } = *restore;
    let ChildMessage::Preview(preview) = child(environment, &["--step=preview".to_owned()], out)?
    else {
        return Err(failed("the child process has returned no preview; nothing was changed"));
    };
    writeln!(out, "{}", preview.warning).and_then(|()| out.flush())?;
    if !arguments.yes && !confirm("Continue?") {
        return Err(not_confirmed());
    }

    if !is_service {
        restore.replace_with_settings(&preview, out)?;
        return Ok(writeln!(out, "Start k3s-server on this board to serve the restored data.")?);
    }

    // A closed terminal must not leave the service stopped.
    SigSet::from_iter([Signal::SIGHUP, Signal::SIGINT]).thread_block().map_err(failed)?;
    let was_wanted = unit::is_wanted();
    unit::stop().map_err(failed)?;
    if let Err(failure) = restore.replace_with_settings(&preview, out) {
        if was_wanted {
            unit::resume().map_err(failed)?;
        }
        return Err(failure);
    }

    unit::start().map_err(|error| failed(format!("the backup is restored, but {error}")))?;
    writeln!(out, "This server now serves the restored data.")?;
    Ok(writeln!(out, "`k3s-server status` shows when K3s and any other servers are ready.")?)
}

impl ParentProcess<'_> {
    /// Replaces the data, and writes or removes the settings of a trial.
    fn replace_with_settings(
        &self,
        preview: &RestorePreview,
        out: &mut dyn Write,
    ) -> Result<(), CommandFailure> {
        if self.arguments.trial {
            return self.replace_as_trial(preview, out);
        }

        replace(preview, self.environment, out)?;
        let Some(dropin) = self.dropin else { return Ok(()) };
        let path = dropin.path().display();
        // The data is restored, so the server must start whatever happens here.
        match dropin.remove() {
            Ok(true) => drop(writeln!(out, "Removed {path}, which a trial had written.")),
            Ok(false) => {}
            Err(error) => drop(writeln!(out, "warning: cannot remove a trial's {path}: {error}")),
        }
        Ok(())
    }

    fn replace_as_trial(
        &self,
        preview: &RestorePreview,
        out: &mut dyn Write,
    ) -> Result<(), CommandFailure> {
        let Some(dropin) = self.dropin else {
            let why = "a trial needs a configuration file for its settings; nothing was changed";
            return Err(CommandFailure::configuration(why).fix("name a file with `--config`"));
        };
        let path = dropin.path().display();
        let refusal = |error| failed(format!("nothing was changed, because of {path}: {error}"));

        let existed = dropin.exists().map_err(refusal)?;
        if let Err(error) = dropin.write(self.config) {
            if !existed {
                drop(dropin.remove());
            }
            return Err(refusal(error));
        }

        // The drop-in stays after a failure, because the next start may still finish the restore.
        let note = "turns off pods, notifications and backups on this board. To run the apps, remove \
                    `disable-agent` there, and restart k3s-server. `k3s-server volume restore` reads \
                    the volumes from their disk or bucket, and writes nothing there.";
        drop(writeln!(out, "{path} {note}"));
        replace(preview, self.environment, out)
    }
}

/// Runs the child process that replaces the data, for the servers that the prompt has named.
fn replace(
    preview: &RestorePreview,
    environment: &CommandEnvironment,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let mut flags = vec!["--step=replace".to_owned()];
    flags.extend(preview.named_servers.iter().map(|server| format!("--confirmed={server}")));
    flags.extend(preview.silent_servers.iter().map(|server| format!("--silent={server}")));

    if let ChildMessage::Replaced(report) = child(environment, &flags, out)? {
        // The restore has succeeded even if the terminal is gone.
        drop(writeln!(out, "{report}"));
    }
    Ok(())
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

/// Runs this command again with additional flags, prints its progress, and returns its result.
fn child(
    environment: &CommandEnvironment,
    flags: &[String],
    out: &mut dyn Write,
) -> Result<ChildMessage, CommandFailure> {
    let mut command = Command::new(std::env::current_exe().map_err(failed)?);
    command.arg("restore").args(flags).args(environment.arguments.iter().skip(2));
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().map_err(failed)?;

    let lines = child.stdout.take().into_iter().flat_map(|pipe| BufReader::new(pipe).lines());
    let mut result = None;
    for line in lines.map_while(Result::ok) {
        match serde_json::from_str(&line) {
            Ok(ChildMessage::Progress(text)) => {
                drop(writeln!(out, "{text}").and_then(|()| out.flush()))
            }
            Ok(message) => result = Some(message),
            Err(_) => drop(writeln!(out, "{line}")),
        }
    }

    let status = child.wait().map_err(failed)?;
    match result {
        Some(ChildMessage::Failed { is_configuration, text, fix }) => {
            Err(CommandFailure { fix, ..failed(text).of_configuration_if(is_configuration) })
        }
        Some(message) => Ok(message),
        None => Err(failed(format!("the restore was interrupted ({status})"))),
    }
}

/// Sends a message to the parent. A restore that has begun goes on even if the parent is gone.
fn send(message: &ChildMessage, out: &mut dyn Write) {
    let line = serde_json::to_string(message).unwrap_or_default();
    drop(writeln!(out, "{line}").and_then(|()| out.flush()));
}

fn as_owner(
    config: &Config,
    token_in_file: Option<Password>,
    RestoreArgs { backup, trial, replace_data, confirmed, silent, allow_older, .. }: &RestoreArgs,
    step: Step,
    out: &mut dyn Write,
) -> Result<ChildMessage, CommandFailure> {
    let env = &host::env();
    let scope = if *trial {
        RestoreScope::Trial { replaces_data: *replace_data }
    } else {
        RestoreScope::All
    };
    let mut request = client::block_on(RestoreRequest::open(config, env, backup))??;
    request.confirmed.clone_from(confirmed);
    request.silent = silent.iter().copied().map(NodeId::new).collect();
    request.token_in_file = token_in_file;
    request.allows_older = *allow_older;
    become_owner(&config.db_dir).map_err(failed)?;
    let restore = Restore { config, env, request: &request, scope };
    let progress = &mut |progress: RestoreProgress<'_>| {
        send(&ChildMessage::Progress(progress.to_string()), out)
    };
    Ok(match step {
        Step::Preview => {
            ChildMessage::Preview(client::block_on_read_only(restore.preview(progress))??)
        }
        Step::Replace => ChildMessage::Replaced(client::block_on(restore.replace(progress))??),
    })
}
