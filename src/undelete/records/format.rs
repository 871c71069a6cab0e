//! The keys and values in which the datastore keeps deleted objects.
//!
//! | key | value |
//! |---|---|
//! | `/k3s-server-deleted/index/NAMESPACE/ID` | a [`Deletion`] as JSON |
//! | `/k3s-server-deleted/objects/NAMESPACE/ID/registry/…` | an [`ObjectRecord`] as protobuf |
//! | `/k3s-server/deletion-cursor` | a [`Cursor`] as JSON |
//! | `/k3s-server/deletion-request` | empty; a write asks the recorder to move the cursor past it |
//! | `/k3s-server/volume-deletions/VOLUME` | the `ID` that has the Secrets of the volume's app |
//!
//! `NAMESPACE` is empty for cluster-scoped objects. The first two keys are outside `/k3s-server/`,
//! because the volume backups of every release read all keys there into memory.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use k3s_server_appliance::boards::record::ClusterRecord;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp};
use k3s_server_k3s::objects::metadata::ObjectType;
use k3s_server_k3s::objects::registry;
use k3s_server_volumes::model::records::DELETION_PREFIX;
use prost::Message;
use serde::{Deserialize, Serialize};

pub const INDEX_PREFIX: &str = "/k3s-server-deleted/index/";
const OBJECTS_PREFIX: &str = "/k3s-server-deleted/objects/";
pub const REQUEST_KEY: &str = "/k3s-server/deletion-request";

/// The position in the history of the first change that no recorder has read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Cursor {
    pub revision: i64,
    /// The index of the change within its revision.
    pub sub: u32,
}

impl ClusterRecord for Cursor {
    const NAME: &'static str = "deletion-cursor";
}

/// One object as it was before its deletion began.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct ObjectRecord {
    /// The revision in which the object was created.
    #[prost(int64, tag = "1")]
    pub created: i64,
    /// The revision in which this value was written.
    #[prost(int64, tag = "2")]
    pub modified: i64,
    /// The value that Kubernetes stored. It is empty if the limit had no room for it.
    #[prost(bytes = "bytes", tag = "3")]
    pub value: Bytes,
}

/// The summary of the objects that were deleted together in one namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Deletion {
    /// The namespace, which is empty for cluster-scoped objects.
    pub namespace: String,
    /// The revision in which the first object was deleted.
    pub id: i64,
    /// The times at which the first and the last object were recorded, in seconds since 1970.
    pub began_at: i64,
    pub ended_at: i64,
    /// The time from which its age counts. It is `None` until a synchronized clock has seen it.
    pub kept_since: Option<i64>,
    /// The number of its records, and their size.
    pub objects: u64,
    pub bytes: u64,
    /// Whether some of its objects may have no record at all.
    pub is_incomplete: bool,
    /// The keys of its first objects, for a listing.
    pub examples: Vec<String>,
    /// The keys of its workloads and custom resources.
    pub workloads: BTreeSet<String>,
    pub has_pods: bool,
    /// Whether it has a Secret other than a Helm release.
    pub has_secrets: bool,
    /// Whether every object is known to have had an owner.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_only_owned: bool,
    /// The volume of each claim, by the claim's key. The name is empty if the claim had none.
    pub claims: BTreeMap<String, String>,
    /// The keys that its workloads refer to, and the tags of what they own or were installed with.
    pub needs: BTreeSet<String>,
    /// The earlier deletions in the namespace that had left one of its objects behind.
    pub follows: BTreeSet<i64>,
    /// The other namespaces to which its objects belong.
    pub serves: BTreeSet<String>,
    /// Whether it has the Secret of a Helm release, which `helm uninstall` deletes last.
    pub has_release: bool,
    /// The revision in which the namespace was created, if that was being deleted.
    pub terminating_namespace: Option<i64>,
    /// The revision at which `undelete` last began to bring it back.
    pub undeleted_at: Option<i64>,
}

impl Deletion {
    pub fn index_key(&self) -> String {
        format!("{}{:020}", index_prefix(&self.namespace), self.id)
    }

    /// Returns the prefix of the keys of its records.
    pub fn objects_prefix(&self) -> String {
        format!("{}{:020}/", objects_prefix(&self.namespace), self.id)
    }

    /// Returns the key of the record of the object with this key.
    pub fn record_key(&self, object_key: &str) -> String {
        format!("{}{}", self.objects_prefix(), object_key.trim_start_matches('/'))
    }

    /// Returns the volumes of its claims.
    pub fn volumes(&self) -> impl Iterator<Item = &String> {
        self.claims.values().filter(|volume| !volume.is_empty())
    }

    /// Returns the request that stores the summary.
    pub fn storing(&self) -> RequestOp {
        put(self.index_key(), serde_json::to_vec(self).unwrap_or_default())
    }

    /// Returns the requests that erase the deletion with all its records.
    pub fn erasing(&self) -> Vec<RequestOp> {
        let prefix = self.objects_prefix();
        let range = DeleteRangeRequest {
            range_end: end_of(&prefix),
            key: prefix.into(),
            ..DeleteRangeRequest::default()
        };

        let mut requests = vec![RequestOp { request: Some(Request::RequestDeleteRange(range)) }];
        requests.extend(self.volumes().map(|volume| delete(volume_key(volume))));
        requests.push(delete(self.index_key()));
        requests
    }
}

/// Returns the entry of [`Deletion::needs`] that stands for all objects of a Helm release.
pub fn release_tag(release: &str) -> String {
    format!("release:{release}")
}

/// Returns the entry of [`Deletion::needs`] that stands for all objects with this owner.
pub fn owner_tag(owner_type: &ObjectType, name: &str) -> String {
    format!("owner:{}/{name}", owner_type.kind)
}

/// Returns the prefix of the summaries of a namespace.
fn index_prefix(namespace: &str) -> String {
    format!("{INDEX_PREFIX}{namespace}/")
}

/// Returns the prefix of all records of a namespace.
pub fn objects_prefix(namespace: &str) -> String {
    format!("{OBJECTS_PREFIX}{namespace}/")
}

/// Returns the id of the deletion and the object's own key in the key of a record.
pub fn split_record_key(key: &[u8]) -> Option<(i64, &str)> {
    let (_, in_namespace) =
        str::from_utf8(key).ok()?.strip_prefix(OBJECTS_PREFIX)?.split_once('/')?;
    let (id, object_key) = in_namespace.split_at(in_namespace.find(registry::PREFIX)?);
    Some((id.parse().ok()?, object_key))
}

/// Returns the key that names the deletion with the Secrets of a volume's app.
pub fn volume_key(volume: &str) -> String {
    format!("{DELETION_PREFIX}{volume}")
}

/// Returns the first key after all keys under a prefix that ends in a slash.
pub fn end_of(prefix: &str) -> Bytes {
    format!("{}0", prefix.trim_suffix('/')).into()
}

pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> RequestOp {
    let request = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
    RequestOp { request: Some(Request::RequestPut(request)) }
}

pub fn delete(key: impl Into<Bytes>) -> RequestOp {
    let request = DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() };
    RequestOp { request: Some(Request::RequestDeleteRange(request)) }
}
