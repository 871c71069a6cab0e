//! `k3s-server volume`: backs up, lists and restores the volumes of the storage class `local-path`.

use std::cell::Cell;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use super::call::CommandContext;
use super::failure::{CommandFailure, failed};
use super::options::{OutputFormat, TargetFlags, TextOrJson};
use super::table;
use k3s_server_appliance::conditions::formatting::{one_line, size, span, to_the_minute};
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_host::telemetry::logging::{self, LogOptions};
use k3s_server_volumes::choice::{self, Choice, Source};
use k3s_server_volumes::failure::VolumeFailure;
use k3s_server_volumes::operator::{self, PolicyChange, VolumeCommand};
use k3s_server_volumes::records::{BackupTarget, DirectoryState};
use k3s_server_volumes::restore_plan::{GenerationChoice, RestoreOptions};
use k3s_server_volumes::state::VolumeClusterState;
use k3s_server_volumes::{board, overview, password, schedule, store};

const ENABLE: &str = "run `k3s-server volume enable`";

/// Back up and restore the apps' local-path volumes
#[derive(Subcommand)]
pub(super) enum VolumeSubcommand {
    /// List the volumes with the place, age and size of their copies
    List {
        #[command(flatten)]
        target: TargetFlags,
        #[command(flatten)]
        output: TextOrJson,
        /// List every generation and directory of this claim instead
        claim: Option<String>,
    },
    /// Turn on scheduled backups for the whole cluster, or change their settings
    ///
    /// Every local-path volume is copied to another server. The annotation
    /// `k3s-server.io/backup=false` on a claim excludes it. A setting that is not given keeps its
    /// value.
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
    },
    /// Restore the volumes that are missing, or restore or move one volume
    ///
    /// Without a claim, this restores every volume whose directory is missing on a running board,
    /// as after a card was replaced. It takes the data that descends from all other copies and
    /// directories, and stops if there is no such data. With only a claim, the volume goes back to
    /// its newest copy. An existing directory is renamed and kept; its app must be stopped.
    Restore(VolumeRestoreArgs),
    /// Delete the copies of a deleted or excluded claim now, instead of after 30 days
    Forget {
        #[command(flatten)]
        target: TargetFlags,
        /// The claim, or the name of its PersistentVolume
        claim: String,
    },
    /// Print the password of the restic repositories, or change it
    Password {
        #[command(flatten)]
        target: TargetFlags,
        /// Replace the password of all repositories by a new random one, and print that
        #[arg(long)]
        change: bool,
    },
    /// Serve repositories and jobs (run by k3s-server-volume-store.service)
    #[command(hide = true)]
    Store { settings: PathBuf, directory: PathBuf },
    /// Do this board's jobs (run by k3s-server-volume-agent.service)
    #[command(hide = true)]
    Agent { daemon_directory: PathBuf, scratch: PathBuf },
}

#[derive(Args)]
pub(super) struct EnableArgs {
    #[command(flatten)]
    target: TargetFlags,
    /// Time between two backups of a volume, from 5m to 720h [default: 6h]
    #[arg(long, value_name = "DURATION", value_parser = parse_interval)]
    every: Option<u32>,
    /// Number of generations to keep on each target [default: 8, and daily and weekly ones]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(1..=100))]
    keep: Option<u16>,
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
pub(super) struct VolumeRestoreArgs {
    #[command(flatten)]
    target: TargetFlags,
    /// The claim, as NAME or NAMESPACE/NAME [default: all that are missing]
    claim: Option<String>,
    /// Move the volume to this node; its node must be confirmed down, or its app stopped
    #[arg(long, value_name = "NODE", requires = "claim")]
    to: Option<String>,
    /// The generation: its number, id:ID, or a time in UTC such as "2026-03-01 14:00"
    /// [default: newest]
    #[arg(long, value_name = "GENERATION", value_parser = parse_choice, requires = "claim")]
    at: Option<GenerationChoice>,
    /// Restore the copies of this PersistentVolume, such as that of a deleted claim
    #[arg(long, value_name = "VOLUME", requires = "claim")]
    from: Option<String>,
    /// Use this directory, which `volume list CLAIM` shows, instead of a generation
    #[arg(long = "use", value_name = "NODE:PATH", value_parser = parse_directory)]
    #[arg(requires = "claim", conflicts_with_all = ["at", "from"])]
    directory: Option<(String, PathBuf)>,
}

fn parse_directory(text: &str) -> Result<(String, PathBuf), &'static str> {
    let parts = text.split_once(':').filter(|(_, path)| path.starts_with('/'));
    let (node, path) = parts.ok_or("expected NODE:PATH, as `volume list CLAIM` prints it")?;
    Ok((node.to_owned(), path.into()))
}

