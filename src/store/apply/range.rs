//! Selects, sorts and counts the keys of a range request.
//!
//! Filtering and sorting use only a key's index entry. Values are loaded last, and only for the
//! keys in the response, unless the request sorts by value.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use bytes::Bytes;
use pb::range_request::{SortOrder, SortTarget};

use crate::mvcc::{KeyEntry, KeyRange, ReadTxn, StoreView};
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::types::Revision;

use super::{ResponseBudget, Step, Stop, inner_header};

/// The memory overhead per key, as a [`SelectedKey`] and in the response.
const KEY_BYTES: usize = size_of::<SelectedKey>() + size_of::<KeyValue>() + 64;

/// The way to compute a response's `count`. An exact count requires a scan of the whole range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counting {
    /// Count all keys in the range.
    Whole,
    /// Derive the count from an earlier count of the same range.
    Since(Counted),
    /// Stop the scan at the last key of the response, which leaves `count` meaningless.
    Skipped,
}

/// The number of keys that a range had at one revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counted {
    pub revision: Revision,
    pub count: i64,
}

/// The number of keys that can be counted in the time that it takes to read one change.
const KEYS_PER_CHANGE: usize = 4;

/// A key that was selected for the response.
#[derive(Debug)]
pub(crate) struct SelectedKey {
    pub(crate) key: Bytes,
    pub(crate) entry: KeyEntry,
    /// The value, which is loaded at this stage only if the request sorts by value.
    value: Bytes,
}

impl SelectedKey {
    pub(crate) fn new(key: &[u8], entry: &KeyEntry, value: Bytes) -> Self {
        Self { key: Bytes::copy_from_slice(key), entry: *entry, value }
    }

    pub(crate) const fn memory_bytes(&self) -> u64 {
        (size_of::<Self>() + self.key.len() + self.value.len()) as u64
    }
}

/// Returns the number of keys in the range, if it can be found without a full scan.
pub(super) fn known(
    view: &ReadTxn,
    request: &pb::RangeRequest,
    counting: Counting,
) -> Step<Option<i64>> {
    let counted = match counting {
        Counting::Whole => return Ok(None),
        Counting::Skipped => return Ok(Some(0)),
        Counting::Since(counted) => counted,
    };
    let at = view.resolve(request.revision)?;
    let keys = KeyRange::new(request.key.clone(), request.range_end.clone());
    let changes_max = usize::try_from(counted.count).unwrap_or(0) / KEYS_PER_CHANGE;
    let growth = view.growth(&keys, counted.revision, at, changes_max)?;
    Ok(growth.map(|growth| counted.count + growth))
}

/// The keys selected for a response, without their values.
pub(super) struct Selection {
    pub(super) found: Vec<SelectedKey>,
    pub(super) more: bool,
    pub(super) count: i64,
}

pub(super) fn range(
    view: &impl StoreView,
    request: &pb::RangeRequest,
    known: Option<i64>,
    budget: &impl ResponseBudget,
) -> Step<pb::RangeResponse> {
    let Selection { found, more, count } = choose(view, request, known, budget)?;
    let kvs = found
        .into_iter()
        .map(|found| load_key_value(view, request, found, budget))
        .collect::<Step<Vec<KeyValue>>>()?;
    Ok(pb::RangeResponse { header: inner_header(view.revision()), kvs, more, count })
}

/// Selects and sorts the keys of the response, and counts the range unless its count is [`known`].
pub(super) fn choose(
    view: &impl StoreView,
    request: &pb::RangeRequest,
    known: Option<i64>,
    budget: &impl ResponseBudget,
) -> Step<Selection> {
    let at = view.resolve(request.revision)?;
    let keys = KeyRange::new(request.key.clone(), request.range_end.clone());
    let (mut found, count) = collect(view, request, &keys, at, known, budget)?;
    if sort_target(request).is_some() {
        found.sort_by(|a, b| order(request, a, b));
    }
    let limit = usize::try_from(request.limit).unwrap_or(0);
    let more = 0 < limit && limit < found.len();
    if more {
        found.truncate(limit);
    }
    Ok(Selection { found, more, count })
}

