//! `k3s-server volume`: backs up, lists and restores the volumes of the storage class `local-path`.

mod files;
mod generation;
mod list;

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, Subcommand};
use jiff::{Span, SpanRelativeTo};

use self::generation::parse_choice;
use super::call::CommandContext;
use super::failure::{CommandFailure, failed};
use super::options::{OutputFormat, TargetFlags, TextOrJson};
use super::prompt;
use k3s_server_appliance::rollout::RunningCommand;
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::one_line;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_host::telemetry::logging::{self, LogOptions};
use k3s_server_volumes::model::failure::VolumeFailure;
use k3s_server_volumes::model::records::BackupTarget;
use k3s_server_volumes::model::state::VolumeClusterState;
use k3s_server_volumes::model::store_location;
use k3s_server_volumes::operator::{ForgetCommand, Operator, ServerAccess};
use k3s_server_volumes::rules::policy::{self, KeptGenerations, PolicyChange};
use k3s_server_volumes::rules::restore::command::{GenerationChoice, RestoreCommand};
use k3s_server_volumes::rules::{password, retention, trial};
use k3s_server_volumes::{board, store};

/// Back up and restore the apps' local-path volumes
#[derive(Subcommand)]
pub(super) enum VolumeSubcommand {
    /// List the volumes with the place, age and size of their copies
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        target: TargetFlags,
        #[command(flatten)]
        output: TextOrJson,
        /// List every generation and directory of this claim instead
        claim: Option<String>,
    },
    /// Change the settings of the scheduled backups, or turn them on again
    ///
    /// By default, every local-path volume is copied to another server, where all copies take at
    /// most a third of the card. The annotation `k3s-server.io/backup=false` on a claim excludes
    /// it. A setting that is not given keeps its value.
    Enable(EnableArgs),
    /// Turn off scheduled backups; the existing copies are kept
    Disable {
        #[command(flatten)]
        target: TargetFlags,
    },
    /// Back up one volume, or all of them, now
    Backup {
        #[command(flatten)]
        target: TargetFlags,
        /// The claim, as NAME or NAMESPACE/NAME [default: all]
        claim: Option<String>,
        /// Accept the directory even if it is empty or does not descend from the newest copy
        #[arg(long, requires = "claim")]
        force: bool,
        /// Start a new repository beside each damaged one, which is kept
        #[arg(long, conflicts_with = "force")]
        new_repository: bool,
    },
    /// Restore the volumes that are missing, or restore or move an app
    ///
    /// Without a claim, this restores every volume whose directory is missing on a running board,
    /// as after a card was replaced. It takes the data that descends from all other copies and
    /// directories, and stops if there is no such data. With only a claim, the volume goes back to
    /// its newest copy. The claims of one app are restored and moved together. An existing
    /// directory is renamed and kept.
    Restore(VolumeRestoreArgs),
    /// List a directory in a copy of a volume
    Files(files::FilesArgs),
    /// Copy a file or a directory out of a copy of a volume
    ///
    /// This stops no app, and changes no volume and no copy. It also works for a deleted claim. The
    /// files keep their paths below the directory, and their owners, modes and times. Put `--`
    /// before a path that begins with a dash.
    Get(files::GetArgs),
    /// End the notice on the earlier data of a recreated claim; nothing is deleted
    ///
    /// Without a claim or a namespace, this ends the notice on copies that this cluster cannot
    /// read.
    Dismiss {
        #[command(flatten)]
        target: TargetFlags,
        /// The claim, as NAME or NAMESPACE/NAME
        claim: Option<String>,
        /// All claims of this namespace
        #[arg(long, short, conflicts_with = "claim")]
        namespace: Option<String>,
    },
    /// Let the pods start that a failed or interrupted restore of several apps has left held
    Release {
        #[command(flatten)]
        target: TargetFlags,
        /// Only the pods of this namespace
        #[arg(long, short)]
        namespace: Option<String>,
    },
    /// Delete old copies, which are otherwise kept for ever
    ///
    /// Old copies are the repositories of deleted and excluded volumes, those on cards that a
    /// volume no longer uses, the generations from before a volume lost most of its data, and the
    /// directories that a restore or a move has renamed. The command lists them and asks first;
    /// without a terminal, it needs --yes.
    Forget(ForgetArgs),
    /// Print the password of the restic repositories, or change it
    Password {
        #[command(flatten)]
        target: TargetFlags,
        /// Replace the password of this cluster's repositories by a new random one, and print that
        #[arg(long)]
        change: bool,
    },
    /// Serve repositories and jobs (run by k3s-server-volume-store.service)
    #[command(hide = true)]
    Store { settings: PathBuf, directory: PathBuf },
    /// Create the store's directory in data-dir (run by k3s-server-volume-store.service)
    #[command(hide = true)]
    PrepareStore { directory: PathBuf },
    /// Do this board's jobs (run by k3s-server-volume-agent.service)
    #[command(hide = true)]
    Agent { daemon_directory: PathBuf, scratch: PathBuf },
}

