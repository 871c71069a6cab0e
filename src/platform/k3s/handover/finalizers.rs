//! Removes the finalizers of K3s' embedded etcd from Nodes and `ETCDSnapshotFile` objects.
//!
//! K3s runs the controllers that remove them only with its own etcd. On this datastore
//! `kubectl delete` of such an object would never end. They come with an import or with a restored
//! snapshot of K3s, so every hand-over looks for them. It works on the datastore, because K3s may
//! not be running.
//!
//! # Invariants
//!
//! - An object is written only if it has not changed since it was read, and loses nothing but that
//!   finalizer.
//! - An object is deleted only if its deletion has waited for that finalizer alone, as the API
//!   server would do it.

use serde_json::Value as Json;

use crate::k3s::objects::{Field, MAGIC, METADATA, Message, RAW, unless_changed};
use crate::k3s::token::store::StoreError;
use k3s_server_base::proto::etcdserverpb::RangeRequest;
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_cluster::client::Connection;

/// Where the objects are, and the finalizer that they may have.
const KINDS: [(&str, &str); 2] = [
    ("/registry/minions/", "wrangler.cattle.io/managed-etcd-controller"),
    (
        "/registry/k3s.cattle.io/etcdsnapshotfiles/",
        "wrangler.cattle.io/managed-etcd-snapshots-controller",
    ),
];

/// Objects that are read at once.
const PAGE: i64 = 16;

/// Numbers of fields of `ObjectMeta`.
const DELETION_TIMESTAMP: u32 = 9;
const FINALIZERS: u32 = 14;

/// What becomes of an object.
#[derive(Debug, PartialEq, Eq)]
enum Freed {
    Stays(Vec<u8>),
    Goes,
}

/// Removes the finalizers. `tell` hears of every change.
pub async fn remove(
    connection: &Connection,
    tell: &mut dyn FnMut(String),
) -> Result<(), StoreError> {
    let mut client = KvClient::new(connection.open().await?);
    for (prefix, finalizer) in KINDS {
        // '0' is the character after '/'.
        let end = format!("{}0", prefix.trim_end_matches('/'));
        let mut from = prefix.as_bytes().to_vec();
        'pages: loop {
            let (key, range_end) = (from.clone().into(), end.clone().into());
            let range = RangeRequest { key, range_end, limit: PAGE, ..RangeRequest::default() };
            let page = client.range(range).await?.into_inner();
            for object in &page.kvs {
                if let Some(freed) = free(&object.value, finalizer) {
                    let name = object.key.escape_ascii();
                    let (value, done) = match freed {
                        Freed::Stays(value) => {
                            (Some(value), format!("{name} no longer has the finalizer {finalizer}"))
                        }
                        Freed::Goes => {
                            (None, format!("{name} is deleted: that had waited for {finalizer}"))
                        }
                    };
                    if !client.txn(unless_changed(object, value)).await?.into_inner().succeeded {
                        continue 'pages;
                    }
                    tell(done);
                }
                from = [&object.key[..], &[0]].concat();
            }
            if !page.more {
                break;
            }
        }
    }
    Ok(())
}

/// `None`: it does not have the finalizer, or is encrypted.
fn free(value: &[u8], finalizer: &str) -> Option<Freed> {
    match value.strip_prefix(MAGIC) {
        Some(envelope) => free_protobuf(envelope, finalizer),
        None => free_json(value, finalizer),
    }
}

fn free_json(value: &[u8], finalizer: &str) -> Option<Freed> {
    let mut object: Json = serde_json::from_slice(value).ok()?;
    let metadata = object.get_mut("metadata")?.as_object_mut()?;
    let finalizers = metadata.get_mut("finalizers")?.as_array_mut()?;
    finalizers.remove(finalizers.iter().position(|name| name == finalizer)?);
    if finalizers.is_empty() {
        metadata.remove("finalizers");
        if metadata.get("deletionTimestamp").is_some_and(Json::is_string) {
            return Some(Freed::Goes);
        }
    }
    serde_json::to_vec(&object).ok().map(Freed::Stays)
}

fn free_protobuf(envelope: &[u8], finalizer: &str) -> Option<Freed> {
    let envelope = Message::split(envelope)?;
    let object = Message::split(envelope.content(RAW)?)?;
    let mut metadata = Message::split(object.content(METADATA)?)?;
    let is_it =
        |field: &Field<'_>| field.number == FINALIZERS && field.content == finalizer.as_bytes();
    metadata.0.remove(metadata.0.iter().position(is_it)?);
    if metadata.content(FINALIZERS).is_none() && metadata.content(DELETION_TIMESTAMP).is_some() {
        return Some(Freed::Goes);
    }
    let metadata: Vec<u8> = metadata.0.iter().flat_map(|field| field.whole).copied().collect();
    let object = object.with(METADATA, &metadata);
    Some(Freed::Stays([MAGIC, &envelope.with(RAW, &object)].concat()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::k3s::objects::field;

    /// With a name, a generation, and a status that is long enough for lengths of two bytes.
    fn node(finalizers: &[&str], is_deleted: bool) -> Vec<u8> {
        let mut metadata = [field(1, b"pi-1"), vec![7 << 3, 0]].concat();
        if is_deleted {
            metadata.extend(field(DELETION_TIMESTAMP, &[8, 1]));
        }
        metadata.extend(finalizers.iter().flat_map(|name| field(FINALIZERS, name.as_bytes())));
        let object = [field(METADATA, &metadata), field(3, &[b's'; 300])].concat();
        [MAGIC, &field(1, b"kind"), &field(RAW, &object), &field(3, b"")].concat()
    }

    fn snapshot_file(finalizers: &[&str], is_deleted: bool) -> Vec<u8> {
        let mut object =
            serde_json::json!({ "metadata": { "name": "a" }, "status": { "size": 7 } });
        if is_deleted {
            object["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        }
        if !finalizers.is_empty() {
            object["metadata"]["finalizers"] = finalizers.into();
        }
        serde_json::to_vec(&object).unwrap()
    }

    #[test]
    fn an_object_loses_that_finalizer_alone_and_goes_only_if_it_has_waited_for_it() {
        for stored in [node, snapshot_file] {
            let free = |finalizers, is_deleted| free(&stored(finalizers, is_deleted), "etcd");
            assert_eq!(free(&["other"], true), None);
            assert_eq!(free(&["etcd"], false), Some(Freed::Stays(stored(&[], false))));
            assert_eq!(
                free(&["etcd", "other"], true),
                Some(Freed::Stays(stored(&["other"], true)))
            );
            assert_eq!(free(&["etcd"], true), Some(Freed::Goes));
        }
    }

    #[test]
    fn what_cannot_be_read_is_left_alone() {
        let node = node(&["etcd"], false);
        assert_eq!(free(&node[..node.len() - 9], "etcd"), None);
        assert_eq!(free(b"k8s:enc:aescbc:v1:key:etcd", "etcd"), None);
    }
}
