//! Words what `undelete` is about to do. Every function is pure.

use crate::claims::{ClaimPlan, CopyPlan, VolumeStep};
use crate::contents::ObjectId;
use crate::differences::{Difference, RecreatedClaim};
use crate::kinds::Omission;
use crate::pausing::Installer;
use crate::records::groups::{DeletionGroup, least_repeated};
use crate::undeletion::{Source, Undeletion};
use k3s_server_base::fix_steps::quoted;
use k3s_server_base::formatting::{one_line, size, span, to_the_minute};
use k3s_server_base::wrap::hanging;
use k3s_server_k3s::objects::registry::RegistryKey;
use k3s_server_volumes::rules::choice::Candidate;
use k3s_server_volumes::rules::restore::deleted::{Completeness, EarlierData, MissingData};

/// The number of names of one kind that are listed for the objects that come back, and for others.
const NAMES_MAX: usize = 50;
const OTHER_NAMES_MAX: usize = 5;

/// The number of other deletions that are listed: of apps, and of other objects.
const OTHER_APPS_MAX: usize = 30;
const OTHER_DELETIONS_MAX: usize = 10;

/// Returns the preview. `now` is in seconds since 1970.
pub fn text(undeletion: &Undeletion, now: i64) -> String {
    let Undeletion { plan, request, .. } = undeletion;
    let namespace = &request.scope.namespace;
    let mut lines = source(&undeletion.source, now);

    if !plan.missing.is_empty() {
        lines.push(format!("\nTo create for {namespace}: {}", count(plan.missing.len())));
        lines.extend(by_kind("  ", &plan.missing, NAMES_MAX));
    }
    if !plan.unfinished.is_empty() {
        lines.push(format!("\nTo finish after an interruption: {}", count(plan.unfinished.len())));
        lines.extend(by_kind("  ", &plan.unfinished, NAMES_MAX));
    }
    if !undeletion.has_changes() {
        lines.push(format!("\nThere is nothing to create for {namespace}."));
    }

    lines.extend(section("Data of the claims:", claims(undeletion, now)));
    lines.extend(section(
        "Paused until you hand them back, so that no controller upgrades the app:",
        paused(undeletion),
    ));
    lines.extend(section("To replace, after which their pods restart:", replaced(undeletion, now)));
    lines.extend(section("Different from what they were, and not changed:", different(undeletion)));
    lines.extend(section("Not coming back:", not_coming_back(undeletion)));
    lines.extend(section(
        "Addresses that a load balancer may not give again:",
        addresses(undeletion),
    ));
    lines.extend(section("Left out", left_out(undeletion)));
    lines.extend(section(
        &format!("Other deletions in {namespace}:"),
        other_deletions(undeletion, now),
    ));

    let unreadable = undeletion.unreadable_backups.iter().map(|it| hanging("  ", &one_line(it)));
    let title = "Backups that cannot be read, and may have what the records lack:";
    lines.extend(section(title, unreadable.collect()));
    lines.join("\n")
}

fn section(title: &str, mut lines: Vec<String>) -> Vec<String> {
    if !lines.is_empty() {
        lines.insert(0, format!("\n{title}"));
    }
    lines
}

/// Returns a number of objects with its noun.
pub(crate) fn count(objects: usize) -> String {
    if objects == 1 { "1 object".to_owned() } else { format!("{objects} objects") }
}

fn age(time: i64, now: i64) -> String {
    span(now.saturating_sub(time).try_into().unwrap_or(0))
}

/// Returns a time with its distance from now.
pub(crate) fn when(time: i64, now: i64) -> String {
    format!("{} ago ({})", age(time, now), to_the_minute(time))
}

fn source(source: &Source, now: i64) -> Vec<String> {
    match source {
        Source::Records { group, .. } => {
            let time = when(group.first().began_at, now);
            vec![format!("Deletion from {time}, number {}", group.id())]
        }
        Source::Backup(backup) => vec![
            hanging(
                "Backup: ",
                &format!("{}, made {}", one_line(&backup.name), when(backup.made, now)),
            ),
            hanging(
                "",
                "Its objects may be older than the data of the claims. A password or an image that \
                 has changed since comes back as it was then.",
            ),
        ],
    }
}

