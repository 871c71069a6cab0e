//! Decides which objects of a backup come back, and in which order. Every function is pure.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k3s_server_k3s::objects::json::items;
use k3s_server_k3s::objects::metadata::Metadata;
use k3s_server_volumes::pods::ClaimUser;
use serde_json::Value as Json;

use super::contents::{BackupContents, BackupObject, KindFacts, MANAGER, ObjectId, Scope};

/// The start of the name of a Secret that holds one revision of a Helm release.
const RELEASE_PREFIX: &str = "sh.helm.release.v1.";

/// The end of the name of a Secret with which K3s recognizes a board.
const NODE_PASSWORD: &str = ".node-password.k3s";

/// The state of an object that exists in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LiveObject {
    pub(super) uid: String,
    pub(super) is_being_deleted: bool,
    pub(super) has_owners: bool,
    /// Whether an interrupted `undelete` has created it.
    pub(super) is_unfinished: bool,
    /// The earliest time of its field managers, in seconds since 1970.
    pub(super) managed_since: Option<i64>,
}

impl LiveObject {
    pub(super) fn of(object: &Json) -> Self {
        let metadata = Metadata::of_json(&object["metadata"]);
        let entries = items(&object["metadata"]["managedFields"]).iter();
        let times = entries.filter_map(|entry| entry["time"].as_str()?.parse::<Timestamp>().ok());
        Self {
            managed_since: times.min().map(Timestamp::as_second),
            is_being_deleted: metadata.is_being_deleted,
            has_owners: !metadata.owners.is_empty(),
            is_unfinished: metadata.managers.iter().any(|manager| manager == MANAGER),
            uid: metadata.uid,
        }
    }
}

/// The objects that the cluster has in the namespace.
pub(super) type LiveObjects = BTreeMap<ObjectId, LiveObject>;

/// The groups of objects, in the order of their creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    Namespace,
    /// ServiceAccounts, because Kubernetes deletes a token whose account does not exist.
    Accounts,
    /// Secrets, and all other built-in objects that start no pod.
    Settings,
    Claims,
    /// Everything that may start a pod, which includes every custom resource.
    Workloads,
    /// ResourceQuotas, because a new one refuses objects until it has counted the others.
    Quotas,
}

impl Stage {
    pub(super) const ALL: [Self; 6] = [
        Self::Namespace,
        Self::Accounts,
        Self::Settings,
        Self::Claims,
        Self::Workloads,
        Self::Quotas,
    ];

    pub(super) fn of(id: &ObjectId) -> Self {
        match id.group_and_kind() {
            ("", "Namespace") => Self::Namespace,
            ("", "ServiceAccount") => Self::Accounts,
            ("", "PersistentVolumeClaim") => Self::Claims,
            ("", "ResourceQuota") => Self::Quotas,
            ("", "Pod" | "ReplicationController") | ("apps" | "batch", _) => Self::Workloads,
            (group, _) if group.contains('.') && !group.ends_with(".k8s.io") => Self::Workloads,
            _ => Self::Settings,
        }
    }
}

/// The reason why an object that the cluster lacks does not come back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Omission {
    Regenerated,
    Event,
    RunsOnce,
    WasBeingDeleted,
    IsBeingDeleted,
    /// Helm has dropped this revision from the history of a release that still exists.
    PrunedRevision,
    NodePassword,
}

/// What happens to the selected objects of one backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ObjectPlan {
    /// The objects to create.
    pub(super) missing: BTreeSet<ObjectId>,
    /// The objects that an interrupted command has created, and not finished.
    pub(super) unfinished: BTreeSet<ObjectId>,
    /// The claims that another client has created while an interrupted command had yet to restore
    /// their volumes.
    pub(super) unfilled: BTreeSet<ObjectId>,
    pub(super) left_out: BTreeMap<Omission, Vec<ObjectId>>,
    /// The objects that exist, and stay as they are.
    pub(super) existing: Vec<ObjectId>,
}

