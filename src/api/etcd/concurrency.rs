//! The queues of keys on which the Lock and Election services are built.
//!
//! A client that wants a lock or the leadership puts the key `name/<lease in hex>`. The client
//! whose key has the lowest create revision is the holder, and each other client waits until the
//! keys before its own are deleted. A queue consists of ordinary keys, so etcd's client libraries
//! and these services can share it.

use std::time::Duration;

use bytes::Bytes;
use tonic::Status;

use super::api::Api;
use super::budget::{Account, Permit};
use super::error::EtcdError;
use super::watch::next_messages;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use k3s_server_base::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::etcdserverpb::response_op::Response;
use k3s_server_base::proto::mvccpb::{Event, KeyValue};
use k3s_server_store::mvcc::KeyRange;
use k3s_server_store::watch::{Body, Create, Part, WatchStream, WatcherOptions};

/// The TTL of the lease that is granted if the caller supplies none. This is etcd's default for
/// sessions.
const SESSION_TTL_SECS: i64 = 60;

/// The delay before a failed cleanup is retried.
const CLEAN_UP_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The number of cleanup attempts. The lease removes the entry in any case.
const CLEAN_UP_TRIES: usize = 5;

/// The queue of a lock or an election, which consists of all keys with the prefix `name/`.
#[derive(Clone, Debug)]
pub(super) struct Queue {
    prefix: Bytes,
    end: Bytes,
}

/// A client's key in a queue, with its create revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) key: Bytes,
    pub(super) created: i64,
}

impl Queue {
    pub(super) fn new(name: &Bytes) -> Self {
        let mut prefix = name.to_vec();
        prefix.push(b'/');
        let mut end = prefix.clone();
        end.pop();
        // '/' + 1: the first key that does not begin with the prefix.
        end.push(b'/' + 1);
        Self { prefix: prefix.into(), end: end.into() }
    }

    pub(super) fn key(&self, lease: i64) -> Bytes {
        let mut key = self.prefix.to_vec();
        key.extend_from_slice(hex(lease).as_bytes());
        key.into()
    }

    /// Returns the request that reads the first key in the queue.
    pub(super) fn first(&self) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.prefix.clone(),
            range_end: self.end.clone(),
            limit: 1,
            sort_order: SortOrder::Ascend.into(),
            sort_target: SortTarget::Create.into(),
            ..Default::default()
        }
    }

    /// Returns the request that reads the last key that was created at or before revision
    /// `created`.
    fn last_until(&self, created: i64) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.prefix.clone(),
            range_end: self.end.clone(),
            limit: 1,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Create.into(),
            max_create_revision: created,
            ..Default::default()
        }
    }

    pub(super) fn range(&self) -> KeyRange {
        KeyRange::Span(self.prefix.clone(), self.end.clone())
    }
}

/// Formats a lease id in hexadecimal as Go does, with a sign if it is negative.
fn hex(lease: i64) -> String {
    let sign = if lease < 0 { "-" } else { "" };
    format!("{sign}{:x}", lease.unsigned_abs())
}

pub(super) fn get(key: &Bytes) -> pb::RangeRequest {
    pb::RangeRequest { key: key.clone(), ..Default::default() }
}

pub(super) fn op(request: Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

pub(super) fn delete(key: &Bytes) -> pb::RequestOp {
    op(Request::RequestDeleteRange(pb::DeleteRangeRequest {
        key: key.clone(),
        ..Default::default()
    }))
}

pub(super) fn put(key: &Bytes, value: Bytes, lease: i64) -> pb::RequestOp {
    let key = key.clone();
    op(Request::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() }))
}

/// Returns a comparison that holds if the key does not exist.
pub(super) fn absent(key: &Bytes) -> pb::Compare {
    created_at(key, 0)
}

/// Returns a comparison that holds if the key has this create revision. Revision 0 means that the
/// key does not exist.
pub(super) fn created_at(key: &Bytes, created: i64) -> pb::Compare {
    pb::Compare {
        target: CompareTarget::Create.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(created)),
        ..Default::default()
    }
}

/// Returns the key-values of the range response at `index` in a transaction's response.
pub(super) fn kvs(response: &pb::TxnResponse, index: usize) -> &[KeyValue] {
    match response.responses.get(index).and_then(|op| op.response.as_ref()) {
        Some(Response::ResponseRange(range)) => &range.kvs,
        Some(
            Response::ResponsePut(_) | Response::ResponseDeleteRange(_) | Response::ResponseTxn(_),
        )
        | None => &[],
    }
}

