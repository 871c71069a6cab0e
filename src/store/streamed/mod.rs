//! Encodes responses that are too large for memory, one portion at a time.
//!
//! A page of 10,000 Secrets can be larger than the board's memory. Ending the page early is no way
//! out: Kubernetes ignores `more` in a list without a limit, and `etcdctl` always does. gRPC needs
//! the length of a message before its first byte, so the response is read from the store twice:
//! [`Streamed::measure`] adds up its length, and [`Streamed::read`] encodes it.
//!
//! # Structure
//!
//! A response starts as an *outline*, which is the response without its key-values. A protobuf
//! message is the concatenation of its fields in any order, so the key-values are appended to the
//! encoded outline. `range` and `events` read them, and `txn` finds their places in the response of
//! a transaction.
//!
//! # Invariants
//!
//! - History does not change until it is compacted. Each call may therefore get another view, as
//!   long as [`Streamed::can_read`] accepts it, and both passes produce the same bytes.
//! - Between two calls, only a sorted range keeps more than one key in memory.

mod events;
mod portion;
mod range;
mod txn;

#[cfg(test)]
mod tests;

use prost::Message;

use crate::mvcc::{KeyRange, ReadTxn, RevisionPosition, StoreError, StoreView};
use crate::watch::WatcherOptions;
use events::EventCursor;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::types::Revision;
use portion::{Portion, field_start};
use range::RangeCursor;

pub use txn::outline_request;

/// The protobuf field numbers of the key-values in the responses of etcd's API.
const RANGE_KVS: u32 = 2;
const PUT_PREV_KV: u32 = 2;
const DELETE_PREV_KVS: u32 = 3;

/// A response whose key-values are still in the store.
#[derive(Debug, Default)]
pub struct Streamed {
    parts: Vec<Part>,
    /// The index of the part at which the current pass continues.
    next: usize,
    /// The number of bytes that have been measured.
    length: u64,
    /// The index of each nested message that is being measured, and `length` at its start.
    open: Vec<(usize, u64)>,
}

#[derive(Debug)]
enum Part {
    Encoded(Vec<u8>),
    Range(Box<RangeCursor>),
    Events(EventCursor),
    /// The start of a nested message in this field. Measuring replaces it with its encoding.
    Open(u32),
    /// The end of a nested message, which takes no bytes.
    Close,
}

impl Streamed {
    /// Creates the response of a range. `outline` is the response to the same request with
    /// `count_only`, and `revision` is the store's revision at that time.
    pub fn range(
        request: &pb::RangeRequest,
        outline: &pb::RangeResponse,
        revision: Revision,
    ) -> Self {
        let mut response = Self::default();
        response.push_range(request, outline, start_of(revision.next()));
        response
    }

    /// Creates the response of a delete with `prev_kv`. `outline` is the response to the same
    /// request without it, and `revision` is the store's revision after the delete.
    pub fn delete_range(
        request: &pb::DeleteRangeRequest,
        outline: &pb::DeleteRangeResponse,
        revision: Revision,
    ) -> Self {
        let mut response = Self::default();
        response.push_delete(request, outline, start_of(revision));
        response
    }

    /// Creates a watch response with the events of one revision. `outline` has the other fields.
    pub fn events(
        outline: &pb::WatchResponse,
        revision: Revision,
        range: KeyRange,
        options: WatcherOptions,
    ) -> Self {
        let mut response = Self::default();
        response.push_encoded(outline);
        response.parts.push(Part::Events(EventCursor::new(revision, range, options)));
        response
    }

    fn push_encoded(&mut self, message: &impl Message) {
        self.parts.push(Part::Encoded(message.encode_to_vec()));
    }

    fn push_keys(&mut self, request: pb::RangeRequest, before: RevisionPosition, field: u32) {
        self.parts.push(Part::Range(Box::new(RangeCursor::new(request, before, field))));
    }

    /// Appends a range's response. Without a revision of its own, the range sees the changes before
    /// `now`.
    fn push_range(
        &mut self,
        request: &pb::RangeRequest,
        outline: &pb::RangeResponse,
        now: RevisionPosition,
    ) {
        self.push_encoded(outline);
        if !request.count_only {
            let is_past = 0 < request.revision;
            let before =
                if is_past { start_of(Revision::new(request.revision).next()) } else { now };
            self.push_keys(request.clone(), before, RANGE_KVS);
        }
    }

