//! The KV service: ranges, puts, deletes and transactions. `compaction` implements the `Compact`
//! call.
//!
//! The methods on `Api` implement the service without gRPC, and the Lock and Election services use
//! them too.

use std::sync::Arc;

use prost::Message;
use tonic::{Request, Response, Status};

use super::api::{Api, Call, Extent, Freshness, SizeLimit, response_too_large, scan, wrong_reply};
use super::budget::Permit;
use super::error::{EtcdError, store_failed};
use super::large_response::LargeResponse;
use super::list;
use super::range_stream;
use super::response_body::{self, MeteredResponse, NoMessages};
use super::timeout::client_timeout;
use super::validate::{self, Previous};
use k3s_server_base::env::io_priority;
use k3s_server_base::limits;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::etcdserverpb::kv_server::Kv;
use k3s_server_base::types::Revision;
use k3s_server_store::apply::{self, Counting, Operations, Outline, Refusal, Reply};
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::{ReadTxn, StoreError};
use k3s_server_store::streamed::{Streamed, outline_request};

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
        let extent = Extent::of(&request);
        let request = Arc::new(request);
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
        let extent = Extent::of(&request);
        let range = Arc::clone(&request);
        let read = move |view: &_, meter: &_| {
            let bytes_max = usize::MAX;
            apply::list_within(view, &range, counting, bytes_max, meter)
        };
        let whole = self.read_within(call, &freshness, extent, SizeLimit::STREAMABLE, read).await?;
        if let Some((list, revision, permit)) = whole {
            self.counts().note(&request, &list, revision);
            return Ok(list::respond(self.header_at(revision), list, permit));
        }

        // The response is too large for memory. Its outline has everything but the key-values,
        // which are read while they are sent.
        let outline = move |api: &Self, view: &ReadTxn| {
            let revision = view.revision();
            let header = api.header_at(revision);
            let count = pb::RangeRequest { count_only: true, ..pb::RangeRequest::clone(&request) };
            let outline = apply::range(view, &count)?;
            let outline = outline.map(|outline| pb::RangeResponse { header, ..outline });
            Ok(outline.map(|outline| Streamed::range(&request, &outline, revision)))
        };
        self.read_large::<pb::RangeResponse>(call, &freshness, outline).await?.respond().await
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

    /// Prepares a large response to a read. `outline` runs the read without its key-values.
    async fn read_large<T>(
        &self,
        call: &Call,
        freshness: &Freshness,
        outline: impl FnOnce(&Self, &ReadTxn) -> Result<Result<Streamed, Refusal>, StoreError>
        + Send
        + 'static,
    ) -> Result<AnySize<T>, Status> {
        let slot = self.scan_slot(call).await?;
        let api = self.clone();
        let view = self.view(freshness)?;
        let read = move || (io_priority::for_client(|| outline(&api, &view)), view);
        let (response, view) = scan(slot, read).await?;
        let response = response.map_err(|error| store_failed(&error))?.map_err(EtcdError::from)?;
        Ok(AnySize::Large(Box::new(LargeResponse::new(self, call, view, response))))
    }

    /// Prepares the large response to a write that has just succeeded.
    async fn read_written<T>(&self, response: Streamed, call: &Call) -> Result<AnySize<T>, Status> {
        // A follower may not have applied the write yet.
        let view = self.view(&self.barrier(self.own_deadline()).await?)?;
        if !response.can_read(&view) {
            return Err(Status::aborted(
                "etcdserver: the write succeeded, but a compaction has removed its response",
            ));
        }
        Ok(AnySize::Large(Box::new(LargeResponse::new(self, call, view, response))))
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
    ) -> Result<Reserved, Status> {
        if previous.ranges.is_empty() {
            return Ok(Reserved::default());
        }
        // The store cannot show what a transaction reads of its own writes.
        if previous.own_bytes_max > limits::REQUEST_BYTES_ORDINARY {
            return Ok(Reserved { is_too_large: true, permit: None });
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
        let freshness = Freshness::Serializable;
        let limit = SizeLimit::RELAYED;
        let read = self.read_within(call, &freshness, extent, limit, measure).await?;
        Ok(Reserved { is_too_large: read.is_none(), permit: read.map(|((), _, permit)| permit) })
    }

    pub(super) async fn put(
        &self,
        request: pb::PutRequest,
        call: &Call,
    ) -> Result<MeteredResponse<pb::PutResponse>, Status> {
        let slot = self.admit_write(&request)?;
        self.check_quota(&request).await?;
        validate::put(&request)?;
        validate::size(&request, self.settings().request_bytes_max)?;
        let permit = self.reserve_for_response(Previous::of_put(&request), call).await?.permit;
        match self.write(Command::Put(request), slot, call).await? {
            (Reply::Put(mut response), revision) => {
                response.header = self.header_at(revision);
                Ok(MeteredResponse { payload: response, permit })
            }
            (other, _) => Err(wrong_reply(&other)),
        }
    }

    /// Deletes a range. This is for internal callers, whose responses are small.
    pub(super) async fn delete_range(
        &self,
        request: pb::DeleteRangeRequest,
        call: &Call,
    ) -> Result<MeteredResponse<pb::DeleteRangeResponse>, Status> {
        self.delete_any(request, call).await?.into_whole()
    }

    async fn delete_any(
        &self,
        mut request: pb::DeleteRangeRequest,
        call: &Call,
    ) -> Result<AnySize<pb::DeleteRangeResponse>, Status> {
        let slot = self.admit_write(&request)?;
        validate::delete_range(&request)?;
        validate::size(&request, self.settings().request_bytes_max)?;
        let reserved = self.reserve_for_response(Previous::of_delete(&request), call).await?;
        let large = reserved.is_too_large.then(|| request.clone());
        request.prev_kv &= large.is_none();
        let (reply, revision) = self.write(Command::DeleteRange(request), slot, call).await?;
        let (mut payload, large) = if let Reply::DeleteRange(payload) = reply {
            (payload, large)
        } else if let Reply::Outline(outline) = &reply
            && let Outline::DeleteRange(request, payload) = &**outline
        {
            (payload.clone(), Some(request.clone()))
        } else {
            return Err(wrong_reply(&reply));
        };
        payload.header = self.header_at(revision);
        let Some(request) = large else {
            return Ok(AnySize::Whole(MeteredResponse { payload, permit: reserved.permit }));
        };
        let response = Streamed::delete_range(&request, &payload, revision);
        self.read_written(response, call).await
    }

    /// Runs a transaction. This is for internal callers, whose responses are small.
    pub(super) async fn txn(
        &self,
        request: pb::TxnRequest,
        call: &Call,
    ) -> Result<MeteredResponse<pb::TxnResponse>, Status> {
        self.txn_any(request, call).await?.into_whole()
    }

    async fn txn_any(
        &self,
        request: pb::TxnRequest,
        call: &Call,
    ) -> Result<AnySize<pb::TxnResponse>, Status> {
        if apply::is_read_only(&request) {
            return self.read_txn(request, call).await;
        }

        let slot = self.admit_write(&request)?;
        self.check_quota(&request).await?;
        validate::txn(&request, self.settings().txn_ops_max)?;
        validate::size(&request, self.settings().request_bytes_max)?;
        let reserved = self.reserve_for_response(Previous::of_txn(&request), call).await?;
        let (proposed, large) = if reserved.is_too_large {
            (outline_request(&request), Some(request))
        } else {
            (request, None)
        };
        let (reply, revision) = self.write(Command::Txn(proposed), slot, call).await?;
        let (mut payload, large) = if let Reply::Txn(payload) = reply {
            (payload, large)
        } else if let Reply::Outline(outline) = &reply
            && let Outline::Txn(request, payload) = &**outline
        {
            (payload.clone(), Some(request.clone()))
        } else {
            return Err(wrong_reply(&reply));
        };
        payload.header = self.header_at(revision);
        let Some(request) = large else {
            return Ok(AnySize::Whole(MeteredResponse { payload, permit: reserved.permit }));
        };
        let response = Streamed::txn(&request, &payload, revision);
        self.read_written(response, call).await
    }

    /// Serves a read-only transaction, which needs no log entry.
    async fn read_txn(
        &self,
        request: pb::TxnRequest,
        call: &Call,
    ) -> Result<AnySize<pb::TxnResponse>, Status> {
        validate::txn(&request, self.settings().txn_ops_max)?;
        let serializable = validate::is_serializable(&request);
        let freshness = self.freshness(serializable, call.deadline).await?;
        let request = Arc::new(request);

        let txn = Arc::clone(&request);
        let read = move |view: &_, meter: &_| apply::read_only_txn_within(view, &txn, meter);
        let whole =
            self.read_within(call, &freshness, Extent::ManyKeys, SizeLimit::STREAMABLE, read);
        if let Some((response, revision, permit)) = whole.await? {
            let response = self.complete_read(response, revision);
            return Ok(AnySize::Whole(MeteredResponse::new(response, permit)));
        }

        // The response is too large for memory, so it is streamed as in `list`.
        let outline = move |api: &Self, view: &ReadTxn| {
            let revision = view.revision();
            let outline = apply::read_only_txn(view, &outline_request(&request))?;
            let outline = outline.map(|outline| api.complete_read(outline, revision));
            Ok(outline.map(|outline| Streamed::txn(&request, &outline, revision)))
        };
        self.read_large(call, &freshness, outline).await
    }

    /// Counts the operations of a read-only transaction, and adds the header to its response.
    fn complete_read(&self, response: pb::TxnResponse, revision: Revision) -> pb::TxnResponse {
        self.parts().node.count(Operations::of_txn(&response));
        pb::TxnResponse { header: self.header_at(revision), ..response }
    }
}

