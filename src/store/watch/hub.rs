//! Connects `core` to async tasks, with one lock, one waker per stream, and history reads on the
//! blocking pool.
//!
//! The lock is held only for operations in memory. The publisher takes it once per applied batch.

use std::collections::HashMap;
use std::fmt;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use thiserror::Error;
use tokio::sync::{Notify, Semaphore, watch};

use super::core::{Core, Replay, Replayed, Step, StreamKey};
use super::{Create, Limits, WatchMessage, WatcherOptions};
use crate::mvcc::{KeyRange, RevisionEvents, Store, StoreError, event_bytes};
use k3s_server_base::env::io_priority;
use k3s_server_base::limits::REVISION_EVENTS_BYTES_MAX;
use k3s_server_base::types::Revision;

/// The maximum number of concurrent history reads, each of which uses a thread and several
/// megabytes.
const REPLAYS_MAX: usize = 8;

/// The number of bytes of other keys that a history read may skip for each byte that it may return.
/// The limit gives other watchers their turn. It is large, because the next read cannot continue an
/// unfinished search for the range's changes.
const SKIPPED_BYTES_PER_BYTE: usize = 10;

/// The source from which watchers read the revisions that they missed.
pub trait History: Clone + Send + 'static {
    /// Reads about `bytes_max` of the events in `range`, in whole revisions, starting at `from`.
    /// Events that `options` filter out may be left out. This may block.
    fn replay(
        &self,
        from: Revision,
        range: &KeyRange,
        options: WatcherOptions,
        bytes_max: usize,
    ) -> Result<Replayed, StoreError>;
}

impl History for Store {
    fn replay(
        &self,
        from: Revision,
        range: &KeyRange,
        options: WatcherOptions,
        bytes_max: usize,
    ) -> Result<Replayed, StoreError> {
        let view = self.read()?;
        let mut read = Replayed {
            events: Vec::new(),
            looked: from,
            current: view.revision(),
            compacted: view.compacted(),
            is_last_omitted: false,
        };
        if from < read.compacted {
            return Ok(read);
        }

        let mut total_bytes = 0;
        let mut revision_bytes = 0;
        let skipped_bytes_max = bytes_max.saturating_mul(SKIPPED_BYTES_PER_BYTE);
        let complete = view.changes_in(range, from, skipped_bytes_max, &mut |change| {
            // A watcher receives whole revisions, so the limit applies only between two of them.
            let revision = Revision::new(change.at.main);
            if revision > read.looked {
                if total_bytes >= bytes_max as u64 {
                    return Ok(ControlFlow::Break(()));
                }
                read.looked = revision;
                revision_bytes = 0;
            }

            if !options.wants(change.kind()) {
                total_bytes += change.stored_bytes() as u64;
                return Ok(ControlFlow::Continue(()));
            }

            let event = change.event();
            total_bytes += event_bytes(&event);
            revision_bytes += event_bytes(&event);
            RevisionEvents::append(&mut read.events, revision, event);

            if revision_bytes > REVISION_EVENTS_BYTES_MAX {
                read.is_last_omitted = true;
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        })?;

        if read.is_last_omitted {
            read.events.pop();
        } else {
            read.looked = complete;
        }
        Ok(read)
    }
}

/// An error that ends a watch stream.
#[derive(Debug, Error)]
pub enum WatchError {
    /// The store failed.
    #[error("cannot read the watch history: {0}")]
    Store(#[from] StoreError),
    /// The store returned nothing although it has newer revisions.
    #[error("reading history from revision {0} made no progress")]
    Stuck(Revision),
    /// The process is stopping.
    #[error("stopped")]
    Stopped,
}

/// The watch hub's statistics, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// The number of open streams.
    pub streams: usize,
    /// The number of watchers on all streams.
    pub watchers: usize,
    /// The number of watchers that are catching up from history.
    pub behind: usize,
    /// The bytes that are queued for clients.
    pub queued_bytes: u64,
    /// The number of events that were delivered to streams since the start.
    pub events_sent: u64,
}

/// The registry of this node's watchers, which distributes events to them. Clones share their
/// state.
#[derive(Clone)]
pub struct Hub {
    shared: Arc<Mutex<Shared>>,
    closing: watch::Sender<bool>,
    replay_bytes_max: usize,
    replays: Arc<Semaphore>,
}

struct Shared {
    core: Core,
    /// Whether the process is stopping, which ends every stream.
    closed: bool,
    wakers: HashMap<StreamKey, Arc<Notify>>,
}

impl fmt::Debug for Hub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hub").field("statistics", &self.statistics()).finish()
    }
}

