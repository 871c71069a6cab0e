//! The Watch service. One task for each stream passes the client's requests to the hub, and the
//! hub's messages to the client.
//!
//! # Invariants
//!
//! - While a client does not read its responses, its requests are not read either, so the data that
//!   it can queue is bounded.
//! - A message is dequeued, and history is read, only after memory has been reserved for it.
//! - A stream that requires a leader ends with "no leader" after three election timeouts without
//!   one.

use std::future;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::api::{Api, Call, scan};
use super::budget::{Account, Permit};
use super::error::{EtcdError, store_failed};
use super::gate;
use super::response_body::{self, NoMessages};
use k3s_server_base::limits::GRPC_OVERHEAD_BYTES;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::etcdserverpb::watch_request::RequestUnion;
use k3s_server_base::proto::etcdserverpb::watch_server::Watch;
use k3s_server_store::mvcc::{Store, StoreError};
use k3s_server_store::watch::{
    Body, Create, WatchError, WatchMessage, WatchStream, fragments, response,
};

/// The number of encoded messages that are buffered for gRPC. Their memory is accounted for.
const OUTBOX_MESSAGES: usize = 4;

/// The amount of data queued for a client at which its requests are no longer read.
const BACKLOG_BYTES_MAX: u64 = 256 << 10;

/// The maximum number of previous versions that are looked up in the stream's own task. More are
/// looked up on a blocking thread.
const INLINE_LOOKUPS_MAX: usize = 8;

/// The timeout for reserving more memory when `prev_kv` makes a message larger than estimated. It
/// is short, because the stream holds memory while it waits. After the timeout, the stream ends and
/// the client resumes on a new one.
const GROW_TIMEOUT: Duration = Duration::from_secs(5);

/// etcd's shortest progress interval.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The gRPC service for etcd's Watch API.
#[derive(Debug)]
pub(super) struct WatchService(pub(super) Api);

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = NoMessages<pb::WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let api = self.0.clone();
        let needs_leader = gate::needs_leader(request.metadata());
        let (outbox, responses) = mpsc::channel(OUTBOX_MESSAGES);
        let session = Session {
            stream: api.parts().hub.open(api.parts().node.store().clone()),
            store: api.parts().node.store().clone(),
            call: api.call(&request),
            api,
            outbox,
        };
        tokio::spawn(session.run(request.into_inner(), needs_leader));
        Ok(response_body::stream(ReceiverStream::new(responses)))
    }
}

/// Waits for the next messages of a watch stream, and returns them with the permit for their
/// memory.
pub(super) async fn next_messages(
    stream: &WatchStream<Store>,
    caller: &Account,
) -> Result<(Vec<WatchMessage>, Permit), Status> {
    loop {
        let bytes = stream.upcoming().await.map_err(|error| stream_failed(&error))?;
        // Reserve twice the size, for the messages and for their encoding.
        let permit = caller.reserve(2 * bytes, None).await?;
        let messages = stream.take(bytes).await.map_err(|error| stream_failed(&error))?;
        if !messages.is_empty() {
            return Ok((messages, permit));
        }
    }
}

struct Session {
    api: Api,
    call: Call,
    store: Store,
    stream: WatchStream<Store>,
    outbox: mpsc::Sender<Result<Bytes, Status>>,
}

impl Session {
    async fn run(self, mut requests: Streaming<pb::WatchRequest>, needs_leader: bool) {
        let result = self.serve(&mut requests, needs_leader).await;
        if let Err(status) = result {
            tracing::debug!(code = ?status.code(), reason = status.message(), "watch stream ended");
            // The client may already have disconnected.
            drop(self.outbox.send(Err(status)).await);
        }
    }

    /// Serves a watch stream until the client disconnects or an error occurs.
    async fn serve(
        &self,
        requests: &mut Streaming<pb::WatchRequest>,
        needs_leader: bool,
    ) -> Result<(), Status> {
        let mut progress = tokio::time::interval(self.progress_interval());
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        progress.reset();
        let leader_lost = if needs_leader {
            gate::leader_lost(&self.api).boxed()
        } else {
            future::pending().boxed()
        };
        tokio::pin!(leader_lost);
        let mut requests_open = true;
        loop {
            let listen = requests_open && self.stream.backlog() < BACKLOG_BYTES_MAX;
            tokio::select! {
                next = next_messages(&self.stream, &self.call.account) => {
                    let (messages, permit) = next?;
                    if !self.send(messages, permit).await? {
                        return Ok(());
                    }
                }
                request = requests.message(), if listen => match request? {
                    Some(request) => self.api.look_up(|| self.take(request)).await?,
                    // The client has closed its side of the stream, but still receives events.
                    None => requests_open = false,
                },
                _ = progress.tick() => self.stream.tick(),
                () = &mut leader_lost => return Err(EtcdError::NoLeader.into()),
                () = self.outbox.closed() => return Ok(()),
            }
        }
    }

