//! Tests etcd's rules individually, and in combination against a model.
#![allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::wildcard_enum_match_arm,
    reason = "the model is as short as it can be, and its numbers are small"
)]

mod budget;
mod model;
pub(crate) mod random;
mod rules;

use bytes::Bytes;
use pb::request_op::Request;
use pb::response_op::Response;
use prost::Message as _;
use tempfile::TempDir;

use super::*;
use crate::mvcc::{DrainOn, Store, StoreOptions};
use k3s_server_base::env::host;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::testkit::wait;
use k3s_server_base::types::{LogIndex, NodeId, Term};

pub(super) const OPTIONS: StoreOptions =
    StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };

/// A store and the entries applied to it so far.
pub(crate) struct Machine {
    pub(crate) store: Store,
    pub(super) dir: TempDir,
    index: u64,
}

impl Machine {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&host::env(), &dir.path().join("state.redb"), &OPTIONS).unwrap();
        Self { store, dir, index: 0 }
    }

    /// Applies commands as one batch.
    pub(crate) fn batch(&mut self, commands: &[Command]) -> Vec<Applied> {
        let first = self.index;
        self.index += commands.len() as u64;
        self.store
            .write(|txn| {
                (first..)
                    .zip(commands)
                    .map(|(index, command)| apply(txn, log_id(index), command))
                    .collect()
            })
            .unwrap()
    }

    pub(crate) fn apply(&mut self, command: Command) -> Applied {
        self.batch(&[command]).remove(0)
    }

    /// Applies a command that must succeed, and returns its reply.
    pub(super) fn reply(&mut self, command: Command) -> Reply {
        self.apply(command).outcome.reply.unwrap()
    }

    /// Applies a command that must be refused without changes, and returns the refusal.
    pub(super) fn refusal(&mut self, command: Command) -> Refusal {
        let before = self.store.read().unwrap().revision();
        let applied = self.apply(command);
        assert_eq!(applied.events, None);
        assert_eq!(applied.leases, []);
        assert_eq!(self.store.read().unwrap().revision(), before);
        applied.outcome.reply.unwrap_err()
    }

    pub(super) fn put(&mut self, key: &str, value: &str) {
        self.reply(put(key, value));
    }

    /// Forgets the last entries, which a restored snapshot does not hold.
    pub(super) const fn rewind(&mut self, entries: u64) {
        self.index -= entries;
    }

    pub(crate) fn revision(&self) -> i64 {
        self.store.read().unwrap().revision().get()
    }

    pub(super) fn get(&self, key: &str) -> Option<KeyValue> {
        self.store.read().unwrap().get(key.as_bytes(), None).unwrap()
    }

    /// Returns a hash of all keys.
    pub(super) fn keys(&self) -> u32 {
        self.store.read().unwrap().hash_kv(None).unwrap().unwrap().0
    }

    /// Serves a range both as a message and as an encoded list.
    pub(super) fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Refusal> {
        let view = self.store.read().unwrap();
        let ranged = super::range(&view, &request).unwrap();
        let list = list_within(&view, &request, Counting::Whole, usize::MAX, &Unbounded).unwrap();
        assert_eq!(list.map(|list| decoded(&list)), ranged);
        ranged
    }
}

/// Decodes a list into a range response.
pub(super) fn decoded(list: &List) -> pb::RangeResponse {
    let kvs = pb::RangeResponse::decode(&*list.pieces.concat()).unwrap().kvs;
    assert_eq!((list.keys, list.is_cut), (kvs.len(), false));
    assert_eq!(list.last, kvs.last().map(|kv| kv.key.clone()).unwrap_or_default());
    pb::RangeResponse { header: None, kvs, more: list.more, count: list.count }
}

pub(super) fn log_id(index: u64) -> LogId {
    LogId { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) }
}

pub(crate) fn b(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub(super) fn put_request(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest { key: b(key), value: b(value), ..Default::default() }
}

pub(super) fn put(key: &str, value: &str) -> Command {
    Command::Put(put_request(key, value))
}

pub(super) fn delete_request(key: &str, end: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: b(key), range_end: b(end), prev_kv: false }
}

pub(super) fn grant(id: i64) -> Command {
    Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 })
}

pub(super) fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: b("\0"), range_end: b("\0"), ..Default::default() }
}

pub(super) fn op(request: Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

pub(super) fn put_op(key: &str, value: &str) -> pb::RequestOp {
    op(Request::RequestPut(put_request(key, value)))
}

pub(super) fn get_op(key: &str) -> pb::RequestOp {
    op(Request::RequestRange(pb::RangeRequest { key: b(key), ..Default::default() }))
}

pub(super) fn delete_op(key: &str) -> pb::RequestOp {
    op(Request::RequestDeleteRange(delete_request(key, "")))
}

pub(super) fn txn(
    compare: Vec<pb::Compare>,
    success: Vec<pb::RequestOp>,
    failure: Vec<pb::RequestOp>,
) -> pb::TxnRequest {
    pb::TxnRequest { compare, success, failure }
}

pub(super) fn keys(kvs: &[KeyValue]) -> String {
    kvs.iter().map(|kv| kv.key.escape_ascii().to_string()).collect::<Vec<_>>().join(" ")
}

pub(super) fn inner_revision(response: &pb::ResponseOp) -> i64 {
    let header = match response.response.as_ref().unwrap() {
        Response::ResponseRange(response) => &response.header,
        Response::ResponsePut(response) => &response.header,
        Response::ResponseDeleteRange(response) => &response.header,
        Response::ResponseTxn(response) => &response.header,
    };
    header.as_ref().unwrap().revision
}