fn parse_interval(text: &str) -> Result<u32, &'static str> {
    let seconds = text.parse::<SignedDuration>().ok().and_then(|it| it.as_secs().try_into().ok());
    let seconds = seconds.filter(|seconds| (300..=720 * 3_600).contains(seconds));
    seconds.ok_or("expected a duration from 5m to 720h, such as 6h or 90m")
}

fn parse_disk(text: &str) -> Result<BackupTarget, &'static str> {
    let parts = text.split_once(':').filter(|(_, path)| path.starts_with('/'));
    let (server, path) = parts.ok_or("expected SERVER:PATH, such as pi-1:/mnt/usb/volumes")?;
    Ok(BackupTarget::Disk { server: server.to_owned(), path: path.into() })
}

fn parse_choice(text: &str) -> Result<GenerationChoice, &'static str> {
    if let Ok(number) = text.parse() {
        return Ok(GenerationChoice::Number(number));
    }
    if let Some(id) = text.strip_prefix("id:") {
        let id = u32::from_str_radix(id, 16).or(Err("expected eight hexadecimal digits after id:"));
        return id.map(GenerationChoice::Id);
    }
    // `volume list` prints times to the minute, and such a time must select its generation.
    let civil = text.trim_end_matches(" UTC").parse::<DateTime>();
    let civil = civil.and_then(|time| TimeZone::UTC.to_timestamp(time));
    let time = text.parse::<Timestamp>().or(civil).map(|time| time.as_second());
    let expected = "expected a generation's number, or a time such as \"2026-03-01 14:00\"";
    time.map(|time| GenerationChoice::NotAfter(if time % 60 == 0 { time + 59 } else { time }))
        .or(Err(expected))
}

impl From<VolumeFailure> for CommandFailure {
    fn from(failure: VolumeFailure) -> Self {
        failed(&failure).remedied(failure.remedy("CLAIM"))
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
            let state = block_on(VolumeClusterState::read(&call.connection(&target)?, true))??;
            match claim {
                Some(claim) => list_generations(&state, &claim, output.output, call.out),
                None => list(&state, output.output, call.out),
            }
        }
        VolumeSubcommand::Enable(args) => {
            block_on(enable(&call.connection(&args.target)?, args, call.out))?
        }
        VolumeSubcommand::Disable { target } => {
            block_on(operator::disable(&call.connection(&target)?))??;
            Ok(writeln!(call.out, "Volume backups are off. The existing copies are kept.")?)
        }
        VolumeSubcommand::Backup { target, claim, force } => {
            block_on(backup(&call.connection(&target)?, claim.as_deref(), force, call.out))?
        }
        VolumeSubcommand::Restore(args) => {
            block_on(restore(&call.connection(&args.target)?, args, call.out))?
        }
        VolumeSubcommand::Forget { target, claim } => {
            let datastore = call.connection(&target)?;
            let name = operator::resolve(&block_on(state_with_policy(&datastore))??, &claim)?;
            block_on(operator::forget(&datastore, &name))??;
            let when = "within a minute, while volume backups are on";
            Ok(writeln!(call.out, "The copies of {} are deleted {when}.", one_line(&name))?)
        }
        VolumeSubcommand::Password { target, change } => {
            block_on(print_password(&call.connection(&target)?, change, call.out))?
        }
        VolumeSubcommand::Store { settings, directory } => {
            let _logs = start_logging()?;
            Ok(store::run(&settings, &directory)?)
        }
        VolumeSubcommand::Agent { daemon_directory, scratch } => {
            let _logs = start_logging()?;
            Ok(board::run(&daemon_directory, &scratch)?)
        }
    }
}

