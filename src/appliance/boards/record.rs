//! What the servers agree on beside Kubernetes' data: JSON under the keys `/k3s-server/NAME`.
//!
//! Ordinary keys, so that a server of an older release keeps them and the stored format stays. They
//! are part of every backup, and a restore brings back those of its time.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use k3s_server_base::env::threads;
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_base::proto::etcdserverpb::{RangeRequest, TxnRequest};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::{ClientTarget, ConnectionError};
use k3s_server_k3s::objects::ObjectChange;
use k3s_server_k3s::objects::unless_changed;
use k3s_server_raft::{Node, ProposeError};
use k3s_server_store::apply::Reply;
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::{Store, StoreError};

/// Longest wait of a server for its own write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// A value of which the cluster has at most one. Other releases read it, so a new field needs a
/// default.
pub trait ClusterRecord: Serialize + DeserializeOwned {
    /// The end of its key, for ever.
    const NAME: &'static str;
}

/// A record as it was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevisedRecord<R> {
    /// `None`: the cluster has none.
    pub value: Option<R>,
    /// Of its last change, 0 if there is none: what a swap expects.
    pub revision: i64,
}

/// Why a record was not read or written.
#[derive(Debug, Error)]
pub enum RecordError {
    /// The server does not answer.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    /// The server refuses.
    #[error("the datastore: {}", .0.message())]
    Refused(#[from] tonic::Status),
    /// The own state cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The write may or may not have been made.
    #[error("the datastore: {0}")]
    Propose(#[from] ProposeError),
    /// The key holds something else, perhaps of a later release.
    #[error("the key /k3s-server/{0} holds what this release cannot read: {1}")]
    Unreadable(&'static str, serde_json::Error),
}

fn key<R: ClusterRecord>() -> Bytes {
    format!("/k3s-server/{}", R::NAME).into()
}

fn found<R: ClusterRecord>(stored: Option<KeyValue>) -> Result<RevisedRecord<R>, RecordError> {
    let Some(stored) = stored else { return Ok(RevisedRecord { value: None, revision: 0 }) };
    let value = serde_json::from_slice(&stored.value);
    let value = value.map_err(|error| RecordError::Unreadable(R::NAME, error))?;
    Ok(RevisedRecord { value: Some(value), revision: stored.mod_revision })
}

fn swapping<R: ClusterRecord>(revision: i64, value: Option<&R>) -> TxnRequest {
    let stored = KeyValue { key: key::<R>(), mod_revision: revision, ..KeyValue::default() };
    let write = |value| ObjectChange::Write(serde_json::to_vec(value).unwrap_or_default());
    unless_changed(&stored, value.map_or(ObjectChange::Delete, write))
}

/// As this server has it, which may be behind the cluster. A block that is not in memory is read
/// from the card, so a task that must not wait for the card leaves this to another one.
pub fn get<R: ClusterRecord>(node: &Node) -> Result<RevisedRecord<R>, RecordError> {
    get_stored(node.store())
}

/// The same before the node runs.
pub fn get_stored<R: ClusterRecord>(store: &Store) -> Result<RevisedRecord<R>, RecordError> {
    found(threads::blocking(|| store.read()?.get(&key::<R>(), None))?)
}

/// Writes or deletes it, unless it has changed since `revision`. Returns whether it did.
pub async fn swap<R: ClusterRecord>(
    node: &Node,
    revision: i64,
    value: Option<&R>,
) -> Result<bool, RecordError> {
    let deadline = node.env().clock.now() + WRITE_TIMEOUT;
    match node.propose(Command::Txn(swapping(revision, value)), deadline).await?.reply {
        Ok(reply) => Ok(matches!(reply, Reply::Txn(txn) if txn.succeeded)),
        Err(refusal) => Err(tonic::Status::failed_precondition(format!("{refusal:?}")).into()),
    }
}

async fn range<R: ClusterRecord>(
    through: &ClientTarget,
    local: bool,
) -> Result<RevisedRecord<R>, RecordError> {
    let request = RangeRequest { key: key::<R>(), serializable: local, ..RangeRequest::default() };
    found(KvClient::new(through.open().await?).range(request).await?.into_inner().kvs.pop())
}

/// As a quorum has it now.
pub async fn get_through<R: ClusterRecord>(
    through: &ClientTarget,
) -> Result<RevisedRecord<R>, RecordError> {
    range(through, false).await
}

/// As the server behind the connection has it; needs no quorum.
pub async fn get_local_through<R: ClusterRecord>(
    through: &ClientTarget,
) -> Result<RevisedRecord<R>, RecordError> {
    range(through, true).await
}

/// As [`swap`], for a command.
pub async fn swap_through<R: ClusterRecord>(
    through: &ClientTarget,
    revision: i64,
    value: Option<&R>,
) -> Result<bool, RecordError> {
    let request = swapping(revision, value);
    Ok(KvClient::new(through.open().await?).txn(request).await?.into_inner().succeeded)
}

/// Deletes a record that this release cannot read. Returns whether there was one.
pub async fn discard_unreadable<R: ClusterRecord>(
    through: &ClientTarget,
) -> Result<bool, RecordError> {
    let request = RangeRequest { key: key::<R>(), ..RangeRequest::default() };
    let stored = KvClient::new(through.open().await?).range(request).await?.into_inner().kvs.pop();
    match stored.filter(|stored| found::<R>(Some(stored.clone())).is_err()) {
        Some(stored) => swap_through::<R>(through, stored.mod_revision, None).await,
        None => Ok(false),
    }
}
