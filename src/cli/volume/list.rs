//! `k3s-server volume list`: shows the volumes, or all data of one claim.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use serde_json::{Value as Json, json};

use crate::cli::failure::CommandFailure;
use crate::cli::options::OutputFormat;
use crate::cli::{columns, table};
use k3s_server_appliance::conditions::{
    CardCopies, ConditionGroup, VolumeCopy, VolumeOverview, VolumeReport,
};
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::{one_line, size, span, to_the_minute};
use k3s_server_base::wrap::hanging;
use k3s_server_volumes::model::records::{Generation, Repository};
use k3s_server_volumes::model::state::VolumeClusterState;
use k3s_server_volumes::rules::choice::{self, Choice, LiveDirectory};
use k3s_server_volumes::rules::restore::advice::VolumeRestore;
use k3s_server_volumes::rules::restore::command::{self, RestoreCommand};
use k3s_server_volumes::rules::{old_copies, policy, report};

/// The most claims whose old copies are named.
const OLD_COPIES_MAX: usize = 5;

const HEADING: [&str; 6] = ["CLAIM", "NODE", "SIZE", "LAST COPY", "OLDEST COPY", "COPY ON"];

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

    // The deleted volumes of a claim share the rows of its present one, which comes first.
    let mut labels = BTreeSet::new();
    let mut rows = Vec::new();
    for volume in &report.volumes {
        if labels.insert(label(state, &volume.name)) {
            rows.extend(rows_of(&shown_name(state, volume), volume, state.now));
        }
    }
    writeln!(out, "{}", columns::aligned(HEADING, &rows))?;

    for remark in remarks(state, &report) {
        writeln!(out, "{}", hanging("", &remark))?;
    }
    for group in ConditionGroup::all(&report.conditions) {
        let condition = group.summary();
        let lead = format!("{}: ", condition.severity.word().to_uppercase());
        writeln!(out, "{}", hanging(&lead, &condition.sentence))?;
        writeln!(out, "{}", fix_steps::wrapped("  fix: ", &condition.remedy))?;
    }
    Ok(())
}

/// Returns the sentences below the table.
fn remarks(state: &VolumeClusterState, report: &VolumeReport) -> Vec<String> {
    let mut remarks = Vec::new();
    for volume in &report.volumes {
        let has_note = !volume.node.is_empty() && !volume.note.is_empty();
        if has_note && (state.is_enabled() || is_released(state, volume)) {
            remarks.push(format!("{}: {}", label(state, &volume.name), volume.note));
        }
    }
    remarks.extend(unreadable_repositories(state).iter().map(|line| one_line(line)));

    remarks.push(describe_policy(state));
    remarks.extend(CardCopies::summary(&report.cards).map(|usage| format!("The {usage}.")));
    remarks.extend(describe_old_copies(state));
    remarks
}

/// Names the claims with the largest old copies, if there are any.
fn describe_old_copies(state: &VolumeClusterState) -> Option<String> {
    let mut bytes_by_claim = BTreeMap::<String, u64>::new();
    for copy in old_copies::freeable(state) {
        *bytes_by_claim.entry(label(state, &copy.volume)).or_default() += copy.bytes;
    }
    if bytes_by_claim.is_empty() {
        return None;
    }

    let mut claims = Vec::from_iter(bytes_by_claim);
    claims.sort_by_key(|(_, bytes)| Reverse(*bytes));
    let largest = claims.iter().take(OLD_COPIES_MAX);
    let mut list: Vec<_> =
        largest.map(|(claim, bytes)| format!("{claim} ({})", size(*bytes))).collect();
    if claims.len() > OLD_COPIES_MAX {
        list.push(format!("and {} more", claims.len() - OLD_COPIES_MAX));
    }

    Some(format!(
        "Deleted or replaced data is kept for {}. `k3s-server volume list CLAIM` shows these old \
         copies, and `k3s-server volume forget CLAIM` deletes them.",
        list.join(", ")
    ))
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

/// Returns a volume's name in the table. That of a PersistentVolume would say nothing to a reader.
fn shown_name(state: &VolumeClusterState, volume: &VolumeOverview) -> String {
    if is_released(state, volume) {
        format!("{} (released)", volume.claim)
    } else {
        label(state, &volume.name)
    }
}

/// Returns a row for each place that has a copy of a volume. Only the first one names the volume.
fn rows_of(name: &str, volume: &VolumeOverview, now: i64) -> Vec<[String; 6]> {
    let mut rows = Vec::new();
    for copy in &volume.copies {
        let last = ago(copy.time, now);
        let oldest = ago(copy.oldest_time.unwrap_or(copy.time), now);
        rows.push([String::new(), String::new(), size(copy.bytes), last, oldest, place(copy)]);
    }
    if rows.is_empty() {
        rows.push(["", "", "-", "none", "-", "-"].map(str::to_owned));
    }

    rows[0][0] = name.to_owned();
    rows[0][1] = if volume.node.is_empty() { "deleted" } else { &volume.node }.to_owned();
    rows
}

/// Formats a past time with one letter for its unit, as `kubectl` does.
fn ago(then: i64, now: i64) -> String {
    let seconds = now.saturating_sub(then).max(0);
    match seconds {
        ..120 => format!("{seconds}s ago"),
        120..7_200 => format!("{}m ago", seconds / 60),
        7_200..172_800 => format!("{}h ago", seconds / 3_600),
        _ => format!("{}d ago", seconds / 86_400),
    }
}

/// Returns the place of a copy without the path of a disk, which the line on the policy has.
fn place(copy: &VolumeCopy) -> String {
    let mut text = match copy.target.split_once(':') {
        Some((server, _path)) => format!("{server}'s disk"),
        None => copy.target.clone(),
    };
    if copy.is_unreachable {
        text += " (unreachable)";
    }
    if copy.is_unverified {
        text += " (unverified)";
    }
    text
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

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    #[test]
    fn usual_names_fit_in_80_columns_with_a_row_for_each_copy() {
        const NOW: i64 = 1_800_000_000;
        let copy = |target: &str| VolumeCopy {
            target: target.to_owned(),
            time: NOW - 119 * 60,
            oldest_time: Some(NOW - 28 * 86_400),
            bytes: 238 << 20,
            ..VolumeCopy::default()
        };

        let mut rows = Vec::new();
        for (claim, node, copies) in [
            ("default/cache", "pi-3", vec![]),
            ("nextcloud/data-nextcloud-postgresql-0", "pi-2", vec![copy("pi-1")]),
            ("wiki/wiki-files", "pi-1", vec![copy("pi-2"), copy("pi-3:/mnt/usb/volumes")]),
            ("photos/library", "", vec![copy("pi-3")]),
        ] {
            let volume = VolumeOverview { node: node.to_owned(), copies, ..Default::default() };
            rows.extend(rows_of(claim, &volume, NOW));
        }

        expect![[r#"
            CLAIM            NODE     SIZE       LAST COPY  OLDEST COPY  COPY ON
            default/cache    pi-3     -          none       -            -
            nextcloud/data-nextcloud-postgresql-0
                             pi-2     238.0 MiB  119m ago   28d ago      pi-1
            wiki/wiki-files  pi-1     238.0 MiB  119m ago   28d ago      pi-2
                                      238.0 MiB  119m ago   28d ago      pi-3's disk
            photos/library   deleted  238.0 MiB  119m ago   28d ago      pi-3
        "#]]
        .assert_eq(&columns::aligned(HEADING, &rows));
    }
}