#[derive(Args)]
pub(super) struct EnableArgs {
    #[command(flatten)]
    target: TargetFlags,
    /// Time between two backups of a volume, from 5m to 30d [default: 6h]
    #[arg(long, value_name = "DURATION", value_parser = parse_interval)]
    every: Option<u32>,
    /// Number of generations to keep on each target, or `default` for 8 and daily and weekly ones
    #[arg(long, value_name = "NUMBER", value_parser = parse_keep)]
    keep: Option<KeptGenerations>,
    /// Also copy to this directory on a server's disk
    #[arg(long, value_name = "SERVER:PATH", value_parser = parse_disk, group = "second")]
    disk: Option<BackupTarget>,
    /// Also copy to the bucket that the servers' etcd-s3 settings name
    #[arg(long, group = "second")]
    s3: bool,
    /// Stop copying to the disk or the bucket; the copies there are kept
    #[arg(long, group = "second")]
    no_second_target: bool,
    /// Adopt the copies that another cluster left on the disk or in the bucket, with the password
    /// in this file; - is standard input
    #[arg(long, value_name = "FILE", conflicts_with = "no_second_target")]
    password_file: Option<PathBuf>,
}

#[derive(Args)]
#[command(group(ArgGroup::new("moved").args(["claim", "from_node"]).multiple(true)))]
pub(super) struct VolumeRestoreArgs {
    #[command(flatten)]
    target: TargetFlags,
    /// The claim, as NAME or NAMESPACE/NAME [default: all that are missing]
    claim: Option<String>,
    /// Give the recreated claims of this namespace their earlier data, and restore its missing ones
    #[arg(long, short, conflicts_with = "moved")]
    namespace: Option<String>,
    /// Move the apps of this node to nodes that can run them
    #[arg(long, value_name = "NODE")]
    from_node: Option<String>,
    /// Move the app to this node
    #[arg(long, value_name = "NODE", requires = "moved")]
    to: Option<String>,
    /// The generation: its number, id:ID, or a time in UTC such as "2026-03-01 14:00"
    /// [default: newest]
    #[arg(long, value_name = "GENERATION", value_parser = parse_choice, requires = "claim")]
    at: Option<GenerationChoice>,
    /// Restore the data of this PersistentVolume or claim, such as a deleted one
    #[arg(long, value_name = "VOLUME", requires = "claim")]
    from: Option<String>,
    /// Use this directory, which `volume list CLAIM` shows, instead of a generation
    #[arg(long = "use", value_name = "NODE:PATH", value_parser = parse_directory)]
    #[arg(requires = "claim", conflicts_with_all = ["at", "from"])]
    directory: Option<(String, PathBuf)>,
    /// Restore or move this claim without the other claims of its app
    #[arg(long, requires = "claim")]
    alone: bool,
    /// Stop the pods whose data is replaced or moved, and let them start again afterwards
    #[arg(long)]
    restart: bool,
    /// Print the plan, and change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Args)]
pub(super) struct ForgetArgs {
    #[command(flatten)]
    target: TargetFlags,
    /// The claim, or the name of one of its PersistentVolumes
    #[arg(required_unless_present = "all")]
    claim: Option<String>,
    /// Delete the old copies of all claims, except for those adopted from another cluster
    #[arg(long, conflicts_with_all = ["claim", "at"])]
    all: bool,
    /// Delete only the generation with this number
    #[arg(long, value_name = "GENERATION")]
    at: Option<u64>,
    /// List the copies, and delete nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

fn parse_directory(text: &str) -> Result<(String, PathBuf), &'static str> {
    let parts = text.split_once(':').filter(|(_, path)| path.starts_with('/'));
    let (node, path) = parts.ok_or("expected NODE:PATH, as `volume list CLAIM` prints it")?;
    Ok((node.to_owned(), path.into()))
}

fn parse_keep(text: &str) -> Result<KeptGenerations, &'static str> {
    match text.parse() {
        Ok(number @ 1..=100) => Ok(KeptGenerations::Newest(number)),
        _ if text == "default" => Ok(KeptGenerations::Default),
        _ => Err("expected a number from 1 to 100, or default"),
    }
}

