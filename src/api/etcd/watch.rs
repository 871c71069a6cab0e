//! The Watch service. One task for each stream passes the client's requests to the hub, and the
//! hub's messages to the client.
//!
//! # Invariants
//!
//! - While a client does not read its responses, its requests are not read either, so the data that
//!   it can queue is bounded.
//! - A message is dequeued, and history is read, only after memory has been reserved for it.
//! - No request cancels a read of history, or loses the stream's place in the queue for memory.
//! - A stream that requires a leader ends with "no leader" after three election timeouts without
//!   one.

use std::collections::VecDeque;
use std::future;
use std::pin::pin;
use std::time::Duration;

use futures_util::{FutureExt as _, Stream, StreamExt as _};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::api::{Api, Call, Freshness, scan};
use super::budget::{Account, Permit};
use super::error::{EtcdError, store_failed};
use super::gate;
use super::large_response::{LargeResponse, Outbox};
use super::response_body::{self, NoMessages};
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::etcdserverpb::watch_request::RequestUnion;
use k3s_server_base::proto::etcdserverpb::watch_server::Watch;
use k3s_server_base::types::Revision;
use k3s_server_store::mvcc::{Store, StoreError};
use k3s_server_store::streamed::Streamed;
use k3s_server_store::watch::{
    Body, Create, History, WatchError, WatchMessage, WatchStream, fragments, response,
};

/// The number of encoded messages that are buffered for gRPC. Their memory is accounted for.
const OUTBOX_MESSAGES: usize = 4;

/// The amount of data queued for a client at which its requests are no longer read.
const BACKLOG_BYTES_MAX: u64 = 256 << 10;

/// The maximum number of previous versions that are looked up in the stream's own task. More are
/// looked up on a blocking thread.
const INLINE_LOOKUPS_MAX: u64 = 8;

/// The maximum size of the previous values in the responses that are built together. A small delete
/// event can have a previous value of a megabyte.
const PREVIOUS_BYTES_MAX: usize = 3 << 20;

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
    stream: &WatchStream<impl History>,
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

/// Returns the results of [`next_messages`] as a stream, which keeps a read of history when a wait
/// for its next item is cancelled. Kubernetes requests progress every 100 ms while its cache is
/// behind, so a slower read would otherwise start again for ever.
fn message_batches(
    stream: &WatchStream<impl History>,
    caller: &Account,
) -> impl Stream<Item = Result<(Vec<WatchMessage>, Permit), Status>> {
    futures_util::stream::repeat(()).then(|()| next_messages(stream, caller))
}

