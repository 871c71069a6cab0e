//! Decides from one object alone whether it can come back, and which app it belongs to. The servers
//! record by these rules, and the command plans by them. Every function is pure.

use std::collections::BTreeSet;

use k3s_server_k3s::objects::helm::{self, ReleaseRevision};
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::metadata::Owner;
use k3s_server_k3s::objects::registry::{self, RegistryKey};
use k3s_server_k3s::objects::schema::Pod;

/// The end of the name of a Secret with which K3s recognizes a board.
const NODE_PASSWORD: &str = ".node-password.k3s";

/// The annotation with which K3s' controllers name the owner of an object, and its value for an
/// object from a file in the manifests directory. No controller makes that object again.
const K3S_OWNER_KIND: &str = "objectset.rio.cattle.io/owner-gvk";
const MANIFEST_FILE: &str = "k3s.cattle.io/v1, Kind=Addon";

/// The resource of K3s' HelmCharts, and the start of the name of the Secret in which its controller
/// keeps the values of one.
pub(crate) const HELM_CHARTS: &str = "helm.cattle.io/helmcharts";
const CHART_VALUES: &str = "chart-values-";

/// The label of the Endpoints that Kubernetes maintains for a Service.
const ENDPOINTS_MANAGER: &str = "endpoints.kubernetes.io/managed-by";

/// The label of the APIServices that the API server maintains for its CustomResourceDefinitions.
const AUTOMANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";

/// The resources that describe the boards or the API server, and belong to no app.
const OF_THE_CLUSTER: [&str; 12] = [
    "certificatesigningrequests",
    "csinodes",
    "ipaddresses",
    "k3s.cattle.io/addons",
    "k3s.cattle.io/etcdsnapshotfiles",
    "masterleases",
    "minions",
    "peerserverleases",
    "ranges",
    "resourceslices",
    "servicecidrs",
    "volumeattachments",
];

/// The resources that common add-ons make and delete for each pod or scan, often without an owner.
/// An old one would at best be useless.
const OF_ADD_ONS: [&str; 9] = [
    "cilium.io/ciliumendpoints",
    "cilium.io/ciliumendpointslices",
    "cilium.io/ciliumidentities",
    "crd.projectcalico.org/ipamhandles",
    "kyverno.io/updaterequests",
    "reports.kyverno.io/clusterephemeralreports",
    "reports.kyverno.io/ephemeralreports",
    "wgpolicyk8s.io/clusterpolicyreports",
    "wgpolicyk8s.io/policyreports",
];

/// The reason why an object that the cluster lacks does not come back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Omission {
    Regenerated,
    Event,
    RunsOnce,
    WasBeingDeleted,
    IsBeingDeleted,
    /// Helm has another revision of this release in use.
    OtherRevision,
    NodePassword,
    /// It is the HelmChart of a recorded app in another namespace.
    OfOtherApp,
}

/// Returns the namespace that an object counts to. That of a Namespace is its own name.
pub(crate) fn home_namespace<'a>(key: &RegistryKey<'a>) -> &'a str {
    if key.resource == registry::NAMESPACES { key.name } else { key.namespace }
}

/// Returns whether an object belongs to no app, and is never recorded.
pub(crate) fn is_of_the_cluster(key: &RegistryKey<'_>) -> bool {
    OF_THE_CLUSTER.contains(&key.resource)
}

/// Returns why the object with this key never comes back, whatever its content.
pub(crate) fn omission_by_key(key: &RegistryKey<'_>) -> Option<Omission> {
    match key.resource {
        "events" => Some(Omission::Event),
        "jobs" => Some(Omission::RunsOnce),
        "leases" => Some(Omission::Regenerated),
        "configmaps" if key.name == "kube-root-ca.crt" => Some(Omission::Regenerated),
        registry::SECRETS if key.name.ends_with(NODE_PASSWORD) => Some(Omission::NodePassword),
        resource if OF_ADD_ONS.contains(&resource) => Some(Omission::Regenerated),
        _ => None,
    }
}

/// Returns whether the objects of a resource have a controller as a rule. That decides for one that
/// is encrypted, which a server cannot read.
pub(crate) fn is_usually_regenerated(key: &RegistryKey<'_>) -> bool {
    matches!(key.resource, "pods" | "replicasets" | "controllerrevisions" | "endpointslices")
}

/// Returns why an object never comes back.
pub(crate) fn omission(key: &RegistryKey<'_>, manifest: &Manifest) -> Option<Omission> {
    if let Some(omission) = omission_by_key(key) {
        Some(omission)
    } else if key.resource == "pods" && is_one_time_pod(manifest) {
        Some(Omission::RunsOnce)
    } else if is_regenerated(key, manifest) {
        Some(Omission::Regenerated)
    } else {
        None
    }
}