/// The memory for a write's response.
#[derive(Debug, Default)]
struct Reserved {
    permit: Option<Permit>,
    /// Whether the response must be read from the store after the write, because every member would
    /// otherwise build it in memory.
    is_too_large: bool,
}

/// A response of any size.
#[derive(Debug)]
enum AnySize<T> {
    Whole(MeteredResponse<T>),
    Large(Box<LargeResponse>),
}

impl<T: Message + Default> AnySize<T> {
    fn into_whole(self) -> Result<MeteredResponse<T>, Status> {
        match self {
            Self::Whole(response) => Ok(response),
            Self::Large(_) => Err(response_too_large(SizeLimit::STREAMABLE.built)),
        }
    }

    async fn respond(self) -> Result<Response<T>, Status> {
        match self {
            Self::Whole(response) => Ok(response.respond()),
            // The rare case must not enlarge the future of every call.
            Self::Large(response) => Box::pin(response.respond()).await,
        }
    }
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
        self.0.delete_any(request.into_inner(), &call).await?.respond().await
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let call = self.0.call(&request);
        self.0.txn_any(request.into_inner(), &call).await?.respond().await
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let wait_limit = client_timeout(request.metadata().as_ref());
        Ok(Response::new(self.0.compact(request.into_inner(), wait_limit).await?))
    }
}
