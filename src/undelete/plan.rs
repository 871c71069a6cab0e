//! Decides which objects come back, and in which order. Every function is pure.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;

use crate::contents::{
    Contents, MANAGER, ObjectId, REPLACING_MANAGER, Relation, Scope, StoredObject,
};
use crate::kinds::Omission;
use k3s_server_k3s::objects::helm::{self, ReleaseRevision};
use k3s_server_k3s::objects::json::text;
use k3s_server_k3s::objects::metadata::Metadata;
use k3s_server_k3s::objects::references::refers_to;

/// The state of an object that exists in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LiveObject {
    pub(crate) uid: String,
    pub(crate) is_being_deleted: bool,
    pub(crate) has_owners: bool,
    /// Whether an interrupted `undelete` has created it.
    pub(crate) is_unfinished: bool,
    /// Whether an interrupted `undelete --replace` has changed it.
    pub(crate) is_half_replaced: bool,
    /// The revision of its last change.
    pub(crate) revision: i64,
    /// The status of the Helm release, if it is the Secret of one.
    pub(crate) release_status: ReleaseStatus,
}

/// The state of one revision of a Helm release.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReleaseStatus {
    #[default]
    InUse,
    Superseded,
    Uninstalled,
}

impl LiveObject {
    pub(crate) fn of(object: &Json) -> Self {
        let metadata = Metadata::of_json(&object["metadata"]);
        let release_status = if helm::is_uninstalled(&metadata) {
            ReleaseStatus::Uninstalled
        } else if metadata.labels.get("status").is_some_and(|status| status == "superseded") {
            ReleaseStatus::Superseded
        } else {
            ReleaseStatus::InUse
        };

        Self {
            is_being_deleted: metadata.is_being_deleted,
            has_owners: !metadata.owners.is_empty(),
            is_unfinished: metadata.managers.iter().any(|manager| manager == MANAGER),
            is_half_replaced: metadata.managers.iter().any(|it| it == REPLACING_MANAGER),
            revision: text(&object["metadata"]["resourceVersion"]).parse().unwrap_or(0),
            release_status,
            uid: metadata.uid,
        }
    }
}

/// The objects that the cluster has in the namespace.
pub(crate) type LiveObjects = BTreeMap<ObjectId, LiveObject>;

/// The groups of objects, in the order of their creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Namespace,
    Definitions,
    /// ServiceAccounts, because Kubernetes deletes a token whose account does not exist.
    Accounts,
    /// Secrets, and all other built-in objects that start no pod.
    Settings,
    Claims,
    /// Everything that may start a pod, which includes every custom resource.
    Workloads,
    /// Webhooks and APIServices, which fail requests until their pods run.
    Extensions,
    /// ResourceQuotas, because a new one refuses objects until it has counted the others.
    Quotas,
}

impl Stage {
    pub(crate) const ALL: [Self; 8] = [
        Self::Namespace,
        Self::Definitions,
        Self::Accounts,
        Self::Settings,
        Self::Claims,
        Self::Workloads,
        Self::Extensions,
        Self::Quotas,
    ];

    pub(crate) fn of(id: &ObjectId) -> Self {
        match id.group_and_kind() {
            ("", "Namespace") => Self::Namespace,
            ("apiextensions.k8s.io", _) => Self::Definitions,
            ("admissionregistration.k8s.io" | "apiregistration.k8s.io", _) => Self::Extensions,
            ("", "ServiceAccount") => Self::Accounts,
            ("", "PersistentVolumeClaim") => Self::Claims,
            ("", "ResourceQuota") => Self::Quotas,
            ("", "Pod" | "ReplicationController") | ("apps" | "batch", _) => Self::Workloads,
            (group, _) if group.contains('.') && !group.ends_with(".k8s.io") => Self::Workloads,
            _ => Self::Settings,
        }
    }
}

/// What happens to the selected objects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ObjectPlan {
    /// The objects to create.
    pub(crate) missing: BTreeSet<ObjectId>,
    /// The objects that an interrupted command has created, and not finished.
    pub(crate) unfinished: BTreeSet<ObjectId>,
    /// The claims that another client has created while an interrupted command had yet to restore
    /// their volumes.
    pub(crate) unfilled: BTreeSet<ObjectId>,
    pub(crate) left_out: BTreeMap<Omission, Vec<ObjectId>>,
    /// The objects that exist, and stay as they are.
    pub(crate) existing: Vec<ObjectId>,
}

