//! Reads the key-values of a range in portions, in the order that the request asks for.
//!
//! In key order, a portion continues the scan where the last one stopped. Any other order needs the
//! whole range before its first key is known. The range is then scanned once for each *window*,
//! which holds as many of the next keys as fit into memory.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::portion::Portion;
use crate::apply::range::{SelectedKey, fetched_max, order, passes, sort_target};
use crate::mvcc::{KeyEntry, KeyRange, ReadTxn, RevisionPosition, StoreError, StoredValue};
use k3s_server_base::limits::RESPONSE_MEMORY_SINGLE_MAX;
use k3s_server_base::proto::etcdserverpb as pb;
use pb::range_request::SortTarget;

/// The memory of a window. A scan collects twice as much before it drops the keys that sort last,
/// and its vector has spare capacity. It is small in tests, so that they need several windows.
const WINDOW_BYTES: u64 = if cfg!(test) { 400 } else { RESPONSE_MEMORY_SINGLE_MAX / 4 };

/// The encoding of `more: true` in a `RangeResponse`.
const MORE: [u8; 2] = [3 << 3, 1];

/// The position in the key-values of one range.
#[derive(Debug)]
pub(super) struct RangeCursor {
    request: pb::RangeRequest,
    /// The position of the first change that the range does not see.
    before: RevisionPosition,
    /// The protobuf field of the key-values.
    field: u32,
    pass: Pass,
}

/// The progress of one pass over the range.
#[derive(Debug, Default)]
struct Pass {
    /// The number of key-values that have been added.
    added: usize,
    /// The first key that is neither added nor in the window, unless the pass has just begun.
    next: Option<SelectedKey>,
    window: VecDeque<SelectedKey>,
    /// Whether no further scan is needed.
    is_scanned: bool,
    /// Whether the range has more keys than the request's limit.
    more: bool,
}

impl RangeCursor {
    pub(super) fn new(request: pb::RangeRequest, before: RevisionPosition, field: u32) -> Self {
        Self { request, before, field, pass: Pass::default() }
    }

    /// Returns the highest revision to which the store may be compacted without affecting the
    /// range.
    pub(super) const fn oldest_revision(&self) -> i64 {
        self.before.main - 1
    }

    pub(super) fn sorts(&self) -> bool {
        !self.request.range_end.is_empty() && sort_target(&self.request).is_some()
    }

    /// Adds as many key-values as fit. Returns `true` at the end of the range, and then starts
    /// over.
    pub(super) fn read(
        &mut self,
        view: &ReadTxn,
        portion: &mut Portion,
    ) -> Result<bool, StoreError> {
        if self.sorts() {
            self.read_sorted(view, portion)?;
        } else if !self.pass.is_scanned {
            self.read_in_key_order(view, portion)?;
        }
        let is_added = self.pass.is_scanned && self.pass.window.is_empty();
        let has_ended = is_added && (!self.pass.more || portion.add_bytes(&MORE));
        if has_ended {
            self.pass = Pass::default();
        }
        Ok(has_ended)
    }

    fn limit(&self) -> usize {
        usize::try_from(self.request.limit).ok().filter(|limit| 0 < *limit).unwrap_or(usize::MAX)
    }

    fn read_in_key_order(
        &mut self,
        view: &ReadTxn,
        portion: &mut Portion,
    ) -> Result<(), StoreError> {
        let from = self.pass.next.take().map_or_else(|| self.request.key.clone(), |next| next.key);
        let keys = KeyRange::new(from, self.request.range_end.clone());
        view.visit_before(&keys, self.before, &mut |key, entry| {
            if !passes(&self.request, entry) {
                return Ok(ControlFlow::Continue(()));
            }
            if self.pass.added == self.limit() {
                self.pass.more = true;
                return Ok(ControlFlow::Break(()));
            }
            if !self.add(view, key, entry, portion)? {
                self.pass.next = Some(SelectedKey::new(key, entry, Bytes::new()));
                return Ok(ControlFlow::Break(()));
            }
            self.pass.added += 1;
            Ok(ControlFlow::Continue(()))
        })?;
        self.pass.is_scanned = self.pass.next.is_none();
        Ok(())
    }

