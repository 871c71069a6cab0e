//! Stores cluster-wide state next to Kubernetes' data, as JSON under the keys `/k3s-server/NAME`.
//!
//! Records are ordinary keys, so a new one needs no new storage format. They are part of every
//! backup, and a restore brings back the records from the time of the backup.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tonic::transport::Channel;

use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_base::proto::etcdserverpb::{RangeRequest, TxnRequest};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::{ClientTarget, ConnectionError};
use k3s_server_k3s::objects::ObjectChange;
use k3s_server_k3s::objects::unless_changed;
use k3s_server_k3s::objects::view::{DatastoreView, ReadError};
use k3s_server_raft::{Node, ProposeError};
use k3s_server_store::apply::Reply;
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::{Store, StoreError};

/// The prefix of the keys of all records.
pub const PREFIX: &str = "/k3s-server/";

/// The timeout for writing a record.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// A value of which the cluster stores at most one. Other releases read it, so a new field needs a
/// default.
pub trait ClusterRecord: Serialize + DeserializeOwned {
    /// The last component of the record's key. It must never change.
    const NAME: &'static str;

    /// Returns a value that any release has stored in the form that this release writes. Every read
    /// of the record calls it.
    #[must_use]
    fn converted(self) -> Self {
        self
    }
}

/// A record together with the revision at which it was last modified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevisedRecord<R> {
    /// The record, or `None` if the cluster has none.
    pub value: Option<R>,
    /// The revision of the last change, or 0 if there is no record. Pass it to [`swap`].
    pub revision: i64,
}

