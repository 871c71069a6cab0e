//! Says what can be brought back: for `undelete` without a namespace, and for `status`.

use std::collections::{BTreeMap, BTreeSet};

use crate::deletions::apps_elsewhere;
use crate::error::Result;
use crate::kinds;
use crate::preview::{describe_group, selecting_command, when};
use crate::records::client::{DeletionIndex, Records};
use crate::records::groups::{DeletionGroup, least_repeated};
use k3s_server_appliance::conditions::VolumeOverview;
use k3s_server_base::fix_steps::quoted;
use k3s_server_base::formatting::one_line;
use k3s_server_base::wrap::hanging;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::objects::registry::RegistryKey;

/// The number of deletions that the listing shows: of apps, and of other objects.
const APPS_MAX: usize = 50;
const OTHERS_MAX: usize = 20;

/// The number of deletions for which `status` prints the command.
const OFFERS_MAX: usize = 5;

/// Returns the listing of the recorded deletions. `now` is in seconds since 1970.
pub async fn text(datastore: &ClientTarget, now: i64) -> Result<String> {
    let mut records = Records::open(datastore).await?;
    records.catch_up().await?;
    let index = records.groups().await?;

    let mut groups = Vec::new();
    for group in index.0.iter().rev().filter(|group| !group.namespace().is_empty()) {
        let is_part_of_app = !apps_elsewhere(&mut records, &index, group).await?.is_empty();
        if !is_part_of_app && !is_undone(&mut records, &index, group).await? {
            groups.push(group);
        }
    }
    Ok(describe(groups, now))
}

/// Returns whether `undelete` has brought a group back. The command marks a group before it begins,
/// so the main objects also have to exist, or to have been deleted again.
async fn is_undone(
    records: &mut Records,
    index: &DeletionIndex,
    group: &DeletionGroup,
) -> Result<bool> {
    let Some(revision) = group.undeleted_at() else { return Ok(false) };
    let mut later = index.of(group.namespace());
    later.retain(|other| other.id() > revision);

    for key in group.main_keys().into_iter().filter(|key| shows_return(group, key)) {
        let is_deleted_again = later.iter().any(|other| other.main_keys().contains(&key));
        if !is_deleted_again && records.get(key.clone()).await?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether the object with this key has to exist once its group is back. Release 0.12.0 has
/// also recorded the custom resources of add-ons, which never return.
fn shows_return(group: &DeletionGroup, key: &str) -> bool {
    let Some(key) = RegistryKey::parse(key) else { return false };
    let has_pods = group.parts().iter().any(|part| part.has_pods);
    kinds::omission_by_key(&key).is_none() && !(has_pods && key.definition().is_some())
}

/// Words the listing of these groups, of which the latest comes first.
fn describe(groups: Vec<&DeletionGroup>, now: i64) -> String {
    if groups.is_empty() {
        return "The cluster has no record of a deletion that can be undone.".to_owned();
    }
    let (apps, others): (Vec<_>, Vec<_>) = groups.into_iter().partition(|group| group.is_app());

    let mut lines = Vec::new();
    for (title, groups, listed_max) in
        [("apps", apps, APPS_MAX), ("objects without an app", others, OTHERS_MAX)]
    {
        if !groups.is_empty() {
            lines.push(format!("Deleted {title}, the latest first:"));
        }
        let (listed, rest) = least_repeated(groups, listed_max);
        for group in listed {
            let mut text =
                format!("{}, {}", when(group.first().began_at, now), describe_group(group));
            if group.undeleted_at().is_some() {
                text += "; `undelete` has not brought all of it back";
            }
            lines.push(format!("  {}", selecting_command(group)));
            lines.push(hanging("    ", &text));
        }

        let namespaces = BTreeSet::from_iter(rest.iter().map(|group| group.namespace()));
        if !rest.is_empty() {
            let names = Vec::from_iter(namespaces).join(", ");
            lines.push(hanging("  ", &format!("and {} more, in {names}", rest.len())));
        }
    }
    lines.join("\n")
}

/// Returns the deleted volumes that have copies, and whose claims do not exist again.
fn deleted_with_copies(volumes: &[VolumeOverview]) -> BTreeSet<&String> {
    let (deleted, existing): (Vec<_>, Vec<_>) = volumes.iter().partition(|it| it.node.is_empty());
    let existing_claims: BTreeSet<_> = existing.iter().map(|volume| &volume.claim).collect();
    let with_copies =
        deleted.into_iter().filter(|it| it.copies.iter().any(|copy| !copy.is_unverified));
    with_copies.filter(|it| !existing_claims.contains(&it.claim)).map(|it| &it.name).collect()
}

/// Reads the deletions if [`offers`] has a use for them. After a failure nothing is offered, and
/// `status` shows the state of the datastore itself.
pub async fn deletions_to_offer(
    datastore: &ClientTarget,
    volumes: &[VolumeOverview],
) -> DeletionIndex {
    if deleted_with_copies(volumes).is_empty() {
        return DeletionIndex::default();
    }
    let read = async { Records::open(datastore).await?.groups().await };
    read.await.unwrap_or_default()
}

/// Returns the lines of `status` that name the command for the claims that have left only copies.
/// It names only a deletion whose record has the claim.
pub fn offers(volumes: &[VolumeOverview], index: &DeletionIndex) -> Vec<String> {
    let deleted = deleted_with_copies(volumes);
    let mut latest_of_claim = BTreeMap::new();
    for group in &index.0 {
        for (claim, volume) in group.parts().iter().flat_map(|part| &part.claims) {
            if deleted.contains(volume) {
                latest_of_claim.insert(claim, group);
            }
        }
    }
    let groups = BTreeMap::from_iter(
        latest_of_claim.into_values().map(|it| ((it.id(), it.namespace()), it)),
    );

    let mut lines = Vec::new();
    for &group in groups.values().rev().take(OFFERS_MAX) {
        let namespace = one_line(group.namespace());
        let is_latest = index.of(group.namespace()).first() == Some(&group);
        let command = if is_latest {
            format!("k3s-server undelete {}", quoted(&namespace))
        } else {
            selecting_command(group)
        };
        lines.push(format!("a claim in {namespace} was deleted; `{command}` brings its app back"));
    }
    if groups.len() > OFFERS_MAX {
        let more = groups.len() - OFFERS_MAX;
        lines.push(format!("{more} more such deletions; `k3s-server undelete` lists them"));
    }
    lines
}
