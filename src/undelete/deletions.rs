//! Collects the objects of one deleted app from the records, with all that belongs to it.

use std::collections::{BTreeMap, BTreeSet};

use crate::contents::{Contents, Relation, Scope};
use crate::error::Result;
use crate::kinds::{self, Omission};
use crate::records::client::{DeletionIndex, Records};
use crate::records::format::{Deletion, ObjectRecord};
use crate::records::groups::DeletionGroup;
use k3s_server_k3s::objects::encryption::SecretKeys;
use k3s_server_k3s::objects::helm;
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::references::refers_to;
use k3s_server_k3s::objects::registry::{self, RegistryKey};

/// The resources whose objects have a template for pods.
const WORKLOADS: [&str; 4] = ["deployments", "statefulsets", "daemonsets", "cronjobs"];

/// The reader of the records of one namespace's apps.
pub(crate) struct RecordReader<'a> {
    pub(crate) records: &'a mut Records,
    pub(crate) index: &'a DeletionIndex,
    pub(crate) scope: &'a Scope,
    pub(crate) keys: &'a SecretKeys,
}

/// A recorded object outside the namespace that belongs to one of its apps.
pub(crate) struct OutsideObject<'a> {
    pub(crate) deletion: &'a Deletion,
    pub(crate) key: String,
    /// Whether the object itself names the namespace, and was not only deleted at the same time.
    pub(crate) names_app: bool,
    record: ObjectRecord,
}

impl<'a> RecordReader<'a> {
    /// Returns the objects of a group, those outside the namespace that were deleted with it, and
    /// those that they need and that were deleted at another time.
    pub(crate) async fn contents(&mut self, group: &DeletionGroup) -> Result<Contents> {
        let mut contents = Contents::default();
        for part in group.parts() {
            for (key, record) in self.records.objects(part).await? {
                contents.add_record(self.scope, self.keys, &key, record, Relation::Part);
            }
        }
        for OutsideObject { key, record, .. } in self.outside_objects(group).await? {
            contents.add_record(self.scope, self.keys, &key, record, Relation::Part);
        }

        self.add_needed(&mut contents, group).await?;
        for key in charts_of_other_apps(self.index, group).into_keys() {
            contents.leave_out(key, Omission::OfOtherApp);
        }
        Ok(contents)
    }

    /// Returns the objects outside the namespace that were deleted with a group.
    pub(crate) async fn outside_objects(
        &mut self,
        group: &DeletionGroup,
    ) -> Result<Vec<OutsideObject<'a>>> {
        let mut deletions = Vec::new();
        for other in &self.index.0 {
            // An add-on's routine coincides with every deletion.
            let parts =
                other.parts().iter().filter(|it| !other.is_routine() || !it.serves.is_empty());
            deletions.extend(parts.filter(|part| group.may_include(part)));
        }
        deletions.sort_by_key(|deletion| deletion.id.abs_diff(group.id()));

        let mut found = Vec::new();
        for deletion in deletions {
            // A plain manifest marks nothing as its own, so only the time shows what it had.
            let is_coincident = deletion.namespace.is_empty()
                && group.has_workloads()
                && group.coincides_with(deletion);

            for (key, record) in self.records.objects(deletion).await? {
                let naming = self.keys.read(&key, &record.value).filter(names_its_app);
                let belongs = match &naming {
                    Some(manifest) => names_group(manifest, group),
                    // Helm marks its objects, but its definitions take custom resources along.
                    None if group.is_uninstall() => is_coincident && is_custom_resource(&key),
                    None => is_coincident,
                };
                if belongs && record.created < group.id() {
                    found.push(OutsideObject {
                        deletion,
                        key,
                        names_app: naming.is_some(),
                        record,
                    });
                }
            }
        }
        Ok(found)
    }

    /// Adds the objects that the contents need, and that other deletions have.
    async fn add_needed(&mut self, contents: &mut Contents, group: &DeletionGroup) -> Result<()> {
        let mut keys_by_namespace = BTreeMap::new();
        let mut seen = BTreeSet::new();
        let mut needs = contents.needs();
        needs.insert(registry::key(registry::NAMESPACES, "", &self.scope.namespace));

        while !needs.is_empty() {
            for need in &needs {
                let Some(parts) = RegistryKey::parse(need) else { continue };
                let namespace = kinds::home_namespace(&parts);
                if !keys_by_namespace.contains_key(namespace) {
                    let mut ids_by_key = BTreeMap::<_, Vec<_>>::new();
                    for (id, key) in self.records.object_keys(namespace).await? {
                        ids_by_key.entry(key).or_default().push(id);
                    }
                    keys_by_namespace.insert(namespace.to_owned(), ids_by_key);
                }

                let candidates = keys_by_namespace[namespace].range(need.clone()..);
                for (key, ids) in candidates.take_while(|(key, _)| key.starts_with(need)) {
                    if refers_to(need, key) && !contents.has(key) {
                        let needed = NeededObject { namespace, need, key, ids };
                        self.add_from_other_deletion(contents, group, &needed).await?;
                    }
                }
            }
            seen.append(&mut needs);
            needs = &contents.needs() - &seen;
        }
        Ok(())
    }

    /// Adds an object as it was when a group was deleted. If it was gone by then and is still
    /// missing, it adds its last record.
    async fn add_from_other_deletion(
        &mut self,
        contents: &mut Contents,
        group: &DeletionGroup,
        &NeededObject { namespace, need, key, ids }: &NeededObject<'_>,
    ) -> Result<()> {
        let mut found = None;
        if let Some(&id) = ids.iter().find(|&&id| id > group.id()) {
            let record = self.records.object(namespace, id, key).await?;
            found = record.filter(|it| it.created < group.id()).map(|record| (id, record));
        }

        // A StatefulSet may have been scaled down long ago, but not below its first claim.
        let is_certainly_needed = need == key || key.ends_with("-0");
        if found.is_none()
            && is_certainly_needed
            && let Some(&id) = ids.iter().rfind(|&&id| id < group.id())
            && self.records.get(key.to_owned()).await?.is_none()
        {
            found = self.records.object(namespace, id, key).await?.map(|record| (id, record));
        }
        let Some((id, record)) = found else { return Ok(()) };

        let claim = self.keys.read(key, &record.value);
        if let Some(claim) = claim.filter(|it| it.object_type.kind == "PersistentVolumeClaim") {
            let volume_key = registry::key(registry::VOLUMES, "", &claim.volume_name());
            if let Some(volume) = self.records.object(namespace, id, &volume_key).await? {
                contents.add_record(self.scope, self.keys, &volume_key, volume, Relation::Part);
            }
        }
        let relation = if namespace.is_empty() { Relation::Shared } else { Relation::Part };
        contents.add_record(self.scope, self.keys, key, record, relation);
        Ok(())
    }

    /// Returns the ids of the deletions with an object that an existing workload refers to.
    pub(crate) async fn deletions_in_use(&mut self) -> Result<BTreeSet<i64>> {
        let namespace = &self.scope.namespace;
        let mut references = BTreeSet::new();
        for resource in WORKLOADS {
            let prefix = registry::key(resource, namespace, "");
            self.records
                .each(&prefix, &mut |stored| {
                    let workload =
                        self.keys.read(&String::from_utf8_lossy(&stored.key), &stored.value);
                    references.extend(workload.iter().flat_map(Manifest::references));
                })
                .await?;
        }

        let keys = self.records.object_keys(namespace).await?.into_iter();
        Ok(keys.filter(|(_, key)| references.contains(key)).map(|(id, _)| id).collect())
    }
}