async fn state_with_policy(datastore: &ClientTarget) -> Result<VolumeClusterState, CommandFailure> {
    let state = VolumeClusterState::read(datastore, false).await?;
    state.policy().map_err(|failure| failed(failure).fix(ENABLE))?;
    Ok(state)
}

async fn print_password(
    datastore: &ClientTarget,
    change: bool,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let state = VolumeClusterState::read(datastore, !change).await?;
    state.policy().map_err(|failure| failed(failure).fix(ENABLE))?;
    if !change {
        return Ok(writeln!(out, "{}", password::current(&state, datastore)?)?);
    }
    writeln!(out, "{}", password::change(datastore).await?)?;
    writeln!(out, "This is the new password. Keep it outside of the cluster.")?;
    out.flush()?;
    let print = &mut |line: &str| drop(writeln!(out, "{}", one_line(line)));
    let fix = "keep the previous password too, until `k3s-server status` no longer shows \
               `volume-password`; each server finishes the change by itself when it can";
    password::follow_change(datastore, print).await.map_err(|failure| failed(failure).fix(fix))
}

fn describe_policy(state: &VolumeClusterState) -> String {
    let Some(policy) = state.policy.as_ref().filter(|policy| policy.is_enabled) else {
        return format!("Volume backups are off. To turn them on, {ENABLE}.");
    };
    let second =
        policy.second_target.as_ref().map(|it| format!(" and {}", one_line(&it.to_string())));
    format!(
        "Volumes are copied to another server{} every {}; {} generations{} are kept.",
        second.unwrap_or_default(),
        span(policy.interval_seconds.into()),
        policy.keep,
        if policy.is_keep_explicit { "" } else { ", and daily and weekly ones," }
    )
}

fn list(
    state: &VolumeClusterState,
    format: OutputFormat,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let report = overview::report(state);
    if format == OutputFormat::Json {
        let policy = state.policy.as_ref();
        let json = json!({
            "enabled": policy.is_some_and(|policy| policy.is_enabled),
            "interval_seconds": policy.map(|policy| policy.interval_seconds),
            "keep": policy.map(|policy| policy.keep),
            "second_target": policy.and_then(|it| Some(it.second_target.as_ref()?.to_string())),
            "volumes": report.volumes,
            "conditions": report.conditions,
        });
        return Ok(writeln!(out, "{json:#}")?);
    }
    let mut rows = Vec::new();
    for volume in &report.volumes {
        let row = |[on, age, bytes, kept]: [String; 4]| {
            let node = if volume.node.is_empty() { "-" } else { &volume.node };
            [volume.claim.clone(), node.to_owned(), on, age, bytes, kept]
        };
        rows.extend(volume.copies.iter().map(|copy| {
            let kept = copy.generations.to_string();
            let mark = if copy.is_unverified { " (unverified)" } else { "" };
            row([copy.target.clone(), copy.age(state.now) + mark, size(copy.bytes), kept])
        }));
        rows.extend(volume.copies.is_empty().then(|| row(["none", "-", "-", "0"].map(From::from))));
    }
    table::draw(["CLAIM", "NODE", "COPY ON", "AGE", "SIZE", "KEPT"], &rows, out)?;
    let is_enabled = state.policy.as_ref().is_some_and(|policy| policy.is_enabled);
    for volume in report.volumes.iter().filter(|volume| !volume.note.is_empty()) {
        if volume.node.is_empty() {
            writeln!(out, "{} ({}): {}", volume.claim, volume.name, volume.note)?;
        } else if is_enabled {
            writeln!(out, "{}: {}", volume.claim, volume.note)?;
        }
    }
    for line in remarks(state) {
        writeln!(out, "{}", one_line(&line))?;
    }
    writeln!(out, "{}", describe_policy(state))?;
    for condition in &report.conditions {
        let severity = condition.severity.word().to_uppercase();
        writeln!(out, "{severity}: {}\n  fix: {}", condition.sentence, condition.remedy)?;
    }
    Ok(())
}

