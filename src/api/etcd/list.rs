//! Sends lists whose key-values the store has already encoded, by adding only the surrounding
//! fields.
//!
//! The frames of a list form one gRPC message, and share one memory permit.

use std::sync::Arc;

use axum::body::Bytes;
use futures_util::stream::{self, StreamExt as _};
use prost::Message;
use tonic::Response;

use super::budget::Permit;
use super::response_body::{PREFIX_BYTES, charged, prefix, with_encoded_body};
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_store::apply::List;

/// The size below which a list is copied into a single frame.
const FRAME_BYTES_MIN: usize = 64 << 10;

/// The protobuf tag of `range_response` in a `RangeStreamResponse`: field 1, length-delimited.
const RANGE_RESPONSE_TAG: u8 = 1 << 3 | 2;

/// The type of response that contains the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Within {
    /// A `RangeResponse`.
    Unary,
    /// A `RangeStreamResponse`.
    Stream,
}

/// Creates the tonic response of a `Range` call from an encoded list.
pub(super) fn respond(
    header: Option<pb::ResponseHeader>,
    list: List,
    permit: Permit,
) -> Response<pb::RangeResponse> {
    let frames = frames(Within::Unary, header, list, permit);
    with_encoded_body(pb::RangeResponse::default(), stream::iter(frames).map(Ok).boxed())
}

/// Returns the frames of one message that contains the list. A protobuf message is the
/// concatenation of its encoded fields, so the list's pieces are sent without encoding them again.
pub(super) fn frames(
    within: Within,
    header: Option<pb::ResponseHeader>,
    list: List,
    mut permit: Permit,
) -> impl Iterator<Item = Bytes> + Send + 'static {
    let List { mut pieces, more, count, .. } = list;
    // Name every field, so that a field that etcd adds causes a compile error here.
    let header = pb::RangeResponse { header, kvs: Vec::new(), more: false, count: 0 };
    let header = header.encode_to_vec();
    let end = pb::RangeResponse { header: None, kvs: Vec::new(), more, count }.encode_to_vec();
    let kvs_bytes: usize = pieces.iter().map(Vec::len).sum();
    let inner = header.len() + kvs_bytes + end.len();
    let mut outer = Vec::new();
    if within == Within::Stream {
        outer.push(RANGE_RESPONSE_TAG);
        prost::encoding::encode_varint(inner as u64, &mut outer);
    }
    let length = outer.len() + inner;
    let start = [&prefix(length)[..], &outer, &header].concat();
    permit.settle((PREFIX_BYTES + length) as u64);
    if length < FRAME_BYTES_MIN {
        pieces = vec![[&start[..], &pieces.concat(), &end].concat()];
    } else {
        pieces.insert(0, start);
        // Omit the closing frame if it is empty, as it is for a chunk in the middle of a stream.
        pieces.extend(Some(end).filter(|end| !end.is_empty()));
    }
    let permit = Arc::new(permit);
    pieces.into_iter().map(move |piece| charged(piece, Arc::clone(&permit)))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::super::budget::Budget;
    use super::super::response_body;
    use super::*;
    use k3s_server_base::env::host;
    use k3s_server_base::proto::mvccpb::KeyValue;

    fn permit(budget: &Budget) -> Permit {
        budget.open().reserve(1, None).now_or_never().unwrap().unwrap()
    }

    /// Returns a list in pieces of three keys, and the equivalent message.
    fn list(keys: usize, value_bytes: usize) -> (List, pb::RangeResponse) {
        let value = vec![b'v'; value_bytes].into();
        let kv = KeyValue { key: "/a".into(), value, ..Default::default() };
        let kvs = vec![kv; keys];
        let part = |kvs: &[KeyValue]| pb::RangeResponse { kvs: kvs.to_vec(), ..Default::default() };
        let pieces = kvs.chunks(3).map(|kvs| part(kvs).encode_to_vec()).collect();
        let (more, count) = (keys == 7, 70);
        let header = Some(pb::ResponseHeader { revision: 7, ..Default::default() });
        let list = List { pieces, keys, last: "/a".into(), more, is_cut: false, count };
        (list, pb::RangeResponse { header, kvs, more, count })
    }

    #[test]
    fn frames_form_one_message_and_share_its_permit() {
        let budget = Budget::new(host::env().clock);
        for (keys, value_bytes) in [(0, 0), (1, 10), (1, 100_000), (7, 10), (7, 30_000)] {
            let (list, message) = list(keys, value_bytes);
            let stream = pb::RangeStreamResponse { range_response: Some(message.clone()) };
            let expected = [
                (Within::Unary, response_body::frame(vec![message.clone()], permit(&budget))),
                (Within::Stream, response_body::frame(vec![stream], permit(&budget))),
            ];
            for (within, expected) in expected {
                let frames = frames(within, message.header, list.clone(), permit(&budget));
                let frames: Vec<Bytes> = frames.collect();
                assert!(frames.concat() == expected, "{within:?}, {keys} keys");
                let is_one = expected.len() < FRAME_BYTES_MIN;
                assert_eq!(frames.len(), if is_one { 1 } else { 2 + keys.div_ceil(3) });
                drop(expected);
                let last = frames.last().cloned();
                drop(frames);
                assert_ne!(budget.used(), 0, "a frame of the list still exists");
                drop(last);
            }
            assert_eq!(budget.used(), 0);
        }
    }
}