fn parse_interval(text: &str) -> Result<u32, &'static str> {
    let duration =
        text.parse::<Span>().and_then(|it| it.to_duration(SpanRelativeTo::days_are_24_hours()));
    let seconds = duration.ok().and_then(|it| it.as_secs().try_into().ok());
    let seconds = seconds.filter(|seconds| (300..=720 * 3_600).contains(seconds));
    seconds.ok_or("expected a duration from 5m to 30d, such as 90m, 6h or 2d")
}

fn parse_disk(text: &str) -> Result<BackupTarget, &'static str> {
    let parts = text.split_once(':').filter(|(_, path)| path.starts_with('/'));
    let (server, path) = parts.ok_or("expected SERVER:PATH, such as pi-1:/mnt/usb/volumes")?;
    Ok(BackupTarget::Disk { server: server.to_owned(), path: path.into() })
}

impl From<VolumeRestoreArgs> for RestoreCommand {
    fn from(args: VolumeRestoreArgs) -> Self {
        Self {
            claim: args.claim,
            namespace: args.namespace,
            only: Default::default(),
            sources: Default::default(),
            from_node: args.from_node,
            to: args.to,
            at: args.at,
            from: args.from,
            directory: args.directory,
            is_alone: args.alone,
            may_restart: args.restart,
            is_dry_run: args.dry_run,
        }
    }
}

impl From<VolumeFailure> for CommandFailure {
    fn from(failure: VolumeFailure) -> Self {
        let lines: Vec<_> = failure.message.lines().map(one_line).collect();
        let fix = failure.fix("CLAIM").map(|fix| fix_steps::numbered(fix_steps::steps(&fix)));
        failed(lines.join("\n")).fix_if_any(fix)
    }
}

pub(super) fn run(
    command: VolumeSubcommand,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let start_logging =
        || logging::init(&LogOptions { debug: false, filter: None }).map_err(failed);
    match command {
        VolumeSubcommand::List { target, output, claim } => {
            let state = block_on(VolumeClusterState::read_local(&call.connection(&target)?))??;
            match claim {
                Some(claim) => list::history(&state, &claim, output.output, call.out),
                None => list::volumes(&state, output.output, call.out),
            }
        }
        VolumeSubcommand::Enable(args) => {
            block_on(enable(&call.connection(&args.target)?, args, call.out))?
        }
        VolumeSubcommand::Disable { target } => {
            block_on(policy::change(&call.connection(&target)?, PolicyChange::default()))??;
            Ok(writeln!(call.out, "Volume backups are off. The existing copies are kept.")?)
        }
        VolumeSubcommand::Backup { target, claim, new_repository: true, .. } => {
            let datastore = call.connection(&target)?;
            Ok(block_on(operator(&datastore, call.out).replace_damaged(claim.as_deref()))??)
        }
        VolumeSubcommand::Backup { target, claim, force, .. } => {
            let datastore = call.connection(&target)?;
            Ok(block_on(operator(&datastore, call.out).backup(claim.as_deref(), force))??)
        }
        VolumeSubcommand::Restore(args) => {
            let datastore = call.connection(&args.target)?;
            restore(&datastore, &args.into(), call.out)
        }
        VolumeSubcommand::Files(args) => files::list(args, call),
        VolumeSubcommand::Get(args) => files::get(args, call),
        VolumeSubcommand::Dismiss { target, claim, namespace } => {
            let scope = RestoreCommand { claim, namespace, ..RestoreCommand::default() };
            let text =
                match block_on(operator(&call.connection(&target)?, call.out).dismiss(&scope))?? {
                    0 => {
                        "There is no such notice; `k3s-server status` prints the command for each."
                    }
                    _ => "The notice has ended. `k3s-server volume list` still shows that data.",
                };
            Ok(writeln!(call.out, "{text}")?)
        }
        VolumeSubcommand::Release { target, namespace } => {
            let datastore = call.connection(&target)?;
            Ok(block_on(operator(&datastore, call.out).release(namespace.as_deref()))??)
        }
        VolumeSubcommand::Forget(args) => forget(&call.connection(&args.target)?, args, call.out),
        VolumeSubcommand::Password { target, change } => {
            block_on(print_password(&call.connection(&target)?, change, call.out))?
        }
        VolumeSubcommand::Store { settings, directory } => {
            let _logs = start_logging()?;
            Ok(store::run(&settings, &directory)?)
        }
        VolumeSubcommand::PrepareStore { directory } => {
            Ok(store_location::prepare(&directory, &call.config_of_k3s()?.data_dir)?)
        }
        VolumeSubcommand::Agent { daemon_directory, scratch } => {
            let _logs = start_logging()?;
            run_agent(call, &daemon_directory, &scratch)
        }
    }
}