/// Returns a line for each repository that cannot be read, and each directory that no pod gets.
fn remarks(state: &VolumeClusterState) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, (record, _)) in &state.records {
        lines.extend(record.repositories.iter().filter_map(|repository| {
            let (target, cause) = (&repository.target, repository.unreadable.as_ref()?);
            state.has_target(target).then(|| format!("{name} on {target} cannot be read: {cause}"))
        }));
        let Some(volume) = state.volumes.get(name) else { continue };
        let mut others = choice::everything(state, name);
        others.retain(|it| match &it.source {
            Source::Directory(found) => {
                state.board_of(&found.node).is_some() && !it.is_live_directory_of(volume)
            }
            Source::Generation { .. } => false,
        });
        lines.extend(others.iter().map(|other| format!("{}: {other} is not in use", volume.claim)));
    }
    lines
}

/// Returns the sentence that names the data which a restore takes, or the alternatives.
fn describe_choice(state: &VolumeClusterState, name: &str) -> Vec<String> {
    let Some(volume) = state.volumes.get(name) else {
        let command = format!("k3s-server volume restore CLAIM --from {name}");
        return vec![format!("To restore it into an existing claim, run `{command}`.")];
    };
    match choice::choose(state, volume, &choice::candidates(state, name), true) {
        Choice::Nothing => Vec::new(),
        Choice::Newest(newest) => vec![format!("A restore uses {newest}.")],
        undecided @ Choice::Undecided { .. } => {
            let refusal = choice::refusal(state, volume, &undecided, None);
            format!("A restore needs your choice, because {refusal}")
                .lines()
                .map(From::from)
                .collect()
        }
    }
}

fn list_generations(
    state: &VolumeClusterState,
    claim: &str,
    format: OutputFormat,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let name = operator::resolve(state, claim)?;
    let record = state.record(&name);
    let repositories = record.repositories.iter().filter(|it| state.has_target(&it.target));
    let all = repositories.flat_map(|it| it.generations.iter().map(|one| (one, &it.target)));
    let mut all: Vec<_> = all.map(|(one, target)| (one, one_line(&target.to_string()))).collect();
    all.sort_by_key(|(generation, _)| generation.number);
    let directories = record.directories.iter().filter(|it| it.state == DirectoryState::Present);
    let directories = directories.filter(|it| state.board_of(&it.node).is_some());
    if format == OutputFormat::Json {
        let all = all.iter().map(|(one, target)| {
            json!({
                "number": one.number, "time": one.time, "bytes": one.bytes, "target": target,
                "id": one.id, "node": one.node, "unverified": one.is_unverified,
            })
        });
        let directories = directories.map(|it| {
            json!({ "node": it.node, "path": it.path, "time": it.changed_at, "bytes": it.bytes })
        });
        let (all, directories): (Vec<_>, Vec<_>) = (all.collect(), directories.collect());
        let json = json!({ "volume": name, "generations": all, "directories": directories });
        return Ok(writeln!(out, "{json:#}")?);
    }
    let rows = all.iter().map(|(one, target)| {
        let is_tied = all.iter().any(|(it, _)| it.number == one.number && it.id != one.id);
        let id = if is_tied { format!(" (id:{})", one.id) } else { String::new() };
        let mark = if one.is_unverified { " (unverified)" } else { "" };
        [
            format!("{}{id}{mark}", one.number),
            to_the_minute(one.time),
            target.clone(),
            size(one.bytes),
        ]
    });
    table::draw(["GENERATION", "TIME", "COPY ON", "SIZE"], &rows.collect::<Vec<_>>(), out)?;
    let volume = state.volumes.get(&name);
    for found in choice::everything(state, &name).iter().filter(|it| it.number().is_none()) {
        let is_used = volume.is_some_and(|volume| found.is_live_directory_of(volume));
        writeln!(
            out,
            "{}: {}",
            if is_used { "In use" } else { "Not in use" },
            one_line(&found.to_string())
        )?;
    }
    for line in describe_choice(state, &name) {
        writeln!(out, "{}", one_line(&line))?;
    }
    Ok(writeln!(out, "The repositories are named {}.", one_line(&name))?)
}