fn is_one_time_pod(pod: &Manifest) -> bool {
    pod.runs_to_completion() || pod.decode().as_ref().is_some_and(Pod::has_ended)
}

/// Returns whether a controller makes an object again.
fn is_regenerated(key: &RegistryKey<'_>, manifest: &Manifest) -> bool {
    let metadata = &manifest.metadata;
    let controller = metadata.owners.iter().find(|owner| owner.is_controller);
    let k3s_owner = metadata.annotations.get(K3S_OWNER_KIND);

    match manifest.object_type.group_and_kind() {
        // The controller deletes this Secret of a HelmChart that is paused.
        ("", "Secret") => is_chart_values(key) && k3s_owner.is_some_and(|it| it != MANIFEST_FILE),
        // The claim of an ephemeral volume ends with its pod.
        ("", "PersistentVolumeClaim") => controller.is_some_and(|it| it.object_type.kind == "Pod"),
        ("", "ServiceAccount") if metadata.name == "default" => {
            manifest.account_settings().is_none()
        }
        ("", "Endpoints") if metadata.labels.contains_key(ENDPOINTS_MANAGER) => true,
        ("apiregistration.k8s.io", _) if metadata.labels.contains_key(AUTOMANAGED) => true,
        // An add-on ties its data about a pod or a workload to that, often not as a controller. An
        // owner that is a custom resource may instead have adopted what a person wrote.
        _ if key.definition().is_some() && metadata.owners.iter().any(is_built_in) => true,
        _ => controller.is_some() || k3s_owner.is_some_and(|kind| kind != MANIFEST_FILE),
    }
}

fn is_built_in(owner: &Owner) -> bool {
    let (group, _) = owner.object_type.group_and_kind();
    !group.contains('.') || group.ends_with(".k8s.io")
}

/// Returns whether an object only matters together with its owner. A Secret or a claim has data
/// that the owner cannot make again, so it matters alone too.
pub(crate) fn only_follows_owner(key: &RegistryKey<'_>, manifest: &Manifest) -> bool {
    let has_data = matches!(key.resource, registry::SECRETS | registry::CLAIMS);
    !has_data && !manifest.metadata.owners.is_empty()
}

/// Returns whether a key has the name under which K3s keeps the values of a HelmChart.
pub(crate) fn is_chart_values(key: &RegistryKey<'_>) -> bool {
    key.resource == registry::SECRETS && key.name.starts_with(CHART_VALUES)
}

/// Returns the Helm release that an object belongs to, or that a Secret holds.
pub(crate) fn release(key: &RegistryKey<'_>, manifest: Option<&Manifest>) -> Option<String> {
    match release_revision(key) {
        Some(revision) => Some(revision.release.to_owned()),
        None => manifest?.metadata.annotations.get(helm::RELEASE_NAME).cloned(),
    }
}

/// Returns the revision of a Helm release that the object with this key holds.
pub(crate) fn release_revision<'a>(key: &RegistryKey<'a>) -> Option<ReleaseRevision<'a>> {
    if key.resource == registry::SECRETS { ReleaseRevision::of_secret(key.name) } else { None }
}

/// Returns the namespaces, other than its own, to whose apps an object says that it belongs.
pub(crate) fn served_namespaces(manifest: &Manifest) -> BTreeSet<String> {
    let metadata = &manifest.metadata;
    let mut namespaces = BTreeSet::new();
    namespaces.extend(metadata.annotations.get(helm::RELEASE_NAMESPACE).cloned());

    match manifest.object_type.group_and_kind() {
        ("helm.cattle.io", "HelmChart") => {
            let chart = manifest.json();
            namespaces.extend(chart["spec"]["targetNamespace"].as_str().map(str::to_owned));
        }
        ("rbac.authorization.k8s.io", "RoleBinding" | "ClusterRoleBinding")
            if namespaces.is_empty() =>
        {
            namespaces.extend(manifest.subject_namespaces());
        }
        // The namespace of another app stays deleted, even if a chart of this one has made it.
        ("", "Namespace") => namespaces.clear(),
        _ => {}
    }
    namespaces.remove(&metadata.namespace);
    namespaces
}

/// Returns the keys of the objects without which this one does not work.
pub(crate) fn needs(key: &RegistryKey<'_>, manifest: &Manifest) -> BTreeSet<String> {
    let mut needs = manifest.references();
    needs.extend(key.definition().map(|name| registry::key(registry::DEFINITIONS, "", &name)));
    needs
}