impl ObjectPlan {
    pub(crate) fn new(contents: &Contents, scope: &Scope, live: &LiveObjects) -> Self {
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
                Some(_) if object.relation == Relation::Shared => continue,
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
    pub(crate) fn work(&self) -> impl Iterator<Item = &ObjectId> {
        self.missing.iter().chain(&self.unfinished).chain(&self.unfilled)
    }

    /// Returns whether there is anything to bring back.
    pub(crate) fn has_work(&self) -> bool {
        self.work().next().is_some()
    }

    /// Returns the objects that were deleted after they were stored, whether or not others have
    /// their names now.
    pub(crate) fn deleted<'a>(
        &'a self,
        contents: &'a Contents,
        live: &'a LiveObjects,
    ) -> impl Iterator<Item = &'a ObjectId> {
        let was_recreated = |id: &&ObjectId| {
            let object = &contents.objects[*id];
            object.omission.is_none() && live.get(id).is_some_and(|found| found.uid != object.uid)
        };
        self.work().chain(self.existing.iter().filter(was_recreated))
    }

    /// Returns whether there is no object that the operator has asked for.
    pub(crate) fn selects_nothing(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the claims that still exist, but are about to disappear.
    pub(crate) fn terminating_claims(&self) -> impl Iterator<Item = &ObjectId> {
        let terminating = self.left_out.get(&Omission::IsBeingDeleted);
        terminating.into_iter().flatten().filter(|id| id.is_claim())
    }
}

/// Returns whether `undelete` has created the volume of a claim, and has not restored its data.
fn has_unfinished_volume(contents: &Contents, live: &LiveObjects, id: &ObjectId) -> bool {
    if !id.is_claim() {
        return false;
    }
    let name = contents.volume_of(id);
    let Some(stored) = contents.volumes.get(&name) else { return false };

    let found = live.get(&ObjectId::core("PersistentVolume", &name));
    let was_unfinished = stored.metadata.managers.iter().any(|manager| manager == MANAGER);
    found.is_some_and(|found| found.is_unfinished) && !was_unfinished
}

/// Returns the objects that the selector matches, and those without which they would start empty or
/// with a new password: what they refer to, the Secrets and claims that they own, and the Secrets
/// and the outside objects of their Helm releases.
fn selected<'a>(contents: &'a Contents, scope: &Scope) -> Vec<&'a ObjectId> {
    if scope.selector.selects_all() {
        return contents.objects.keys().collect();
    }
    let matching = || contents.objects.values().filter(|object| object.is_selected);
    if matching().next().is_none() {
        return Vec::new();
    }

    let releases: BTreeSet<_> = matching().filter_map(|it| it.release.as_deref()).collect();
    let needs: BTreeSet<_> = matching().flat_map(|object| &object.needs).collect();
    let in_namespace = format!("/{}/", scope.namespace);

    let mut selected = Vec::new();
    for (id, object) in &contents.objects {
        let mut owners = object.owners.iter().map(|owner| id.owner(owner));
        let is_owned = owners.any(|id| contents.objects.get(&id).is_some_and(|it| it.is_selected));
        let is_needed = needs.contains(&object.key)
            || (id.is_claim() && needs.iter().any(|need| refers_to(need, &object.key)));
        let follows_release = release_revision(id).is_some() || !object.key.contains(&in_namespace);
        let has_selected_release =
            object.release.as_deref().is_some_and(|it| releases.contains(it));

        if object.is_selected
            || id.is_namespace()
            || is_needed
            || (is_owned && (id.is_secret() || id.is_claim()))
            || (follows_release && has_selected_release)
        {
            selected.push(id);
        }
    }
    selected
}

/// Returns the revision of a Helm release that a Secret of the namespace holds.
pub(crate) fn release_revision(id: &ObjectId) -> Option<ReleaseRevision<'_>> {
    if !id.is_secret() || id.other_namespace.is_some() {
        return None;
    }
    ReleaseRevision::of_secret(&id.name)
}

/// Returns the latest revision of a release among these objects, with its number.
pub(crate) fn latest_revision<'a, T>(
    objects: &'a BTreeMap<ObjectId, T>,
    release: &str,
) -> Option<(u32, &'a ObjectId)> {
    let first = ObjectId::core("Secret", &helm::secret_prefix(release));
    let ids = objects.range(&first..).map(|(id, _)| id);
    let revisions = ids.take_while(|id| id.name.starts_with(&first.name)).filter_map(|id| {
        let revision = release_revision(id).filter(|it| it.release == release)?;
        Some((revision.number, id))
    });
    revisions.max()
}

fn omission(
    contents: &Contents,
    live: &LiveObjects,
    id: &ObjectId,
    object: &StoredObject,
) -> Option<Omission> {
    if object.omission.is_some() {
        object.omission
    } else if is_of_service_with_selector(contents, id) {
        Some(Omission::Regenerated)
    } else if has_other_revision(contents, live, id) {
        Some(Omission::OtherRevision)
    } else {
        None
    }
}

/// Returns whether an object is the Endpoints that Kubernetes makes. They have no label before
/// 1.33.
fn is_of_service_with_selector(contents: &Contents, id: &ObjectId) -> bool {
    let service = contents.objects.get(&ObjectId::core("Service", &id.name));
    id.group_and_kind() == ("", "Endpoints") && service.is_some_and(|it| it.has_selector)
}

/// Returns whether a Secret is a revision of a Helm release that was upgraded or installed since.
fn has_other_revision(contents: &Contents, live: &LiveObjects, id: &ObjectId) -> bool {
    let Some(revision) = release_revision(id) else { return false };
    let Some((_, latest)) = latest_revision(live, revision.release) else { return false };
    live[latest].release_status == ReleaseStatus::InUse && !contents.objects.contains_key(latest)
}