fn run_agent(
    call: &CommandContext<'_>,
    daemon_directory: &Path,
    scratch: &Path,
) -> Result<(), CommandFailure> {
    match call.config_of_k3s() {
        Ok(config) => board::protect_data_directories(&config.db_dir, &config.data_dir),
        // The daemon keeps running after a mistake in the file, and so must the backups.
        Err(_) => tracing::warn!(
            "the configuration has errors, so only the default db-dir and data-dir are refused as \
             volumes; `k3s-server check` lists the errors"
        ),
    }
    Ok(board::run(daemon_directory, scratch)?)
}

fn operator<'a>(datastore: &'a ClientTarget, out: &'a mut dyn Write) -> Operator<ServerAccess<'a>> {
    Operator::new(ServerAccess { datastore, out })
}

fn restore(
    datastore: &ClientTarget,
    command: &RestoreCommand,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let _rollouts_wait = if command.is_dry_run {
        None
    } else {
        Some(RunningCommand::announce(datastore, "volume restore")?)
    };
    Ok(block_on(operator(datastore, out).restore(command))??)
}

fn forget(
    datastore: &ClientTarget,
    args: ForgetArgs,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let command = ForgetCommand { claim: args.claim, at: args.at };
    let copies = block_on(operator(datastore, out).plan_forget(&command))??;
    out.flush()?;
    if copies.is_empty() {
        return Ok(writeln!(out, "There are no old copies to delete.")?);
    } else if args.dry_run {
        return Ok(writeln!(out, "This was a dry run, and nothing was deleted.")?);
    }
    if !args.yes && !prompt::confirm("This cannot be undone. Delete?") {
        return Err(failed("nothing was deleted").fix(prompt::HOW_TO_CONFIRM));
    }
    Ok(block_on(operator(datastore, out).forget(&copies))??)
}

async fn print_password(
    datastore: &ClientTarget,
    change: bool,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let state = if change {
        VolumeClusterState::read(datastore).await?
    } else {
        VolumeClusterState::read_local(datastore).await?
    };
    state.policy()?;
    if !change {
        return Ok(writeln!(out, "{}", password::current(&state, datastore)?)?);
    }
    trial::refuse_changes(&state)?;
    writeln!(out, "{}", password::change(datastore).await?)?;
    writeln!(out, "This is the new password. Keep it outside of the cluster.")?;
    out.flush()?;
    let print = &mut |line: &str| drop(writeln!(out, "{}", one_line(line)));
    let fix = "keep the previous password too, until `k3s-server status` no longer shows \
               `volume-password`; each server finishes the change by itself when it can";
    password::follow_change(datastore, print).await.map_err(|failure| failed(failure).fix(fix))
}

/// Reads the first line of a file, or of standard input.
fn read_password(file: &Path) -> Result<String, CommandFailure> {
    let mut text = String::new();
    let read = if file == "-" {
        io::stdin().read_line(&mut text).map(drop)
    } else {
        fs::read_to_string(file).map(|all| text = all)
    };
    read.map_err(|error| failed(format!("cannot read {}: {error}", file.display())))?;
    let password = text.lines().next().map(str::trim).filter(|line| !line.is_empty());
    let empty = || failed(format!("the first line of {} has no password", file.display()));
    password.map(str::to_owned).ok_or_else(empty)
}

