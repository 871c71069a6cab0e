//! The KV service: ranges, puts, deletes and transactions. `compaction` implements the `Compact`
//! call.
//!
//! The methods on `Api` implement the service without gRPC, and the Lock and Election services use
//! them too.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use super::api::{Api, Call, Extent, Freshness, Read, wrong_reply};
use super::budget::Permit;
use super::list;
use super::range_stream;
use super::response_body::{self, MeteredResponse, NoMessages};
use super::timeout::client_timeout;
use super::validate::{self, Previous};
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::etcdserverpb::kv_server::Kv;
use k3s_server_store::apply::{self, Counting, List, Operations, Reply};
use k3s_server_store::command::Command;

/// The gRPC service for etcd's KV API.
#[derive(Debug)]
pub(super) struct KvService(pub(super) Api);

impl Api {
    /// Reads a range into a decoded response. This is for internal callers that read a few keys.
    pub(super) async fn range(
        &self,
        request: pb::RangeRequest,
        call: &Call,
    ) -> Result<MeteredResponse<pb::RangeResponse>, Status> {
        let freshness = self.begin_range(&request, call).await?;
        let (extent, request) = (extent(&request), Arc::new(request));
        let read =
            move |view: &_, meter: &_| apply::range_within(view, &request, Counting::Whole, meter);
        let read = self.read(call, &freshness, extent, read).await?;
        let (mut response, revision, permit) = read;
        response.header = self.header_at(revision);
        Ok(MeteredResponse::new(response, permit))
    }

    /// Serves a range of any size, with key-values that the store has already encoded.
    async fn list(
        &self,
        request: pb::RangeRequest,
        call: &Call,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let freshness = self.begin_range(&request, call).await?;
        let request = Arc::new(request);
        let counting = self.counts().counting(&request);
        let read = self.read_list(&request, counting, usize::MAX, &freshness, call).await?;
        let (list, revision, permit) = read;
        self.counts().note(&request, &list, revision);
        Ok(list::respond(self.header_at(revision), list, permit))
    }

    async fn begin_range(
        &self,
        request: &pb::RangeRequest,
        call: &Call,
    ) -> Result<Freshness, Status> {
        validate::range(request)?;
        if !request.serializable {
            self.refuse_on_learner()?;
        }
        let freshness = self.freshness(request.serializable, call.deadline).await?;
        self.parts().node.count(Operations::RANGE);
        Ok(freshness)
    }

    /// Reads a range as an encoded list without a header. The list is cut short if one half of it
    /// would exceed `half_max` bytes.
    pub(super) async fn read_list(
        &self,
        request: &Arc<pb::RangeRequest>,
        counting: Counting,
        half_max: usize,
        freshness: &Freshness,
        call: &Call,
    ) -> Result<Read<List>, Status> {
        let (extent, request) = (extent(request), Arc::clone(request));
        let read = move |view: &_, meter: &_| {
            apply::list_within(view, &request, counting, half_max, meter)
        };
        self.read(call, freshness, extent, read).await
    }

    /// Reserves memory for a write's response, which can contain the results of reads and previous
    /// values.
    ///
    /// The response cannot be postponed once the write is in the log, so its size is estimated
    /// beforehand from the current store. Any difference is charged when the response exists.
    async fn reserve_for_response(
        &self,
        previous: Previous,
        call: &Call,
    ) -> Result<Option<Permit>, Status> {
        if previous.ranges.is_empty() {
            return Ok(None);
        }
        let ranges = Arc::new(previous.ranges);
        let few = ranges.iter().all(|range| range.range_end.is_empty()) && ranges.len() <= 4;
        let extent = if few { Extent::FewKeys } else { Extent::ManyKeys };
        let measure = move |view: &_, meter: &_| {
            for range in ranges.iter() {
                // A range that is refused adds nothing to the estimate. Applying the write decides
                // whether it is really refused.
                drop(apply::range_within(view, range, Counting::Skipped, meter)?);
            }
            Ok(Ok(()))
        };
        let ((), _, permit) = self.read(call, &Freshness::Serializable, extent, measure).await?;
        Ok(Some(permit))
    }