/// Reads the first line of a file, or of standard input.
fn read_password(file: &Path) -> Result<String, CommandFailure> {
    let mut text = String::new();
    let read = match file == "-" {
        true => io::stdin().read_line(&mut text).map(drop),
        false => fs::read_to_string(file).map(|all| text = all),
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
    if !refresh(datastore, &[], out).await? {
        return Ok(writeln!(out, "`k3s-server volume list` shows the copies as they are found.")?);
    }
    let state = VolumeClusterState::read(datastore, false).await?;
    let mut failures = state.surveys.values().flat_map(|survey| &survey.failures);
    if let Some((target, cause)) = failures.find(|(target, _)| state.has_target(target)) {
        return Err(failed(one_line(&format!("cannot list {target}: {cause}"))));
    }
    list(&state, OutputFormat::Text, out)?;
    let second = state.policy()?.second_target.as_ref();
    let all = state.records.iter().filter(|(name, _)| !state.volumes.contains_key(*name));
    let all = all.flat_map(|(_, (record, _))| &record.repositories);
    let mut there = all.filter(|it| second.is_none_or(|second| *second == it.target));
    match there.any(|it| it.unreadable.is_none() && !it.generations.is_empty()) {
        true => {
            Ok(writeln!(out, "Restore each with `k3s-server volume restore CLAIM --from VOLUME`.")?)
        }
        false => Err(failed("no repository of another cluster opens with this password").fix(
            "check the password, and that the directory is the one that contains the repositories",
        )),
    }
}

/// Has the boards refresh the records, and returns whether all of them did.
async fn refresh(
    datastore: &ClientTarget,
    volumes: &[String],
    out: &mut dyn Write,
) -> Result<bool, CommandFailure> {
    let late = operator::refresh(datastore, volumes).await?;
    for board in &late {
        writeln!(
            out,
            "{} is busy or has no volume agent, so its last report is used",
            one_line(board)
        )?;
    }
    Ok(late.is_empty())
}

async fn enable(
    datastore: &ClientTarget,
    args: EnableArgs,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let adopted = args.password_file.as_deref().map(read_password).transpose()?;
    let second = args.disk.or(args.s3.then_some(BackupTarget::S3));
    let second_target = (second.is_some() || args.no_second_target).then_some(second);
    let change = PolicyChange { interval_seconds: args.every, keep: args.keep, second_target };
    let policy = Some(operator::enable(datastore, change).await?);
    if let Some(adopted) = adopted {
        adopt(datastore, &adopted, out).await?;
    }
    writeln!(
        out,
        "{}",
        describe_policy(&VolumeClusterState { policy, ..VolumeClusterState::default() })
    )?;
    Ok(writeln!(out, "Keep the output of `k3s-server volume password` outside of the cluster.")?)
}

/// Runs a command on each volume, and continues after a failure.
async fn for_each(
    datastore: &ClientTarget,
    volumes: Vec<(String, String)>,
    out: &mut dyn Write,
    command: impl AsyncFn(&mut VolumeCommand<'_>) -> Result<(), VolumeFailure>,
) -> Result<(), CommandFailure> {
    let mut failures = Vec::new();
    if volumes.is_empty() {
        writeln!(out, "No volume qualifies; `k3s-server volume list` shows them all.")?;
    }
    for (name, claim) in &volumes {
        // The boards continue if the output is closed, so the command does too.
        let print =
            &mut |line: &str| drop(writeln!(out, "{}", one_line(&format!("{claim}: {line}"))));
        let result = command(&mut VolumeCommand { datastore, name, print }).await;
        failures.extend(result.err().map(|failure| (claim, failure)));
    }
    let lines = failures.iter().map(|(claim, failure)| {
        format!("{claim}: {failure}").lines().map(one_line).collect::<Vec<_>>().join("\n  ")
    });
    let fix = failures.iter().find_map(|(claim, failure)| failure.remedy(claim));
    let fix = fix.map(|fix| fix.replace(char::is_control, " "));
    match failures.is_empty() {
        true => Ok(()),
        false => Err(failed(lines.collect::<Vec<_>>().join("\n")).remedied(fix)),
    }
}

/// Returns the name and the claim of the volume that the operator named.
fn named(state: &VolumeClusterState, text: &str) -> Result<Vec<(String, String)>, VolumeFailure> {
    let name = operator::resolve(state, text)?;
    let claim = state.volumes.get(&name).map_or(text, choice::name_of).to_owned();
    Ok(vec![(name, claim)])
}

async fn backup(
    datastore: &ClientTarget,
    claim: Option<&str>,
    force: bool,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let state = state_with_policy(datastore).await?;
    let included = state.volumes.values().filter(|volume| schedule::is_scheduled(&state, volume));
    let volumes = match claim {
        Some(claim) => named(&state, claim)?,
        None => included
            .map(|volume| (volume.name.clone(), choice::name_of(volume).to_owned()))
            .collect(),
    };
    if force {
        // The directory supersedes all others, so the cluster has to know those.
        refresh(datastore, &Vec::from_iter(volumes.iter().map(|it| it.0.clone())), out).await?;
    }
    for_each(datastore, volumes, out, async |volume| volume.backup(force).await).await
}

async fn restore(
    datastore: &ClientTarget,
    VolumeRestoreArgs { claim, to, at, from, directory, .. }: VolumeRestoreArgs,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let state = state_with_policy(datastore).await?;
    let Some(claim) = claim else { return restore_missing(datastore, out).await };
    let volumes = named(&state, &claim)?;
    let name = volumes[0].0.clone();
    refresh(datastore, std::slice::from_ref(&name), out).await?;
    let state = state_with_policy(datastore).await?;
    let source = |from: String| {
        operator::resolve_except(&state, &from, &name).or_else(|_| operator::resolve(&state, &from))
    };
    let (at, from) = (at.unwrap_or_default(), from.map(source).transpose()?);
    let options = RestoreOptions { to, at, from, directory, only_if_missing: false };
    for_each(datastore, volumes, out, async |volume| volume.restore(&options).await.map(drop)).await
}

/// Restores the volumes whose directories are missing. It fails if it could not look at some
/// volumes and restored no other.
async fn restore_missing(
    datastore: &ClientTarget,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    refresh(datastore, &[], out).await?;
    let state = state_with_policy(datastore).await?;
    let (mut volumes, mut unreachable) = (Vec::new(), None);
    for volume in state.volumes.values().filter(|it| it.exclusion.is_none() && !it.is_released) {
        let (record, claim) = (state.record(&volume.name), one_line(&volume.claim));
        let is_surveyed = record.directory(&volume.node, &volume.path).is_some();
        if !state.board_of(&volume.node).is_some_and(|board| board.is_up) {
            writeln!(out, "{claim}: skipped, because {} is unreachable", one_line(&volume.node))?;
            unreachable = unreachable.or(Some(volume));
        } else if !is_surveyed && record.generations().is_empty() {
            writeln!(out, "{claim}: skipped, because it has no copy")?;
        } else {
            volumes.push((volume.name.clone(), volume.claim.clone()));
        }
    }
    let options = RestoreOptions { only_if_missing: true, ..RestoreOptions::default() };
    let has_restored = Cell::new(false);
    for_each(datastore, volumes, out, async |volume| {
        volume
            .restore(&options)
            .await
            .map(|is_restored| has_restored.update(|it| it || is_restored))
    })
    .await?;
    let Some(volume) = unreachable.filter(|_| !has_restored.get()) else { return Ok(()) };
    let fix = choice::destination(&state, volume).map(|node| {
        let command = format!("k3s-server volume restore {} --to {node}", volume.claim);
        one_line(&format!("start {}, or run `{command}`", volume.node))
    });
    Err(failed("no volume was restored").remedied(fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_as_the_list_prints_it_selects_the_whole_minute() {
        let minute = "2026-03-01T14:00:00Z".parse::<Timestamp>().unwrap().as_second();
        for (text, expected) in [
            ("id:0000abcd", GenerationChoice::Id(0xabcd)),
            ("3", GenerationChoice::Number(3)),
            ("2026-03-01 14:00", GenerationChoice::NotAfter(minute + 59)),
            ("2026-03-01 14:00 UTC", GenerationChoice::NotAfter(minute + 59)),
            ("2026-03-01T15:00:10+01:00", GenerationChoice::NotAfter(minute + 10)),
        ] {
            assert_eq!(parse_choice(text), Ok(expected), "{text}");
        }
        assert!(parse_choice("yesterday").is_err());
    }
}
