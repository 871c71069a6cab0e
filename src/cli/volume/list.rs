//! `k3s-server volume list`: shows the volumes, or all data of one claim.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use serde_json::{Value as Json, json};

use crate::cli::failure::CommandFailure;
use crate::cli::options::OutputFormat;
use crate::cli::table;
use k3s_server_appliance::conditions::formatting::{one_line, size, span, to_the_minute};
use k3s_server_appliance::conditions::{CardCopies, VolumeCopy, VolumeOverview};
use k3s_server_base::fix_steps;
use k3s_server_volumes::choice::{self, Choice, LiveDirectory};
use k3s_server_volumes::records::{Generation, Repository};
use k3s_server_volumes::restore::advice::VolumeRestore;
use k3s_server_volumes::restore::command::{self, RestoreCommand};
use k3s_server_volumes::state::VolumeClusterState;
use k3s_server_volumes::{old_copies, policy, report};

pub(super) fn describe_policy(state: &VolumeClusterState) -> String {
    if state.trial_server().is_some() {
        return "This cluster is a trial, which only reads the copies. `k3s-server volume restore` \
                brings all volumes to this board."
            .to_owned();
    }
    if !policy::are_copies_wanted(state) {
        return "Volume backups are off. To turn them on, run `k3s-server volume enable`."
            .to_owned();
    }
    let Some(policy) = &state.policy else {
        return "Volume backups begin by themselves once a volume has a running server other than \
                its own board, and no rollout is unfinished."
            .to_owned();
    };
    let second =
        policy.second_target.as_ref().map(|it| format!(" and {}", one_line(&it.to_string())));
    format!(
        "Volumes are copied to another server{} every {}; {} generations{} are kept, as far as \
         they fit into a third of a card.",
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
            "cards": report.cards,
            "conditions": report.conditions,
            "old_copies_bytes": report.old_copies_bytes,
        });
        return Ok(writeln!(out, "{json:#}")?);
    }

    let mut old_bytes = BTreeMap::<String, u64>::new();
    for copy in old_copies::freeable(state) {
        *old_bytes.entry(label(state, &copy.volume)).or_default() += copy.bytes;
    }

    // The deleted volumes of a claim share the row of its present one, which comes first.
    let mut labels = BTreeSet::new();
    let mut rows = Vec::new();
    for volume in &report.volumes {
        let label = label(state, &volume.name);
        let is_first = labels.insert(label.clone());
        if is_first {
            rows.push(row(state, volume, old_bytes.get(&label).copied(), label));
        }
    }
    let heading = ["CLAIM", "NODE", "COPY ON", "AGE", "SIZE", "KEPT", "OLD COPIES", "OLDEST"];
    table::draw(heading, &rows, out)?;
    if let Some(usage) = CardCopies::summary(&report.cards) {
        writeln!(out, "The {usage}.")?;
    }

    for volume in &report.volumes {
        let has_note = !volume.node.is_empty() && !volume.note.is_empty();
        if has_note && (state.is_enabled() || is_released(state, volume)) {
            writeln!(out, "{}: {}", label(state, &volume.name), volume.note)?;
        }
    }
    if !old_bytes.is_empty() {
        writeln!(
            out,
            "`k3s-server volume list CLAIM` shows old copies, and `k3s-server volume forget CLAIM` deletes them."
        )?;
    }
    for line in unreadable_repositories(state) {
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

/// Returns the name by which commands find an existing or deleted volume.
fn label(state: &VolumeClusterState, name: &str) -> String {
    match state.volumes.get(name) {
        Some(volume) => one_line(volume.label()),
        None if state.record(name).claim.is_empty() => one_line(name),
        None => one_line(&state.record(name).claim),
    }
}

fn is_released(state: &VolumeClusterState, volume: &VolumeOverview) -> bool {
    state.volumes.get(&volume.name).is_some_and(|volume| volume.is_released)
}

fn row(
    state: &VolumeClusterState,
    volume: &VolumeOverview,
    old: Option<u64>,
    label: String,
) -> [String; 8] {
    let each = |none: &str, text: &dyn Fn(&VolumeCopy) -> String| {
        volume
            .copies
            .iter()
            .map(text)
            .reduce(|all, next| format!("{all}, {next}"))
            .unwrap_or(none.into())
    };
    let newest = volume.copies.iter().max_by_key(|copy| copy.time);
    [
        // The name of a PersistentVolume would leave no width for the other columns.
        if is_released(state, volume) { format!("{} (released)", volume.claim) } else { label },
        if volume.node.is_empty() { "(deleted)" } else { &volume.node }.to_owned(),
        each("none", &VolumeCopy::place),
        each("-", &|it| it.age(state.now) + if it.is_unverified { " (unverified)" } else { "" }),
        newest.map_or("-".to_owned(), |copy| size(copy.bytes)),
        each("0", &|copy| copy.generations.to_string()),
        old.map_or("-".to_owned(), size),
        each("-", &|copy| copy.reach(state.now)),
    ]
}

/// Returns a line for each repository that cannot be read.
fn unreadable_repositories(state: &VolumeClusterState) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, (record, _)) in &state.records {
        for Repository { target, unreadable, .. } in &record.repositories {
            if let Some(cause) = unreadable
                && state.has_target(target)
            {
                lines.push(format!("{name} on {target} cannot be read: {cause}"));
            }
        }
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
    match choice::choose(state, volume, &choice::candidates(state, volume), LiveDirectory::GivenUp)
    {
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

fn generation_rows(state: &VolumeClusterState, name: &str) -> Vec<[String; 4]> {
    let generations = generations(state, name);
    let mut rows = Vec::new();
    for (Generation { number, id, time, bytes, is_unverified, .. }, target) in &generations {
        let mut label = number.to_string();
        let is_ambiguous =
            generations.iter().any(|(other, _)| other.number == *number && other.id != *id);
        if is_ambiguous {
            label += &format!(" (id:{id})");
        }
        if *is_unverified {
            label += " (unverified)";
        }
        rows.push([label, to_the_minute(*time), target.clone(), size(*bytes)]);
    }
    rows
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
        table::draw(["GENERATION", "TIME", "COPY ON", "SIZE"], &generation_rows(state, name), out)?;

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
