//! `k3s-server volume list`: shows the volumes, or all data of one claim.

use std::io::Write;

use serde_json::{Value as Json, json};

use crate::cli::failure::CommandFailure;
use crate::cli::options::OutputFormat;
use crate::cli::table;
use k3s_server_appliance::conditions::formatting::{one_line, size, span, to_the_minute};
use k3s_server_base::fix_steps;
use k3s_server_volumes::choice::{self, Choice};
use k3s_server_volumes::records::Generation;
use k3s_server_volumes::report;
use k3s_server_volumes::restore::advice::VolumeRestore;
use k3s_server_volumes::restore::command::{self, RestoreCommand};
use k3s_server_volumes::state::VolumeClusterState;

pub(super) fn describe_policy(state: &VolumeClusterState) -> String {
    let Some(policy) = state.policy.as_ref().filter(|policy| policy.is_enabled) else {
        return "Volume backups are off. To turn them on, run `k3s-server volume enable`."
            .to_owned();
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

pub(super) fn volumes(
    state: &VolumeClusterState,
    format: OutputFormat,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let report = report::report(state);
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
            row([copy.place(), copy.age(state.now) + mark, size(copy.bytes), kept])
        }));
        rows.extend(volume.copies.is_empty().then(|| row(["none", "-", "-", "0"].map(From::from))));
    }
    table::draw(["CLAIM", "NODE", "COPY ON", "AGE", "SIZE", "KEPT"], &rows, out)?;

    for volume in report.volumes.iter().filter(|volume| !volume.note.is_empty()) {
        if volume.node.is_empty() {
            writeln!(out, "{} ({}): {}", volume.claim, volume.name, volume.note)?;
        } else if state.is_enabled() {
            writeln!(out, "{}: {}", volume.claim, volume.note)?;
        }
    }
    for line in remarks(state) {
        writeln!(out, "{}", one_line(&line))?;
    }
    writeln!(out, "{}", describe_policy(state))?;
    for condition in &report.conditions {
        let severity = condition.severity.word().to_uppercase();
        writeln!(
            out,
            "{severity}: {}\n{}",
            condition.sentence,
            fix_steps::wrapped("  fix: ", &condition.remedy)
        )?;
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
        let mut others = choice::everything(state, name);
        others.retain(|it| it.directory().is_some_and(|it| state.board_of(&it.node).is_some()));
        others.retain(|it| {
            !state.volumes.get(name).is_some_and(|volume| it.is_live_directory_of(volume))
        });
        lines.extend(others.iter().map(|other| format!("{}: {other} is not in use", record.claim)));
    }
    lines
}

/// Returns the text that names the data which a restore takes, or the alternatives.
fn describe_choice(state: &VolumeClusterState, name: &str) -> Option<String> {
    let Some(volume) = state.bound_volumes().find(|volume| volume.name == name) else {
        let claim = Some(&*state.record(name).claim).filter(|it| !it.is_empty()).unwrap_or("CLAIM");
        return Some(format!(
            "To give its data to the claim, run `k3s-server volume restore {claim} --from {name} --restart`."
        ));
    };
    let restore = VolumeRestore { state, volume, command: &RestoreCommand::default() };
    match choice::choose(state, volume, &choice::candidates(state, volume), true) {
        Choice::Nothing => None,
        Choice::Newest(newest) => Some(format!("A restore uses {}.", restore.describe(&newest))),
        undecided @ Choice::Undecided { .. } => {
            let refusal = restore.refusal(&undecided);
            Some(format!("A restore stops, because {}\n{}", refusal.message, refusal.fix?))
        }
    }
}

/// Returns the generations of a volume with their targets, ordered by number.
fn generations<'a>(state: &'a VolumeClusterState, name: &str) -> Vec<(&'a Generation, String)> {
    let repositories =
        state.record(name).repositories.iter().filter(|it| state.has_target(&it.target));
    let all = repositories.flat_map(|it| it.generations.iter().map(|one| (one, &it.target)));
    let mut all: Vec<_> = all.map(|(one, target)| (one, one_line(&target.to_string()))).collect();
    all.sort_by_key(|(generation, _)| generation.number);
    all
}

fn as_json(state: &VolumeClusterState, name: &str) -> Json {
    let generations = generations(state, name).into_iter().map(|(one, target)| {
        json!({
            "number": one.number, "time": one.time, "bytes": one.bytes, "target": target,
            "id": one.id, "node": one.node, "unverified": one.is_unverified,
        })
    });
    let all = choice::everything(state, name);
    let directories =
        all.iter().filter_map(|it| it.directory()).filter(|it| state.board_of(&it.node).is_some());
    let directories = directories.map(
        |it| json!({ "node": it.node, "path": it.path, "time": it.changed_at, "bytes": it.bytes }),
    );
    json!({
        "volume": name,
        "generations": Vec::from_iter(generations),
        "directories": Vec::from_iter(directories),
    })
}

/// Lists the generations and directories of all volumes that a claim has had.
pub(super) fn history(
    state: &VolumeClusterState,
    claim: &str,
    format: OutputFormat,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let mut names = command::named(state, claim)?;
    let first = names[0];
    names.retain(|name| *name == first || !choice::everything(state, name).is_empty());
    if format == OutputFormat::Json {
        let mut json = as_json(state, first);
        json["other_volumes"] = names[1..].iter().map(|name| as_json(state, name)).collect();
        return Ok(writeln!(out, "{json:#}")?);
    }
    for name in names {
        if name != first {
            writeln!(out, "\nThe claim has also had the volume {}:", one_line(name))?;
        }
        let all = generations(state, name);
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
        for found in choice::everything(state, name).iter().filter(|it| it.directory().is_some()) {
            let is_used = state.bound_volumes().any(|volume| found.is_live_directory_of(volume));
            let label = if is_used { "In use" } else { "Not in use" };
            writeln!(out, "{label}: {}", one_line(&found.to_string()))?;
        }
        for line in describe_choice(state, name).unwrap_or_default().lines() {
            writeln!(out, "{}", line.replace(char::is_control, " "))?;
        }
        writeln!(out, "The repositories are named {}.", one_line(name))?;
    }
    Ok(())
}