impl Hub {
    /// Creates a hub without watchers, at the store's current revision.
    pub fn new(revision: Revision, limits: Limits) -> Self {
        let shared =
            Shared { core: Core::new(revision, limits), closed: false, wakers: HashMap::new() };
        Self {
            shared: Arc::new(Mutex::new(shared)),
            closing: watch::Sender::new(false),
            replay_bytes_max: limits.replay_bytes_max,
            replays: Arc::new(Semaphore::new(REPLAYS_MAX)),
        }
    }

    /// Publishes revisions that are applied and readable; `revision` is the newest. Never blocks on
    /// a client.
    pub fn publish(&self, batch: &[Arc<RevisionEvents>], revision: Revision) {
        self.change(|core| core.publish(batch, revision));
    }

    /// Notifies the hub that a snapshot has replaced the store, which is now at `revision`.
    pub fn restored(&self, revision: Revision) {
        self.change(|core| core.restored(revision));
    }

    /// Ends all current and future streams. This is needed at shutdown, because watches never end
    /// by themselves.
    pub fn close(&self) {
        let mut shared = self.lock();
        shared.closed = true;
        for waker in shared.wakers.values() {
            waker.notify_one();
        }
        drop(shared);
        self.closing.send_replace(true);
    }

    /// Waits until the hub is closed. Other endless streams use this to end at shutdown.
    pub async fn closed(&self) {
        // `self` holds the sender, so the wait cannot fail.
        drop(self.closing.subscribe().wait_for(|closed| *closed).await);
    }

    /// Returns the newest published revision.
    pub fn published(&self) -> Revision {
        self.lock().core.published()
    }

    /// Returns the hub's statistics, for metrics.
    pub fn statistics(&self) -> Statistics {
        let shared = self.lock();
        Statistics {
            streams: shared.core.stream_count(),
            watchers: shared.core.watcher_count(),
            behind: shared.core.behind_count(),
            queued_bytes: shared.core.queued_bytes(),
            events_sent: shared.core.events_sent(),
        }
    }

    /// Opens a stream for one client.
    pub fn open<H: History>(&self, history: H) -> WatchStream<H> {
        let waker = Arc::new(Notify::new());
        let mut shared = self.lock();
        let key = shared.core.open();
        shared.wakers.insert(key, Arc::clone(&waker));
        drop(shared);
        WatchStream { hub: self.clone(), key, waker, history }
    }

    /// Locks the hub and ignores poisoning. A half-changed `Core` is still memory safe, and a panic
    /// stops the process anyway.
    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change<T>(&self, change: impl FnOnce(&mut Core) -> T) -> T {
        let mut shared = self.lock();
        let out = change(&mut shared.core);
        for key in shared.core.take_woken() {
            if let Some(waker) = shared.wakers.get(&key) {
                waker.notify_one();
            }
        }
        out
    }
}

/// One client's watch stream. Dropping it removes its watchers.
#[derive(Debug)]
pub struct WatchStream<H> {
    hub: Hub,
    key: StreamKey,
    waker: Arc<Notify>,
    history: H,
}

impl<H> Drop for WatchStream<H> {
    fn drop(&mut self) {
        let mut shared = self.hub.lock();
        shared.core.close(self.key);
        shared.wakers.remove(&self.key);
    }
}

impl<H: History> WatchStream<H> {
    /// Creates a watcher. The response is delivered through [`WatchStream::take`]. `current` is the
    /// store's revision.
    pub fn create(&self, create: Create, current: Revision) {
        self.hub.change(|core| core.create(self.key, create, current));
    }

    /// Removes a watcher. The response is delivered through [`WatchStream::take`].
    pub fn cancel(&self, id: i64, current: Revision) {
        self.hub.change(|core| core.cancel(self.key, id, current));
    }

    /// Requests one progress message for all watchers of the stream.
    pub fn request_progress(&self) {
        self.hub.change(|core| core.request_progress(self.key));
    }

    /// Queues periodic progress messages. Call this when the stream's progress timer fires.
    pub fn tick(&self) {
        self.hub.change(|core| core.tick(self.key));
    }

