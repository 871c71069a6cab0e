//! Reads and changes the tokens in the datastore.

use super::bootstrap::{self, BootstrapKeys};
use crate::datastore_error::DatastoreError;
use k3s_server_base::env::BoxFuture;
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::proto::node::FlagsRequest;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::rotation;
use k3s_server_settings::critical_flags::ClusterFlags;

/// The token state in the datastore.
#[derive(Clone, Debug, Default)]
pub struct StoredTokens {
    /// The keys of K3s' bootstrap data.
    pub bootstrap: BootstrapKeys,
    /// The encrypted token that a rotation has announced.
    pub next: Option<Vec<u8>>,
}

/// The datastore's operations on tokens.
pub trait TokenStore: Send + Sync {
    /// Reads the current state with a linearizable read.
    fn read_tokens(&self) -> BoxFuture<'_, Result<StoredTokens, DatastoreError>>;
    /// Reads the critical flags that belong to the data of the last [`Self::read_tokens`].
    fn read_flags(&self) -> BoxFuture<'_, Option<ClusterFlags>> {
        Box::pin(async { None })
    }

    /// Stores an encrypted token until K3s has it too, in case the rotation is interrupted.
    fn announce(&self, sealed: Vec<u8>) -> BoxFuture<'_, Result<(), DatastoreError>>;
    /// Makes an encrypted token the cluster's token.
    fn settle(&self, sealed: Vec<u8>) -> BoxFuture<'_, Result<(), DatastoreError>>;
}

impl TokenStore for ClientTarget {
    fn read_flags(&self) -> BoxFuture<'_, Option<ClusterFlags>> {
        Box::pin(async move {
            let mut client = AdminClient::new(self.open().await.ok()?);
            let reply = client.flags(FlagsRequest { local: true }).await.ok()?;
            ClusterFlags::decode(&reply.get_ref().record).ok()
        })
    }

    fn read_tokens(&self) -> BoxFuture<'_, Result<StoredTokens, DatastoreError>> {
        Box::pin(async move {
            let mut client = KvClient::new(self.open().await?);
            // '0' is the character after '/'.
            let end = format!("{}0", bootstrap::PREFIX.trim_end_matches('/'));
            let all = RangeRequest {
                key: bootstrap::PREFIX.into(),
                range_end: end.into(),
                ..RangeRequest::default()
            };
            let found = client.range(all).await?.into_inner().kvs;
            let next = RangeRequest { key: rotation::NEXT.into(), ..RangeRequest::default() };
            let next = client.range(next).await?.into_inner().kvs.pop();
            let named =
                |one: KeyValue| (String::from_utf8_lossy(&one.key).into_owned(), one.value.len());
            Ok(StoredTokens {
                bootstrap: BootstrapKeys::of(found.into_iter().map(named)),
                next: next.map(|one| one.value.to_vec()),
            })
        })
    }

    fn announce(&self, sealed: Vec<u8>) -> BoxFuture<'_, Result<(), DatastoreError>> {
        Box::pin(async move {
            KvClient::new(self.open().await?).put(put(rotation::NEXT, sealed)).await?;
            Ok(())
        })
    }

    fn settle(&self, sealed: Vec<u8>) -> BoxFuture<'_, Result<(), DatastoreError>> {
        let delete = DeleteRangeRequest { key: rotation::NEXT.into(), ..Default::default() };
        let both =
            [Request::RequestPut(put(rotation::KEY, sealed)), Request::RequestDeleteRange(delete)];
        let success = both.map(|request| RequestOp { request: Some(request) }).into();
        Box::pin(async move {
            let request = TxnRequest { success, ..TxnRequest::default() };
            KvClient::new(self.open().await?).txn(request).await?;
            Ok(())
        })
    }
}

fn put(key: &'static [u8], value: Vec<u8>) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}
