//! Turns a stored object of any kind into the body of a request that creates it again.
//!
//! The API server accepts what it has stored: protobuf for a built-in kind, and JSON for a custom
//! resource. It replaces the uid, the times and the status by itself. So only the fields that refer
//! to other objects, or to something that the cluster allocates, are edited here.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use prost::Message as _;
use serde_json::{Value as Json, json};

use super::compression::decompressed;
use super::json::{items, labels};
use super::memory::ENTRY_BYTES;
use super::metadata::{self, Metadata, ObjectType};
use super::outline::{ObjectOutline, tree_bytes};
use super::schema::{NamedField, Pair, SecretObject};
use super::wire::{self, EncodedFields, METADATA, SPEC, STATUS};
use super::{Object, definition, volume};

/// The memory for the tree of an object in [`Manifest::read_bounded`].
const TREE_BYTES_MAX: usize = 16 << 20;

/// The length of the longest namespace that the API server accepts.
const NAMESPACE_BYTES_MAX: usize = 63;

/// Fields of `ObjectMeta`.
const ANNOTATIONS: u32 = 12;
const OWNERS: u32 = 13;

/// Fields of `PersistentVolumeClaimSpec`.
const VOLUME_NAME: u32 = 3;
const DATA_SOURCES: [u32; 2] = [7, 8];

/// The claim in `PersistentVolumeSpec`, and the uid and the resource version in that reference.
const CLAIM_REFERENCE: u32 = 4;
const CLAIM_IDENTITY: [u32; 2] = [4, 6];

/// Fields of `ServiceSpec` and `ServicePort`.
const PORTS: u32 = 1;
const SELECTOR: u32 = 2;
const CLUSTER_IPS: [u32; 2] = [3, 18];
const HEALTH_CHECK_NODE_PORT: u32 = 12;
const NODE_PORT: u32 = 5;

/// Fields of `PodSpec`.
const NODE_NAME: u32 = 10;
const EPHEMERAL_CONTAINERS: u32 = 34;

/// Fields of `Secret` and `ServiceAccount`.
const SECRET_DATA: u32 = 2;
const SECRET_TYPE: u32 = 3;
const SECRET_IMMUTABLE: u32 = 5;
const IMAGE_PULL_SECRETS: u32 = 3;
const AUTOMOUNT_TOKEN: u32 = 4;

/// The template of the pods in the spec of a DaemonSet, and in that of the other kinds of `apps`.
const DAEMON_TEMPLATE: u32 = 2;
const TEMPLATE: u32 = 3;

/// The annotations with which Kubernetes records how a claim got its volume. A claim that has them
/// without that volume is `Lost`.
const BINDING_ANNOTATIONS: [&str; 5] = [
    "pv.kubernetes.io/bind-completed",
    "pv.kubernetes.io/bound-by-controller",
    "volume.kubernetes.io/selected-node",
    "volume.kubernetes.io/storage-provisioner",
    "volume.beta.kubernetes.io/storage-provisioner",
];

const TOKEN_TYPE: &[u8] = b"kubernetes.io/service-account-token";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";

/// Something that the cluster has allocated to a Service, and may have given to another one since.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Allocation {
    ClusterIp,
    /// The node port of the port at this index.
    NodePort(usize),
    HealthCheckNodePort,
}

impl Allocation {
    /// Returns the allocation in a field that the API server has refused.
    pub fn of_field(field: &str) -> Option<Self> {
        if field.starts_with("spec.clusterIP") {
            return Some(Self::ClusterIp);
        }
        let index = field.strip_circumfix("spec.ports[", "].nodePort")?;
        index.parse().ok().map(Self::NodePort)
    }
}

/// An object in the encoding in which it was stored.
#[derive(Clone, PartialEq, Eq)]
pub struct Manifest {
    pub object_type: ObjectType,
    /// The metadata as it was stored. No edit changes it.
    pub metadata: Metadata,
    body: Vec<u8>,
}

impl fmt::Debug for Manifest {
    /// Leaves out the content, which may be that of a Secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.object_type.kind, self.metadata.name)
    }
}

