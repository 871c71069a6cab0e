//! Reads and changes Kubernetes objects directly in the datastore, without a running K3s.
//!
//! # Structure
//!
//! Kubernetes stores an object as four magic bytes and a protobuf envelope around the object, and
//! may compress that (`compression`). Its field numbers never change. [`schema`] declares the
//! fields that are read. [`node`], [`pod`], [`volume`], [`lease`] and [`secret`] interpret them,
//! and make changes with `wire`. This file looks up objects, in the local store or through a client
//! connection; [`view`] does the latter within a limit on [`memory`]. [`manifest`] prepares a
//! stored object of any kind for the API server.
//!
//! # Invariants
//!
//! - A change preserves every other field, including those that this release does not know.
//! - An object is written only if it has not changed since it was read.
//! - An object that cannot be decoded, such as an encrypted one, is never changed.

pub mod app;
pub(crate) mod bootstrap_data;
mod compression;
pub mod definition;
pub mod encryption;
pub mod finalizer;
pub mod helm;
pub mod json;
pub mod lease;
pub mod manifest;
pub mod memory;
pub mod metadata;
pub mod node;
mod outline;
pub mod placement;
pub mod pod;
pub mod progress;
pub mod references;
pub mod registry;
pub mod schema;
pub mod secret;
pub mod selector;
#[cfg(any(test, feature = "testkit"))]
pub mod stored;
pub mod view;
pub mod volume;
mod wire;

use std::ops::ControlFlow;

use bytes::Bytes;

use self::view::{DatastoreView, KeySpan, ReadError};
use crate::datastore_error::DatastoreError;
use k3s_server_base::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_store::mvcc::{self, KeyRange, ReadTxn, StoreView as _};

/// The number of objects in one range request, and a response size that fits so many of the
/// largest.
const PAGE: i64 = 64;
const PAGE_BYTES_MAX: usize = 128 << 20;

/// A kind of Kubernetes object.
pub trait Object: prost::Message + Default {
    /// The key prefix. It is followed by `NAMESPACE/NAME`, or by `NAME` for a cluster-scoped
    /// object.
    const PREFIX: &'static str;

    /// Returns the key of `NAME` or `NAMESPACE/NAME`.
    fn key(path: &str) -> Bytes {
        format!("{}{path}", Self::PREFIX).into()
    }

    /// Decodes a stored value, unless it has more entries than any real object.
    fn read(value: &[u8]) -> Option<Self> {
        let object = wire::object(value)?;
        if wire::has_too_many_entries(&object) {
            return None;
        }
        Self::decode(&*object).ok()
    }

    /// Reads an object through etcd's API.
    fn fetch(view: &DatastoreView<'_>, path: &str) -> Result<Option<Self>, ReadError> {
        Ok(view.get(Self::key(path))?.and_then(|found| Self::read(&found.value)))
    }

    /// Reads an object from the local store.
    fn get(view: &ReadTxn, path: &str) -> Result<Option<Self>, mvcc::StoreError> {
        Ok(view.get(&Self::key(path), None)?.and_then(|found| Self::read(&found.value)))
    }
}

/// Returns the range of all keys under a prefix that ends in a slash.
pub fn range_of(prefix: &str) -> KeyRange {
    let KeySpan { start, end } = KeySpan::under(prefix);
    KeyRange::Span(start, end)
}

/// Returns the first entry of the local store in `range` whose key satisfies `is_wanted`.
pub fn find_stored(
    view: &ReadTxn,
    range: &KeyRange,
    is_wanted: impl Fn(&[u8]) -> bool,
) -> Result<Option<KeyValue>, mvcc::StoreError> {
    let mut found = None;
    view.visit(range, view.revision(), &mut |key, entry| {
        if !is_wanted(key) {
            return Ok(ControlFlow::Continue(()));
        }
        found = Some(view.load(key, entry)?);
        Ok(ControlFlow::Break(()))
    })?;
    Ok(found)
}