    /// Returns the progress interval with up to 10 % jitter, so that watchers created together are
    /// not notified together.
    fn progress_interval(&self) -> Duration {
        let base = self.api.settings().progress_interval.max(PROGRESS_INTERVAL_MIN);
        let permille = self.api.parts().env.entropy.next_u64() % 100;
        base + base * u32::try_from(permille).unwrap_or(0) / 1_000
    }

    fn take(&self, request: pb::WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                self.stream.create(Create::from_request(&create), self.api.revision()?);
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.stream.cancel(cancel.watch_id, self.api.revision()?);
            }
            Some(RequestUnion::ProgressRequest(_)) => self.stream.request_progress(),
            // As in etcd, a request of an unknown kind does not end the stream.
            None => {}
        }
        Ok(())
    }

    /// Encodes messages and queues them for the client. Returns `false` if the client has
    /// disconnected.
    async fn send(&self, messages: Vec<WatchMessage>, mut permit: Permit) -> Result<bool, Status> {
        let mut pieces = Vec::with_capacity(messages.len());
        for message in messages {
            let cut = matches!(&message.body, Body::Events { options, .. } if options.fragment);
            let response = self.response(message).await?;
            if cut {
                let overhead = super::usize_from(GRPC_OVERHEAD_BYTES);
                let max = self.api.settings().request_bytes_max.saturating_add(overhead);
                pieces.extend(fragments(response, max));
            } else {
                pieces.push(response);
            }
        }
        let bytes = pieces.iter().map(|piece| piece.encoded_len() as u64).sum();
        if !permit.grow(bytes) {
            let deadline = self.api.now() + GROW_TIMEOUT;
            let more = self.call.account.reserve(bytes, Some(deadline)).await;
            // Use an error after which the client reconnects.
            let more = more.map_err(|_| EtcdError::TimedOut)?;
            permit.settle(bytes);
            drop(more);
        }
        Ok(self.outbox.send(Ok(response_body::frame(pieces, permit))).await.is_ok())
    }

    async fn response(&self, message: WatchMessage) -> Result<pb::WatchResponse, Status> {
        let header = self.api.header();
        let lookups = lookups(&message);
        let result = if lookups == 0 {
            with_previous(&self.store, message, header)
        } else if lookups <= INLINE_LOOKUPS_MAX {
            self.api.look_up(|| with_previous(&self.store, message, header)).await
        } else {
            let store = self.store.clone();
            let slot = self.api.scan_slot(&self.call).await?;
            scan(slot, move || with_previous(&store, message, header)).await?
        };
        result.map_err(|error| store_failed(&error))
    }
}

/// Returns the maximum number of previous versions that a message needs.
fn lookups(message: &WatchMessage) -> usize {
    match &message.body {
        Body::Events { parts, options } if options.prev_kv => {
            parts.iter().map(|part| part.events().count()).sum()
        }
        Body::Events { .. }
        | Body::Created
        | Body::Refused(_)
        | Body::Canceled
        | Body::Compacted(_)
        | Body::Progress => 0,
    }
}

fn with_previous(
    store: &Store,
    message: WatchMessage,
    header: pb::ResponseHeader,
) -> Result<pb::WatchResponse, StoreError> {
    let mut view = None;
    response(message, header, |kv| {
        let view = match &view {
            Some(view) => view,
            None => view.insert(store.read()?),
        };
        view.previous(&kv.key, k3s_server_base::types::Revision::new(kv.mod_revision))
    })
}

fn stream_failed(error: &WatchError) -> Status {
    match error {
        WatchError::Store(error) => store_failed(error),
        WatchError::Stuck(_) => Status::internal(format!("etcdserver: {error}")),
        WatchError::Stopped => EtcdError::Stopped.into(),
    }
}