/// An error while reading or writing a record.
#[derive(Debug, Error)]
pub enum RecordError {
    /// The server could not be reached.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    /// The server rejected the request.
    #[error("the datastore rejected the request: {}", .0.message())]
    Refused(#[from] tonic::Status),
    /// The server has not confirmed a write.
    #[error("the datastore has not confirmed the change, which may still take effect: {}", .0.message())]
    Unconfirmed(tonic::Status),
    /// The local store could not be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The Raft proposal failed. The write may or may not have been applied.
    #[error("the write to the datastore failed: {0}")]
    Propose(#[from] ProposeError),
    /// The key holds a value that cannot be parsed, perhaps from a later release.
    #[error("this release cannot parse the value of the key /k3s-server/{0}: {1}")]
    Unreadable(&'static str, serde_json::Error),
}

/// Returns the key of a record.
pub fn key<R: ClusterRecord>() -> Bytes {
    format!("{PREFIX}{}", R::NAME).into()
}

/// Decodes the stored value of a record.
pub(crate) fn decode<R: ClusterRecord>(bytes: &[u8]) -> Result<R, RecordError> {
    let value = serde_json::from_slice(bytes).map(R::converted);
    value.map_err(|error| RecordError::Unreadable(R::NAME, error))
}

fn found<R: ClusterRecord>(stored: Option<KeyValue>) -> Result<RevisedRecord<R>, RecordError> {
    let Some(stored) = stored else { return Ok(RevisedRecord { value: None, revision: 0 }) };
    Ok(RevisedRecord { value: Some(decode(&stored.value)?), revision: stored.mod_revision })
}

/// Returns the transaction of a [`swap`].
pub fn swapping<R: ClusterRecord>(revision: i64, value: Option<&R>) -> TxnRequest {
    swapping_at(key::<R>(), revision, value)
}

/// Returns the transaction of a [`swap`] for a value of which the cluster stores many.
pub fn swapping_at(key: Bytes, revision: i64, value: Option<&impl Serialize>) -> TxnRequest {
    let stored = KeyValue { key, mod_revision: revision, ..KeyValue::default() };
    let write = |value| ObjectChange::Write(serde_json::to_vec(value).unwrap_or_default());
    unless_changed(&stored, value.map_or(ObjectChange::Delete, write))
}

/// Reads a record from the local store, which may lag behind the cluster. An uncached block is read
/// from the card, so a task that must not block on the card must not call this.
pub fn get<R: ClusterRecord>(node: &Node) -> Result<RevisedRecord<R>, RecordError> {
    get_stored(node.store())
}

/// Reads a record directly from a store, for use before the node runs.
pub fn get_stored<R: ClusterRecord>(store: &Store) -> Result<RevisedRecord<R>, RecordError> {
    found(store.beside_writer(|| store.read()?.get(&key::<R>(), None))?)
}

/// Reads a record from a view of the datastore.
pub fn get_in<R: ClusterRecord>(view: &DatastoreView<'_>) -> Result<RevisedRecord<R>, ReadError> {
    found(view.get(key::<R>())?).map_err(|error| ReadError::Failed(error.to_string()))
}

/// Writes the record, or deletes it if `value` is `None`, unless it has changed since `revision`.
/// Returns whether the write happened.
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
    channel: Channel,
    local: bool,
) -> Result<RevisedRecord<R>, RecordError> {
    let request = RangeRequest { key: key::<R>(), serializable: local, ..RangeRequest::default() };
    found(KvClient::new(channel).range(request).await?.into_inner().kvs.pop())
}

/// Reads a record through a server's client API, with a linearizable read.
pub async fn get_through<R: ClusterRecord>(
    through: &ClientTarget,
) -> Result<RevisedRecord<R>, RecordError> {
    range(through.open().await?, false).await
}

/// Reads a record through a server's client API from that server's local state. Needs no quorum.
pub async fn get_local_through<R: ClusterRecord>(
    through: &ClientTarget,
) -> Result<RevisedRecord<R>, RecordError> {
    get_local_on(through.open().await?).await
}

/// Works like [`get_local_through`] on a connection that is already open.
pub async fn get_local_on<R: ClusterRecord>(
    channel: Channel,
) -> Result<RevisedRecord<R>, RecordError> {
    range(channel, true).await
}

/// Performs a [`swap`] through a server's client API.
pub async fn swap_through<R: ClusterRecord>(
    through: &ClientTarget,
    revision: i64,
    value: Option<&R>,
) -> Result<bool, RecordError> {
    commit(through, swapping(revision, value), value).await
}

/// Writes two records in one transaction, unless either has changed since its revision.
pub async fn swap_both_through<A: ClusterRecord, B: ClusterRecord>(
    through: &ClientTarget,
    first: (i64, &A),
    second: (i64, &B),
) -> Result<bool, RecordError> {
    let mut request = swapping(first.0, Some(first.1));
    let more = swapping(second.0, Some(second.1));
    request.compare.extend(more.compare);
    request.success.extend(more.success);
    commit(through, request, Some(first.1)).await
}

/// Sends a transaction that writes `value`. A write whose response is lost may have happened, so
/// the record is then read back.
async fn commit<R: ClusterRecord>(
    through: &ClientTarget,
    request: TxnRequest,
    value: Option<&R>,
) -> Result<bool, RecordError> {
    match KvClient::new(through.open().await?).txn(request).await {
        Ok(response) => Ok(response.into_inner().succeeded),
        Err(status) if may_have_happened(&status) => {
            let json = |value: Option<&R>| serde_json::to_vec(&value).ok();
            let is_stored = get_through::<R>(through)
                .await
                .is_ok_and(|it| json(it.value.as_ref()) == json(value));
            is_stored.then_some(true).ok_or(RecordError::Unconfirmed(status))
        }
        Err(status) => Err(status.into()),
    }
}

/// Returns whether a request that has failed in this way may have taken effect nevertheless.
pub fn may_have_happened(status: &tonic::Status) -> bool {
    use tonic::Code::{Cancelled, DeadlineExceeded, Unavailable, Unknown};
    matches!(status.code(), Cancelled | DeadlineExceeded | Unavailable | Unknown)
}

/// Deletes the record if this release cannot parse it. Returns whether it was deleted.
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
