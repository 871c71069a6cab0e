//! Finds the objects that exist, but are not as they were stored.

use std::collections::{BTreeMap, BTreeSet};

use crate::claims;
use crate::cluster::Cluster;
use crate::contents::{Contents, ObjectId};
use crate::error::Result;
use crate::pausing::{self, Installer};
use crate::plan::{LiveObjects, ObjectPlan, Stage, release_revision};
use k3s_server_base::fix_steps::quoted;
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::references::{first_claim, refers_to};
use k3s_server_volumes::model::state::VolumeClusterState;
use k3s_server_volumes::rules::restore::deleted::{self, Completeness, EarlierData};

/// The annotation of a recreated claim that names the earlier volume whose data `--replace` has
/// given it. The history of the data does not show which of several earlier volumes was chosen.
pub(crate) const DATA_SOURCE: &str = "k3s-server.io/data-from";

/// The label of a Secret whose content `--replace` has replaced.
pub(crate) const COPY_LABEL: &str = "k3s-server.io/replaced";

/// The way in which an existing object differs from the stored one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Difference {
    /// A Secret was created again with other content, which `--replace` undoes.
    Secret,
    /// A Secret was created again, but all data that it belongs to is new and stays.
    SecretOfNewData,
    /// A claim was created again, and has a new volume.
    Claim(RecreatedClaim),
    /// Another object was created again with other content. The command removes the difference.
    Recreated { command: String },
    /// An object was never deleted, but has changed since the backup.
    Edited { command: String },
}

/// A claim that has another volume than it had.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RecreatedClaim {
    pub(crate) volume: String,
    pub(crate) earlier_volume: String,
    pub(crate) data: EarlierData,
    pub(crate) completeness: Completeness,
}

impl Difference {
    /// Returns whether `--replace` removes the difference, now or when its data is reachable.
    pub(crate) const fn is_replaceable(&self) -> bool {
        match self {
            Self::Secret => true,
            Self::Claim(claim) => !matches!(claim.data, EarlierData::Gone),
            Self::SecretOfNewData | Self::Recreated { .. } | Self::Edited { .. } => false,
        }
    }
}

pub(crate) type Differences = BTreeMap<ObjectId, Difference>;

/// Returns the existing objects that may differ from the stored ones in a way that matters.
pub(crate) fn candidates<'a>(
    contents: &Contents,
    plan: &'a ObjectPlan,
    live: &LiveObjects,
) -> Vec<&'a ObjectId> {
    let mut candidates = Vec::new();
    for id in &plan.existing {
        let (stored, found) = (&contents.objects[id], &live[id]);
        let is_same_object = found.uid == stored.uid;
        let is_kept_current = is_same_object && stored.owners.iter().any(|it| it.is_controller);
        let is_unchanged = is_same_object && found.revision == stored.position.revision;
        // Helm's history and the definitions follow the installed version of a chart.
        let is_exempt = release_revision(id).is_some() || Stage::of(id) == Stage::Definitions;

        if stored.omission.is_none() && !is_kept_current && !is_unchanged && !is_exempt {
            candidates.push(id);
        }
    }
    candidates
}

/// Compares a stored object with the one that has its name now.
pub(crate) fn compare(
    cluster: &mut Cluster,
    contents: &Contents,
    state: &VolumeClusterState,
    id: &ObjectId,
    stored: &Manifest,
) -> Result<Option<Difference>> {
    let Some(live) = cluster.get_like(id, stored)? else { return Ok(None) };
    let Some(collection) = cluster.discover_for(&stored.object_type, id)? else { return Ok(None) };
    let is_same_object = live.metadata.uid == stored.metadata.uid;

    let mut target = format!("{} {}", collection.resource, quoted(&id.name));
    if collection.is_namespaced {
        target += &format!(" --namespace {}", quoted(&stored.metadata.namespace));
    }
    let deleting = format!("kubectl delete {target}");

    if id.is_claim() {
        return Ok(compare_claim(contents, state, stored, &live, deleting));
    }
    let is_half_replaced = cluster.live[id].is_half_replaced;
    let command = if id.is_namespace() {
        labeling(&target, stored, &live)
    } else if id.is_default_account() {
        patching(&target, stored, &live)
    } else if let Some(installer) = Installer::of(id.group_and_kind()) {
        deleting_without_uninstall(installer, stored, &live)
    } else if is_half_replaced || !is_as_stored(stored, &live) {
        Some(deleting)
    } else {
        None
    };

    Ok(command.map(|command| {
        if is_same_object {
            Difference::Edited { command }
        } else if id.is_secret() && id.other_namespace.is_none() {
            Difference::Secret
        } else {
            Difference::Recreated { command }
        }
    }))
}

