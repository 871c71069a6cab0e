//! `k3s-server volume`: backs up, lists and restores the volumes of the storage class `local-path`.

use std::io::Write;
use std::path::PathBuf;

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
use k3s_server_volumes::failure::VolumeFailure;
use k3s_server_volumes::operator::{self, PolicyChange, RestoreOptions, VolumeCommand};
use k3s_server_volumes::records::BackupTarget;
use k3s_server_volumes::restore_plan::GenerationChoice;
use k3s_server_volumes::state::VolumeClusterState;
use k3s_server_volumes::{board, overview, password, store};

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
        /// List every generation of this claim instead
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
    /// as after a card was replaced. With a claim, an existing directory is renamed and kept; its
    /// app must be stopped.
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
    /// Number of generations to keep on each target [default: 8]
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
    /// The generation: its number, or a time in UTC such as "2026-03-01 14:00" [default: newest]
    #[arg(long, value_name = "GENERATION", value_parser = parse_choice, requires = "claim")]
    at: Option<GenerationChoice>,
    /// Restore the copies of this PersistentVolume, such as that of a deleted claim
    #[arg(long, value_name = "VOLUME", requires = "claim")]
    from: Option<String>,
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
        failed(&failure).remedied(failure.kind.remedy())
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
        "Volumes are copied to another server{} every {}; {} generations are kept.",
        second.unwrap_or_default(),
        span(policy.interval_seconds.into()),
        policy.keep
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
            row([copy.target.clone(), copy.age(state.now), size(copy.bytes), kept])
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
    writeln!(out, "{}", describe_policy(state))?;
    for condition in &report.conditions {
        let severity = condition.severity.word().to_uppercase();
        writeln!(out, "{severity}: {}\n  fix: {}", condition.sentence, condition.remedy)?;
    }
    Ok(())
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
    if format == OutputFormat::Json {
        let all = all.iter().map(|(one, target)| {
            json!({ "number": one.number, "time": one.time, "bytes": one.bytes, "target": target })
        });
        let json = json!({ "volume": name, "generations": all.collect::<Vec<_>>() });
        return Ok(writeln!(out, "{json:#}")?);
    }
    let rows = all.into_iter().map(|(generation, target)| {
        let time = to_the_minute(generation.time);
        [generation.number.to_string(), time, target, size(generation.bytes)]
    });
    table::draw(["GENERATION", "TIME", "COPY ON", "SIZE"], &rows.collect::<Vec<_>>(), out)?;
    Ok(writeln!(out, "The repositories are named {}.", one_line(&name))?)
}

async fn enable(
    datastore: &ClientTarget,
    args: EnableArgs,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let second = args.disk.or(args.s3.then_some(BackupTarget::S3));
    let second_target = (second.is_some() || args.no_second_target).then_some(second);
    let change = PolicyChange { interval_seconds: args.every, keep: args.keep, second_target };
    let policy = Some(operator::enable(datastore, change).await?);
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
    let lines = failures.iter().map(|(claim, failure)| one_line(&format!("{claim}: {failure}")));
    let fix = failures.iter().find_map(|(claim, failure)| {
        Some(failure.kind.remedy()?.replace("CLAIM", &one_line(claim)))
    });
    match failures.is_empty() {
        true => Ok(()),
        false => Err(failed(lines.collect::<Vec<_>>().join("\n")).remedied(fix)),
    }
}

/// Returns the name and the claim of the volume that the operator named.
fn named(state: &VolumeClusterState, text: &str) -> Result<Vec<(String, String)>, VolumeFailure> {
    let name = operator::resolve(state, text)?;
    let claim = state.volumes.get(&name).map_or(text, |volume| &volume.claim).to_owned();
    Ok(vec![(name, claim)])
}

async fn backup(
    datastore: &ClientTarget,
    claim: Option<&str>,
    force: bool,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let state = state_with_policy(datastore).await?;
    let included = state.volumes.values().filter(|volume| volume.exclusion.is_none());
    let volumes = match claim {
        Some(claim) => named(&state, claim)?,
        None => included.map(|volume| (volume.name.clone(), volume.claim.clone())).collect(),
    };
    for_each(datastore, volumes, out, async |volume| volume.backup(force).await).await
}

async fn restore(
    datastore: &ClientTarget,
    VolumeRestoreArgs { claim, to, at, from, .. }: VolumeRestoreArgs,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let state = state_with_policy(datastore).await?;
    let from = from.map(|from| operator::resolve(&state, &from)).transpose()?;
    let options =
        RestoreOptions { to, at: at.unwrap_or_default(), from, only_if_missing: claim.is_none() };
    let mut volumes = claim.as_deref().map_or(Ok(Vec::new()), |claim| named(&state, claim))?;
    for volume in state.volumes.values().filter(|it| claim.is_none() && it.exclusion.is_none()) {
        if state.record(&volume.name).generations().is_empty() {
            writeln!(out, "{}: skipped, because it has no copy", one_line(&volume.claim))?;
        } else if !state.board_of(&volume.node).is_some_and(|board| board.is_up) {
            let text = format!("{}: skipped, because {} is unreachable", volume.claim, volume.node);
            writeln!(out, "{}", one_line(&text))?;
        } else {
            volumes.push((volume.name.clone(), volume.claim.clone()));
        }
    }
    for_each(datastore, volumes, out, async |volume| volume.restore(&options).await).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_as_the_list_prints_it_selects_the_whole_minute() {
        let minute = "2026-03-01T14:00:00Z".parse::<Timestamp>().unwrap().as_second();
        for (text, expected) in [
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
