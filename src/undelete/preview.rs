//! Words what `undelete` is about to do. Every function is pure.

use std::collections::BTreeSet;

use k3s_server_appliance::conditions::formatting::{one_line, span, to_the_minute};
use k3s_server_base::fix_steps::quoted;
use k3s_server_base::wrap::hanging;
use k3s_server_volumes::restore::deleted::MissingData;
use serde_json::json;

use super::backups::Backup;
use super::claims::{ClaimPlan, CopyPlan, VolumeStep};
use super::contents::{KindFacts, ObjectId};
use super::plan::Omission;
use super::search::{Alternative, OtherBackups, Undeletion};

/// The number of names of one kind that are listed for the objects that come back, and for others.
const NAMES_MAX: usize = 50;
const OTHER_NAMES_MAX: usize = 5;

/// Returns the preview. `now` is in seconds since 1970.
pub fn text(undeletion: &Undeletion, namespace: &str, now: i64) -> String {
    let plan = &undeletion.chosen.plan;
    let mut lines = vec![hanging("Backup: ", &describe(&undeletion.chosen.backup, now))];
    if undeletion.chosen.contents.is_terminating() {
        lines.push(format!(
            "It was made while {namespace} was being deleted, and may lack objects."
        ));
    }

    if !plan.missing.is_empty() {
        lines.push(format!("\nTo create in {namespace}: {}", count(plan.missing.len())));
        lines.extend(by_kind("  ", &plan.missing, NAMES_MAX));
    }
    if !plan.unfinished.is_empty() {
        lines.push(format!("\nTo finish after an interruption: {}", count(plan.unfinished.len())));
        lines.extend(by_kind("  ", &plan.unfinished, NAMES_MAX));
    }

    lines.extend(claims(undeletion, namespace, now));
    lines.extend(left_out(undeletion, namespace));
    lines.extend(other_backups(&undeletion.others, now));
    lines.join("\n")
}

/// Returns the text for a backup of which the cluster lacks nothing.
pub fn already_back(backup: &str, others: &OtherBackups, namespace: &str, now: i64) -> String {
    let text = format!("There is nothing to bring back to {namespace} from {}.", one_line(backup));
    [vec![hanging("", &text)], other_backups(others, now)].concat().join("\n")
}

/// Returns a number of objects with its noun.
pub(super) fn count(objects: usize) -> String {
    if objects == 1 { "1 object".to_owned() } else { format!("{objects} objects") }
}

fn age(time: i64, now: i64) -> String {
    span(now.saturating_sub(time).try_into().unwrap_or(0))
}

fn describe(backup: &Backup, now: i64) -> String {
    let Backup { name, made, .. } = backup;
    format!("{}, {} old ({})", one_line(name), age(*made, now), to_the_minute(*made))
}

/// Returns one line for each kind of these sorted objects, with at most `names_max` names.
fn by_kind<'a>(
    indent: &str,
    ids: impl IntoIterator<Item = &'a ObjectId>,
    names_max: usize,
) -> Vec<String> {
    let ids = Vec::from_iter(ids);
    let mut lines = Vec::new();
    for same_kind in ids.chunk_by(|one, other| one.kind == other.kind) {
        let names: Vec<_> = same_kind.iter().take(names_max).map(|id| one_line(&id.name)).collect();
        let mut text = names.join(", ");
        if same_kind.len() > names_max {
            text += &format!(" and {} more", same_kind.len() - names_max);
        }
        lines.push(hanging(&format!("{indent}{}: ", one_line(&same_kind[0].kind)), &text));
    }
    lines
}

fn claims(undeletion: &Undeletion, namespace: &str, now: i64) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, plan) in &undeletion.claims {
        let text = match plan {
            ClaimPlan::Volume { name, copy: Some(copy), .. } => describe_copy(name, copy, now),
            ClaimPlan::Volume { name, step: VolumeStep::Create(_), copy: None } => {
                format!("the files of its volume {name}, which Kubernetes has not deleted")
            }
            ClaimPlan::Volume { name, .. } => format!("its retained volume {name}"),
            ClaimPlan::Empty { has_other_data: false } => {
                "EMPTY, because it has neither a retained volume nor a copy".to_owned()
            }
            ClaimPlan::Empty { has_other_data: true } => format!(
                "EMPTY, because this backup names no volume of it that has left files or a \
                 consistent copy; `k3s-server volume list {namespace}/{name}` shows its other \
                 data, which `k3s-server volume restore --namespace {namespace} --restart` can \
                 restore afterwards"
            ),
        };
        lines.push(hanging("  ", &format!("{name}: {text}")));
    }
    lines.extend(recreated(&undeletion.recreated_claims, namespace));

    if !lines.is_empty() {
        lines.insert(0, "\nData of the claims:".to_owned());
    }
    lines
}