pub(super) fn revision_of(header: Option<&pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

impl Api {
    /// Returns `lease`, or grants a new lease if it is 0.
    pub(super) async fn session(&self, lease: i64, caller: &Account) -> Result<i64, Status> {
        if lease != 0 {
            return Ok(lease);
        }
        let request = pb::LeaseGrantRequest { ttl: SESSION_TTL_SECS, id: 0 };
        Ok(self.grant(request, &self.own_call(caller)).await?.id)
    }

    /// Waits until no key created at or before `created` is left in the queue.
    pub(super) async fn wait_for_turn(
        &self,
        queue: &Queue,
        created: i64,
        caller: &Account,
    ) -> Result<(), Status> {
        loop {
            let last = self.range(queue.last_until(created), &self.own_call(caller)).await?.payload;
            let Some(before) = last.kvs.first() else { return Ok(()) };
            let key = before.key.clone();
            let since = revision_of(last.header.as_ref());
            // Release the response's memory before a wait that may be long.
            drop(last);
            self.wait_for_delete(key, since + 1, caller).await?;
        }
    }

    async fn wait_for_delete(
        &self,
        key: Bytes,
        start: i64,
        caller: &Account,
    ) -> Result<(), Status> {
        let options = WatcherOptions { no_put: true, ..WatcherOptions::default() };
        let events = self.follow(KeyRange::One(key), start, options)?;
        while next_events(&events, caller).await?.0.is_empty() {}
        Ok(())
    }

    /// Starts watching a range of keys from the revision `start`.
    pub(super) fn follow(
        &self,
        range: KeyRange,
        start: i64,
        options: WatcherOptions,
    ) -> Result<WatchStream<k3s_server_store::mvcc::Store>, Status> {
        let stream = self.parts().hub.open(self.parts().node.store().clone());
        stream.create(Create { id: 0, range, start, options }, self.revision()?);
        Ok(stream)
    }

    /// Deletes an entry from its queue, after the call that created it was cancelled or failed.
    pub(super) async fn leave(&self, entry: Entry, caller: &Account) {
        for _ in 0..CLEAN_UP_TRIES {
            let request = pb::TxnRequest {
                compare: vec![created_at(&entry.key, entry.created)],
                success: vec![delete(&entry.key)],
                failure: vec![],
            };
            match self.txn(request, &self.own_call(caller)).await {
                Ok(_) => return,
                Err(status) => {
                    tracing::debug!(
                        reason = status.message(),
                        "failed to delete an abandoned lock or election key; will retry"
                    );
                    self.parts().env.clock.sleep(CLEAN_UP_RETRY_DELAY).await;
                }
            }
        }
    }
}

/// Waits for the next messages of a watch, and returns their events with the memory permit. The
/// list is empty if the messages contained no events.
pub(super) async fn next_events(
    stream: &WatchStream<k3s_server_store::mvcc::Store>,
    caller: &Account,
) -> Result<(Vec<Event>, Permit), Status> {
    let (messages, permit) = next_messages(stream, caller).await?;
    let mut events = Vec::new();
    for message in messages {
        match message.body {
            Body::Events { parts, .. } => {
                events.extend(parts.iter().flat_map(Part::events).cloned());
            }
            Body::Compacted(_) => return Err(EtcdError::Compacted.into()),
            // The callers watch a single key, or only puts, so a bulk delete has no events for
            // them.
            Body::Stored { .. } => {}
            Body::Created | Body::Refused(_) | Body::Canceled | Body::Progress => {}
        }
    }
    Ok((events, permit))
}

/// A guard that deletes a queue entry when it is dropped before the wait has succeeded. A client
/// that disconnects while waiting must not block the clients behind it.
///
/// A call that is cancelled while its key is being written leaves the key to its lease, as in etcd.
/// A retry with that lease may already hold the lock through the same key.
#[derive(Debug)]
pub(super) struct Waiting {
    api: Api,
    caller: Account,
    entry: Option<Entry>,
}

impl Waiting {
    pub(super) const fn new(api: Api, caller: Account, entry: Entry) -> Self {
        Self { api, caller, entry: Some(entry) }
    }

    /// Disarms the guard, because the entry has reached the front of the queue.
    pub(super) fn succeeded(mut self) {
        self.entry = None;
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if let Some(entry) = self.entry.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let api = self.api.clone();
            let caller = self.caller.clone();
            runtime.spawn(async move { api.leave(entry, &caller).await });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_those_of_etcds_client_library() {
        let queue = Queue::new(&Bytes::from_static(b"lock"));
        assert_eq!(queue.key(0x694d_7a1b), Bytes::from_static(b"lock/694d7a1b"));
        assert_eq!(queue.key(-255), Bytes::from_static(b"lock/-ff"));
    }

    #[test]
    fn queue_is_everything_below_the_name_and_nothing_else() {
        let queue = Queue::new(&Bytes::from_static(b"lock"));
        let KeyRange::Span(start, end) = queue.range() else { panic!("expected a span") };
        let inside = |key: &str| start <= key.as_bytes() && key.as_bytes() < end.as_ref();
        assert!(inside("lock/1") && inside("lock/\u{7f}"));
        assert!(!inside("lock") && !inside("lock0") && !inside("lock-2/1"));
    }
}