/// Names an object by its key, as `kubectl` would.
fn describe_key(key: &str) -> String {
    let Some(RegistryKey { resource, name, .. }) = RegistryKey::parse(key) else {
        return one_line(key);
    };
    let plural = match resource {
        "services/specs" => "services",
        _ => resource.rsplit('/').next().unwrap_or(resource),
    };
    one_line(&format!("{plural}/{name}"))
}

/// Returns the number of a group's objects, with its workloads and claims or else its first
/// objects.
pub(crate) fn describe_group(group: &DeletionGroup) -> String {
    let parts = group.parts();
    let keys = group.main_keys();
    let objects =
        parts.iter().map(|part| part.objects).sum::<u64>().try_into().unwrap_or(usize::MAX);
    let names: Vec<_> = keys.iter().take(OTHER_NAMES_MAX).map(|key| describe_key(key)).collect();
    let among = if names.len() < objects { ", among them" } else { ":" };
    format!("{}{among} {}", count(objects), names.join(", "))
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
        let names: Vec<_> =
            same_kind.iter().take(names_max).map(|id| one_line(&id.path())).collect();
        let mut text = names.join(", ");
        if same_kind.len() > names_max {
            text += &format!(" and {} more", same_kind.len() - names_max);
        }
        lines.push(hanging(&format!("{indent}{}: ", one_line(&same_kind[0].kind)), &text));
    }
    lines
}

fn paused(undeletion: &Undeletion) -> Vec<String> {
    let missing = undeletion.plan.missing.iter();
    by_kind("  ", missing.filter(|id| Installer::of(id.group_and_kind()).is_some()), NAMES_MAX)
}

fn claims(undeletion: &Undeletion, now: i64) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, plan) in &undeletion.claims {
        let claim = ClaimDeletion::of(undeletion, name);
        let text = match plan {
            ClaimPlan::Volume { name, copy: Some(copy), .. } => {
                describe_copy(name, copy, &claim, now)
            }
            ClaimPlan::Volume { name, step: VolumeStep::Create(_), copy: None } => {
                format!("the files of its volume {name}, which Kubernetes has not deleted")
            }
            ClaimPlan::Volume { name, step: VolumeStep::TakeBack { .. }, .. } => {
                format!("its volume {name}, from the deletion")
            }
            ClaimPlan::Volume { name, .. } => {
                format!("its retained volume {name}, from the deletion")
            }
            ClaimPlan::Unbound => "none, because it had no volume".to_owned(),
            ClaimPlan::Empty { has_other_data: false } => {
                "EMPTY, because it has neither a retained volume nor a copy".to_owned()
            }
            ClaimPlan::Empty { has_other_data: true } => {
                "EMPTY, because its volume has left neither files nor a consistent copy".to_owned()
            }
        };
        lines.push(hanging("  ", &format!("{name}: {text}")));
    }

    if undeletion.claims.values().any(ClaimPlan::gets_older_data) {
        for ObjectId { name, .. } in undeletion.stayed_claims.iter().take(NAMES_MAX) {
            let text = format!("{name}: has stayed, so its data may be NEWER than those copies");
            lines.push(hanging("  ", &text));
        }
    }
    lines
}

/// A deleted claim as `NAMESPACE/NAME`, with the time of its deletion if that is known.
struct ClaimDeletion {
    claim: String,
    time: Option<i64>,
}

impl ClaimDeletion {
    fn of(undeletion: &Undeletion, name: &str) -> Self {
        let claim = format!("{}/{name}", undeletion.request.scope.namespace);
        Self { claim, time: undeletion.deletion_time(name) }
    }
}

/// Returns the data that a claim gets, and how it relates to what the claim had last.
fn describe_restored(
    data: &Candidate,
    completeness: &Completeness,
    deletion: &ClaimDeletion,
    now: i64,
) -> String {
    let older = || match deletion.time {
        Some(time) => format!("{data}, {} OLDER than the deletion", age(data.time, time)),
        None => describe_data(data, now),
    };

    match completeness {
        Completeness::Last => format!("{data}, from the deletion"),
        Completeness::LastAfterLoss(before) => format!(
            "{data}, from the deletion. The volume had just lost most of its data; if that was not \
             intended, go back to generation {number} ({time}, {bytes}) afterwards: `k3s-server \
             volume restore {claim} --from {volume} --at {number} --restart`",
            number = before.number,
            time = to_the_minute(before.time),
            bytes = size(before.bytes),
            claim = deletion.claim,
            volume = data.volume,
        ),
        Completeness::BeforeEmptying => {
            format!("{}. The app had emptied the volume since", older())
        }
        Completeness::Older => older(),
    }
}