    /// Appends the response of a delete whose first change has the position `now`.
    fn push_delete(
        &mut self,
        request: &pb::DeleteRangeRequest,
        outline: &pb::DeleteRangeResponse,
        now: RevisionPosition,
    ) {
        self.push_encoded(outline);
        if request.prev_kv && 0 < outline.deleted {
            let deleted = pb::RangeRequest {
                key: request.key.clone(),
                range_end: request.range_end.clone(),
                ..Default::default()
            };
            self.push_keys(deleted, now, DELETE_PREV_KVS);
        }
    }

    /// Returns whether `view` still has all the history that the response needs.
    pub fn can_read(&self, view: &ReadTxn) -> bool {
        self.parts.iter().all(|part| match part {
            Part::Range(cursor) => view.compacted_raw() <= cursor.oldest_revision(),
            Part::Events(cursor) => view.compacted_raw() <= cursor.oldest_revision(),
            Part::Encoded(_) | Part::Open(_) | Part::Close => true,
        })
    }

    /// Returns whether the response has a sorted range, which needs up to
    /// [`k3s_server_base::limits::RESPONSE_MEMORY_SINGLE_MAX`] of memory until it has been read.
    pub fn sorts(&self) -> bool {
        self.parts.iter().any(|part| matches!(part, Part::Range(cursor) if cursor.sorts()))
    }

    /// Measures about `bytes_max` more of the response. Returns its length once all of it is
    /// measured, after which [`Streamed::read`] starts at the beginning.
    pub fn measure(&mut self, view: &ReadTxn, bytes_max: usize) -> Result<Option<u64>, StoreError> {
        let mut portion = Portion::counting(bytes_max);
        while let Some(part) = self.parts.get_mut(self.next) {
            let before = portion.bytes();
            let has_ended = part.read(view, &mut portion)?;
            self.length += (portion.bytes() - before) as u64;
            if !has_ended {
                return Ok(None);
            }
            if matches!(part, Part::Open(_)) {
                self.open.push((self.next, self.length));
            } else if matches!(part, Part::Close) {
                self.close_nested();
            }
            self.next += 1;
        }
        self.next = 0;
        Ok(Some(self.length))
    }

    /// Encodes the start of the nested message that has just been measured.
    fn close_nested(&mut self) {
        if let Some((index, length_before)) = self.open.pop()
            && let Part::Open(field) = self.parts[index]
        {
            let start = field_start(field, self.length - length_before);
            self.length += start.len() as u64;
            self.parts[index] = Part::Encoded(start);
        }
    }

    /// Encodes the next `bytes_max` of the response at most, or a single larger key-value or event.
    /// A transaction's response must have been measured.
    pub fn read(&mut self, view: &ReadTxn, bytes_max: usize) -> Result<Vec<Vec<u8>>, StoreError> {
        let mut portion = Portion::encoding(bytes_max);
        while let Some(part) = self.parts.get_mut(self.next) {
            assert!(!matches!(part, Part::Open(_)), "a nested message was not measured");
            if !part.read(view, &mut portion)? {
                break;
            }
            self.next += 1;
        }
        Ok(portion.into_pieces())
    }

    /// Returns whether [`Streamed::read`] has returned the whole response.
    pub const fn has_ended(&self) -> bool {
        self.next == self.parts.len()
    }
}

impl Part {
    /// Adds as much of the part as fits. Returns `true` at its end, and then starts over.
    fn read(&mut self, view: &ReadTxn, portion: &mut Portion) -> Result<bool, StoreError> {
        match self {
            Self::Encoded(bytes) => Ok(portion.add_bytes(bytes)),
            Self::Range(cursor) => cursor.read(view, portion),
            Self::Events(cursor) => cursor.read(view, portion),
            Self::Open(_) | Self::Close => Ok(true),
        }
    }
}

/// Returns the position of a revision's first change.
const fn start_of(revision: Revision) -> RevisionPosition {
    RevisionPosition { main: revision.get(), sub: 0 }
}
