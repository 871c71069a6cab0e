//! Reads and changes Kubernetes' objects in the datastore, for which no K3s has to run.
//!
//! # Shape
//!
//! Kubernetes stores an object as protobuf, whose field numbers never change: four bytes, an
//! envelope, and the object. [`schema`] has the fields that are read. [`node`], [`pod`], [`lease`]
//! and [`secret`] say what they mean, and make changes with `wire`. This file finds objects, in the
//! own store or through a connection.
//!
//! # Invariants
//!
//! - A change leaves every other field as it is, also one that this release does not know.
//! - An object is written only if it has not changed since it was read.
//! - What cannot be read, such as an encrypted object, is left alone.

pub mod finalizer;
pub mod lease;
pub mod node;
pub mod pod;
pub mod schema;
pub mod secret;
#[cfg(any(test, feature = "testkit"))]
pub mod stored;
mod wire;

use std::ops::ControlFlow;

use bytes::Bytes;

use super::token::store::TokenStoreError;
use k3s_server_base::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_store::mvcc::{self, KeyRange, ReadTxn, StoreView as _};

/// Objects that are read at once, and room for so many of the largest.
const PAGE: i64 = 64;
const PAGE_BYTES_MAX: usize = 128 << 20;

/// A kind of object.
pub trait Object: prost::Message + Default {
    /// Its keys are this, then its namespace and a slash if it has one, then its name.
    const PREFIX: &'static str;

    /// The key of `NAME` or `NAMESPACE/NAME`.
    fn key(path: &str) -> Bytes {
        format!("{}{path}", Self::PREFIX).into()
    }

    /// From a stored value.
    fn read(value: &[u8]) -> Option<Self> {
        Self::decode(wire::object(value)?).ok()
    }

    /// As the own store has it.
    fn get(view: &ReadTxn, path: &str) -> Result<Option<Self>, mvcc::StoreError> {
        Ok(view.get(&Self::key(path), None)?.and_then(|found| Self::read(&found.value)))
    }
}

/// The first key after all that begin with a prefix that ends in a slash.
fn end_of(prefix: &str) -> Bytes {
    format!("{}0", prefix.trim_end_matches('/')).into()
}

/// Shows `see` every object of the own store below a prefix that has changed since a revision. One
/// at a time, so that the others take no memory.
pub fn each_stored(
    view: &ReadTxn,
    prefix: &str,
    since: i64,
    see: &mut dyn FnMut(KeyValue),
) -> Result<(), mvcc::StoreError> {
    let range = KeyRange::Span(prefix.to_owned().into(), end_of(prefix));
    view.visit(&range, view.revision(), &mut |key, entry| {
        if since < entry.at.main {
            see(view.load(key, entry)?);
        }
        Ok(ControlFlow::Continue(()))
    })
}

/// Shows `see` every object below a prefix. With `local` as the server behind the connection has
/// them, which needs no quorum.
pub async fn each(
    connection: &ClientTarget,
    prefix: &str,
    local: bool,
    see: &mut (dyn FnMut(&KeyValue) + Send),
) -> Result<(), TokenStoreError> {
    let mut client =
        KvClient::new(connection.open().await?).max_decoding_message_size(PAGE_BYTES_MAX);
    let (key, range_end) = (prefix.to_owned().into(), end_of(prefix));
    let mut range =
        RangeRequest { key, range_end, limit: PAGE, serializable: local, ..Default::default() };
    loop {
        let page = client.range(range.clone()).await?.into_inner();
        page.kvs.iter().for_each(&mut *see);
        match page.kvs.last() {
            Some(last) if page.more => range.key = [&last.key[..], &[0]].concat().into(),
            Some(_) | None => return Ok(()),
        }
    }
}

/// What becomes of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ObjectChange {
    /// It gets this value.
    Write(Vec<u8>),
    /// It goes.
    Delete,
}

/// Changes one object as `decide` says of its value, and returns what `decide` has added to that.
/// `None`: there is no such object, or nothing was to be done.
pub async fn change<T>(
    connection: &ClientTarget,
    key: Bytes,
    decide: impl Fn(&[u8]) -> Option<(ObjectChange, T)>,
) -> Result<Option<T>, TokenStoreError> {
    let mut client = KvClient::new(connection.open().await?);
    loop {
        let range = RangeRequest { key: key.clone(), ..Default::default() };
        let Some(object) = client.range(range).await?.into_inner().kvs.pop() else {
            return Ok(None);
        };
        let Some((change, said)) = decide(&object.value) else { return Ok(None) };
        if client.txn(unless_changed(&object, change)).await?.into_inner().succeeded {
            return Ok(Some(said));
        }
    }
}

/// That a key still has this revision; with 0, that it is not there.
pub fn unchanged(key: Bytes, revision: i64) -> Compare {
    Compare {
        key,
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

/// Makes a change, if the key is as it was read.
pub fn unless_changed(stored: &KeyValue, change: ObjectChange) -> TxnRequest {
    let key = stored.key.clone();
    let compare = vec![unchanged(key.clone(), stored.mod_revision)];
    let request = match change {
        ObjectChange::Write(value) => {
            let (value, lease) = (value.into(), stored.lease);
            Request::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
        }
        ObjectChange::Delete => {
            Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
        }
    };
    TxnRequest { compare, success: vec![RequestOp { request: Some(request) }], failure: Vec::new() }
}

#[cfg(test)]
mod tests;