fn describe_data(data: &Candidate, now: i64) -> String {
    let time = data.generation().map_or(data.time, |generation| generation.time);
    format!("{data}, {} old", age(time, now))
}

fn describe_copy(volume: &str, copy: &CopyPlan, claim: &ClaimDeletion, now: i64) -> String {
    let mut text = match &copy.data {
        MissingData::Newest(data) => describe_restored(data, &copy.completeness, claim, now),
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

fn replaced(undeletion: &Undeletion, now: i64) -> Vec<String> {
    let mut lines = Vec::new();
    for (id, difference) in undeletion.replaced() {
        let text = if let Difference::Claim(RecreatedClaim {
            data: EarlierData::Available(data),
            completeness,
            ..
        }) = difference
        {
            let claim = ClaimDeletion::of(undeletion, &id.name);
            let data = describe_restored(data, completeness, &claim, now);
            format!("gets {data}; its present directory is renamed and kept")
        } else {
            "gets its earlier content; a new Secret keeps the present one".to_owned()
        };
        lines.push(hanging("  ", &format!("{} {text}", one_line(&id.to_string()))));
    }
    lines
}

/// Returns the end of a sentence about an object that stays different.
pub(crate) fn describe_difference(difference: &Difference) -> &'static str {
    match difference {
        Difference::Secret => "was created again with other content, and needs --replace",
        Difference::SecretOfNewData => {
            "was created again with other content, which the new data of its claims needs"
        }
        Difference::Claim(_) if difference.is_replaceable() => {
            "was created again without its earlier data, and needs --replace"
        }
        Difference::Claim(_) => "was created again, and its earlier data has no copy",
        Difference::Recreated { .. } => "was created again with other content",
        Difference::Edited { .. } => "has changed since the backup",
    }
}

fn different(undeletion: &Undeletion) -> Vec<String> {
    let line = |(id, difference): (&ObjectId, &Difference)| {
        hanging("  ", &format!("{} {}", one_line(&id.to_string()), describe_difference(difference)))
    };
    first_lines(undeletion.kept_differences().map(line).collect(), NAMES_MAX)
}

fn first_lines(mut lines: Vec<String>, lines_max: usize) -> Vec<String> {
    if lines.len() > lines_max {
        let more = lines.split_off(lines_max).len();
        lines.push(format!("  and {more} more"));
    }
    lines
}

/// Returns a sentence for each object whose content is not available.
pub(crate) fn losses(undeletion: &Undeletion) -> Vec<String> {
    let mut sentences = Vec::new();
    for (key, record) in &undeletion.contents.unreadable {
        let is_record = matches!(undeletion.source, Source::Records { .. });
        let cause = if is_record && record.value.is_empty() {
            "the records had no room for it, and no backup has it as it was"
        } else {
            "it is encrypted with a key that neither the API server's files nor the backups have"
        };
        sentences.push(format!("{} cannot come back, because {cause}", describe_key(key)));
    }

    if undeletion.is_incomplete() {
        let cause = match undeletion.source {
            Source::Records { .. } => "not all deleted objects could be recorded",
            Source::Backup(_) => "the backup was made while the namespace was being deleted",
        };
        sentences.push(format!("more objects may be missing, because {cause}"));
    }
    sentences
}

/// Returns the sentence about custom resources in another namespace that went with their
/// definition.
pub(crate) fn describe_dependent(group: &DeletionGroup) -> String {
    let namespace = one_line(group.namespace());
    format!(
        "{namespace} has lost custom resources with their definitions: {}",
        describe_group(group)
    )
}

/// Returns the command that brings a group back.
pub(crate) fn selecting_command(group: &DeletionGroup) -> String {
    let namespace = quoted(&one_line(group.namespace()));
    format!("k3s-server undelete {namespace} --deletion {}", group.id())
}

fn not_coming_back(undeletion: &Undeletion) -> Vec<String> {
    let mut sentences = losses(undeletion);
    sentences.extend(undeletion.dependent_deletions.iter().map(describe_dependent));
    for id in &undeletion.undefined {
        let ObjectId { kind, group, .. } = id;
        sentences.push(one_line(&format!(
            "{id}: no CustomResourceDefinition defines {kind} of {group}"
        )));
    }
    first_lines(sentences.iter().map(|sentence| hanging("  ", sentence)).collect(), NAMES_MAX)
}

fn addresses(undeletion: &Undeletion) -> Vec<String> {
    let mut lines = Vec::new();
    for id in undeletion.plan.missing.iter().filter(|id| id.group_and_kind() == ("", "Service")) {
        let manifest = undeletion.contents.objects[id].manifest.as_ref();
        let addresses = manifest.map(|it| it.load_balancer_addresses()).unwrap_or_default();
        if !addresses.is_empty() {
            lines.push(hanging("  ", &one_line(&format!("{id} had {}", addresses.join(", ")))));
        }
    }
    lines
}

const fn reason(omission: Omission) -> &'static str {
    match omission {
        Omission::Regenerated => "because Kubernetes or their controllers make them again",
        Omission::Event => "because they describe the past",
        Omission::RunsOnce => "because they should not run twice",
        Omission::WasBeingDeleted => "because they were being deleted when the backup was made",
        Omission::IsBeingDeleted => "because they still exist, although they are being deleted",
        Omission::OtherRevision => "because Helm uses other revisions of these releases",
        Omission::NodePassword => "because they would keep a new card from joining",
        Omission::OfOtherApp => "because they come back with their apps in other namespaces",
    }
}