    pub(super) async fn put(
        &self,
        request: pb::PutRequest,
        call: &Call,
    ) -> Result<MeteredResponse<pb::PutResponse>, Status> {
        self.check_quota(&request).await?;
        validate::put(&request)?;
        validate::size(&request, self.settings().request_bytes_max)?;
        let permit = self.reserve_for_response(Previous::of_put(&request), call).await?;
        match self.write(Command::Put(request), call).await? {
            (Reply::Put(mut response), revision) => {
                response.header = self.header_at(revision);
                Ok(MeteredResponse { payload: response, permit })
            }
            (other, _) => Err(wrong_reply(&other)),
        }
    }

    pub(super) async fn delete_range(
        &self,
        request: pb::DeleteRangeRequest,
        call: &Call,
    ) -> Result<MeteredResponse<pb::DeleteRangeResponse>, Status> {
        validate::delete_range(&request)?;
        validate::size(&request, self.settings().request_bytes_max)?;
        let permit = self.reserve_for_response(Previous::of_delete(&request), call).await?;
        match self.write(Command::DeleteRange(request), call).await? {
            (Reply::DeleteRange(mut response), revision) => {
                response.header = self.header_at(revision);
                Ok(MeteredResponse { payload: response, permit })
            }
            (other, _) => Err(wrong_reply(&other)),
        }
    }

    pub(super) async fn txn(
        &self,
        request: pb::TxnRequest,
        call: &Call,
    ) -> Result<MeteredResponse<pb::TxnResponse>, Status> {
        self.check_quota(&request).await?;
        validate::txn(&request, self.settings().txn_ops_max)?;
        if apply::is_read_only(&request) {
            return self.read_txn(request, call).await;
        }
        validate::size(&request, self.settings().request_bytes_max)?;
        let permit = self.reserve_for_response(Previous::of_txn(&request), call).await?;
        match self.write(Command::Txn(request), call).await? {
            (Reply::Txn(mut response), revision) => {
                response.header = self.header_at(revision);
                Ok(MeteredResponse { payload: response, permit })
            }
            (other, _) => Err(wrong_reply(&other)),
        }
    }

    /// Serves a read-only transaction, which needs no log entry.
    async fn read_txn(
        &self,
        request: pb::TxnRequest,
        call: &Call,
    ) -> Result<MeteredResponse<pb::TxnResponse>, Status> {
        let serializable = validate::is_serializable(&request);
        let freshness = self.freshness(serializable, call.deadline).await?;
        let request = Arc::new(request);
        let read = move |view: &_, meter: &_| apply::read_only_txn_within(view, &request, meter);
        let (mut response, revision, permit) =
            self.read(call, &freshness, Extent::ManyKeys, read).await?;
        self.parts().node.count(Operations::of_txn(&response));
        response.header = self.header_at(revision);
        Ok(MeteredResponse::new(response, permit))
    }
}

fn extent(request: &pb::RangeRequest) -> Extent {
    if request.range_end.is_empty() { Extent::FewKeys } else { Extent::ManyKeys }
}

#[tonic::async_trait]
impl Kv for KvService {
    type RangeStreamStream = NoMessages<pb::RangeStreamResponse>;

    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let call = self.0.call(&request);
        self.0.list(request.into_inner(), &call).await
    }

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let call = self.0.call(&request);
        let chunks = range_stream::open(self.0.clone(), request.into_inner(), call).await?;
        Ok(response_body::stream(chunks))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let call = self.0.call(&request);
        Ok(self.0.put(request.into_inner(), &call).await?.respond())
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let call = self.0.call(&request);
        Ok(self.0.delete_range(request.into_inner(), &call).await?.respond())
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let call = self.0.call(&request);
        Ok(self.0.txn(request.into_inner(), &call).await?.respond())
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let wait_limit = client_timeout(request.metadata().as_ref());
        Ok(Response::new(self.0.compact(request.into_inner(), wait_limit).await?))
    }
}
