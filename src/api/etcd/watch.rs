//! The Watch service: one task for each stream carries requests to the hub and messages to the
//! client.
//!
//! # Invariants
//!
//! - While the client does not read, its requests are not read either: what it can make us queue is
//!   bounded.
//! - A message is taken from its queue, and history is read, only when there is room for it.
//! - A stream that asked for a leader ends with "no leader" when there has been none for three
//!   elections.

use std::future;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::answer::{self, NoMessages};
use super::api::{Api, Call, scan};
use super::budget::{Account, Permit};
use super::error::{EtcdError, store_failed};
use super::gate;
use k3s_server_base::limits::GRPC_OVERHEAD_BYTES;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::etcdserverpb::watch_request::RequestUnion;
use k3s_server_base::proto::etcdserverpb::watch_server::Watch;
use k3s_server_store::mvcc::{Store, StoreError};
use k3s_server_store::watch::{
    Body, Create, WatchError, WatchMessage, WatchStream, fragments, response,
};

/// Messages handed to gRPC before it asks for more. Their bytes are accounted for.
const OUTBOX_MESSAGES: usize = 4;

/// Requests wait while so much is queued for the client.
const BACKLOG_BYTES_MAX: u64 = 256 << 10;

/// Previous versions looked up without leaving the task; more go to the blocking pool.
const INLINE_LOOKUPS_MAX: usize = 8;

/// A message may turn out larger than it was thought to be, by what `prev_kv` adds. It then waits
/// for more room while it has some, so not for long: the stream ends, and the client goes on where
/// it was with another one.
const MORE_ROOM_TIMEOUT: Duration = Duration::from_secs(5);

/// etcd's shortest progress interval.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Serves etcd's watch streams.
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
        Ok(answer::stream(ReceiverStream::new(responses)))
    }
}

/// The next messages of a stream, and their room.
pub(super) async fn next_messages(
    stream: &WatchStream<Store>,
    caller: &Account,
) -> Result<(Vec<WatchMessage>, Permit), Status> {
    loop {
        let bytes = stream.upcoming().await.map_err(|error| stream_failed(&error))?;
        // Once as they are, once encoded.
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
            // A client that is gone does not need to hear why.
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
        let mut may_ask = true;
        loop {
            let listen = may_ask && self.stream.backlog() < BACKLOG_BYTES_MAX;
            tokio::select! {
                next = next_messages(&self.stream, &self.call.account) => {
                    let (messages, permit) = next?;
                    if !self.send(messages, permit).await? {
                        return Ok(());
                    }
                }
                request = requests.message(), if listen => match request? {
                    Some(request) => self.api.look_up(|| self.take(request)).await?,
                    // It has said all that it wants, and goes on listening.
                    None => may_ask = false,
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
            // As in etcd: a request of a kind from the future is no reason to end the stream.
            None => {}
        }
        Ok(())
    }

    /// `false` when the client is gone.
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
            let deadline = self.api.now() + MORE_ROOM_TIMEOUT;
            let more = self.call.account.reserve(bytes, Some(deadline)).await;
            // What the client may take for a lost connection.
            let more = more.map_err(|_| EtcdError::TimedOut)?;
            permit.settle(bytes);
            drop(more);
        }
        Ok(self.outbox.send(Ok(answer::frame(pieces, permit))).await.is_ok())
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
