//! Streams a large range in chunks that each fit into a gRPC message, all at the same revision.
//!
//! Kubernetes 1.37 uses this call for lists. Each chunk is read separately, at the revision of the
//! first one, so a slow client occupies neither a thread nor an old view of the store. If that
//! revision is compacted meanwhile, the stream ends with etcd's compaction error.
//!
//! # Invariants
//!
//! - The keys are in ascending order, and none is repeated or missing.
//! - Only the last chunk has a header, `more` and `count`.
//! - The header contains the store's revision at the time when the first chunk was read. Clients
//!   start a watch from that revision, so with a later one they would miss the writes that were
//!   made during the stream.

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use tonic::Status;

use super::api::{Api, Call, Extent, Freshness};
use super::budget::Permit;
use super::list::{self, Within};
use super::validate;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::etcdserverpb::range_request::SortTarget;
use k3s_server_base::types::Revision;
use k3s_server_store::apply::{self, Counting, List, Operations, has_filters, has_natural_order};

/// The number of keys in the first chunk, which is read before their sizes are known.
const FIRST_KEYS: i64 = 10;

/// The maximum number of keys in a chunk. A short key takes ten times its size while it is
/// selected.
const KEYS_MAX: i64 = 10_000;

/// The timeout for reading one chunk. The call's own deadline applies only to the start of the
/// stream. After that, the client may read slowly or be delayed by its other streams, and it
/// cancels the call if it has waited too long.
const PIECE_TIMEOUT: Duration = Duration::from_hours(1);

/// The position of a range stream.
struct Cursor {
    api: Api,
    call: Call,
    /// The request for the remaining range. Its limit is the rest of the client's limit, and its
    /// revision is that of the first chunk.
    request: pb::RangeRequest,
    freshness: Freshness,
    pieces: Pieces,
    /// The totals of the stream, which are known after the first chunk.
    begun: Option<Begun>,
}

/// The values that the first chunk determines and the last chunk reports.
#[derive(Clone, Copy, Debug)]
struct Begun {
    /// The store's revision, even if the client requested an older one.
    revision: Revision,
    /// The number of keys in the whole range.
    count: i64,
}

/// Opens a range stream. Validates the request and waits for the read barrier first, so that these
/// errors precede the first chunk.
pub(super) async fn open(
    api: Api,
    mut request: pb::RangeRequest,
    call: Call,
) -> Result<impl Stream<Item = Result<Bytes, Status>> + Send + 'static, Status> {
    validate::range(&request)?;
    if !has_natural_order(&request) {
        return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
    }
    if has_filters(&request) {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    // With a sort target but no order, each chunk would be sorted separately, and the next chunk
    // would not start after its last key. etcd 3.7.1 repeats and omits keys in that case.
    request.sort_target = SortTarget::Key.into();
    let freshness = api.freshness(request.serializable, call.deadline).await?;
    api.parts().node.count(Operations::RANGE);
    let pieces = Pieces::new(api.settings().request_bytes_max);
    let cursor = Cursor { api, call, request, freshness, pieces, begun: None };
    let pieces = stream::try_unfold(Some(cursor), |cursor| async move {
        match cursor {
            Some(cursor) => cursor.piece().await.map(Some),
            None => Ok(None),
        }
    });
    Ok(pieces.map_ok(|frames| stream::iter(frames).map(Ok)).try_flatten())
}

