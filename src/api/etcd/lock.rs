//! The Lock service. A client holds a lock while its key is the first in a queue.

use bytes::Bytes;
use tonic::{Request, Response, Status};

use super::api::Api;
use super::budget::Account;
use super::concurrency::{Entry, Queue, Waiting, absent, get, kvs, op, put, revision_of};
use super::error::{EtcdError, as_unknown_status};
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::etcdserverpb::request_op::Request as Op;
use k3s_server_base::proto::v3lockpb::lock_server::Lock;
use k3s_server_base::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

/// The gRPC service for etcd's Lock API.
#[derive(Debug)]
pub(super) struct LockService(pub(super) Api);

/// Returns the transaction that adds the caller's key to the queue, or reads it if it exists, and
/// also reads the first key of the queue.
fn join(queue: &Queue, key: &Bytes, lease: i64) -> pb::TxnRequest {
    let first = op(Op::RequestRange(queue.first()));
    pb::TxnRequest {
        compare: vec![absent(key)],
        success: vec![put(key, Bytes::new(), lease), first.clone()],
        failure: vec![op(Op::RequestRange(get(key))), first],
    }
}

impl LockService {
    async fn acquire(
        &self,
        request: LockRequest,
        caller: &Account,
    ) -> Result<LockResponse, Status> {
        let api = &self.0;
        let lease = api.session(request.lease, caller).await?;
        let queue = Queue::new(&request.name);
        let key = queue.key(lease);
        let joined = api.txn(join(&queue, &key, lease), &api.own_call(caller)).await?.payload;
        let created = if joined.succeeded {
            revision_of(joined.header.as_ref())
        } else {
            kvs(&joined, 0).first().map_or(0, |kv| kv.create_revision)
        };
        let owner = kvs(&joined, 1).first();
        if owner.is_none_or(|owner| owner.create_revision == created) {
            return Ok(LockResponse { header: joined.header, key });
        }
        let waiting =
            Waiting::new(api.clone(), caller.clone(), Entry { key: key.clone(), created });
        api.wait_for_turn(&queue, created - 1, caller).await?;
        // The lease may have expired during the wait, which deletes the key.
        let mine = api.range(get(&key), &api.own_call(caller)).await?.payload;
        if mine.kvs.is_empty() {
            return Err(EtcdError::SessionExpired.into());
        }
        waiting.succeeded();
        Ok(LockResponse { header: mine.header, key })
    }
}

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let caller = self.0.call(&request).account;
        let acquired = self.acquire(request.into_inner(), &caller).await;
        acquired.map(Response::new).map_err(|status| as_unknown_status(&status))
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let call = self.0.own_call(&self.0.call(&request).account);
        let key = request.into_inner().key;
        let delete = pb::DeleteRangeRequest { key, ..Default::default() };
        let deleted = self.0.delete_range(delete, &call).await;
        let deleted = deleted.map_err(|status| as_unknown_status(&status))?.payload;
        Ok(Response::new(UnlockResponse { header: deleted.header }))
    }
}
