//! Finds the objects that a stored object refers to, in protobuf and in JSON alike.

use std::collections::BTreeSet;

use serde_json::Value as Json;

use super::manifest::Manifest;
use super::registry::{self, CLAIMS, RegistryKey, SECRETS};
use super::wire;

/// A field's number in protobuf, and its name in JSON. The name is empty for a message whose fields
/// JSON has inline.
type Field = (u32, &'static str);

const NAME: Field = (1, "name");
const INLINE: Field = (1, "");
const SPEC: Field = (2, "spec");
const VOLUMES: Field = (1, "volumes");
const SOURCE: Field = (2, "");
const PROJECTED: Field = (26, "projected");
const SOURCES: Field = (1, "sources");
const ENV: Field = (7, "env");
const VALUE_FROM: Field = (3, "valueFrom");
const ENV_FROM: Field = (19, "envFrom");

const CONFIG_MAPS: &str = "configmaps";

/// The references in a `PodSpec` to objects of its namespace.
const IN_POD: [(&str, &[Field]); 7] = [
    (SECRETS, &[VOLUMES, SOURCE, (6, "secret"), (1, "secretName")]),
    (CONFIG_MAPS, &[VOLUMES, SOURCE, (19, "configMap"), INLINE, NAME]),
    (CLAIMS, &[VOLUMES, SOURCE, (10, "persistentVolumeClaim"), (1, "claimName")]),
    (SECRETS, &[VOLUMES, SOURCE, PROJECTED, SOURCES, (1, "secret"), INLINE, NAME]),
    (CONFIG_MAPS, &[VOLUMES, SOURCE, PROJECTED, SOURCES, (3, "configMap"), INLINE, NAME]),
    (SECRETS, &[(15, "imagePullSecrets"), NAME]),
    ("serviceaccounts", &[(8, "serviceAccountName")]),
];

/// The references in a `Container`.
const IN_CONTAINER: [(&str, &[Field]); 4] = [
    (CONFIG_MAPS, &[ENV, VALUE_FROM, (3, "configMapKeyRef"), INLINE, NAME]),
    (SECRETS, &[ENV, VALUE_FROM, (4, "secretKeyRef"), INLINE, NAME]),
    (CONFIG_MAPS, &[ENV_FROM, (2, "configMapRef"), INLINE, NAME]),
    (SECRETS, &[ENV_FROM, (3, "secretRef"), INLINE, NAME]),
];

/// A message or a scalar inside an object.
#[derive(Clone, Copy)]
enum Value<'a> {
    Protobuf(&'a [u8]),
    Json(&'a Json),
}

impl Value<'_> {
    /// Returns the values at a path, through all elements of each list on the way.
    fn at(self, path: &[Field]) -> Vec<Self> {
        let mut values = vec![self];
        for &field in path {
            values = values.into_iter().flat_map(|value| value.children(field)).collect();
        }
        values
    }

    fn children(self, (number, name): Field) -> Vec<Self> {
        match self {
            Self::Protobuf(message) => wire::fields(message, number).map(Self::Protobuf).collect(),
            Self::Json(_) if name.is_empty() => vec![self],
            Self::Json(object) => match object.get(name) {
                Some(Json::Array(elements)) => elements.iter().map(Self::Json).collect(),
                Some(child) => vec![Self::Json(child)],
                None => Vec::new(),
            },
        }
    }

    /// Returns the strings at a path that are not empty.
    fn texts(self, path: &[Field]) -> Vec<String> {
        let texts = self.at(path).into_iter().filter_map(|value| match value {
            Self::Protobuf(bytes) => str::from_utf8(bytes).ok(),
            Self::Json(json) => json.as_str(),
        });
        texts.filter(|text| !text.is_empty()).map(str::to_owned).collect()
    }
}

/// Returns the path to the `PodSpec` of a kind that is a pod or makes pods.
fn pod_path(group_and_kind: (&str, &str)) -> Option<&'static [Field]> {
    match group_and_kind {
        ("", "Pod") => Some(&[SPEC]),
        ("apps", "Deployment" | "StatefulSet" | "ReplicaSet") | ("", "ReplicationController") => {
            Some(&[SPEC, (3, "template"), SPEC])
        }
        ("apps", "DaemonSet") => Some(&[SPEC, (2, "template"), SPEC]),
        ("batch", "CronJob") => Some(&[SPEC, (5, "jobTemplate"), SPEC, (6, "template"), SPEC]),
        _ => None,
    }
}

/// Returns whether a reference from [`Manifest::references`] means the object with this key.
pub fn refers_to(reference: &str, key: &str) -> bool {
    match key.strip_prefix(reference) {
        Some("") => true,
        Some(ordinal) => reference.ends_with('-') && ordinal.parse::<u32>().is_ok(),
        None => false,
    }
}

