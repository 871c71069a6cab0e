//! Delivers every matching change to every watcher: in order, exactly once, and in whole revisions.
//!
//! Kubernetes depends on this guarantee. One write may concern thousands of watchers, and a client
//! that has stopped reading must not slow down the writer or other clients. The publisher therefore
//! only appends references to queues with a size limit. A watcher whose queue is full is marked as
//! *behind*, and its own stream later reads the missed events from the store.
//!
//! # Structure
//!
//! The apply path feeds [`Hub`] ([`Hub::publish`], [`Hub::restored`]), which never blocks it. A
//! client's stream is a [`WatchStream`], with [`WatchStream::create`], [`WatchStream::cancel`],
//! [`WatchStream::upcoming`] and [`WatchStream::take`]. All decisions are made in `core`, which
//! does no I/O. `interest` finds the watchers of a key, `ring` caches the newest history, and
//! `response` builds etcd's messages.
//!
//! etcd's *synced* watchers are called live here, and its *unsynced* and *victim* watchers are
//! called behind.
//!
//! # Invariants
//!
//! - A watcher's revisions never repeat, go back or are skipped.
//! - All events of one revision are in one message.
//! - A watcher's created message precedes its events.
//! - A progress message never names a revision whose events are not queued before it.
//! - The bytes that are queued for one stream, and for all streams together, are limited. A single
//!   message may exceed the limit if nothing else is queued.
//!
//! # Out of scope
//!
//! `etcd::watch` handles gRPC, headers and permissions.

mod core;
mod hub;
mod interest;
mod response;
mod ring;

#[cfg(test)]
mod replay_tests;

use std::sync::Arc;

use bytes::Bytes;

use crate::mvcc::{KeyRange, RevisionEvents, event_bytes};
use k3s_server_base::limits;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::mvccpb::Event;
use k3s_server_base::proto::mvccpb::event::EventType;
use k3s_server_base::types::Revision;

pub use core::Replayed;
pub use hub::{History, Hub, Statistics, WatchError, WatchStream};
pub use response::{fragments, response};

/// The watch id of messages that do not belong to a single watcher.
pub const NO_WATCHER: i64 = -1;

/// The memory limits of the watch hub.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The size of the cache of recent events, for watchers that are slightly behind.
    pub ring_bytes_max: u64,
    /// The queue size of one stream at which its watchers fall behind.
    pub stream_bytes_max: u64,
    /// The total size of all queues at which every stream with a backlog falls behind.
    pub hub_bytes_max: u64,
    /// The maximum size of the history in one message. etcd sends up to 1,000 revisions of any
    /// size, but most gRPC clients refuse messages above 4 MiB.
    pub replay_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            ring_bytes_max: limits::WATCH_CACHE_BYTES,
            stream_bytes_max: 1 << 20,
            hub_bytes_max: limits::WATCH_QUEUES_BYTES_MAX,
            replay_bytes_max: 3 << 20,
        }
    }
}

/// A watcher's options, apart from its key range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatcherOptions {
    /// Whether put events are filtered out.
    pub no_put: bool,
    /// Whether delete events are filtered out.
    pub no_delete: bool,
    /// Whether each event includes the previous key-value.
    pub prev_kv: bool,
    /// Whether the watcher gets periodic progress messages while it has no events.
    pub progress_notify: bool,
    /// Whether large responses may be split into fragments.
    pub fragment: bool,
}

impl WatcherOptions {
    pub(crate) const fn wants(self, kind: EventType) -> bool {
        match kind {
            EventType::Put => !self.no_put,
            EventType::Delete => !self.no_delete,
        }
    }

    /// Returns whether the event needs the key-value that it replaced. A new key has none.
    pub(crate) fn wants_previous(self, event: &Event) -> bool {
        let creates = event.r#type() == EventType::Put
            && event.kv.as_ref().is_some_and(|kv| kv.create_revision == kv.mod_revision);
        self.prev_kv && !creates
    }
}

/// A request to create a watcher, which has not been validated yet.
#[derive(Clone, Debug)]
pub struct Create {
    /// The watch id that the client chose, or 0 to let the server choose one.
    pub id: i64,
    /// The keys to watch.
    pub range: KeyRange,
    /// The first revision to send, or 0 to start after the current one.
    pub start: i64,
    /// The watcher's filters and other options.
    pub options: WatcherOptions,
}