/// Returns a line for each existing claim that was created again without its earlier data.
pub fn recreated(claims: &BTreeSet<String>, namespace: &str) -> Vec<String> {
    let line = |name: &String| {
        let text = format!(
            "The claim {name} stays as it is, although it was created again without its earlier \
             data; `k3s-server volume restore --namespace {namespace} --restart` restores that."
        );
        hanging("  ", &text)
    };
    claims.iter().map(line).collect()
}

fn describe_copy(volume: &str, copy: &CopyPlan, now: i64) -> String {
    let mut text = match &copy.data {
        MissingData::Newest(data) => {
            let time = data.generation().map_or(data.time, |generation| generation.time);
            format!("{data}, {} old", age(time, now))
        }
        MissingData::Undecided(cause) | MissingData::Unreachable(cause) => {
            format!("a copy that you will be asked to choose, because {}", one_line(cause))
        }
    };
    if copy.is_fallback {
        text =
            format!("the files of its volume {volume} if they still exist, and otherwise {text}");
    }
    if let Some(node) = &copy.unreachable_node {
        text += &format!("; it moves to another node, because {} is unreachable", one_line(node));
    }
    text
}

const fn reason(omission: Omission) -> &'static str {
    match omission {
        Omission::Regenerated => "because Kubernetes or their controllers make them again",
        Omission::Event => "because they describe the past",
        Omission::RunsOnce => "because they should not run twice",
        Omission::WasBeingDeleted => "because they were being deleted when the backup was made",
        Omission::IsBeingDeleted => "because they still exist, although they are being deleted",
        Omission::PrunedRevision => "because Helm has later revisions of these releases",
        Omission::NodePassword => "because they would keep a new card from joining",
    }
}

fn left_out(undeletion: &Undeletion, namespace: &str) -> Vec<String> {
    let plan = &undeletion.chosen.plan;
    let mut lines = Vec::new();
    for (&omission, ids) in &plan.left_out {
        lines.push(format!("  {}:", reason(omission)));
        if omission == Omission::Event {
            lines.push(format!("    Event: {} in all", ids.len()));
        } else {
            lines.extend(by_kind("    ", ids, OTHER_NAMES_MAX));
        }
    }
    if !plan.existing.is_empty() {
        lines.push("  because they exist, and stay as they are:".to_owned());
        lines.extend(by_kind("    ", &plan.existing, OTHER_NAMES_MAX));
    }
    if !lines.is_empty() {
        lines.insert(0, "\nLeft out".to_owned());
    }

    let account = ObjectId::core("ServiceAccount", "default");
    let regenerated = plan.left_out.get(&Omission::Regenerated);
    if regenerated.is_some_and(|ids| ids.contains(&account))
        && let KindFacts::PullSecrets(names) = &undeletion.chosen.contents.objects[&account].facts
        && !names.is_empty()
    {
        let references: Vec<_> = names.iter().map(|name| json!({ "name": name })).collect();
        let patch = quoted(&json!({ "imagePullSecrets": references }).to_string());
        let text = format!(
            "The new ServiceAccount default lacks its imagePullSecrets. Add them afterwards with \
             `kubectl patch serviceaccount default --namespace {namespace} -p {patch}`, and delete \
             the pods that cannot pull their images."
        );
        lines.push(format!("\n{}", hanging("", &text)));
    }
    lines
}

fn other_backups(others: &OtherBackups, now: i64) -> Vec<String> {
    let mut lines = Vec::new();
    if !others.alternatives.is_empty() {
        lines.push("\nOlder backups that have more, for --from:".to_owned());
    }
    for Alternative { backup, additional } in &others.alternatives {
        lines.push(hanging("  ", &describe(backup, now)));
        lines.extend(by_kind("    ", additional, OTHER_NAMES_MAX));
    }
    if others.uncompared > 0 {
        lines.push(format!("\nStill older backups, which were not read: {}", others.uncompared));
    }

    if !others.unreadable.is_empty() {
        lines.push("\nBackups that cannot be read, and may have more or newer objects:".to_owned());
    }
    lines.extend(others.unreadable.iter().map(|cause| hanging("  ", &one_line(cause))));
    lines
}
