//! Stores every revision of every key in one redb file, and serves reads at any uncompacted
//! revision.
//!
//! The log (`wal`) makes a write durable, so this file only has to be *rebuildable*. Commands are
//! applied without an fsync, a periodic checkpoint makes them durable together, and startup replays
//! the log from the last checkpoint. There is no index in memory, so startup is fast and memory use
//! does not grow with the number of keys.
//!
//! # Structure
//!
//! [`Store`] is a cheap handle. [`Store::read`] returns a [`ReadTxn`], a consistent view that later
//! writes do not affect. [`Store::write`] runs a closure with the only [`WriteTxn`], and commits
//! all of its changes or none. [`StoreView`] has the queries that both support. The tables are
//! `rev` (revision → record, linked to the key's previous revision), `cur` (key → newest revision),
//! `lease`, `lease_key` and `meta`. [`backend`] is the file below redb, with write-behind and a
//! checksum for every block. [`ballast`] reserves space on the card.
//!
//! # Invariants
//!
//! - Every record has a version and a CRC32C that also covers its table and key, and is verified at
//!   every read. A flipped bit or a record under the wrong key causes [`StoreError::Damaged`],
//!   never a wrong result.
//! - All changes of one command share one revision, and become visible together.
//! - A closure that fails changes nothing.
//! - Equal sequences of writes give equal tables ([`ReadTxn::state_hash`]), however they were
//!   batched.
//! - Compaction scans only its own window.
//! - [`Store::failed`] reports damage, whether a reader, the writer or the write-behind worker
//!   finds it.
//!
//! # Out of scope
//!
//! `apply` interprets commands, `raft` and `etcd` decide when to checkpoint and to compact, and
//! `lease` tracks time.

pub mod backend;
pub mod ballast;
mod compaction;
mod dump;
mod engine;
mod error;
mod format;
mod hash;
mod history;
mod marks;
mod range_changes;
mod read;
mod store;
mod stored;
mod tables;
mod view;
mod write;

#[cfg(test)]
mod damage_tests;
#[cfg(test)]
mod fault_tests;
#[cfg(test)]
mod full_tests;
#[cfg(test)]
mod replacement_tests;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use k3s_server_base::proto::mvccpb::{Event, KeyValue};
use k3s_server_base::types::{LeaseId, Revision};

pub use backend::{BackendFailure, FailureKind, Scrubbed};
pub use dump::{DumpStream, DumpSummary};
pub use engine::{DrainOn, StoreOptions};
pub use error::StoreError;
pub use format::RevisionPosition;
#[cfg(test)]
pub(crate) use format::records_read;
pub use hash::{KvHash, StateHash};
pub use history::{HistoryImporter, KeyChange, WrittenValue};
pub use read::{Change, ChangeVisitor, ReadTxn};
pub use store::{Checkpoint, Received, Receiving, SCRUB_BLOCKS, Store};
pub use stored::StoredValue;
pub use view::{KeyEntry, KeyVisitor, StoreView};
pub use write::WriteTxn;

/// The reason why a revision cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevisionError {
    /// The revision is older than the given compacted revision.
    Compacted(Revision),
    /// The revision is newer than the store's current revision.
    Future,
}

/// A half-open range of keys, as etcd encodes it in (key, range_end).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyRange {
    /// Exactly this key.
    One(Bytes),
    /// The keys from `start` up to but excluding `end`. Empty unless `end` is greater than `start`.
    Span(Bytes, Bytes),
    /// All keys from this one on.
    From(Bytes),
}

/// The result of a range scan.
#[derive(Clone, Debug, Default)]
pub struct Scan {
    /// The key-values, in key order.
    pub kvs: Vec<KeyValue>,
    /// The number of keys in the range, regardless of the limit.
    pub count: u64,
}

/// All events of one revision, in order. Watchers receive them as one unit.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RevisionEvents {
    /// The revision that produced the events.
    pub revision: Revision,
    /// The events, without `prev_kv`. See [`RevisionEvents::are_omitted`].
    pub events: Vec<Event>,
}

impl RevisionEvents {
    /// Returns whether the revision changed too many keys to keep their events in memory, so that
    /// they must be read from the store.
    pub const fn are_omitted(&self) -> bool {
        self.events.is_empty()
    }

    /// Appends an event to a list of revisions in ascending order.
    pub fn append(all: &mut Vec<Self>, revision: Revision, event: Event) {
        match all.last_mut() {
            Some(last) if last.revision == revision => last.events.push(event),
            Some(_) | None => all.push(Self { revision, events: vec![event] }),
        }
    }
}

/// Estimates the memory that an event uses, including its share of the lists that hold it.
pub fn event_bytes(event: &Event) -> u64 {
    const LISTS_BYTES: usize = 128;
    let payload = event.kv.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len());
    (size_of::<Event>() + LISTS_BYTES + payload) as u64
}

/// The replicated state of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseRecord {
    /// The id of the lease.
    pub id: LeaseId,
    /// The granted TTL in seconds.
    pub ttl_secs: i64,
    /// The remaining seconds at the last checkpoint, or 0 if there was none.
    pub remaining_secs: i64,
}

/// The sizes of the store, which `Status` reports as `dbSize` and `dbSizeInUse`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreSize {
    /// The size of all pages that were ever filled, before compression. Pages that compaction frees
    /// are reused first, and count until a defragmentation.
    pub total: u64,
    /// The size of the keys, values and records, without free pages. It is the same on every
    /// member, and it is what the quota limits.
    pub in_use: u64,
}

/// The numbers of records in the store, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of keys, including those deleted since the last compaction.
    pub keys: u64,
    /// The number of key changes that have not been compacted.
    pub changes: u64,
}

impl KeyRange {
    /// Creates a range from a request's `key` and `range_end`. An empty end selects one key, and an
    /// end of one zero byte selects all keys from `key` on.
    pub fn new(key: Bytes, end: Bytes) -> Self {
        match end.as_ref() {
            [] => Self::One(key),
            [0] => Self::From(key),
            _ => Self::Span(key, end),
        }
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(one) => one == key,
            Self::Span(start, end) => start <= key && key < end,
            Self::From(start) => start <= key,
        }
    }
}