impl Create {
    /// Converts etcd's request. An empty key means the smallest key, and an end of one zero byte
    /// means no end.
    pub fn from_request(request: &pb::WatchCreateRequest) -> Self {
        let key =
            if request.key.is_empty() { Bytes::from_static(&[0]) } else { request.key.clone() };
        let range = KeyRange::new(key, request.range_end.clone());
        let filtered =
            |kind: pb::watch_create_request::FilterType| request.filters.contains(&i32::from(kind));
        Self {
            id: request.watch_id,
            range,
            start: request.start_revision,
            options: WatcherOptions {
                no_put: filtered(pb::watch_create_request::FilterType::Noput),
                no_delete: filtered(pb::watch_create_request::FilterType::Nodelete),
                prev_kv: request.prev_kv,
                progress_notify: request.progress_notify,
                fragment: request.fragment,
            },
        }
    }
}

/// A message for the client of a watch stream.
#[derive(Clone, Debug)]
pub struct WatchMessage {
    /// The id of the watcher, or [`NO_WATCHER`].
    pub id: i64,
    /// The revision for the response header. As in etcd, it is 0 when compaction cancels a watcher.
    pub revision: Revision,
    pub body: Body,
}

impl WatchMessage {
    /// Divides a message whose previous values became too large for memory at `revision`. Returns
    /// the earlier revisions and the rest. If there are no earlier ones, the first message refers
    /// to that revision in the store instead.
    pub fn split(self, revision: Revision) -> Vec<Self> {
        let Body::Events { mut parts, options } = self.body else { return vec![self] };
        let earlier = parts.partition_point(|part| part.events.revision < revision);
        let rest = parts.split_off(earlier.max(1).min(parts.len()));
        let first = match parts.first().filter(|_| earlier == 0).and_then(Part::range) {
            Some(range) => Body::Stored { revision, range, options },
            None => Body::Events { parts, options },
        };
        let rest = (!rest.is_empty()).then_some(Body::Events { parts: rest, options });
        let message = |body| Self { id: self.id, revision: self.revision, body };
        std::iter::once(first).chain(rest).map(message).collect()
    }
}

/// The content of a watch message.
#[derive(Clone, Debug)]
pub enum Body {
    /// The watcher was created.
    Created,
    /// The watcher was not created, for the given reason.
    Refused(&'static str),
    /// The watcher was removed at the client's request.
    Canceled,
    /// The watcher was removed, because the history that it needs has been compacted up to this
    /// revision.
    Compacted(Revision),
    /// All events up to the message's revision have been sent.
    Progress,
    /// Keys in the watcher's range have changed.
    Events {
        /// The events, grouped by revision in ascending order.
        parts: Vec<Part>,
        /// The watcher's options, which determine how the events are sent.
        options: WatcherOptions,
    },
    /// One revision has changed more in the watcher's range than fits into memory. The events must
    /// be read from the store while they are sent.
    Stored {
        /// The revision of the events.
        revision: Revision,
        /// The keys whose events are sent.
        range: KeyRange,
        /// The watcher's options, whose filters have not been applied yet.
        options: WatcherOptions,
    },
}

impl Body {
    /// Returns the events that the message holds in memory.
    pub fn parts(&self) -> &[Part] {
        match self {
            Self::Events { parts, .. } => parts,
            Self::Stored { .. }
            | Self::Created
            | Self::Refused(_)
            | Self::Canceled
            | Self::Compacted(_)
            | Self::Progress => &[],
        }
    }

    /// Returns the number of events that the message holds in memory.
    pub fn event_count(&self) -> u64 {
        self.parts().iter().map(Part::count).sum()
    }
}

/// The events of one revision that concern one watcher.
#[derive(Clone, Debug)]
pub struct Part {
    events: Arc<RevisionEvents>,
    picks: Picks,
}

/// A selection of the events of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Picks {
    All,
    Some(Box<[u32]>),
}

impl Part {
    /// Returns the selected events, oldest first.
    pub fn events(&self) -> impl Iterator<Item = &Event> {
        let all = self.events.events.as_slice();
        let (whole, some): (&[_], &[u32]) = match &self.picks {
            Picks::All => (all, &[]),
            Picks::Some(indexes) => (&[], indexes),
        };
        whole.iter().chain(some.iter().filter_map(move |index| all.get(*index as usize)))
    }

    /// Returns the smallest range that contains the keys of the selected events. It is part of the
    /// watcher's range.
    fn range(&self) -> Option<KeyRange> {
        let keys = || self.events().filter_map(|event| event.kv.as_ref()).map(|kv| &kv.key);
        let end = [keys().max()?.as_ref(), &[0]].concat();
        Some(KeyRange::Span(keys().min()?.clone(), end.into()))
    }

    /// Returns the number of events.
    fn count(&self) -> u64 {
        let count = match &self.picks {
            Picks::All => self.events.events.len(),
            Picks::Some(indexes) => indexes.len(),
        };
        count as u64
    }

    fn bytes(&self) -> u64 {
        self.events().map(event_bytes).sum()
    }
}