    fn read_sorted(&mut self, view: &ReadTxn, portion: &mut Portion) -> Result<(), StoreError> {
        loop {
            match self.pass.window.front() {
                Some(first) if self.add(view, &first.key, &first.entry, portion)? => {
                    self.pass.window.pop_front();
                    self.pass.added += 1;
                }
                None if !self.pass.is_scanned => self.fill_window(view)?,
                Some(_) | None => return Ok(()),
            }
        }
    }

    /// Scans the range for the keys that come next in the requested order.
    fn fill_window(&mut self, view: &ReadTxn) -> Result<(), StoreError> {
        self.pass.window = VecDeque::new();
        let resume_at = self.pass.next.take();
        let request = &self.request;
        let sorts_by_value = sort_target(request) == Some(SortTarget::Value);
        let fetched_max = fetched_max(request);

        let mut window = Window { request, keys: Vec::new(), bytes: 0, first_dropped: None };
        let mut matching_count = 0;
        let range = KeyRange::new(request.key.clone(), request.range_end.clone());
        view.visit_before(&range, self.before, &mut |key, entry| {
            if passes(request, entry) {
                matching_count += 1;
                let value = if sorts_by_value {
                    view.with_value(key, entry, copy_value)?
                } else {
                    Bytes::new()
                };
                let found = SelectedKey::new(key, entry, value);
                if resume_at.as_ref().is_none_or(|start| window.order(start, &found).is_le()) {
                    window.offer(found);
                }
            }

            if matching_count >= fetched_max {
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        })?;

        window.trim();
        let Window { mut keys, first_dropped, .. } = window;
        let wanted_count = self.limit() - self.pass.added;
        keys.truncate(wanted_count);

        self.pass.more = matching_count > self.limit();
        self.pass.is_scanned = first_dropped.is_none() || keys.len() == wanted_count;
        self.pass.next = first_dropped;
        self.pass.window = keys.into();
        Ok(())
    }

    /// Adds one key-value. Returns `false` if it does not fit.
    fn add(
        &self,
        view: &ReadTxn,
        key: &[u8],
        entry: &KeyEntry,
        portion: &mut Portion,
    ) -> Result<bool, StoreError> {
        let mut add = |stored: &StoredValue<'_>| {
            portion.add_message(self.field, stored.encoded_len(), |piece| stored.encode(piece))
        };
        if self.request.keys_only {
            Ok(add(&StoredValue { key, value: &[], entry }))
        } else {
            view.with_value(key, entry, add)
        }
    }
}

/// The first keys in the requested order, among those that a scan has offered so far.
struct Window<'a> {
    request: &'a pb::RangeRequest,
    keys: Vec<SelectedKey>,
    bytes: u64,
    /// The first of the keys that did not fit, at which the next window begins.
    first_dropped: Option<SelectedKey>,
}

impl Window<'_> {
    /// Compares two keys as a stable sort of the range would.
    fn order(&self, a: &SelectedKey, b: &SelectedKey) -> Ordering {
        order(self.request, a, b).then_with(|| a.key.cmp(&b.key))
    }

    fn offer(&mut self, key: SelectedKey) {
        if self.first_dropped.as_ref().is_none_or(|dropped| self.order(&key, dropped).is_lt()) {
            self.bytes += key.memory_bytes();
            self.keys.push(key);
            if 2 * WINDOW_BYTES < self.bytes {
                self.trim();
            }
        }
    }

    /// Sorts the keys, and drops those after the one that fills the window.
    fn trim(&mut self) {
        let mut keys = std::mem::take(&mut self.keys);
        keys.sort_unstable_by(|a, b| self.order(a, b));
        let mut kept = 0;
        self.bytes = 0;
        while let Some(key) = keys.get(kept).filter(|_| self.bytes < WINDOW_BYTES) {
            self.bytes += key.memory_bytes();
            kept += 1;
        }
        if let Some(dropped) = keys.drain(kept..).next() {
            self.first_dropped = Some(dropped);
        }
        self.keys = keys;
    }
}

fn copy_value(stored: &StoredValue<'_>) -> Bytes {
    Bytes::copy_from_slice(stored.value)
}
