//! Sends a response that is too large for memory while it is read from the store.
//!
//! The client receives one ordinary gRPC message. [`k3s_server_store::streamed`] encodes it, and
//! this module gives each step its memory, its thread and its view of the store.
//!
//! # Invariants
//!
//! - Only a few portions of the response are in memory, and each is charged to the connection.
//! - The view is replaced every second, because the store cannot reuse pages while an old view
//!   exists. Only a compaction of the response's revision makes it keep a view, so that the
//!   response is completed as in etcd.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt as _;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

use super::api::{Api, Call, Freshness, response_too_large, scan};
use super::budget::Permit;
use super::error::{EtcdError, store_failed};
use super::response_body::{charged, prefix, with_encoded_body};
use k3s_server_base::env::io_priority;
use k3s_server_base::limits;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_store::mvcc::{ReadTxn, StoreError};
use k3s_server_store::streamed::Streamed;

/// The size of the portions in which the response is read.
const PORTION_BYTES: usize = 512 << 10;

/// The memory that is reserved for a portion, which may be one event with its previous value.
const RESERVED_BYTES: u64 = 2 * limits::WAL_RECORD_BYTES_MAX;

/// The bytes that are measured before other scans get their turn.
const MEASURED_BYTES: usize = 8 << 20;

/// The size of the largest message that etcd sends.
const MESSAGE_BYTES_MAX: u64 = i32::MAX as u64;

/// The interval at which the view is replaced.
const VIEW_INTERVAL: Duration = Duration::from_secs(1);

/// The time that a client gets to read the rest of a response whose revision has been compacted.
const VIEW_AGE_MAX: Duration = Duration::from_mins(5);

/// The queue of a call's encoded frames.
pub(super) type Outbox = mpsc::Sender<Result<Bytes, Status>>;

/// A response that is read from the store while it is sent.
#[derive(Debug)]
pub(super) struct LargeResponse {
    api: Api,
    call: Call,
    response: Streamed,
    view: Arc<ReadTxn>,
    /// The time at which `view` was opened.
    opened: Instant,
    /// The slot for large responses, in whose memory a range is sorted.
    sorting: Option<Permit>,
}

impl LargeResponse {
    /// Prepares to send `response`, for which `view` must have the history.
    pub(super) fn new(api: &Api, call: &Call, view: ReadTxn, response: Streamed) -> Self {
        Self {
            api: api.clone(),
            call: call.clone(),
            response,
            view: Arc::new(view),
            opened: api.now(),
            sorting: None,
        }
    }

    /// Measures the response, and returns the tonic response of a unary call that sends it.
    pub(super) async fn respond<T: Default>(mut self) -> Result<Response<T>, Status> {
        let length = self.measure().await?;
        let (outbox, frames) = mpsc::channel(1);
        tokio::spawn(async move {
            let sent = tokio::select! {
                sent = self.send_measured(length, &outbox) => sent,
                () = outbox.closed() => return,
            };
            drop(self);
            if let Err(status) = sent {
                // The client may already have disconnected.
                drop(outbox.send(Err(status)).await);
            }
        });
        Ok(with_encoded_body(T::default(), ReceiverStream::new(frames).boxed()))
    }

    /// Sends the response as one message of a stream.
    pub(super) async fn send(mut self, outbox: &Outbox) -> Result<(), Status> {
        let length = self.measure().await?;
        self.send_measured(length, outbox).await
    }

    /// Sends watch events as fragments, each of which has the other fields of `outline`.
    pub(super) async fn send_fragments(
        mut self,
        outline: pb::WatchResponse,
        outbox: &Outbox,
    ) -> Result<(), Status> {
        while !self.response.has_ended() {
            let (mut pieces, permit) = self.read().await?;
            let fragment = !self.response.has_ended();
            let start = pb::WatchResponse { fragment, ..outline.clone() }.encode_to_vec();
            let length = start.len() + pieces.iter().map(Vec::len).sum::<usize>();
            pieces.insert(0, [&prefix(length)[..], &start].concat());
            self.queue(pieces, permit, outbox).await?;
        }
        Ok(())
    }

