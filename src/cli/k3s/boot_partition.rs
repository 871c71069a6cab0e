//! The hidden subcommands that the scripts for the boot partition run.

use std::collections::BTreeSet;
use std::fs::read_to_string as read;
use std::path::{Path, PathBuf};

use clap::Subcommand;

use crate::cli::call::CommandContext;
use crate::cli::failure::{CommandFailure, Exit, failed};
use crate::cli::options::ConfigFlags;
use crate::cli::status;
use k3s_server_appliance::conditions;
use k3s_server_base::run_dir;
use k3s_server_base::systemd::phase::{PhaseReport, StartupPhase};
use k3s_server_k3s::boot_file;
use k3s_server_k3s::service::registries;
use k3s_server_k3s::worker::{is_worker, link};
use k3s_server_settings::config::Config;

#[derive(Subcommand)]
pub(in crate::cli) enum BootPartitionCommand {
    /// Print EDITED with the changes that CURRENT has made to ADOPTED
    Merge { adopted: PathBuf, current: PathBuf, edited: PathBuf },
    /// Print the keys whose values differ between two files
    Differences { one: PathBuf, other: PathBuf },
    /// Print the keys of a file that have another value in the configuration
    Overridden {
        file: PathBuf,
        #[command(flatten)]
        keys: ConfigFlags,
    },
    /// Print why the daemon does not take part in its cluster, with the fix
    Cause,
    /// Print the problem of FILE as a registries.yaml; fail if K3s could not use it at all
    Registries { file: PathBuf },
    /// Print the headline of `status`, and then the current warnings
    Health,
}

pub(super) fn run(
    command: BootPartitionCommand,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let list = |keys: BTreeSet<&str>| Vec::from_iter(keys).join(", ");
    let text = match command {
        BootPartitionCommand::Merge { adopted, current, edited } => {
            boot_file::merge(&read(adopted)?, &read(current)?, &read(edited)?)
        }
        BootPartitionCommand::Differences { one, other } => {
            boot_file::differing_keys(&read(one)?, &read(other)?).map(list)
        }
        BootPartitionCommand::Overridden { file, .. } => {
            Some(list(boot_file::overridden_keys(&read(file)?, &call.config()?)))
        }
        BootPartitionCommand::Cause => Some(cause(call).unwrap_or_default()),
        BootPartitionCommand::Registries { file } => return check_registries(&file, call),
        BootPartitionCommand::Health => Some(health(&call.config()?)),
    };
    let text = text.ok_or_else(|| failed("a file has errors, or cannot be edited by line"))?;
    Ok(write!(call.out, "{text}")?)
}

fn check_registries(file: &Path, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let Some(problem) = registries::problem(&std::fs::read(file)?) else { return Ok(()) };
    write!(call.out, "{}", problem.why)?;
    if problem.is_unusable { Err(CommandFailure::silent(Exit::Failed)) } else { Ok(()) }
}

fn cause(call: &CommandContext<'_>) -> Option<String> {
    let report = PhaseReport::read(Path::new(run_dir::DAEMON))?;
    let detail = report.detail.trim_end().replace("; fix: ", "\n  fix: ");
    if report.phase == StartupPhase::Failed {
        return Some(format!("k3s-server has failed: {detail}\n"));
    }
    if report.is_still_starting() {
        return Some(format!("k3s-server is not serving yet: {detail}\n"));
    }
    call.config().ok().filter(is_worker)?;
    let link::LinkProblem { why, fix, .. } = link::state()?.err()?;
    Some(format!("This worker cannot take part in the cluster: {why}\n  fix: {fix}\n"))
}

fn health(config: &Config) -> String {
    if is_worker(config) {
        return health_of_worker(config);
    }
    let Some(overview) = status::fetch_overview(config) else {
        return "k3s-server is not responding.\n".to_owned();
    };

    let mut text = format!("{}\n", overview.headline());
    for condition in overview.conditions.iter().filter(|condition| condition.is_alarm()) {
        let title = match &condition.board {
            Some(board) => format!("{} on {board}", condition.id),
            None => condition.id.clone(),
        };
        text += &warning(&title, &condition.sentence, &condition.remedy);
    }
    text
}

/// Describes only the worker itself, which does not receive the cluster's conditions.
fn health_of_worker(config: &Config) -> String {
    let problems = conditions::of_local_probe(&config.node_name);
    let headline = match link::state() {
        _ if !problems.is_empty() => "This worker needs attention.",
        Some(Ok(())) => "This worker reports to the servers, which have the cluster's status.",
        Some(Err(_)) | None => "This worker does not report to a server.",
    };

    let mut text = format!("{headline}\n");
    for (sentence, fix) in problems {
        text += &warning("on this worker", &sentence, &fix);
    }
    text
}

fn warning(title: &str, sentence: &str, fix: &str) -> String {
    format!("warning    {title}\n  {sentence}\n  fix: {}\n", fix.replace('\n', "\n       "))
}
