//! Decides which stream gets which message, and when a watcher must read history instead.
//!
//! A watcher is *live* while every published revision goes directly into its stream's queue. It is
//! *behind* if it requested a past revision, or if its stream's queue was full at a publish. A
//! watcher that is behind gets its events from the ring or the store, but only while its stream's
//! queue is empty. It becomes live when it has caught up with the published revision.
//!
//! # Structure
//!
//! This module has no I/O, clock or waiting. [`Core::step`] returns a stream's next action. If that
//! is a read of the store, the caller performs it and passes the result to [`Core::replayed`].
//!
//! # Invariants
//!
//! - A live watcher is in `interest`, and one that is behind is in its stream's `behind`. No
//!   watcher is in both.
//! - A live watcher has been given all matching events in `next ..= published`.
//! - `queued_bytes` is the sum over all queues.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use super::interest::{Interest, WatcherKey};
use super::ring::Ring;
use super::{Body, Create, Limits, NO_WATCHER, Part, Picks, WatchMessage, WatcherOptions};
use crate::mvcc::{KeyRange, RevisionEvents};
use k3s_server_base::proto::mvccpb::Event;
use k3s_server_base::types::Revision;

const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const NEGATIVE_START: &str = "etcdserver: mvcc: required revision has been compacted";

/// The size that is charged to a queue for a message, not counting its events.
const MESSAGE_BYTES: u64 = 64;

/// The size limit for messages that are sent together; a single message may exceed it. Sending each
/// message alone would cost a task wakeup and a network frame.
const BATCH_BYTES: u64 = 128 << 10;

/// The id of a stream, which is unique within the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct StreamKey(u64);

/// A watch stream's next action.
#[derive(Debug)]
pub(super) enum Step {
    /// Send these messages to the client.
    Send(Vec<WatchMessage>),
    /// Read history, then call [`Core::replayed`].
    Replay(Replay),
    /// Wait for a wake-up.
    Idle,
}

/// A request to read the history that a watcher has missed.
#[derive(Clone, Debug)]
pub(super) struct Replay {
    pub(super) watcher: WatcherKey,
    pub(super) range: KeyRange,
    pub(super) from: Revision,
    pub(super) options: WatcherOptions,
}

/// The result of reading history for a watcher.
#[derive(Clone, Debug)]
pub struct Replayed {
    /// The matching events, grouped by revision in ascending order.
    pub events: Vec<RevisionEvents>,
    /// The revision up to which the history was scanned.
    pub looked: Revision,
    /// The store's newest revision.
    pub current: Revision,
    /// The store's compacted revision.
    pub compacted: Revision,
    /// Whether `events` lacks the revision `looked`, because it is too large for memory.
    pub is_last_omitted: bool,
}

/// The error for a history read that made no progress although newer revisions exist, which
/// indicates a broken store.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Stuck;

/// An event in a watcher's key range, identified by the index of its revision in the batch and its
/// own index in that revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MatchedEvent {
    watcher: WatcherKey,
    revision: u32,
    event: u32,
}

#[derive(Debug)]
struct Watcher {
    stream: StreamKey,
    id: i64,
    range: KeyRange,
    /// The requested start revision, or 0 to start after the current one.
    start: Revision,
    /// The first unsent revision while the watcher is behind, and the lowest revision to send while
    /// it is live.
    next: Revision,
    live: bool,
    /// Whether the store has confirmed that the start revision is not compacted. Until then the
    /// ring must not serve the watcher, because it may hold compacted revisions.
    known: bool,
    options: WatcherOptions,
    /// Whether events were queued since the last progress tick.
    active: bool,
}

#[derive(Debug, Default)]
struct Stream {
    queue: VecDeque<(WatchMessage, u64)>,
    bytes: u64,
    watchers: BTreeMap<i64, WatcherKey>,
    next_id: i64,
    behind: BTreeSet<WatcherKey>,
    /// The watcher that was served last, for round-robin catch-up.
    served: Option<WatcherKey>,
}

/// The state of all watchers and streams of this node.
#[derive(Debug)]
pub(super) struct Core {
    limits: Limits,
    published: Revision,
    ring: Ring,
    interest: Interest,
    watchers: HashMap<WatcherKey, Watcher>,
    streams: HashMap<StreamKey, Stream>,
    keys_made: u64,
    queued_bytes: u64,
    /// The number of events that were delivered to streams, for metrics.
    events_sent: u64,
    woken: BTreeSet<StreamKey>,
}