    async fn measure(&mut self) -> Result<usize, Status> {
        if self.response.sorts() {
            let account = self.call.account.clone();
            let slot = account.reserve(limits::RESPONSE_MEMORY_SINGLE_MAX, None);
            self.sorting = Some(self.wait_for(slot).await??);
        }
        loop {
            match self.step(|response, view| response.measure(view, MEASURED_BYTES)).await? {
                Some(length) if MESSAGE_BYTES_MAX < length => {
                    return Err(response_too_large(MESSAGE_BYTES_MAX));
                }
                Some(length) => return Ok(super::usize_from(length)),
                None => {}
            }
        }
    }

    /// Sends the response, and logs the cause of a failure. A Go client reports an error in the
    /// middle of a message only as an unexpected end of file.
    async fn send_measured(&mut self, length: usize, outbox: &Outbox) -> Result<(), Status> {
        let sent = self.send_portions(length, outbox).await;
        if let Err(status) = &sent
            && !outbox.is_closed()
        {
            tracing::warn!(
                "a response of {length} bytes was cut off, which its client may report as \
                 \"unexpected EOF\": {}",
                status.message()
            );
        }
        sent
    }

    async fn send_portions(&mut self, length: usize, outbox: &Outbox) -> Result<(), Status> {
        let mut start = Some(prefix(length).to_vec());
        let mut sent = 0;
        while !self.response.has_ended() {
            let (mut pieces, permit) = self.read().await?;
            sent += pieces.iter().map(Vec::len).sum::<usize>();
            if length < sent || (self.response.has_ended() && sent < length) {
                tracing::error!(length, sent, "a response differs from its measured length");
                return Err(Status::internal("etcdserver: the response changed while it was sent"));
            }
            pieces.splice(..0, start.take());
            self.queue(pieces, permit, outbox).await?;
        }
        Ok(())
    }

    /// Reads the next portion, once memory for it is reserved.
    async fn read(&mut self) -> Result<(Vec<Vec<u8>>, Permit), Status> {
        let account = self.call.account.clone();
        let mut permit = self.wait_for(account.reserve(RESERVED_BYTES, None)).await??;
        let pieces = self.step(|response, view| response.read(view, PORTION_BYTES)).await?;
        permit.settle(pieces.iter().map(|piece| piece.capacity() as u64).sum());
        Ok((pieces, permit))
    }

    async fn queue(
        &mut self,
        pieces: Vec<Vec<u8>>,
        permit: Permit,
        outbox: &Outbox,
    ) -> Result<(), Status> {
        let permit = Arc::new(permit);
        for piece in pieces {
            let sent = self.wait_for(outbox.send(Ok(charged(piece, Arc::clone(&permit))))).await?;
            sent.map_err(|_closed| Status::cancelled("the client has disconnected"))?;
        }
        Ok(())
    }

    /// Advances the response on a blocking thread.
    async fn step<T: Send + 'static>(
        &mut self,
        advance: impl FnOnce(&mut Streamed, &ReadTxn) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Status> {
        let api = self.api.clone();
        let call = self.call.clone();
        let slot = self.wait_for(api.scan_slot(&call)).await??;

        let mut response = std::mem::take(&mut self.response);
        let view = Arc::clone(&self.view);
        let work = move || (io_priority::for_client(|| advance(&mut response, &view)), response);
        let result;
        (result, self.response) = scan(slot, work).await?;

        // A client that waits for the server must not count as one that does not read.
        self.sorting.iter().for_each(Permit::delivered);
        result.map_err(|error| store_failed(&error))
    }

    /// Waits for `future`, and keeps the view recent meanwhile.
    async fn wait_for<T>(&mut self, future: impl Future<Output = T>) -> Result<T, Status> {
        let mut future = pin!(future);
        let clock = Arc::clone(&self.api.parts().env.clock);
        loop {
            self.renew_view()?;
            tokio::select! {
                biased;
                done = &mut future => return Ok(done),
                () = clock.sleep(VIEW_INTERVAL) => {}
            }
        }
    }

    fn renew_view(&mut self) -> Result<(), Status> {
        let now = self.api.now();
        let age = now.saturating_duration_since(self.opened);
        if age < VIEW_INTERVAL {
            return Ok(());
        }
        let view = self.api.view(&Freshness::Serializable)?;
        if self.response.can_read(&view) {
            (self.view, self.opened) = (Arc::new(view), now);
        } else if VIEW_AGE_MAX <= age {
            return Err(EtcdError::Compacted.into());
        }
        Ok(())
    }
}