/// Returns whether an object has the content and the labels of the stored one.
pub(crate) fn is_as_stored(stored: &Manifest, live: &Manifest) -> bool {
    // The content of another version has other fields.
    let is_comparable = stored.object_type == live.object_type;
    missing_labels(stored, live).is_empty()
        && (!is_comparable || stored.content_hash() == live.content_hash())
}

/// Returns the labels of the stored object that the live one lacks, as `KEY=VALUE`.
fn missing_labels(stored: &Manifest, live: &Manifest) -> Vec<String> {
    let labels = stored.metadata.labels.iter();
    let missing = labels.filter(|(key, value)| live.metadata.labels.get(*key) != Some(value));
    missing.map(|(key, value)| quoted(&format!("{key}={value}"))).collect()
}

/// Returns the command for a HelmChart or a HelmRelease that differs. Its plain deletion would
/// uninstall the app with its claims.
fn deleting_without_uninstall(
    installer: Installer,
    stored: &Manifest,
    live: &Manifest,
) -> Option<String> {
    let object = live.json();
    let is_comparable = stored.object_type == live.object_type;
    let has_other_spec =
        is_comparable && pausing::owners_spec(&stored.json()) != pausing::owners_spec(&object);

    if has_other_spec || !missing_labels(stored, live).is_empty() {
        Some(installer.deleting_command(&object))
    } else {
        None
    }
}

fn labeling(target: &str, stored: &Manifest, live: &Manifest) -> Option<String> {
    let labels = missing_labels(stored, live);
    if labels.is_empty() {
        return None;
    }
    Some(format!("kubectl label --overwrite {target} {}", labels.join(" ")))
}

/// Returns the command for the ServiceAccount `default`, which Kubernetes would create again at
/// once if it were deleted.
fn patching(target: &str, stored: &Manifest, live: &Manifest) -> Option<String> {
    let mut settings = stored.account_settings()?;
    if is_as_stored(stored, live) {
        return None;
    }
    // The patch also has to remove a setting that only the live account has.
    for field in ["imagePullSecrets", "automountServiceAccountToken"] {
        settings[field] = settings[field].take();
    }
    Some(format!("kubectl patch {target} --type merge --patch {}", quoted(&settings.to_string())))
}

fn compare_claim(
    contents: &Contents,
    state: &VolumeClusterState,
    stored: &Manifest,
    live: &Manifest,
    deleting: String,
) -> Option<Difference> {
    let earlier_volume = stored.volume_name();
    let volume = live.volume_name();
    if earlier_volume.is_empty() || earlier_volume == volume {
        return None;
    }

    let local = state.volumes.get(&volume);
    let has_earlier_data = match live.metadata.annotations.get(DATA_SOURCE) {
        Some(source) => *source == earlier_volume,
        None => local.is_some_and(|it| deleted::has_succeeded(state, it, &earlier_volume)),
    };
    if has_earlier_data {
        return None;
    }

    let has_kept_files =
        contents.volumes.get(&earlier_volume).is_some_and(|it| !claims::is_disposable(it));
    let data = match deleted::earlier_data(state, &earlier_volume) {
        // Only a new claim can get the earlier volume itself.
        EarlierData::Available(_) if local.is_none() => {
            return Some(Difference::Recreated { command: deleting });
        }
        EarlierData::Gone if has_kept_files => {
            return Some(Difference::Recreated { command: deleting });
        }
        data @ (EarlierData::Available(_) | EarlierData::Unreachable(_) | EarlierData::Gone) => {
            data
        }
    };
    let completeness = match &data {
        EarlierData::Available(data) => deleted::completeness(state, &stored.metadata.uid, data),
        EarlierData::Unreachable(_) | EarlierData::Gone => Completeness::Older,
    };
    Some(Difference::Claim(RecreatedClaim { volume, earlier_volume, data, completeness }))
}

/// Withholds from `--replace` each Secret whose workloads have only claims that keep their new
/// data, because the earlier password would lock that data.
pub(crate) fn protect_new_data(differences: &mut Differences, contents: &Contents) {
    let with_new_data: BTreeSet<_> = differences
        .iter()
        .filter(|(id, difference)| id.is_claim() && !difference.is_replaceable())
        .map(|(id, _)| &contents.objects[id].key)
        .collect();

    for (id, difference) in differences.iter_mut().filter(|(_, it)| **it == Difference::Secret) {
        let secret = &contents.objects[id].key;
        let users = contents.objects.values().filter(|object| object.needs.contains(secret));
        let claims: Vec<_> =
            users.flat_map(|user| &user.needs).filter(|it| first_claim(it).is_some()).collect();

        let has_new_data = |need: &&String| with_new_data.iter().any(|key| refers_to(need, key));
        if !claims.is_empty() && claims.iter().all(has_new_data) {
            *difference = Difference::SecretOfNewData;
        }
    }
}