impl ObjectPlan {
    pub(super) fn new(contents: &BackupContents, scope: &Scope, live: &LiveObjects) -> Self {
        let selected = selected(contents, scope);
        let mut plan = Self::default();
        for &id in &selected {
            let object = &contents.objects[id];
            let omission = match live.get(id) {
                None => omission(contents, live, id, object),
                Some(found) if found.is_being_deleted => {
                    omission(contents, live, id, object).or(Some(Omission::IsBeingDeleted))
                }
                Some(found) if found.is_unfinished && !object.is_unfinished => {
                    plan.unfinished.insert(id.clone());
                    continue;
                }
                Some(_) if has_unfinished_volume(contents, live, id) => {
                    plan.unfilled.insert(id.clone());
                    continue;
                }
                Some(_) => {
                    plan.existing.push(id.clone());
                    continue;
                }
            };
            match omission {
                Some(reason) => plan.left_out.entry(reason).or_default().push(id.clone()),
                None => drop(plan.missing.insert(id.clone())),
            }
        }
        plan
    }

    /// Returns the objects that the command creates, finishes or gives their data.
    pub(super) fn work(&self) -> impl Iterator<Item = &ObjectId> {
        self.missing.iter().chain(&self.unfinished).chain(&self.unfilled)
    }

    /// Returns whether the backup has anything to bring back.
    pub(super) fn has_work(&self) -> bool {
        self.work().next().is_some()
    }

    /// Returns whether the backup has more to bring back than an empty namespace.
    pub(super) fn has_app(&self) -> bool {
        self.work().any(|id| !id.is_namespace())
    }

    /// Returns the existing objects that `undelete` has brought back from a backup that was made at
    /// `made`. Only they were created after the backup, and have field managers from before it.
    pub(super) fn back_already(
        &self,
        contents: &BackupContents,
        live: &LiveObjects,
        made: i64,
    ) -> Vec<&ObjectId> {
        let was_undeleted = |id: &&ObjectId| {
            live[id].uid != contents.objects[id].uid
                && live[id].managed_since.is_some_and(|time| time <= made)
        };
        self.existing.iter().filter(was_undeleted).collect()
    }

    /// Returns whether `undelete` has brought all of a backup back.
    pub(super) fn is_back(&self, contents: &BackupContents, live: &LiveObjects, made: i64) -> bool {
        !self.has_work() && !self.back_already(contents, live, made).is_empty()
    }

    /// Returns whether the backup has no object that the operator has asked for.
    pub(super) fn selects_nothing(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the claims that still exist, but are about to disappear.
    pub(super) fn terminating_claims(&self) -> impl Iterator<Item = &ObjectId> {
        let terminating = self.left_out.get(&Omission::IsBeingDeleted);
        terminating.into_iter().flatten().filter(|id| id.is_claim())
    }
}

/// Returns whether `undelete` has created the volume of a claim after the backup, and has not
/// restored its data.
fn has_unfinished_volume(contents: &BackupContents, live: &LiveObjects, id: &ObjectId) -> bool {
    if !id.is_claim() {
        return false;
    }
    let Some(name) = contents.volume_of(id) else { return false };
    let Some(stored) = contents.volumes.get(&name) else { return false };

    let found = live.get(&ObjectId::core("PersistentVolume", &name));
    let was_unfinished = stored.metadata.managers.iter().any(|manager| manager == MANAGER);
    found.is_some_and(|found| found.is_unfinished) && !was_unfinished
}

/// Returns the objects that the selector matches, and those without which they would start empty or
/// with a new password: their claims, the Secrets that they own, and their Helm releases.
fn selected<'a>(contents: &'a BackupContents, scope: &Scope) -> Vec<&'a ObjectId> {
    if scope.selector.selects_all() {
        return contents.objects.keys().collect();
    }
    let matching = || contents.objects.iter().filter(|(_, object)| object.is_selected);
    if matching().next().is_none() {
        return Vec::new();
    }

    let releases: BTreeSet<_> = matching().filter_map(|(_, it)| it.release.as_deref()).collect();
    let used_claims = used_claims(contents, &scope.namespace);
    let mut selected = Vec::new();
    for (id, object) in &contents.objects {
        let mut owners = object.owners.iter().map(ObjectId::of_owner);
        let is_owned = owners.any(|id| contents.objects.get(&id).is_some_and(|it| it.is_selected));
        if object.is_selected
            || id.is_namespace()
            || (is_owned && has_state(id))
            || (id.is_claim() && used_claims.contains(&format!("{}/{}", scope.namespace, id.name)))
            || release_revision(id).is_some_and(|(release, _)| releases.contains(release))
        {
            selected.push(id);
        }
    }
    selected
}