/// Returns the key of the claim that a reference means, or of the first claim of a StatefulSet.
/// Returns `None` for a reference to anything else.
pub fn first_claim(reference: &str) -> Option<String> {
    if RegistryKey::parse(reference)?.resource != CLAIMS {
        return None;
    }
    Some(if reference.ends_with('-') { format!("{reference}0") } else { reference.to_owned() })
}

impl Manifest {
    fn with_root<T>(&self, read: impl FnOnce(Value<'_>) -> T) -> T {
        match wire::envelope(self.body()) {
            Some((_, object)) => read(Value::Protobuf(object)),
            None => read(Value::Json(&self.json())),
        }
    }

    /// Returns whether the object is a pod, or has a template for pods.
    pub fn has_pods(&self) -> bool {
        pod_path(self.object_type.group_and_kind()).is_some()
    }

    /// Returns whether a pod's containers are not started again after they have succeeded.
    pub fn runs_to_completion(&self) -> bool {
        let policies = self.with_root(|pod| pod.texts(&[SPEC, (3, "restartPolicy")]));
        policies.iter().any(|policy| policy != "Always")
    }

    /// Returns the namespaces of the ServiceAccounts that a binding names.
    pub fn subject_namespaces(&self) -> Vec<String> {
        self.with_root(|binding| binding.texts(&[(2, "subjects"), (4, "namespace")]))
    }

    /// Returns the addresses that a load balancer has given to a Service.
    pub fn load_balancer_addresses(&self) -> Vec<String> {
        let path = [(3, "status"), (1, "loadBalancer"), (1, "ingress"), (1, "ip")];
        self.with_root(|service| service.texts(&path))
    }

    /// Returns the name of a claim's volume, which is empty if it has none.
    pub fn volume_name(&self) -> String {
        self.with_root(|claim| claim.texts(&[SPEC, (3, "volumeName")])).pop().unwrap_or_default()
    }

    /// Returns the keys of the objects that this one needs. The claims of a StatefulSet's template
    /// are one key without the ordinal, for [`refers_to`].
    pub fn references(&self) -> BTreeSet<String> {
        let namespace = &*self.metadata.namespace;
        let group_and_kind = self.object_type.group_and_kind();
        let mut keys = BTreeSet::new();
        let mut add = |resource: &str, namespace: &str, names: Vec<String>| {
            keys.extend(names.iter().map(|name| registry::key(resource, namespace, name)));
        };

        self.with_root(|root| {
            for pod in pod_path(group_and_kind).into_iter().flat_map(|path| root.at(path)) {
                for (resource, path) in IN_POD {
                    add(resource, namespace, pod.texts(path));
                }
                let containers = [pod.at(&[(2, "containers")]), pod.at(&[(20, "initContainers")])];
                for container in containers.concat() {
                    for (resource, path) in IN_CONTAINER {
                        add(resource, namespace, container.texts(path));
                    }
                }
                add("priorityclasses", "", pod.texts(&[(24, "priorityClassName")]));
                add("runtimeclasses", "", pod.texts(&[(29, "runtimeClassName")]));
            }

            match group_and_kind {
                ("apps", "StatefulSet") => {
                    let path = [SPEC, (4, "volumeClaimTemplates"), (1, "metadata"), NAME];
                    let set = &self.metadata.name;
                    let templates = root.texts(&path).into_iter();
                    add(CLAIMS, namespace, templates.map(|it| format!("{it}-{set}-")).collect());
                }
                ("", "PersistentVolumeClaim") => {
                    add("storageclasses", "", root.texts(&[SPEC, (5, "storageClassName")]));
                }
                ("networking.k8s.io", "Ingress") => {
                    add("ingressclasses", "", root.texts(&[SPEC, (4, "ingressClassName")]));
                }
                ("rbac.authorization.k8s.io", "RoleBinding" | "ClusterRoleBinding") => {
                    let names = root.texts(&[(3, "roleRef"), (3, "name")]);
                    if root.texts(&[(3, "roleRef"), (2, "kind")]) == ["ClusterRole"] {
                        add("clusterroles", "", names);
                    } else {
                        add("roles", namespace, names);
                    }
                }
                ("helm.cattle.io", "HelmChart") => {
                    let name = vec![self.metadata.name.clone()];
                    add("helm.cattle.io/helmchartconfigs", namespace, name);
                    for field in ["valuesSecrets", "authSecret", "dockerRegistrySecret"] {
                        // A custom resource is never stored as protobuf, so it has no numbers.
                        add(SECRETS, namespace, root.texts(&[SPEC, (0, field), NAME]));
                    }
                }
                _ => {}
            }
        });
        keys
    }
}