/// Returns the keys that pass the filters, up to the number that the request can need, and the
/// number of keys in the range.
fn collect(
    view: &impl StoreView,
    request: &pb::RangeRequest,
    keys: &KeyRange,
    at: Revision,
    known: Option<i64>,
    budget: &impl ResponseBudget,
) -> Step<(Vec<SelectedKey>, i64)> {
    let most = if request.count_only { 0 } else { fetched_max(request) };
    if let Some(count) = known.filter(|_| most == 0) {
        return Ok((Vec::new(), count));
    }

    let by_value = sort_target(request) == Some(SortTarget::Value);
    let mut found = Vec::new();
    let mut count = 0_i64;
    let mut full = false;
    view.visit(keys, at, &mut |key, entry| {
        count += 1;
        if found.len() < most && passes(request, entry) {
            let value = if by_value { view.load(key, entry)?.value } else { Bytes::new() };
            full = !budget.keep(KEY_BYTES + 2 * key.len() + value.len());
            found.push(SelectedKey::new(key, entry, value));
        }
        let enough = known.is_some() && found.len() == most;
        Ok(if full || enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    if full { Err(Stop::OverBudget) } else { Ok((found, known.unwrap_or(count))) }
}

/// Returns the number of keys to fetch. That is one more than the limit, to detect further keys, or
/// all keys if the request has a sort order or a filter. A sort target without an order does not
/// count, because etcd then sorts only the keys within the limit.
pub(crate) fn fetched_max(request: &pb::RangeRequest) -> usize {
    match usize::try_from(request.limit) {
        Ok(limit) if 0 < limit && has_natural_order(request) && !has_filters(request) => {
            limit.saturating_add(1)
        }
        _ => usize::MAX,
    }
}

/// Returns whether the request's limit applies to the keys in ascending key order.
pub fn has_natural_order(request: &pb::RangeRequest) -> bool {
    request.sort_order == SortOrder::None as i32
        || request.sort_order == SortOrder::Ascend as i32
            && request.sort_target == SortTarget::Key as i32
}

/// Returns whether the request filters keys by their create or mod revision.
pub const fn has_filters(request: &pb::RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

pub(crate) const fn passes(request: &pb::RangeRequest, entry: &KeyEntry) -> bool {
    within(entry.at.main, request.min_mod_revision, request.max_mod_revision)
        && within(entry.create, request.min_create_revision, request.max_create_revision)
}

/// Returns whether a revision is within the bounds. A bound of 0 means no bound.
const fn within(revision: i64, min: i64, max: i64) -> bool {
    (min == 0 || min <= revision) && (max == 0 || revision <= max)
}

/// Returns the field to sort by, unless the keys are already in the requested order. Unknown enum
/// values cause no sorting.
pub(crate) fn sort_target(request: &pb::RangeRequest) -> Option<SortTarget> {
    let target = SortTarget::try_from(request.sort_target).ok()?;
    match SortOrder::try_from(request.sort_order).ok()? {
        SortOrder::None | SortOrder::Ascend if target == SortTarget::Key => None,
        SortOrder::None | SortOrder::Ascend | SortOrder::Descend => Some(target),
    }
}

/// Compares two keys by the field and in the direction that the request asks for.
pub(crate) fn order(request: &pb::RangeRequest, a: &SelectedKey, b: &SelectedKey) -> Ordering {
    let ascending = match sort_target(request) {
        None | Some(SortTarget::Key) => a.key.cmp(&b.key),
        Some(SortTarget::Version) => a.entry.version.cmp(&b.entry.version),
        Some(SortTarget::Create) => a.entry.create.cmp(&b.entry.create),
        Some(SortTarget::Mod) => a.entry.at.main.cmp(&b.entry.at.main),
        Some(SortTarget::Value) => a.value.cmp(&b.value),
    };
    if request.sort_order == SortOrder::Descend as i32 { ascending.reverse() } else { ascending }
}

fn load_key_value(
    view: &impl StoreView,
    request: &pb::RangeRequest,
    found: SelectedKey,
    budget: &impl ResponseBudget,
) -> Step<KeyValue> {
    if request.keys_only {
        let SelectedKey { key, entry, .. } = found;
        return Ok(KeyValue {
            key,
            create_revision: entry.create,
            mod_revision: entry.at.main,
            version: entry.version,
            value: Bytes::new(),
            lease: entry.lease,
        });
    }
    let kv = view.load(&found.key, &found.entry)?;
    if budget.keep(kv.value.len()) { Ok(kv) } else { Err(Stop::OverBudget) }
}