/// Returns the claims of the selected workloads, as `NAMESPACE/NAME`.
fn used_claims(contents: &BackupContents, namespace: &str) -> BTreeSet<String> {
    let claims = contents.objects.keys().filter(|id| id.is_claim());
    let claims: Vec<_> = claims.map(|id| format!("{namespace}/{}", id.name)).collect();

    let mut used = BTreeSet::new();
    for object in contents.objects.values() {
        if let KindFacts::SelectedWorkload(workload) = &object.facts {
            let users = ClaimUser::of_workload((**workload).clone(), &Vec::from_iter(&claims));
            used.extend(users.into_iter().flat_map(|user| user.claims));
        }
    }
    used
}

/// Returns whether an object holds something that its owner cannot make again.
fn has_state(id: &ObjectId) -> bool {
    id.is_secret() || id.is_claim()
}

/// Returns the name and the revision of the Helm release that a Secret holds.
fn release_revision(id: &ObjectId) -> Option<(&str, u32)> {
    if !id.is_secret() {
        return None;
    }
    let (release, revision) = id.name.strip_prefix(RELEASE_PREFIX)?.rsplit_once(".v")?;
    Some((release, revision.parse().ok()?))
}

fn omission(
    contents: &BackupContents,
    live: &LiveObjects,
    id: &ObjectId,
    object: &BackupObject,
) -> Option<Omission> {
    if id.group_and_kind() == ("", "Event") {
        Some(Omission::Event)
    } else if id.group_and_kind() == ("batch", "Job") || object.facts == KindFacts::EndedPod {
        Some(Omission::RunsOnce)
    } else if is_regenerated(contents, id, object) {
        Some(Omission::Regenerated)
    } else if object.is_being_deleted && !id.is_namespace() {
        Some(Omission::WasBeingDeleted)
    } else if is_pruned_revision(contents, live, id) {
        Some(Omission::PrunedRevision)
    } else if id.is_secret() && id.name.ends_with(NODE_PASSWORD) {
        Some(Omission::NodePassword)
    } else {
        None
    }
}

/// Returns whether a controller makes an object again.
fn is_regenerated(contents: &BackupContents, id: &ObjectId, object: &BackupObject) -> bool {
    let controller = object.owners.iter().find(|owner| owner.is_controller);
    match id.group_and_kind() {
        ("", "Secret") => false,
        // The claim of an ephemeral volume ends with its pod.
        ("", "PersistentVolumeClaim") => controller.is_some_and(|it| it.object_type.kind == "Pod"),
        ("", "ConfigMap") if id.name == "kube-root-ca.crt" => true,
        ("", "ServiceAccount") if id.name == "default" => true,
        ("coordination.k8s.io", "Lease") => true,
        ("", "Endpoints") if controller.is_none() => {
            let service = contents.objects.get(&ObjectId::core("Service", &id.name));
            service.is_some_and(|service| service.facts == KindFacts::ServiceWithSelector)
        }
        _ => controller.is_some(),
    }
}

/// Returns whether a Secret is a revision of a Helm release that was upgraded after the backup.
fn is_pruned_revision(contents: &BackupContents, live: &LiveObjects, id: &ObjectId) -> bool {
    let Some((release, revision)) = release_revision(id) else { return false };
    let first = ObjectId::core("Secret", &format!("{RELEASE_PREFIX}{release}.v"));
    let mut revisions = live.range(&first..).take_while(|(it, _)| it.name.starts_with(&first.name));
    revisions.any(|(other, _)| {
        let is_later = release_revision(other).is_some_and(|it| it.0 == release && it.1 > revision);
        is_later && !contents.objects.contains_key(other)
    })
}