struct Session {
    api: Api,
    call: Call,
    store: Store,
    stream: WatchStream<Store>,
    outbox: Outbox,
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
        let mut batches = pin!(message_batches(&self.stream, &self.call.account));
        let mut requests_open = true;
        loop {
            let listen = requests_open && self.stream.backlog() < BACKLOG_BYTES_MAX;
            tokio::select! {
                Some(next) = batches.next() => {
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

    /// Encodes as many of the messages as fit into memory, queues them for the client, and puts the
    /// others back. Returns `false` if the client has disconnected.
    async fn send(&self, messages: Vec<WatchMessage>, mut permit: Permit) -> Result<bool, Status> {
        let mut pieces = Vec::with_capacity(messages.len());
        let mut messages = VecDeque::from(messages);
        // The memory that the events' previous values may still take.
        let mut previous_left = PREVIOUS_BYTES_MAX;

        while let Some(message) = messages.pop_front() {
            // A revision that is too large for memory is sent alone, directly from the store.
            if pieces.is_empty() && matches!(message.body, Body::Stored { .. }) {
                self.stream.put_back(messages.into());
                drop(permit);
                return tokio::select! {
                    sent = Box::pin(self.send_stored(message)) => sent.map(|()| true),
                    () = self.outbox.closed() => Ok(false),
                };
            }

            let wants_fragments =
                matches!(&message.body, Body::Events { options, .. } if options.fragment);
            match self.encode(message, previous_left).await? {
                Encoded::Whole(response, left) => {
                    previous_left = left;
                    if wants_fragments {
                        pieces.extend(fragments(response, self.api.settings().message_bytes_max()));
                    } else {
                        pieces.push(response);
                    }
                }
                Encoded::TooLarge(message, revision) if pieces.is_empty() => {
                    messages = message.split(revision).into_iter().chain(messages).collect();
                }
                Encoded::TooLarge(message, _) => {
                    messages.push_front(message);
                    break;
                }
            }
        }
        self.stream.put_back(messages.into());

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

    /// Builds the response for a message, with at most `previous_max` bytes of previous values.
    async fn encode(&self, message: WatchMessage, previous_max: usize) -> Result<Encoded, Status> {
        let header = self.api.header();
        if let Body::Stored { revision, .. } = message.body {
            return Ok(Encoded::TooLarge(message, revision));
        }
        let lookups = lookups(&message.body);
        let result = if lookups == 0 {
            encode(&self.store, message, header, previous_max)
        } else if lookups <= INLINE_LOOKUPS_MAX {
            self.api.look_up(|| encode(&self.store, message, header, previous_max)).await
        } else {
            let store = self.store.clone();
            let slot = self.api.scan_slot(&self.call).await?;
            scan(slot, move || encode(&store, message, header, previous_max)).await?
        };
        result.map_err(|error| store_failed(&error))
    }

    /// Sends a [`Body::Stored`] message, whose events are read from the store meanwhile.
    async fn send_stored(&self, message: WatchMessage) -> Result<(), Status> {
        let Body::Stored { revision, range, options } = message.body else { return Ok(()) };
        let view = self.api.view(&Freshness::Serializable)?;
        if revision < view.compacted() {
            // The client reconnects after this error, and then learns of the compaction.
            return Err(EtcdError::TimedOut.into());
        }
        let header = self.api.header_at(message.revision);
        let outline = pb::WatchResponse { header, watch_id: message.id, ..Default::default() };
        let large = |outline: &pb::WatchResponse| {
            let events = Streamed::events(outline, revision, range, options);
            LargeResponse::new(&self.api, &self.call, view, events)
        };
        if options.fragment {
            large(&pb::WatchResponse::default()).send_fragments(outline, &self.outbox).await
        } else {
            large(&outline).send(&self.outbox).await
        }
    }
}

/// The result of building a message's response.
enum Encoded {
    /// The response, and the bytes of previous values that further responses may have.
    Whole(pb::WatchResponse, usize),
    /// The message, which became too large for memory at this revision.
    TooLarge(WatchMessage, Revision),
}

/// The reason why a lookup of previous values ends early.
enum Stop {
    Failed(StoreError),
    TooLarge(Revision),
}

/// Returns the maximum number of previous versions that a message needs.
fn lookups(body: &Body) -> u64 {
    let has_previous = matches!(body, Body::Events { options, .. } if options.prev_kv);
    if has_previous { body.event_count() } else { 0 }
}

fn encode(
    store: &Store,
    message: WatchMessage,
    header: pb::ResponseHeader,
    mut previous_left: usize,
) -> Result<Encoded, StoreError> {
    let mut view = None;
    let built = response(&message, header, |kv| {
        let view = match &view {
            Some(view) => view,
            None => view.insert(store.read().map_err(Stop::Failed)?),
        };
        let revision = Revision::new(kv.mod_revision);
        let previous = view.previous(&kv.key, revision).map_err(Stop::Failed)?;
        let bytes = previous.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len());
        previous_left = previous_left.checked_sub(bytes).ok_or(Stop::TooLarge(revision))?;
        Ok(previous)
    });
    match built {
        Ok(response) => Ok(Encoded::Whole(response, previous_left)),
        Err(Stop::TooLarge(revision)) => Ok(Encoded::TooLarge(message, revision)),
        Err(Stop::Failed(error)) => Err(error),
    }
}

fn stream_failed(error: &WatchError) -> Status {
    match error {
        WatchError::Store(error) => store_failed(error),
        WatchError::Stuck(_) => Status::internal(format!("etcdserver: {error}")),
        WatchError::Stopped => EtcdError::Stopped.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;
    use crate::etcd::budget::Budget;
    use k3s_server_base::env::host;
    use k3s_server_store::mvcc::KeyRange;
    use k3s_server_store::watch::{Hub, Limits, Replayed, WatcherOptions};

    const CURRENT: Revision = Revision::new(9);

    /// A compacted history that counts its reads. A read waits while the test holds the gate.
    #[derive(Clone, Default)]
    struct SlowHistory {
        reads: Arc<AtomicUsize>,
        gate: Arc<tokio::sync::Mutex<()>>,
    }

    impl History for SlowHistory {
        fn replay(
            &self,
            from: Revision,
            _: &KeyRange,
            _: WatcherOptions,
            _: usize,
        ) -> Result<Replayed, StoreError> {
            self.reads.fetch_add(1, Relaxed);
            drop(self.gate.blocking_lock());
            Ok(Replayed {
                events: Vec::new(),
                looked: from,
                current: CURRENT,
                compacted: CURRENT,
                is_last_omitted: false,
            })
        }
    }

    #[tokio::test]
    async fn read_of_history_is_used_although_requests_interrupt_the_wait_for_it() {
        let history = SlowHistory::default();
        let stream = Hub::new(CURRENT, Limits::default()).open(history.clone());
        let range = KeyRange::One("k".into());
        stream.create(Create { id: 0, range, start: 2, options: <_>::default() }, CURRENT);
        let account = Budget::new(host::env().clock).open();
        let mut batches = pin!(message_batches(&stream, &account));
        let (created, _) = batches.next().await.unwrap().unwrap();
        assert!(matches!(created[0].body, Body::Created));

        let gate = history.gate.lock().await;
        for _ in 0..20 {
            assert!(batches.next().now_or_never().is_none());
            stream.request_progress();
        }
        drop(gate);

        let (result, _) = batches.next().await.unwrap().unwrap();
        assert!(matches!(result[0].body, Body::Compacted(_)));
        assert_eq!(history.reads.load(Relaxed), 1);
    }
}