impl Manifest {
    /// Decodes a stored value that is not encrypted.
    pub fn read(value: &[u8]) -> Option<Self> {
        let body = decompressed(value)?.into_owned();
        let (object_type, metadata) = match wire::envelope(&body) {
            Some((object_type, object)) => (
                ObjectType::decode(object_type).ok()?,
                Metadata::of_protobuf(wire::field(object, &[METADATA])?)?,
            ),
            None => {
                let object: Json = serde_json::from_slice(&body).ok()?;
                if object["apiVersion"] == definition::STORED_VERSION {
                    return Self::of_json(&definition::served(object)?);
                }
                (ObjectType::of_json(&object), Metadata::of_json(&object["metadata"]))
            }
        };
        Some(Self { object_type, metadata, body })
    }

    /// Decodes a stored value like [`Self::read`], within a fixed amount of memory. Of a
    /// definition, and of an object whose content is too large, only the type and the metadata
    /// remain.
    pub fn read_bounded(value: &[u8]) -> Option<Self> {
        // Each of an object's references repeats its namespace.
        Self::read_within_memory(value)
            .filter(|it| it.metadata.namespace.len() <= NAMESPACE_BYTES_MAX)
    }

    /// Returns whether a value is so large that [`Self::read_bounded`] may refuse it for its size.
    pub fn may_exceed_bounds(value: &[u8]) -> bool {
        decompressed(value).is_some_and(|body| body.len() >= TREE_BYTES_MAX / ENTRY_BYTES)
    }

    fn read_within_memory(value: &[u8]) -> Option<Self> {
        let body = decompressed(value)?;
        if let Some((_, object)) = wire::envelope(&body) {
            return if wire::has_too_many_entries(object) { None } else { Self::read(&body) };
        }

        let mut outline: ObjectOutline = serde_json::from_slice(&body).ok()?;
        if outline.api_version == definition::STORED_VERSION {
            definition::SERVED_VERSION.clone_into(&mut outline.api_version);
        } else if tree_bytes(&body) <= TREE_BYTES_MAX {
            return Self::read(&body);
        }

        let body = serde_json::to_vec(&outline).ok()?;
        if tree_bytes(&body) <= TREE_BYTES_MAX { Self::read(&body) } else { None }
    }

    /// Estimates the memory that the decoded object takes.
    pub fn memory_bytes(&self) -> usize {
        let Metadata { labels, annotations, owners, managers, .. } = &self.metadata;
        let entries = labels.len() + annotations.len() + owners.len() + managers.len();
        self.body.len() + entries * ENTRY_BYTES
    }

    /// Converts an object in JSON.
    pub fn of_json(object: &Json) -> Option<Self> {
        Self::read(object.to_string().as_bytes())
    }