fn left_out(undeletion: &Undeletion) -> Vec<String> {
    let plan = &undeletion.plan;
    let mut lines = Vec::new();
    for (&omission, ids) in &plan.left_out {
        lines.push(format!("  {}:", reason(omission)));
        if omission == Omission::Event {
            lines.push(format!("    Event: {} in all", ids.len()));
        } else {
            lines.extend(by_kind("    ", ids, OTHER_NAMES_MAX));
        }
        if omission == Omission::OfOtherApp {
            lines.extend(ids.iter().filter_map(|id| command_for_app_of(undeletion, id)));
        }
    }

    let unchanged: Vec<_> =
        plan.existing.iter().filter(|id| !undeletion.differences.contains_key(id)).collect();
    if !unchanged.is_empty() {
        lines.push("  because they exist, and stay as they are:".to_owned());
        lines.extend(by_kind("    ", unchanged, OTHER_NAMES_MAX));
    }
    lines
}

/// Returns the line with the command for the app of a HelmChart.
fn command_for_app_of(undeletion: &Undeletion, chart: &ObjectId) -> Option<String> {
    let object = undeletion.contents.objects[chart].manifest.as_ref()?.json();
    let namespace = quoted(&one_line(object["spec"]["targetNamespace"].as_str()?));
    Some(format!("    `k3s-server undelete {namespace}` brings {} back", one_line(&chart.name)))
}

fn other_deletions(undeletion: &Undeletion, now: i64) -> Vec<String> {
    let line = |group: &DeletionGroup| {
        let mut text = format!("{}, {}", when(group.first().began_at, now), describe_group(group));
        if group.undeleted_at().is_some() {
            text += "; `undelete` has run for it";
        }
        hanging(&format!("  --deletion {}: ", group.id()), &text)
    };
    let (apps, others): (Vec<_>, Vec<_>) =
        undeletion.other_deletions.iter().partition(|it| it.is_app());

    let mut lines = Vec::new();
    for (groups, listed_max) in [(apps, OTHER_APPS_MAX), (others, OTHER_DELETIONS_MAX)] {
        let (listed, rest) = least_repeated(groups, listed_max);
        lines.extend(listed.into_iter().map(line));
        if !rest.is_empty() {
            lines.push(format!("  and {} more", rest.len()));
        }
    }
    lines
}