    /// Returns the bytes that are queued for the client. The caller should stop reading requests
    /// while this is large.
    pub fn backlog(&self) -> u64 {
        self.hub.lock().core.backlog(self.key)
    }

    /// Waits until the stream has work, and returns the approximate size of the next messages or of
    /// the history that must be read for them. The messages stay in their bounded queue, so that
    /// the caller can reserve memory first.
    pub async fn upcoming(&self) -> Result<u64, WatchError> {
        loop {
            let woken = self.waker.notified();
            let upcoming = {
                let shared = self.hub.lock();
                if shared.closed {
                    return Err(WatchError::Stopped);
                }
                shared.core.upcoming(self.key)
            };
            match upcoming {
                Some(bytes) => return Ok(bytes),
                None => woken.await,
            }
        }
    }

    /// Takes the next messages that fit into `bytes_max`, but at least one, and reads history if
    /// necessary. Returns an empty list instead of waiting if there are none. This is cancel-safe,
    /// because a message leaves the queue only when it is returned.
    pub async fn take(&self, bytes_max: u64) -> Result<Vec<WatchMessage>, WatchError> {
        loop {
            if self.hub.lock().closed {
                return Err(WatchError::Stopped);
            }
            match self.hub.change(|core| core.step(self.key, bytes_max)) {
                Step::Send(messages) => return Ok(messages),
                Step::Replay(replay) => self.replay(replay).await?,
                Step::Idle => return Ok(Vec::new()),
            }
        }
    }

    /// Returns messages that were taken but not sent, so that they are taken again first.
    pub fn put_back(&self, messages: Vec<WatchMessage>) {
        if !messages.is_empty() {
            self.hub.change(|core| core.put_back(self.key, messages));
        }
    }

    async fn replay(&self, replay: Replay) -> Result<(), WatchError> {
        let history = self.history.clone();
        let Replay { range, from, options, .. } = replay.clone();
        let bytes_max = self.hub.replay_bytes_max;
        let turn = Arc::clone(&self.hub.replays).acquire_owned().await;
        let read = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            io_priority::for_client(|| history.replay(from, &range, options, bytes_max))
        });
        let read = read.await.map_err(|_| WatchError::Stopped)??;
        self.hub
            .change(|core| core.replayed(&replay, read))
            .map_err(|_| WatchError::Stuck(replay.from))
    }
}

#[cfg(test)]
mod tests {
    use super::super::Body;
    use super::*;
    use bytes::Bytes;
    use k3s_server_base::proto::mvccpb::{Event, KeyValue};

    /// A history in a list, with revision n at index n - 2.
    #[derive(Clone)]
    struct List(Arc<Vec<RevisionEvents>>);

    impl History for List {
        fn replay(
            &self,
            from: Revision,
            _range: &KeyRange,
            _options: WatcherOptions,
            _bytes_max: usize,
        ) -> Result<Replayed, StoreError> {
            let events: Vec<_> =
                self.0.iter().filter(|e| from <= e.revision).take(1).cloned().collect();
            let current = self.0.last().map_or(Revision::new(1), |e| e.revision);
            let looked = events.last().map_or(current, |e| e.revision);
            Ok(Replayed {
                events,
                looked,
                current,
                compacted: Revision::new(0),
                is_last_omitted: false,
            })
        }
    }

    /// Waits for the next single message.
    async fn next<H: History>(stream: &WatchStream<H>) -> Result<WatchMessage, WatchError> {
        loop {
            stream.upcoming().await?;
            if let Some(message) = stream.take(0).await?.pop() {
                return Ok(message);
            }
        }
    }

    fn revision(n: i64) -> RevisionEvents {
        let kv = KeyValue { key: Bytes::from_static(b"k"), mod_revision: n, ..Default::default() };
        let event = Event { kv: Some(kv), ..Default::default() };
        RevisionEvents { revision: Revision::new(n), events: vec![event] }
    }

    fn create(start: i64) -> Create {
        let range = KeyRange::One(Bytes::from_static(b"k"));
        Create { id: 0, range, start, options: WatcherOptions::default() }
    }

    fn revisions(message: &WatchMessage) -> Vec<i64> {
        match &message.body {
            Body::Events { parts, .. } => parts
                .iter()
                .flat_map(|part| part.events())
                .filter_map(|event| event.kv.as_ref().map(|kv| kv.mod_revision))
                .collect(),
            Body::Stored { .. }
            | Body::Created
            | Body::Refused(_)
            | Body::Canceled
            | Body::Compacted(_)
            | Body::Progress => Vec::new(),
        }
    }