    /// Returns the body of the request.
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Returns the `Content-Type` of the body.
    pub fn media_type(&self) -> &'static str {
        match wire::envelope(&self.body) {
            Some(_) => "application/vnd.kubernetes.protobuf",
            None => "application/json",
        }
    }

    /// Decodes a built-in object. Returns `None` if the API server has stored it as JSON.
    pub fn decode<T: Object>(&self) -> Option<T> {
        T::read(&self.body)
    }

    fn field(&self, path: &[u32]) -> Option<&[u8]> {
        wire::field(wire::envelope(&self.body)?.1, path)
    }

    /// Returns an object that is stored as JSON, and `null` for one that is stored as protobuf.
    pub fn json(&self) -> Json {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    /// Returns the entries of `managedFields`.
    pub fn managed_fields(&self) -> Vec<Json> {
        match self.field(&[METADATA]) {
            Some(message) => metadata::managed_fields(message),
            None => items(&self.json()["metadata"]["managedFields"]).to_vec(),
        }
    }

    /// Returns whether a Service has a selector.
    pub fn has_selector(&self) -> bool {
        self.field(&[SPEC, SELECTOR]).is_some() || self.json()["spec"]["selector"].is_object()
    }

    /// Returns whether a Service has a node port for health checks.
    pub fn has_health_check_port(&self) -> bool {
        self.field(&[SPEC, HEALTH_CHECK_NODE_PORT]).is_some_and(|varint| varint != [0])
    }

    /// Returns the merge patch that gives a new ServiceAccount the settings of this one, or `None`
    /// if it has none.
    pub fn account_settings(&self) -> Option<Json> {
        let mut settings = self.json().as_object().cloned().unwrap_or_default();
        settings.retain(|field, _| {
            field == "imagePullSecrets" || field == "automountServiceAccountToken"
        });

        let references = wire::fields(self.field(&[]).unwrap_or_default(), IMAGE_PULL_SECRETS);
        let references = references.filter_map(|it| NamedField::decode(it).ok());
        let pull_secrets: Vec<_> = references.map(|it| json!({ "name": it.name })).collect();
        if !pull_secrets.is_empty() {
            settings.insert("imagePullSecrets".to_owned(), pull_secrets.into());
        }
        if let Some(varint) = self.field(&[AUTOMOUNT_TOKEN]) {
            settings.insert("automountServiceAccountToken".to_owned(), (varint != [0]).into());
        }

        let Metadata { labels, annotations, .. } = &self.metadata;
        if !labels.is_empty() || !annotations.is_empty() {
            let metadata = json!({ "labels": labels, "annotations": annotations });
            settings.insert("metadata".to_owned(), metadata);
        }
        if settings.is_empty() { None } else { Some(settings.into()) }
    }

    /// Returns the `data` of a Secret, with the values in base64.
    pub fn secret_data(&self) -> BTreeMap<String, String> {
        let Some(secret) = self.decode::<SecretObject>() else {
            return labels(&self.json()["data"]);
        };
        secret.data.into_iter().map(|(key, value)| (key, BASE64.encode(value))).collect()
    }

    /// Returns the merge patch that gives a Secret the fields of this one, apart from its data.
    pub fn secret_settings(&self) -> Json {
        if wire::envelope(&self.body).is_none() {
            let secret = self.json();
            return json!({ "type": secret["type"], "immutable": secret["immutable"] });
        }
        json!({
            "type": self.field(&[SECRET_TYPE]).map(String::from_utf8_lossy),
            "immutable": self.field(&[SECRET_IMMUTABLE]).map(|varint| varint != [0]),
        })
    }

    /// Returns a hash of what the owner of an object has specified. It leaves out the metadata, the
    /// status, and what differs between two installations of the same manifest. It is comparable
    /// only within one process, and between objects of the same encoding.
    pub fn content_hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        if let Json::Object(mut fields) = self.json() {
            fields.retain(|field, _| !matches!(&**field, "apiVersion" | "metadata" | "status"));
            fields.hash(&mut hasher);
            return hasher.finish();
        }

        let mut content = self.clone();
        content.edit(|object| remove_all(object, &[METADATA]));
        match self.object_type.group_and_kind() {
            ("", "Secret") => content.reset_account_token(),
            ("", "Pod") => content.edit(|pod| {
                pod.each(SPEC, |spec| remove_all(spec, &[NODE_NAME, EPHEMERAL_CONTAINERS]));
            }),
            ("", "Service") => {
                content.give_up(Allocation::ClusterIp);
                content.give_up(Allocation::HealthCheckNodePort);
                content.edit(|service| {
                    service.each(SPEC, |it| it.each(PORTS, |it| remove_all(it, &[NODE_PORT])));
                });
            }
            ("apps", "DaemonSet") => content.remove_template_annotations(DAEMON_TEMPLATE),
            ("apps", _) => content.remove_template_annotations(TEMPLATE),
            _ => {}
        }
        if has_status(self.object_type.group_and_kind()) {
            content.edit(|object| remove_all(object, &[STATUS]));
        }
        content.field(&[]).hash(&mut hasher);
        hasher.finish()
    }

    /// Removes the annotations of a workload's pods. Charts keep the checksum of a generated Secret
    /// there, and `kubectl rollout restart` its time.
    fn remove_template_annotations(&mut self, template: u32) {
        let remove = |pod: &mut EncodedFields| {
            pod.each(METADATA, |metadata| remove_all(metadata, &[ANNOTATIONS]));
        };
        self.edit(|workload| workload.each(SPEC, |spec| spec.each(template, remove)));
    }

    /// Gives a custom resource another `apiVersion`, which is all that the API server does for a
    /// definition without a conversion webhook.
    pub fn set_api_version(&mut self, api_version: &str) {
        if let Json::Object(mut object) = self.json() {
            object.insert("apiVersion".to_owned(), api_version.into());
            self.body = Json::from(object).to_string().into_bytes();
            api_version.clone_into(&mut self.object_type.api_version);
        }
    }

    fn edit(&mut self, edit: impl Fn(&mut EncodedFields)) {
        if let Some(edited) = wire::edited(&self.body, edit) {
            self.body = edited;
        }
    }

    fn remove_annotations(&mut self, keys: &[&str]) {
        let is_listed = |entry: &[u8]| Pair::decode(entry).is_ok_and(|it| keys.contains(&&*it.key));
        self.edit(|object| object.each(METADATA, |it| it.remove(ANNOTATIONS, is_listed)));
    }

    /// Removes the owner references. The garbage collector would delete an object whose owner has
    /// another uid by now.
    pub fn remove_owners(&mut self) {
        if self.metadata.owners.is_empty() {
            return;
        }
        self.edit(|object| object.each(METADATA, |metadata| remove_all(metadata, &[OWNERS])));

        let mut object = self.json();
        if let Some(metadata) = object.get_mut("metadata").and_then(Json::as_object_mut) {
            metadata.remove("ownerReferences");
            self.body = object.to_string().into_bytes();
        }
    }

    /// Makes a claim ask for the named volume, or else for a new and empty one.
    pub fn request_volume(&mut self, volume: Option<&str>) {
        self.remove_annotations(&BINDING_ANNOTATIONS);
        self.edit(|claim| {
            claim.each(SPEC, |spec| match volume {
                Some(volume) => spec.set(VOLUME_NAME, volume),
                None => remove_all(spec, &[[VOLUME_NAME].as_slice(), &DATA_SOURCES].concat()),
            });
        });
    }

    /// Reserves a PersistentVolume for the next claim with the name of its last one.
    pub fn reserve_for_claim(&mut self) {
        if let Some(free) = volume::without_hold(&self.body) {
            self.body = free;
        }
        if let Some(original) = volume::without_postponement(&self.body) {
            self.body = original;
        }
        self.edit(|volume| {
            volume.each(SPEC, |spec| {
                spec.each(CLAIM_REFERENCE, |claim| remove_all(claim, &CLAIM_IDENTITY));
            });
        });
    }

    /// Lets the API server allocate something new to a Service.
    pub fn give_up(&mut self, allocation: Allocation) {
        self.edit(|service| {
            service.each(SPEC, |spec| match allocation {
                Allocation::ClusterIp => remove_all(spec, &CLUSTER_IPS),
                Allocation::HealthCheckNodePort => remove_all(spec, &[HEALTH_CHECK_NODE_PORT]),
                Allocation::NodePort(index) => {
                    let ports = std::cell::Cell::new(0);
                    spec.each(PORTS, |port| {
                        if ports.replace(ports.get() + 1) == index {
                            remove_all(port, &[NODE_PORT]);
                        }
                    });
                }
            });
        });
    }

    /// Removes what a pod got after its creation: its debug containers, and its node unless its
    /// manifest has named that.
    pub fn reset_pod(&mut self) {
        let names_node = |entry: &Json| entry["fieldsV1"]["f:spec"]["f:nodeName"].is_object();
        let mut removed = vec![EPHEMERAL_CONTAINERS];
        if !self.managed_fields().iter().any(names_node) {
            removed.push(NODE_NAME);
        }
        self.edit(|pod| pod.each(SPEC, |spec| remove_all(spec, &removed)));
    }

    /// Empties a Secret that holds the token of a ServiceAccount, so that Kubernetes issues a new
    /// one. The old token names the uid of the deleted account or Secret, and is not valid again.
    pub fn reset_account_token(&mut self) {
        if self.field(&[SECRET_TYPE]) == Some(TOKEN_TYPE) {
            self.remove_annotations(&[ACCOUNT_UID]);
            self.edit(|secret| remove_all(secret, &[SECRET_DATA]));
        }
    }
}

/// Returns whether the third field of a built-in kind is its status. In a Secret, a ConfigMap or a
/// binding, that field is part of the content.
fn has_status(group_and_kind: (&str, &str)) -> bool {
    matches!(
        group_and_kind,
        ("apps" | "batch" | "autoscaling" | "policy" | "flowcontrol.apiserver.k8s.io", _)
            | ("", "Service" | "Pod" | "ReplicationController" | "ResourceQuota")
            | ("networking.k8s.io", "Ingress")
            | ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy")
    )
}

fn remove_all(message: &mut EncodedFields, numbers: &[u32]) {
    for &number in numbers {
        message.remove(number, |_| true);
    }
}