impl Cursor {
    /// Reads the next chunk, and returns its frames and the cursor for the rest, if any.
    async fn piece(mut self) -> Result<(Frames, Option<Self>), Status> {
        let keys = self.pieces.keys(self.request.limit);
        let request = pb::RangeRequest { limit: keys, ..self.request.clone() };
        let deadline = self.api.now() + PIECE_TIMEOUT;
        let call = Call { deadline, ..self.call.clone() };
        let request = Arc::new(request);
        let counting = match self.begun {
            None => self.api.counts().counting(&request),
            Some(_) => Counting::Skipped,
        };
        // The store encodes a long list in two halves, and applies the size limit to each.
        let range = Arc::clone(&request);
        let half_max = self.pieces.bytes_max;
        let read =
            move |view: &_, meter: &_| apply::list_within(view, &range, counting, half_max, meter);
        let read = self.api.read(&call, &self.freshness, Extent::of(&request), read).await?;
        let (mut list, revision, permit) = read;

        let begun = *self.begun.get_or_insert_with(|| {
            self.api.counts().note(&request, &list, revision);
            Begun { revision, count: list.count }
        });
        if self.request.revision <= 0 {
            self.request.revision = begun.revision.get();
        }
        // The selected keys reach the end of the range or the client's limit. Another chunk still
        // follows if the size limit has cut some of them off.
        let is_last = !list.more || self.request.limit == keys;
        if list.is_cut || !is_last {
            self.advance(&list);
            (list.more, list.count) = (false, 0);
            return Ok((frames(None, list, permit), Some(self)));
        }
        list.count = begun.count;
        Ok((frames(self.api.header_at(begun.revision), list, permit), None))
    }

    fn advance(&mut self, sent: &List) {
        self.pieces.sent(sent.keys, sent.pieces.iter().map(Vec::len).sum());
        self.request.key = after(&sent.last);
        if 0 < self.request.limit {
            let sent = i64::try_from(sent.keys).unwrap_or(i64::MAX);
            self.request.limit -= sent;
        }
    }
}

/// The frames of one gRPC message.
type Frames = Vec<Bytes>;

fn frames(header: Option<pb::ResponseHeader>, list: List, permit: Permit) -> Frames {
    list::frames(Within::Stream, header, list, permit).collect()
}

/// Returns the smallest key that is greater than `key`.
fn after(key: &Bytes) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

/// Sizes the chunks of a stream. The next chunk gets as many keys as filled the last message, and
/// at most twice as many. The store ends a chunk early at larger values, so that clients can accept
/// the message.
#[derive(Debug)]
struct Pieces {
    keys: i64,
    bytes_max: usize,
}

impl Pieces {
    const fn new(bytes_max: usize) -> Self {
        Self { keys: FIRST_KEYS, bytes_max }
    }

    fn keys(&self, limit: i64) -> i64 {
        if 0 < limit { self.keys.min(limit) } else { self.keys }
    }

    fn sent(&mut self, keys: usize, bytes: usize) {
        let per_key = (bytes / keys.max(1)).max(1);
        let fit = i64::try_from(self.bytes_max / per_key).unwrap_or(i64::MAX);
        self.keys = fit.clamp(1, self.keys.saturating_mul(2).min(KEYS_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_double_up_to_the_message_size_and_shrink_at_once() {
        let mut pieces = Pieces::new(1_000_000);
        assert_eq!(pieces.keys(0), 10);
        pieces.sent(10, 10_000);
        assert_eq!(pieces.keys(0), 20);
        for _ in 0..20 {
            pieces.sent(20, 20_000);
        }
        assert_eq!(pieces.keys(0), 1_000);
        assert_eq!(pieces.keys(7), 7);
        pieces.sent(10, 5_000_000);
        assert_eq!(pieces.keys(0), 2);
        pieces.sent(1, 50_000_000);
        assert_eq!(pieces.keys(0), 1);
    }

    #[test]
    fn only_natural_order_without_filters_is_streamed() {
        let natural = |sort_order: i32, sort_target: i32| {
            has_natural_order(&pb::RangeRequest { sort_order, sort_target, ..Default::default() })
        };
        assert!(natural(0, 0) && natural(1, 0) && natural(0, 3));
        assert!(!natural(2, 0) && !natural(1, 3));
        assert!(!has_filters(&pb::RangeRequest::default()));
        let filtered = pb::RangeRequest { max_create_revision: 4, ..Default::default() };
        assert!(has_filters(&filtered));
    }

    #[test]
    fn next_key_is_the_smallest_larger_one() {
        assert_eq!(after(&Bytes::from_static(b"ab")), Bytes::from_static(b"ab\0"));
    }
}