impl Core {
    pub(super) fn new(published: Revision, limits: Limits) -> Self {
        Self {
            limits,
            published,
            ring: Ring::new(published, limits.ring_bytes_max),
            interest: Interest::default(),
            watchers: HashMap::new(),
            streams: HashMap::new(),
            keys_made: 0,
            queued_bytes: 0,
            events_sent: 0,
            woken: BTreeSet::new(),
        }
    }

    pub(super) const fn published(&self) -> Revision {
        self.published
    }

    pub(super) fn watcher_count(&self) -> usize {
        self.watchers.len()
    }

    pub(super) fn stream_count(&self) -> usize {
        self.streams.len()
    }

    pub(super) fn behind_count(&self) -> usize {
        self.streams.values().map(|stream| stream.behind.len()).sum()
    }

    pub(super) const fn queued_bytes(&self) -> u64 {
        self.queued_bytes
    }

    pub(super) const fn events_sent(&self) -> u64 {
        self.events_sent
    }

    /// Returns the streams that have received work since the last call.
    pub(super) fn take_woken(&mut self) -> BTreeSet<StreamKey> {
        std::mem::take(&mut self.woken)
    }

    pub(super) fn open(&mut self) -> StreamKey {
        self.keys_made += 1;
        let key = StreamKey(self.keys_made);
        self.streams.insert(key, Stream::default());
        key
    }

    pub(super) fn close(&mut self, key: StreamKey) {
        let Some(stream) = self.streams.remove(&key) else { return };
        self.queued_bytes -= stream.bytes;
        for watcher in stream.watchers.into_values() {
            if let Some(watcher_state) = self.watchers.remove(&watcher) {
                self.interest.remove(&watcher_state.range, watcher);
            }
        }
    }

    /// Returns the bytes that are queued for a stream's client.
    pub(super) fn backlog(&self, key: StreamKey) -> u64 {
        self.streams.get(&key).map_or(0, |stream| stream.bytes)
    }

    /// Creates a watcher, or queues the reason for rejecting it. `current` is the store's revision,
    /// which may be ahead of the published one. A watcher without a start revision starts after it.
    pub(super) fn create(&mut self, key: StreamKey, create: Create, current: Revision) {
        let current = current.max(self.published);
        match self.admit(key, &create) {
            Err(reason) => self.push(key, NO_WATCHER, current, Body::Refused(reason)),
            Ok(id) => {
                self.push(key, id, current, Body::Created);
                self.start(key, id, create, current);
            }
        }
    }

