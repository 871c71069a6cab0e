//! Reads and erases the records through a server, for a command.

use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::format::{self, Cursor, Deletion, INDEX_PREFIX, ObjectRecord, REQUEST_KEY};
use super::groups::DeletionGroup;
use crate::error::{Result, UndeleteError};
use k3s_server_appliance::boards::record;
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_base::proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::objects;

/// The time for which a command waits until the latest deletions are recorded.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(45);
const POLL: Duration = Duration::from_millis(50);

/// The number of keys in one response, and a size that fits so many of the largest.
const PAGE_KEYS: i64 = 64;
const PAGE_KEYS_WITHOUT_VALUES: i64 = 2_000;
const RESPONSE_BYTES_MAX: usize = 128 << 20;

/// The number of requests in one transaction, which is below etcd's default limit.
const REQUESTS_MAX: usize = 100;

/// A connection to the datastore.
pub struct Records(KvClient<Channel>);

impl Records {
    pub async fn open(datastore: &ClientTarget) -> Result<Self> {
        let channel = datastore.open().await.map_err(UndeleteError::new)?;
        Ok(Self(KvClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)))
    }

    /// Waits until every deletion up to now is recorded.
    pub async fn catch_up(&mut self) -> Result<()> {
        let request = PutRequest { key: REQUEST_KEY.into(), ..PutRequest::default() };
        let requested = match self.0.put(request.clone()).await {
            Ok(response) => response.into_inner().header.map_or(0, |header| header.revision),
            // Nothing is recorded while writes are stopped, and nothing can be created either.
            Err(status) if status.code() == Code::ResourceExhausted => return Ok(()),
            Err(status) => return Err(refused(status)),
        };

        // The recorders watch only deletions, and `mark_undeleted` reads the key's revision.
        let deletion = DeleteRangeRequest { key: REQUEST_KEY.into(), ..Default::default() };
        self.0.delete_range(deletion).await.map_err(refused)?;
        self.0.put(request).await.map_err(refused)?;

        let began = Instant::now();
        while began.elapsed() < CATCH_UP_TIMEOUT {
            let stored = self.get(record::key::<Cursor>()).await?;
            let cursor = stored.and_then(|it| serde_json::from_slice::<Cursor>(&it.value).ok());
            if cursor.is_some_and(|cursor| cursor.revision > requested) {
                return Ok(());
            }
            tokio::time::sleep(POLL).await;
        }
        Err(UndeleteError::new("the servers have not recorded the latest deletions")
            .fix("follow `k3s-server status`, or name a backup with --from"))
    }

    /// Returns the groups of all namespaces, in the order in which they have ended.
    /// It needs no quorum. After [`Self::catch_up`], this server has all records.
    pub async fn groups(&mut self) -> Result<DeletionIndex> {
        let range = RangeRequest { serializable: true, ..range_of(INDEX_PREFIX) };
        let mut stored = Vec::new();
        self.each_in(range, &mut |summary| stored.push(summary)).await?;

        let mut deletions = Vec::new();
        for KeyValue { key, value, .. } in stored {
            deletions.push(serde_json::from_slice(&value).map_err(|it| unreadable(&key, it))?);
        }
        Ok(DeletionIndex(DeletionGroup::all(deletions)))
    }

    /// Returns the objects of a deletion, each with the key that it had.
    pub(crate) async fn objects(
        &mut self,
        deletion: &Deletion,
    ) -> Result<Vec<(String, ObjectRecord)>> {
        let mut stored = Vec::new();
        self.each(&deletion.objects_prefix(), &mut |record| stored.push(record)).await?;
        stored.into_iter().map(decode).collect()
    }

    /// Returns one object of a deletion, if that has it.
    pub(crate) async fn object(
        &mut self,
        namespace: &str,
        id: i64,
        key: &str,
    ) -> Result<Option<ObjectRecord>> {
        let deletion = Deletion { namespace: namespace.to_owned(), id, ..Deletion::default() };
        let stored = self.get(deletion.record_key(key)).await?;
        Ok(stored.map(decode).transpose()?.map(|(_, record)| record))
    }

    /// Returns the id of the deletion and the key of each recorded object of a namespace.
    pub(crate) async fn object_keys(&mut self, namespace: &str) -> Result<Vec<(i64, String)>> {
        let prefix = format::objects_prefix(namespace);
        let range =
            RangeRequest { keys_only: true, limit: PAGE_KEYS_WITHOUT_VALUES, ..range_of(&prefix) };
        let mut keys = Vec::new();
        self.each_in(range, &mut |record| {
            keys.extend(
                format::split_record_key(&record.key).map(|(id, key)| (id, key.to_owned())),
            );
        })
        .await?;
        Ok(keys)
    }

    pub(crate) async fn get(&mut self, key: impl Into<Bytes>) -> Result<Option<KeyValue>> {
        let request = RangeRequest { key: key.into(), ..RangeRequest::default() };
        Ok(self.0.range(request).await.map_err(refused)?.into_inner().kvs.pop())
    }

    /// Calls `see` for every key under a prefix.
    pub(crate) async fn each(
        &mut self,
        prefix: &str,
        see: &mut (dyn FnMut(KeyValue) + Send),
    ) -> Result<()> {
        self.each_in(range_of(prefix), see).await
    }

    async fn each_in(
        &mut self,
        mut range: RangeRequest,
        see: &mut (dyn FnMut(KeyValue) + Send),
    ) -> Result<()> {
        loop {
            let page = self.0.range(range.clone()).await.map_err(refused)?.into_inner();
            let Some(last) = page.kvs.last() else { return Ok(()) };
            range.key = [&last.key[..], &[0]].concat().into();
            page.kvs.into_iter().for_each(&mut *see);
            if !page.more {
                return Ok(());
            }
        }
    }

    /// Stores a value, unless its key exists. Returns whether it was stored.
    pub(crate) async fn create(&mut self, key: &str, value: Vec<u8>) -> Result<bool> {
        let key = Bytes::from(key.to_owned());
        let compare = vec![objects::absent(key.clone())];
        let success = vec![format::put(key, value)];
        let response = self.0.txn(TxnRequest { compare, success, failure: Vec::new() }).await;
        Ok(response.map_err(refused)?.into_inner().succeeded)
    }

    /// Notes that a group is being brought back, so that a repeated command takes the same one.
    pub(crate) async fn mark_undeleted(&mut self, group: &DeletionGroup) -> Result<()> {
        let request = self.get(REQUEST_KEY).await?;
        let revision = request.map_or(0, |request| request.mod_revision);

        for part in group.parts() {
            while let Some(stored) = self.get(part.index_key()).await? {
                let mut deletion: Deletion = serde_json::from_slice(&stored.value)
                    .map_err(|error| unreadable(&stored.key, error))?;
                deletion.undeleted_at = Some(revision);

                let transaction =
                    record::swapping_at(stored.key, stored.mod_revision, Some(&deletion));
                if self.0.txn(transaction).await.map_err(refused)?.into_inner().succeeded {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Sends requests that only delete, which the datastore accepts with a full quota too.
    pub(crate) async fn erase(&mut self, requests: &[RequestOp]) -> Result<()> {
        for chunk in requests.chunks(REQUESTS_MAX) {
            let transaction = TxnRequest { success: chunk.to_vec(), ..TxnRequest::default() };
            self.0.txn(transaction).await.map_err(refused)?;
        }
        Ok(())
    }
}

/// The recorded deletions of all namespaces.
#[derive(Debug, Default)]
pub struct DeletionIndex(pub(crate) Vec<DeletionGroup>);

impl DeletionIndex {
    /// Returns the groups of a namespace, the latest first.
    pub(crate) fn of(&self, namespace: &str) -> Vec<&DeletionGroup> {
        self.0.iter().rev().filter(|group| group.namespace() == namespace).collect()
    }

    /// Returns the deletions of all namespaces.
    pub(crate) fn deletions(&self) -> impl Iterator<Item = &Deletion> {
        self.0.iter().flat_map(DeletionGroup::parts)
    }
}

fn range_of(prefix: &str) -> RangeRequest {
    RangeRequest {
        key: prefix.to_owned().into(),
        range_end: format::end_of(prefix),
        limit: PAGE_KEYS,
        ..RangeRequest::default()
    }
}

fn decode(stored: KeyValue) -> Result<(String, ObjectRecord)> {
    let Some((_, key)) = format::split_record_key(&stored.key) else {
        return Err(unreadable(&stored.key, "it does not end in the key of an object"));
    };
    let record = ObjectRecord::decode(stored.value).map_err(|it| unreadable(&stored.key, it))?;
    Ok((key.to_owned(), record))
}

fn unreadable(key: &[u8], cause: impl std::fmt::Display) -> UndeleteError {
    UndeleteError::new(format!("cannot read the record {}: {cause}", key.escape_ascii()))
        .fix("run the command on a server with the newest release, or name a backup with --from")
}

fn refused(status: Status) -> UndeleteError {
    UndeleteError::new(format!("the datastore has refused a request: {}", status.message()))
        .fix("follow `k3s-server status`, and repeat the command")
}