/// Calls `see` for every object under a prefix in the local store. Objects are loaded one at a time
/// to save memory.
pub fn each_stored(
    view: &ReadTxn,
    prefix: &str,
    see: &mut dyn FnMut(KeyValue),
) -> Result<(), mvcc::StoreError> {
    view.visit(&range_of(prefix), view.revision(), &mut |key, entry| {
        see(view.load(key, entry)?);
        Ok(ControlFlow::Continue(()))
    })
}

/// The consistency of a read through a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The read sees every acknowledged write, and needs a quorum.
    Linearizable,
    /// The read needs no quorum, and may be stale.
    Serializable,
}

/// Calls `see` for every object under a prefix.
pub async fn each(
    connection: &ClientTarget,
    prefix: &str,
    consistency: Consistency,
    see: &mut (dyn FnMut(&KeyValue) + Send),
) -> Result<(), DatastoreError> {
    let mut client =
        KvClient::new(connection.open().await?).max_decoding_message_size(PAGE_BYTES_MAX);
    let mut range = RangeRequest {
        key: prefix.to_owned().into(),
        range_end: KeySpan::under(prefix).end,
        limit: PAGE,
        serializable: consistency == Consistency::Serializable,
        ..Default::default()
    };
    loop {
        let page = client.range(range.clone()).await?.into_inner();
        page.kvs.iter().for_each(&mut *see);
        match page.kvs.last() {
            Some(last) if page.more => range.key = [&last.key[..], &[0]].concat().into(),
            Some(_) | None => return Ok(()),
        }
    }
}

/// Returns the value of a key.
pub async fn fetch(connection: &ClientTarget, key: Bytes) -> Result<Option<Bytes>, DatastoreError> {
    let mut client = KvClient::new(connection.open().await?);
    let found = client.range(RangeRequest { key, ..Default::default() }).await?;
    Ok(found.into_inner().kvs.pop().map(|stored| stored.value))
}

/// A change to a stored object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ObjectChange {
    /// Replaces the object with this value.
    Write(Vec<u8>),
    /// Deletes the object.
    Delete,
}

/// Applies the change that `decide` computes from an object's value, and retries on a conflict.
/// Returns the second result of `decide`, or `None` if the object does not exist or needs no
/// change.
pub async fn change<T>(
    connection: &ClientTarget,
    key: Bytes,
    decide: impl Fn(&[u8]) -> Option<(ObjectChange, T)>,
) -> Result<Option<T>, DatastoreError> {
    let mut client = KvClient::new(connection.open().await?);
    loop {
        let range = RangeRequest { key: key.clone(), ..Default::default() };
        let Some(object) = client.range(range).await?.into_inner().kvs.pop() else {
            return Ok(None);
        };
        let Some((change, result)) = decide(&object.value) else { return Ok(None) };
        if client.txn(unless_changed(&object, change)).await?.into_inner().succeeded {
            return Ok(Some(result));
        }
    }
}

/// Returns a comparison that holds if a key does not exist.
pub fn absent(key: Bytes) -> Compare {
    unchanged(key, 0)
}

/// Returns a comparison that holds if a key still has this revision. Revision 0 means that the key
/// does not exist.
pub fn unchanged(key: Bytes, revision: i64) -> Compare {
    Compare {
        key,
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

/// Returns a transaction that makes a change if the key has not changed since it was read.
pub fn unless_changed(stored: &KeyValue, change: ObjectChange) -> TxnRequest {
    let key = stored.key.clone();
    let compare = vec![unchanged(key.clone(), stored.mod_revision)];
    let request = match change {
        ObjectChange::Write(value) => Request::RequestPut(PutRequest {
            key,
            value: value.into(),
            lease: stored.lease,
            ..PutRequest::default()
        }),
        ObjectChange::Delete => {
            Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
        }
    };
    TxnRequest { compare, success: vec![RequestOp { request: Some(request) }], failure: Vec::new() }
}

#[cfg(test)]
mod tests;