    fn admit(&mut self, key: StreamKey, create: &Create) -> Result<i64, &'static str> {
        if create.start < 0 {
            return Err(NEGATIVE_START);
        }
        if let KeyRange::Span(start, end) = &create.range
            && end <= start
        {
            return Err(EMPTY_RANGE);
        }
        let Some(stream) = self.streams.get_mut(&key) else { return Err(EMPTY_RANGE) };
        if create.id != 0 {
            let taken = stream.watchers.contains_key(&create.id);
            return if taken { Err(DUPLICATE_ID) } else { Ok(create.id) };
        }
        while stream.watchers.contains_key(&stream.next_id) {
            stream.next_id += 1;
        }
        stream.next_id += 1;
        Ok(stream.next_id - 1)
    }

    fn start(&mut self, stream: StreamKey, id: i64, create: Create, current: Revision) {
        let start = Revision::new(create.start);
        let next = if create.start == 0 { current.next() } else { start };
        let live = self.published < next;
        self.keys_made += 1;
        let key = WatcherKey(self.keys_made);
        let Some(state) = self.streams.get_mut(&stream) else { return };
        state.watchers.insert(id, key);
        if live {
            self.interest.insert(&create.range, key);
        } else {
            state.behind.insert(key);
        }
        let Create { range, options, .. } = create;
        self.watchers.insert(
            key,
            Watcher { stream, id, range, start, next, live, known: live, options, active: false },
        );
    }

    /// Removes a watcher at the client's request. An unknown id changes nothing, as in etcd.
    pub(super) fn cancel(&mut self, key: StreamKey, id: i64, current: Revision) {
        let watcher = self.streams.get(&key).and_then(|stream| stream.watchers.get(&id));
        if let Some(watcher) = watcher.copied() {
            self.remove(watcher);
            self.push(key, id, current.max(self.published), Body::Canceled);
        }
    }

    /// Handles a progress request by queueing one message for all watchers of the stream. Nothing
    /// is queued while a watcher is behind or has not reached its start revision.
    pub(super) fn request_progress(&mut self, key: StreamKey) {
        let Some(stream) = self.streams.get(&key) else { return };
        let mut keys = stream.watchers.values().peekable();
        let ready = keys.peek().is_some() && keys.all(|watcher| self.is_current(*watcher));
        if ready {
            self.push(key, NO_WATCHER, self.published, Body::Progress);
        }
    }

    /// Handles a stream's progress timer. It queues a progress message for each watcher that
    /// requested them and has had no events since the last tick.
    pub(super) fn tick(&mut self, key: StreamKey) {
        let Some(stream) = self.streams.get(&key) else { return };
        let full = self.limits.stream_bytes_max <= stream.bytes;
        let watchers: Vec<_> = stream.watchers.values().copied().collect();
        for watcher in watchers {
            let current = self.is_current(watcher);
            let Some(state) = self.watchers.get_mut(&watcher) else { continue };
            if !state.options.progress_notify {
                continue;
            }
            let quiet = !std::mem::replace(&mut state.active, false);
            let id = state.id;
            if quiet && current && !full {
                self.push(key, id, self.published, Body::Progress);
            }
        }
    }

    fn is_current(&self, watcher: WatcherKey) -> bool {
        self.watchers
            .get(&watcher)
            .is_some_and(|watcher| watcher.live && watcher.start <= self.published)
    }

    /// Delivers applied revisions to the watchers. Revisions are consecutive, so a gap means that
    /// some were missed or omitted, and the watchers must then read them from the store.
    pub(super) fn publish(&mut self, batch: &[Arc<RevisionEvents>], revision: Revision) {
        let known = batch.partition_point(|events| events.revision <= self.published);
        let unpublished = batch.get(known..).unwrap_or_default();
        let follows = |a: &Arc<RevisionEvents>, b: &Arc<RevisionEvents>| {
            a.revision.next() == b.revision && !a.are_omitted() && !b.are_omitted()
        };
        for run in unpublished.chunk_by(follows) {
            let (Some(first), Some(last)) = (run.first(), run.last()) else { continue };
            if first.are_omitted() {
                continue;
            }
            if self.published.next() < first.revision {
                self.restored(Revision::new(first.revision.get() - 1));
            }
            self.deliver(run);
            for events in run {
                self.ring.push(Arc::clone(events));
            }
            self.published = last.revision;
        }
        if self.published < revision {
            self.restored(revision);
        }
    }

    /// Advances to `revision` without events, which only the store has. Live watchers that need the
    /// skipped revisions fall behind.
    pub(super) fn restored(&mut self, revision: Revision) {
        let sent = self.published.next();
        let live: Vec<_> =
            self.watchers.iter().filter(|(_, w)| w.live).map(|(key, w)| (*key, w.next)).collect();
        for (watcher, next) in live {
            let next = next.max(sent);
            if next <= revision {
                self.fall_behind(watcher, next);
            }
        }
        self.published = revision;
        self.ring.reset(revision);
    }

    /// Delivers revisions that were applied together, as one message per watcher.
    fn deliver(&mut self, run: &[Arc<RevisionEvents>]) {
        let mut found: Vec<MatchedEvent> = Vec::new();
        for (revision, events) in (0_u32..).zip(run) {
            for (event, Event { kv, .. }) in (0_u32..).zip(&events.events) {
                let Some(kv) = kv else { continue };
                self.interest.visit(&kv.key, |watcher| {
                    found.push(MatchedEvent { watcher, revision, event })
                });
            }
        }
        found.sort_unstable();
        for one in found.chunk_by(|a, b| a.watcher == b.watcher) {
            self.offer(run, one);
        }
    }

    /// Queues the matching events for one watcher, or marks it as behind if its stream's queue is
    /// full.
    fn offer(&mut self, run: &[Arc<RevisionEvents>], found: &[MatchedEvent]) {
        let Some(key) = found.first().map(|found| found.watcher) else { return };
        let Some(watcher) = self.watchers.get_mut(&key) else { return };

        let mut parts = Vec::new();
        for same_revision in found.chunk_by(|a, b| a.revision == b.revision) {
            let events = same_revision.first().and_then(|found| run.get(found.revision as usize));
            if let Some(events) = events
                && events.revision >= watcher.next
            {
                let indexes = same_revision.iter().map(|found| found.event);
                parts.extend(part(events, watcher.options, indexes));
            }
        }

        let Some(first_revision) = parts.first().map(|part| part.events.revision) else { return };
        let last_revision = parts.last().map_or(first_revision, |part| part.events.revision);
        let bytes = parts.iter().map(Part::bytes).sum::<u64>() + MESSAGE_BYTES;
        let body = Body::Events { parts, options: watcher.options };
        let message = WatchMessage { id: watcher.id, revision: last_revision, body };

        watcher.active = true;
        let stream = watcher.stream;
        if self.has_capacity(stream, bytes) {
            self.enqueue(stream, message, bytes);
        } else {
            self.fall_behind(key, first_revision);
        }
    }

    fn has_capacity(&self, key: StreamKey, bytes: u64) -> bool {
        let backlog = self.backlog(key);
        let fits = backlog + bytes <= self.limits.stream_bytes_max
            && self.queued_bytes + bytes <= self.limits.hub_bytes_max;
        fits || backlog == 0
    }

    fn fall_behind(&mut self, key: WatcherKey, next: Revision) {
        let Some(watcher) = self.watchers.get_mut(&key) else { return };
        watcher.live = false;
        watcher.next = next;
        self.interest.remove(&watcher.range, key);
        if let Some(stream) = self.streams.get_mut(&watcher.stream) {
            stream.behind.insert(key);
        }
        self.woken.insert(watcher.stream);
    }

    fn turn_live(&mut self, key: WatcherKey) {
        let Some(watcher) = self.watchers.get_mut(&key) else { return };
        watcher.live = true;
        self.interest.insert(&watcher.range, key);
        if let Some(stream) = self.streams.get_mut(&watcher.stream) {
            stream.behind.remove(&key);
        }
    }

    fn remove(&mut self, key: WatcherKey) {
        let Some(watcher) = self.watchers.remove(&key) else { return };
        self.interest.remove(&watcher.range, key);
        if let Some(stream) = self.streams.get_mut(&watcher.stream) {
            stream.watchers.remove(&watcher.id);
            stream.behind.remove(&key);
        }
    }

    fn push(&mut self, key: StreamKey, id: i64, revision: Revision, body: Body) {
        self.enqueue(key, WatchMessage { id, revision, body }, MESSAGE_BYTES);
    }

    fn enqueue(&mut self, key: StreamKey, message: WatchMessage, bytes: u64) {
        let Some(stream) = self.streams.get_mut(&key) else { return };
        stream.queue.push_back((message, bytes));
        stream.bytes += bytes;
        self.queued_bytes += bytes;
        self.woken.insert(key);
    }

    /// Returns the approximate size of a stream's next batch of messages, or `None` if it has
    /// nothing to do.
    pub(super) fn upcoming(&self, key: StreamKey) -> Option<u64> {
        let stream = self.streams.get(&key)?;
        let mut queued_sizes = stream.queue.iter().map(|(_, bytes)| *bytes);

        let Some(mut batch_bytes) = queued_sizes.next() else {
            if stream.behind.is_empty() {
                return None;
            }
            return Some(self.limits.replay_bytes_max as u64);
        };

        for bytes in queued_sizes {
            if batch_bytes + bytes > BATCH_BYTES {
                break;
            }
            batch_bytes += bytes;
        }
        Some(batch_bytes)
    }

    /// Takes the queued messages that fit into `bytes_max`, and at least one.
    fn pop(&mut self, key: StreamKey, bytes_max: u64) -> Vec<WatchMessage> {
        let Some(stream) = self.streams.get_mut(&key) else { return Vec::new() };
        let mut messages = Vec::new();
        let mut total_bytes = 0;
        while let Some((message, bytes)) = stream
            .queue
            .pop_front_if(|(_, bytes)| messages.is_empty() || total_bytes + *bytes <= bytes_max)
        {
            total_bytes += bytes;
            self.events_sent += message.body.event_count();
            messages.push(message);
        }
        stream.bytes -= total_bytes;
        self.queued_bytes -= total_bytes;
        messages
    }

    /// Returns messages that were taken but not sent to the front of their stream's queue.
    pub(super) fn put_back(&mut self, key: StreamKey, messages: Vec<WatchMessage>) {
        let Some(stream) = self.streams.get_mut(&key) else { return };
        for message in messages.into_iter().rev() {
            let bytes = MESSAGE_BYTES + message.body.parts().iter().map(Part::bytes).sum::<u64>();
            stream.bytes += bytes;
            self.queued_bytes += bytes;
            self.events_sent -= message.body.event_count();
            stream.queue.push_front((message, bytes));
        }
    }

    /// Returns the stream's next action: send about `bytes_max` of queued messages, or else replay
    /// what its watchers missed.
    pub(super) fn step(&mut self, key: StreamKey, bytes_max: u64) -> Step {
        loop {
            let messages = self.pop(key, bytes_max);
            if !messages.is_empty() {
                return Step::Send(messages);
            }
            let Some(stream) = self.streams.get_mut(&key) else { return Step::Idle };
            let after = stream.served.map_or(WatcherKey(0), |served| WatcherKey(served.0 + 1));
            let turn = stream.behind.range(after..).next().or_else(|| stream.behind.first());
            let Some(watcher) = turn.copied() else { return Step::Idle };
            stream.served = Some(watcher);
            let known = self.watchers.get(&watcher).is_some_and(|watcher| watcher.known);
            if !(known && self.replay_from_ring(watcher))
                && let Some(state) = self.watchers.get(&watcher)
            {
                let range = state.range.clone();
                let options = state.options;
                return Step::Replay(Replay { watcher, range, from: state.next, options });
            }
        }
    }

    /// Serves a watcher from memory; `false` if the ring does not reach back far enough.
    fn replay_from_ring(&mut self, key: WatcherKey) -> bool {
        let Some(watcher) = self.watchers.get(&key) else { return true };
        let Some(revisions) = self.ring.since(watcher.next) else { return false };
        let mut parts = Vec::new();
        let mut bytes = 0;
        let mut looked = self.published;
        for events in revisions {
            let Some(part) = matching(events, &watcher.range, watcher.options) else { continue };
            bytes += part.bytes();
            parts.push(part);
            if self.limits.replay_bytes_max as u64 <= bytes {
                looked = events.revision;
                break;
            }
        }
        self.advance(key, parts, looked, self.published);
        true
    }

    /// Queues the history that was read for a [`Step::Replay`]. This does nothing if the watcher
    /// was canceled in the meantime.
    pub(super) fn replayed(&mut self, replay: &Replay, read: Replayed) -> Result<(), Stuck> {
        let Some(watcher) = self.watchers.get_mut(&replay.watcher) else { return Ok(()) };
        watcher.known = true;
        // The result applies only if the watcher still waits at the revision where the read began.
        if watcher.live || watcher.next != replay.from {
            return Ok(());
        }

        let Watcher { stream, id, options, .. } = *watcher;
        if replay.from < read.compacted {
            self.remove(replay.watcher);
            self.push(stream, id, Revision::new(0), Body::Compacted(read.compacted));
            return Ok(());
        }
        if read.looked < replay.from {
            return Err(Stuck);
        }

        let parts = read
            .events
            .into_iter()
            .filter_map(|events| matching(&Arc::new(events), &watcher.range, options))
            .collect();
        self.advance(replay.watcher, parts, read.looked, read.current);

        // A revision that is too large for memory is read from the store while it is sent.
        if read.is_last_omitted {
            let body = Body::Stored { revision: read.looked, range: replay.range.clone(), options };
            self.push(stream, id, read.current.max(self.published), body);
        }
        Ok(())
    }

    /// Queues replayed events, and makes the watcher live if it has caught up with the published
    /// revision.
    fn advance(&mut self, key: WatcherKey, parts: Vec<Part>, looked: Revision, current: Revision) {
        let Some(watcher) = self.watchers.get_mut(&key) else { return };
        watcher.next = looked.next();
        let caught_up = self.published < watcher.next;
        if !parts.is_empty() {
            watcher.active = true;
            let bytes = MESSAGE_BYTES + parts.iter().map(Part::bytes).sum::<u64>();
            let stream = watcher.stream;
            let id = watcher.id;
            let options = watcher.options;
            let revision = current.max(self.published);
            let body = Body::Events { parts, options };
            self.enqueue(stream, WatchMessage { id, revision, body }, bytes);
        }
        if caught_up {
            self.turn_live(key);
        }
    }
}

fn matching(
    events: &Arc<RevisionEvents>,
    range: &KeyRange,
    options: WatcherOptions,
) -> Option<Part> {
    let inside = (0_u32..)
        .zip(&events.events)
        .filter(|(_, event)| event.kv.as_ref().is_some_and(|kv| range.contains(&kv.key)))
        .map(|(index, _)| index);
    part(events, options, inside)
}

/// Returns the events at `indexes` that pass the watcher's filters, if any. This allocates nothing
/// if all events of the revision pass.
fn part(
    events: &Arc<RevisionEvents>,
    options: WatcherOptions,
    indexes: impl Iterator<Item = u32> + Clone,
) -> Option<Part> {
    let wanted = indexes.filter(|index| {
        events.events.get(*index as usize).is_some_and(|event| options.wants(event.r#type()))
    });
    let count = wanted.clone().count();
    let picks =
        if count == events.events.len() { Picks::All } else { Picks::Some(wanted.collect()) };
    (0 < count).then(|| Part { events: Arc::clone(events), picks })
}

#[cfg(test)]
#[path = "core_tests.rs"]
mod tests;
