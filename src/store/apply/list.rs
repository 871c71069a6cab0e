//! Encodes large range responses. Each value is copied only once, from its page into the response.

use std::panic::resume_unwind;
use std::thread;

use bytes::Bytes;

use crate::mvcc::{ReadTxn, StoredValue};
use k3s_server_base::env::io_priority;
use k3s_server_base::proto::etcdserverpb as pb;

use super::range::{SelectedKey, Selection, choose, known};
use super::{Counting, ResponseBudget, Step, Stop};

/// The approximate size of the pieces of a response. Each piece is freed as soon as it has been
/// sent.
pub(crate) const PIECE_BYTES: usize = 96 << 10;

/// The maximum number of keys handled by one thread. Below this, a second thread costs more than it
/// saves.
const KEYS_PER_THREAD_MAX: usize = 200;

/// The protobuf tag of `kvs` in a `RangeResponse`: field 2, length-delimited.
const KVS_TAG: u8 = 2 << 3 | 2;

/// An encoded `RangeResponse` without its header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct List {
    /// The encoding of `kvs`, split at key boundaries.
    pub pieces: Vec<Vec<u8>>,
    /// The number of keys.
    pub keys: usize,
    /// The last key in the list.
    pub last: Bytes,
    /// Whether the range has more keys than the request's limit.
    pub more: bool,
    /// Whether the list ends before the request's limit because it reached its maximum size.
    pub is_cut: bool,
    /// The number of keys in the whole range, if they were counted.
    pub count: i64,
}

/// Encodes a range, in two halves on two threads if it is long. The list ends early where a half
/// would exceed `half_max` bytes, but a half always contains its first key.
pub(super) fn list(
    view: &ReadTxn,
    request: &pb::RangeRequest,
    counting: Counting,
    half_max: usize,
    budget: &(impl ResponseBudget + Sync),
) -> Step<List> {
    let known = known(view, request, counting)?;
    let Selection { found, more, count } = choose(view, request, known, budget)?;
    let encode = |found: &[SelectedKey]| encode(view, request.keys_only, found, half_max, budget);
    let Encoded { pieces, keys } = if found.len() <= KEYS_PER_THREAD_MAX {
        encode(&found)?
    } else {
        let (front, back) = found.split_at(found.len() / 2);
        let (first, second) = in_parallel(|| encode(front), || encode(back));
        let mut whole = first?;
        if whole.keys == front.len() {
            let mut second = second?;
            whole.pieces.append(&mut second.pieces);
            whole.keys += second.keys;
        }
        whole
    };
    let last = found[..keys].last().map(|found| found.key.clone()).unwrap_or_default();
    Ok(List { pieces, keys, last, more, is_cut: keys < found.len(), count })
}

/// A run of encoded keys, split into pieces at key boundaries.
struct Encoded {
    pieces: Vec<Vec<u8>>,
    keys: usize,
}

/// Runs two closures in parallel, or in sequence if no thread can be started.
fn in_parallel<T: Send>(one: impl FnOnce() -> T, other: impl Fn() -> T + Sync) -> (T, T) {
    thread::scope(|scope| {
        let helper = thread::Builder::new()
            .name("list".to_owned())
            .spawn_scoped(scope, || io_priority::for_client(&other));
        let one = one();
        let other = match helper {
            Ok(helper) => helper.join().unwrap_or_else(|panic| resume_unwind(panic)),
            Err(_) => other(),
        };
        (one, other)
    })
}

fn encode(
    view: &ReadTxn,
    keys_only: bool,
    found: &[SelectedKey],
    bytes_max: usize,
    budget: &impl ResponseBudget,
) -> Step<Encoded> {
    let mut pieces = Vec::new();
    let mut bytes_left = bytes_max;
    for (keys, SelectedKey { key, entry, .. }) in found.iter().enumerate() {
        let mut add = |stored: &StoredValue<'_>| {
            let length = stored.encoded_len();
            let bytes = 1 + prost::length_delimiter_len(length) + length;
            if 0 < keys && bytes_left < bytes {
                return Ok(false);
            }
            bytes_left = bytes_left.saturating_sub(bytes);
            if !budget.keep(stored.value.len()) {
                return Err(Stop::OverBudget);
            }
            append(stored, length, bytes, found.len() - keys, &mut pieces);
            Ok(true)
        };
        let fits = if keys_only {
            add(&StoredValue { key, value: &[], entry })?
        } else {
            view.with_value(key, entry, add)??
        };
        if !fits {
            return Ok(Encoded { pieces, keys });
        }
    }
    Ok(Encoded { pieces, keys: found.len() })
}

/// Appends one key whose encoding takes `bytes`. A new piece is sized for the `left` remaining
/// keys, on the assumption that they have the same size.
fn append(
    stored: &StoredValue<'_>,
    length: usize,
    bytes: usize,
    left: usize,
    pieces: &mut Vec<Vec<u8>>,
) {
    let is_full = |piece: &Vec<u8>| piece.capacity() - piece.len() < bytes;
    if pieces.last().is_none_or(is_full) {
        let all = bytes.saturating_mul(left);
        pieces.push(Vec::with_capacity(all.min(PIECE_BYTES).max(bytes)));
    }
    if let Some(piece) = pieces.last_mut() {
        piece.push(KVS_TAG);
        prost::encoding::encode_varint(length as u64, piece);
        stored.encode(piece);
    }
}