/// Makes the repositories that open with a password known to the cluster, and lists them.
async fn adopt(
    datastore: &ClientTarget,
    typed: &str,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    password::adopt(datastore, typed).await?;
    writeln!(out, "Reading the repositories; this takes a few seconds for each.")?;
    if !operator(datastore, out).refresh(&[]).await? {
        return Ok(writeln!(out, "`k3s-server volume list` shows the copies as they are found.")?);
    }
    let state = VolumeClusterState::read(datastore).await?;
    let mut failures = state.surveys.values().flat_map(|survey| &survey.failures);
    if let Some((target, cause)) = failures.find(|(target, _)| state.has_target(target)) {
        return Err(failed(one_line(&format!("cannot list {target}: {cause}"))));
    }
    list::volumes(&state, OutputFormat::Text, out)?;
    if state.trial_server().is_some() {
        return Ok(());
    }

    let second = state.policy()?.second_target.as_ref();
    let all = state.records.iter().filter(|(name, _)| !state.volumes.contains_key(*name));
    let all = all.flat_map(|(_, (record, _))| &record.repositories);
    let mut there = all.filter(|it| second.is_none_or(|second| *second == it.target));
    if !there.any(|it| it.unreadable.is_none() && !it.generations.is_empty()) {
        return Err(failed("no repository of another cluster opens with this password").fix(
            "check the password, and that the directory is the one that contains the repositories",
        ));
    }

    Ok(writeln!(
        out,
        "Install each app with its earlier passwords, and run \
         `k3s-server volume restore --namespace NAME --restart`.\n\
         New copies get this cluster's own password, not the one that you typed. Keep both."
    )?)
}

impl EnableArgs {
    /// Returns the change of the second target: `Some(None)` removes it, and `None` leaves it.
    fn second_target(&self) -> Option<Option<BackupTarget>> {
        if self.disk.is_some() {
            Some(self.disk.clone())
        } else if self.s3 {
            Some(Some(BackupTarget::S3))
        } else if self.no_second_target {
            Some(None)
        } else {
            None
        }
    }
}

async fn enable(
    datastore: &ClientTarget,
    args: EnableArgs,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let adopted = args.password_file.as_deref().map(read_password).transpose()?;
    let second_target = args.second_target();
    let before = VolumeClusterState::read(datastore).await?;
    if before.trial_server().is_some() {
        // A backup from before a change of the password needs the new one.
        let Some(adopted) = adopted else { return Err(trial::refusal().into()) };
        return adopt(datastore, &adopted, out).await;
    }
    if let Some(Some(BackupTarget::Disk { server, .. })) = &second_target
        && !before.has_target(&BackupTarget::Server(server.clone()))
    {
        return Err(failed(format!("no server is named {server:?}")));
    }

    let change = PolicyChange {
        is_enabled: true,
        interval_seconds: args.every,
        keep: args.keep,
        second_target,
    };
    policy::change(datastore, change).await?;
    for server in policy::wait_for_stores(datastore).await? {
        let hint = "check `journalctl -u k3s-server-volume-store` there, and its firewall";
        writeln!(out, "The store on {} accepts no connections yet; {hint}.", one_line(&server))?;
    }
    if let Some(adopted) = adopted {
        adopt(datastore, &adopted, out).await?;
    }

    let state = VolumeClusterState::read(datastore).await?;
    writeln!(out, "{}", list::describe_policy(&state))?;
    let dropped = before.policy.map_or(0, |earlier| retention::dropped_since(&state, earlier));
    if dropped > 0 {
        writeln!(
            out,
            "The next backups delete {dropped} of the existing generations, unless you change --keep again."
        )?;
    }
    Ok(writeln!(out, "Keep the output of `k3s-server volume password` outside of the cluster.")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_may_have_days() {
        assert_eq!(
            ["90m", "720h", "2d", "1d12h"].map(|it| parse_interval(it).unwrap() / 1_800),
            [3, 1_440, 96, 72]
        );
        assert!(["31d", "1m", "-1d", "1 month", "6"].iter().all(|it| parse_interval(it).is_err()));
    }
}
