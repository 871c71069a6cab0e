//! The type and the metadata of an object of any kind, from protobuf or from JSON.

use std::collections::BTreeMap;

use prost::Message;
use serde_json::{Value as Json, json};

use super::json::{items, labels, text};
use super::schema::{FieldsV1, Time};

/// An object's `apiVersion` and `kind`. It is also the message `TypeMeta`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct ObjectType {
    #[prost(string, tag = "1")]
    pub api_version: String,
    #[prost(string, tag = "2")]
    pub kind: String,
}

impl ObjectType {
    /// Returns the type with this `apiVersion` and `kind`.
    pub fn new(api_version: &str, kind: &str) -> Self {
        Self { api_version: api_version.to_owned(), kind: kind.to_owned() }
    }

    pub(super) fn of_json(object: &Json) -> Self {
        Self { api_version: text(&object["apiVersion"]), kind: text(&object["kind"]) }
    }

    /// Returns the API group, which is empty for the core group, and the kind. Together they
    /// identify the type in all its versions.
    pub fn group_and_kind(&self) -> (&str, &str) {
        let group = self.api_version.split_once('/').map_or("", |(group, _)| group);
        (group, &self.kind)
    }
}

/// An owner reference without its uid, which an owner does not keep when it is created again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owner {
    pub object_type: ObjectType,
    pub name: String,
    pub is_controller: bool,
    pub blocks_deletion: bool,
}

impl Owner {
    /// Returns the owner reference to the object with this uid.
    pub fn reference(&self, uid: &str) -> Json {
        let ObjectType { api_version, kind } = &self.object_type;
        let mut reference =
            json!({ "apiVersion": api_version, "kind": kind, "name": self.name, "uid": uid });
        if self.is_controller {
            reference["controller"] = true.into();
        }
        if self.blocks_deletion {
            reference["blockOwnerDeletion"] = true.into();
        }
        reference
    }
}

/// The metadata of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    pub name: String,
    /// The namespace, which is empty for a cluster-scoped object.
    pub namespace: String,
    pub uid: String,
    pub is_being_deleted: bool,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub owners: Vec<Owner>,
    /// The names of the field managers.
    pub managers: Vec<String>,
}

impl Metadata {
    /// Converts the `metadata` of an object in JSON.
    pub fn of_json(metadata: &Json) -> Self {
        let owner = |reference: &Json| Owner {
            object_type: ObjectType::of_json(reference),
            name: text(&reference["name"]),
            is_controller: reference["controller"] == true,
            blocks_deletion: reference["blockOwnerDeletion"] == true,
        };
        let managed_fields = items(&metadata["managedFields"]);
        Self {
            name: text(&metadata["name"]),
            namespace: text(&metadata["namespace"]),
            uid: text(&metadata["uid"]),
            is_being_deleted: metadata["deletionTimestamp"].is_string(),
            labels: labels(&metadata["labels"]),
            annotations: labels(&metadata["annotations"]),
            owners: items(&metadata["ownerReferences"]).iter().map(owner).collect(),
            managers: managed_fields.iter().map(|entry| text(&entry["manager"])).collect(),
        }
    }

    /// Decodes the message `ObjectMeta`.
    pub(super) fn of_protobuf(message: &[u8]) -> Option<Self> {
        let stored = StoredMetadata::decode(message).ok()?;
        let owner = |reference: StoredOwner| Owner {
            object_type: ObjectType { api_version: reference.api_version, kind: reference.kind },
            name: reference.name,
            is_controller: reference.is_controller,
            blocks_deletion: reference.blocks_deletion,
        };
        Some(Self {
            name: stored.name,
            namespace: stored.namespace,
            uid: stored.uid,
            is_being_deleted: stored.deletion_timestamp.is_some(),
            labels: stored.labels,
            annotations: stored.annotations,
            owners: stored.owners.into_iter().map(owner).collect(),
            managers: stored.managed_fields.into_iter().map(|entry| entry.manager).collect(),
        })
    }
}

/// Returns the `managedFields` of the message `ObjectMeta` as JSON.
pub(super) fn managed_fields(message: &[u8]) -> Vec<Json> {
    let stored = StoredMetadata::decode(message).unwrap_or_default();
    stored.managed_fields.iter().map(StoredManagedFields::to_json).collect()
}

/// `ObjectMeta`, with the fields that the daemon's smaller `schema::ObjectMeta` leaves out.
#[derive(Clone, PartialEq, Message)]
struct StoredMetadata {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "3")]
    namespace: String,
    #[prost(string, tag = "5")]
    uid: String,
    #[prost(message, optional, tag = "9")]
    deletion_timestamp: Option<Time>,
    #[prost(btree_map = "string, string", tag = "11")]
    labels: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "12")]
    annotations: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "13")]
    owners: Vec<StoredOwner>,
    #[prost(message, repeated, tag = "17")]
    managed_fields: Vec<StoredManagedFields>,
}

/// `OwnerReference`
#[derive(Clone, PartialEq, Message)]
struct StoredOwner {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "3")]
    name: String,
    #[prost(string, tag = "5")]
    api_version: String,
    #[prost(bool, tag = "6")]
    is_controller: bool,
    #[prost(bool, tag = "7")]
    blocks_deletion: bool,
}

/// `ManagedFieldsEntry`
#[derive(Clone, PartialEq, Message)]
struct StoredManagedFields {
    #[prost(string, tag = "1")]
    manager: String,
    #[prost(string, tag = "2")]
    operation: String,
    #[prost(string, tag = "3")]
    api_version: String,
    #[prost(message, optional, tag = "4")]
    time: Option<Time>,
    #[prost(string, tag = "6")]
    fields_type: String,
    #[prost(message, required, tag = "7")]
    fields: FieldsV1,
    #[prost(string, tag = "8")]
    subresource: String,
}

impl StoredManagedFields {
    fn to_json(&self) -> Json {
        let time = self.time.as_ref().and_then(|it| jiff::Timestamp::from_second(it.seconds).ok());
        json!({
            "manager": self.manager,
            "operation": self.operation,
            "apiVersion": self.api_version,
            "time": time.map(|time| time.to_string()),
            "fieldsType": self.fields_type,
            "fieldsV1": serde_json::from_str::<Json>(&self.fields.raw).ok(),
            "subresource": self.subresource,
        })
    }
}