    #[tokio::test]
    async fn closing_the_hub_ends_streams_that_wait_and_streams_opened_later() {
        let hub = Hub::new(Revision::new(1), Limits::default());
        let stream = hub.open(List(Arc::new(vec![])));
        let close = async {
            tokio::task::yield_now().await;
            hub.close();
        };

        let (ended, ()) = tokio::join!(next(&stream), close);

        assert!(matches!(ended, Err(WatchError::Stopped)));
        let late = hub.open(List(Arc::new(vec![])));
        assert!(matches!(next(&late).await, Err(WatchError::Stopped)));
    }

    #[tokio::test]
    async fn watcher_reads_history_and_then_live_events_without_a_gap() {
        let history: Vec<_> = (2..=20).map(revision).collect();
        let hub = Hub::new(Revision::new(20), Limits::default());
        let stream = hub.open(List(Arc::new(history)));
        stream.create(create(2), Revision::new(20));
        let publisher = {
            let hub = hub.clone();
            tokio::spawn(async move {
                for n in 21..=40 {
                    hub.publish(&[Arc::new(revision(n))], Revision::new(n));
                    tokio::task::yield_now().await;
                }
            })
        };

        let mut seen = Vec::new();
        while seen.len() < 39 {
            seen.extend(revisions(&next(&stream).await.unwrap()));
        }

        publisher.await.unwrap();
        assert_eq!(seen, (2..=40).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn message_stays_in_its_queue_until_it_is_taken() {
        let hub = Hub::new(Revision::new(1), Limits::default());
        let stream = hub.open(List(Arc::new((2..=4).map(revision).collect())));
        assert!(stream.take(0).await.unwrap().is_empty());
        stream.create(create(2), Revision::new(4));
        hub.publish(&[], Revision::new(4));
        let created = stream.upcoming().await.unwrap();
        assert!(matches!(
            stream.take(0).await.unwrap()[..],
            [WatchMessage { body: Body::Created, .. }]
        ));

        // A full history read is announced, however little of it matches, and nothing is read yet.
        let history = stream.upcoming().await.unwrap();
        assert_eq!(history, Limits::default().replay_bytes_max as u64);
        assert_eq!(hub.statistics().queued_bytes, 0);
        for n in 2..=4 {
            assert_eq!(revisions(&stream.take(0).await.unwrap()[0]), [n]);
        }

        assert!(stream.take(0).await.unwrap().is_empty());
        hub.publish(&[Arc::new(revision(5))], Revision::new(5));
        let live = stream.upcoming().await.unwrap();
        assert!(created < live && live < history);
        assert_eq!(stream.upcoming().await.unwrap(), live);
        assert_eq!(hub.statistics().queued_bytes, live);
        assert_eq!(revisions(&stream.take(0).await.unwrap()[0]), [5]);
        hub.close();
        assert!(stream.upcoming().await.is_err() && stream.take(0).await.is_err());
        hub.closed().await;
    }

    #[tokio::test]
    async fn dropping_a_stream_removes_its_watchers() {
        let hub = Hub::new(Revision::new(1), Limits::default());
        let stream = hub.open(List(Arc::new(Vec::new())));
        stream.create(create(0), Revision::new(1));
        hub.publish(&[Arc::new(revision(2))], Revision::new(2));
        drop(stream);
        assert_eq!(hub.statistics(), Statistics::default());
    }

    #[tokio::test]
    async fn store_that_makes_no_progress_ends_the_stream_instead_of_spinning() {
        #[derive(Clone)]
        struct Broken;
        impl History for Broken {
            fn replay(
                &self,
                _: Revision,
                _: &KeyRange,
                _: WatcherOptions,
                _: usize,
            ) -> Result<Replayed, StoreError> {
                let zero = Revision::new(0);
                Ok(Replayed {
                    events: vec![],
                    looked: zero,
                    current: zero,
                    compacted: zero,
                    is_last_omitted: false,
                })
            }
        }
        let hub = Hub::new(Revision::new(9), Limits::default());
        let stream = hub.open(Broken);
        stream.create(create(5), Revision::new(9));
        assert!(matches!(next(&stream).await.unwrap().body, Body::Created));
        assert!(matches!(next(&stream).await, Err(WatchError::Stuck(r)) if r.get() == 5));
    }
}