/// Returns the keys of a group's HelmCharts whose apps were deleted with them in other namespaces,
/// each with the deletion of its app.
fn charts_of_other_apps<'a>(
    index: &'a DeletionIndex,
    group: &'a DeletionGroup,
) -> BTreeMap<&'a String, &'a DeletionGroup> {
    let mut apps = BTreeMap::new();
    for part in group.parts().iter().filter(|part| !part.serves.is_empty()) {
        for key in &part.workloads {
            let chart = RegistryKey::parse(key).filter(|it| it.resource == kinds::HELM_CHARTS);
            let Some(chart) = chart else { continue };

            let installations = index
                .0
                .iter()
                .filter(|app| part.serves.contains(app.namespace()) && app.has_release(chart.name));
            let nearest = installations
                .filter(|app| app.may_include(part))
                .min_by_key(|app| app.id().abs_diff(part.id));
            apps.extend(nearest.map(|app| (key, app)));
        }
    }
    apps
}

/// Returns the deletions of the apps in other namespaces to which all objects of a group belong: as
/// their HelmCharts, or as the values of those. Returns none if the group has anything else.
pub(crate) async fn apps_elsewhere(
    records: &mut Records,
    index: &DeletionIndex,
    group: &DeletionGroup,
) -> Result<Vec<DeletionGroup>> {
    let charts = charts_of_other_apps(index, group);
    if charts.is_empty() || group.is_app() {
        return Ok(Vec::new());
    }

    for (id, key) in records.object_keys(group.namespace()).await? {
        let is_of_chart = charts.contains_key(&key)
            || group.needs().any(|need| *need == key)
            || RegistryKey::parse(&key).is_some_and(|key| kinds::is_chart_values(&key));
        if group.contains(id) && !is_of_chart {
            return Ok(Vec::new());
        }
    }
    Ok(charts.into_values().cloned().collect())
}

/// An object that an app needs, with the deletions that have a record of it, the earliest first.
struct NeededObject<'a> {
    namespace: &'a str,
    need: &'a str,
    key: &'a str,
    ids: &'a [i64],
}

/// Returns whether only an object's own statement can tie it to an app. A binding that was deleted
/// at the same time may have been revoked on purpose.
fn names_its_app(manifest: &Manifest) -> bool {
    manifest.object_type.kind == "ClusterRoleBinding"
        || !kinds::served_namespaces(manifest).is_empty()
}

/// Returns whether an object names the app of a group, and not another one in the same namespace.
fn names_group(manifest: &Manifest, group: &DeletionGroup) -> bool {
    let metadata = &manifest.metadata;
    let release = if manifest.object_type.kind == "HelmChart" {
        Some(&metadata.name)
    } else {
        metadata.annotations.get(helm::RELEASE_NAME)
    };
    kinds::served_namespaces(manifest).contains(group.namespace())
        && release.map_or(group.has_workloads(), |release| group.has_release(release))
}

fn is_custom_resource(key: &str) -> bool {
    RegistryKey::parse(key).is_some_and(|key| key.definition().is_some())
}
