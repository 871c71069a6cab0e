//! Validates requests before they are executed, with etcd's errors and in etcd's order.
//!
//! The checks depend only on the request. Conditions that depend on the store, such as whether a
//! lease exists or a revision is compacted, are checked when the request is applied.
//!
//! # Invariants
//!
//! - Recursion is bounded. A transaction that is nested deeper than [`TXN_DEPTH_MAX`] is rejected
//!   like one with too many operations, either here or by the protobuf decoder, whose error `gate`
//!   rewrites.
//! - The cost is roughly linear in the size of the request, because the number of operations is
//!   checked before overlaps are.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use prost::Message;

use super::error::EtcdError;
use k3s_server_base::limits::{LEASE_TTL_SECS_MAX, TXN_DEPTH_MAX};
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::etcdserverpb::request_op::Request;

/// The overhead that etcd adds to a request before it checks the size: a header with an id of 9 or
/// 10 bytes, and the field's tag and length. Measured on a server with the shorter id.
const ENVELOPE_BYTES: usize = 17;

/// Validates the key and the sort options of a range request.
pub fn range(request: &pb::RangeRequest) -> Result<(), EtcdError> {
    if request.key.is_empty() {
        return Err(EtcdError::EmptyKey);
    }
    let known = pb::range_request::SortOrder::try_from(request.sort_order).is_ok()
        && pb::range_request::SortTarget::try_from(request.sort_target).is_ok();
    if known { Ok(()) } else { Err(EtcdError::InvalidSortOption) }
}

/// Validates that a put has a key and no contradictory options.
pub fn put(request: &pb::PutRequest) -> Result<(), EtcdError> {
    if request.key.is_empty() {
        return Err(EtcdError::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(EtcdError::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(EtcdError::LeaseProvided);
    }
    Ok(())
}

/// Validates that a delete has a key.
pub fn delete_range(request: &pb::DeleteRangeRequest) -> Result<(), EtcdError> {
    if request.key.is_empty() { Err(EtcdError::EmptyKey) } else { Ok(()) }
}

/// Validates a transaction and all its operations, and checks that it writes no key twice.
pub fn txn(request: &pb::TxnRequest, ops_max: usize) -> Result<(), EtcdError> {
    txn_shape(request, ops_max, TXN_DEPTH_MAX)?;
    Writes::of(&request.success)?;
    Writes::of(&request.failure)?;
    Ok(())
}

/// Validates a transaction's size, depth and operations. The longest list of each level is
/// subtracted from `ops_max`, and each nested transaction may use the remainder.
fn txn_shape(request: &pb::TxnRequest, ops_max: usize, depth: usize) -> Result<(), EtcdError> {
    let largest = request.compare.len().max(request.success.len()).max(request.failure.len());
    let Some(left) = ops_max.checked_sub(largest) else { return Err(EtcdError::TooManyOps) };
    let Some(depth) = depth.checked_sub(1) else { return Err(EtcdError::TooManyOps) };
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(EtcdError::EmptyKey);
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(inner)) => range(inner)?,
            Some(Request::RequestPut(inner)) => put(inner)?,
            Some(Request::RequestDeleteRange(inner)) => delete_range(inner)?,
            Some(Request::RequestTxn(inner)) => txn_shape(inner, left, depth)?,
            None => return Err(EtcdError::KeyNotFound),
        }
    }
    Ok(())
}

/// The keys that a list of operations writes, used to check that no key is written twice.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Deletes<'a>,
}

impl<'a> Writes<'a> {
    fn of(ops: &'a [pb::RequestOp]) -> Result<Self, EtcdError> {
        let mut writes = Self::default();
        for op in ops {
            if let Some(Request::RequestDeleteRange(delete)) = &op.request {
                writes.deletes.add(&delete.key, &delete.range_end);
            }
        }
        for op in ops {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                writes.add_nested(nested)?;
            }
        }
        for op in ops {
            if let Some(Request::RequestPut(put)) = &op.request {
                writes.add_put(&put.key)?;
            }
        }
        Ok(writes)
    }

    fn add_put(&mut self, key: &'a [u8]) -> Result<(), EtcdError> {
        if self.deletes.contain(key) || !self.puts.insert(key) {
            return Err(EtcdError::DuplicateKey);
        }
        Ok(())
    }

    /// Adds the writes of a nested transaction. Only one of its branches runs, so both may put the
    /// same key.
    fn add_nested(&mut self, nested: &'a pb::TxnRequest) -> Result<(), EtcdError> {
        let then = Self::of(&nested.success)?;
        let otherwise = Self::of(&nested.failure)?;
        let both: BTreeSet<&[u8]> = then.puts.union(&otherwise.puts).copied().collect();
        for key in both {
            self.add_put(key)?;
        }
        self.deletes.join(then.deletes);
        self.deletes.join(otherwise.deletes);
        Ok(())
    }
}

/// The union of the deleted ranges, as a map from start to end of disjoint ranges.
#[derive(Default)]
struct Deletes<'a>(BTreeMap<&'a [u8], &'a [u8]>);

/// A single key is stored with an end that equals its start, because its real end, `key + 0x00`,
/// would have to be allocated.
impl<'a> Deletes<'a> {
    fn add(&mut self, key: &'a [u8], range_end: &'a [u8]) {
        match range_end {
            // `[key, key]` is unambiguous, because the end of a real range is always after its
            // start.
            [] => self.insert(key, key),
            _ if key < range_end => self.insert(key, range_end),
            // etcd's own check treats an open-ended delete (`range_end` "\0") as an empty range, so
            // it overlaps nothing.
            _ => {}
        }
    }

    fn insert(&mut self, mut start: &'a [u8], mut end: &'a [u8]) {
        if end == start && self.contain(start) {
            return;
        }
        // Merge with the preceding range if it overlaps the new one.
        if let Some((before, before_end)) = self.0.range(..=start).next_back()
            && start < *before_end
        {
            start = before;
            end = end.max(before_end);
        }
        // Merge with the ranges that start inside the new one.
        while let Some((inside, inside_end)) = self.0.range(start..).next()
            && *inside < end
        {
            let inside = *inside;
            let inside_end = *inside_end;
            end = end.max(inside_end);
            self.0.remove(inside);
        }
        self.0.insert(start, end);
    }

    fn contain(&self, key: &[u8]) -> bool {
        let upto = (Bound::Unbounded, Bound::Included(key));
        let Some((start, end)) = self.0.range::<[u8], _>(upto).next_back() else { return false };
        key < *end || *start == key
    }

    fn join(&mut self, other: Self) {
        for (start, end) in other.0 {
            self.insert(start, end);
        }
    }
}

/// Rejects a request that is too large for etcd's log.
pub fn size(request: &impl Message, request_bytes_max: usize) -> Result<(), EtcdError> {
    if request_bytes_max < request.encoded_len() + ENVELOPE_BYTES {
        return Err(EtcdError::RequestTooLarge);
    }
    Ok(())
}

/// The minimum TTL of a lease, which is that of etcd with K3s' election timeout.
const TTL_SECS_MIN: i64 = 2;

/// Returns the TTL to grant for a requested TTL. As in etcd, a value that is too small or negative
/// is raised to the minimum.
pub fn ttl(requested_secs: i64) -> Result<i64, EtcdError> {
    if LEASE_TTL_SECS_MAX < requested_secs {
        return Err(EtcdError::LeaseTtlTooLarge);
    }
    Ok(requested_secs.max(TTL_SECS_MIN))
}

/// Returns whether a read-only transaction may read stale data, because all its operations are
/// serializable ranges. As in etcd, this is true for a transaction without operations.
pub fn is_serializable(request: &pb::TxnRequest) -> bool {
    request
        .success
        .iter()
        .chain(&request.failure)
        .all(|op| matches!(&op.request, Some(Request::RequestRange(range)) if range.serializable))
}

/// Returns the number of bytes that a put may add to the store, as etcd estimates it for the quota.
fn put_cost(request: &pb::PutRequest) -> u64 {
    const KEY_VALUE_OVERHEAD: u64 = 256;
    KEY_VALUE_OVERHEAD + request.key.len() as u64 + request.value.len() as u64
}

/// The ranges of the previous state that a write's response can contain, from reads and `prev_kv`.
/// A transaction includes both branches, because the branch is not known in advance.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Previous {
    /// The ranges, as requests that would read them.
    pub ranges: Vec<pb::RangeRequest>,
    /// The size of what the request's reads can find of its own puts.
    pub own_bytes_max: u64,
}

impl Previous {
    /// Returns the ranges that a put's response can contain.
    pub fn of_put(request: &pb::PutRequest) -> Self {
        let mut all = Self::default();
        all.add_put(request);
        all
    }

    /// Returns the ranges that a delete's response can contain.
    pub fn of_delete(request: &pb::DeleteRangeRequest) -> Self {
        let mut all = Self::default();
        all.add_delete(request);
        all
    }

    /// Returns the ranges that a transaction's response can contain.
    pub fn of_txn(request: &pb::TxnRequest) -> Self {
        let mut all = Self::default();
        all.add_txn(request);
        all.own_bytes_max = own_bytes_read(request, &mut 0);
        all
    }

    fn add_put(&mut self, request: &pb::PutRequest) {
        if request.prev_kv {
            let key = request.key.clone();
            self.ranges.push(pb::RangeRequest { key, ..Default::default() });
        }
    }

    fn add_delete(&mut self, request: &pb::DeleteRangeRequest) {
        if request.prev_kv {
            self.ranges.push(pb::RangeRequest {
                key: request.key.clone(),
                range_end: request.range_end.clone(),
                ..Default::default()
            });
        }
    }

    /// Adds a transaction's ranges recursively. The nesting depth was already validated.
    fn add_txn(&mut self, request: &pb::TxnRequest) {
        for op in request.success.iter().chain(&request.failure) {
            match &op.request {
                Some(Request::RequestRange(range)) => self.ranges.push(range.clone()),
                Some(Request::RequestPut(put)) => self.add_put(put),
                Some(Request::RequestDeleteRange(delete)) => self.add_delete(delete),
                Some(Request::RequestTxn(nested)) => self.add_txn(nested),
                None => {}
            }
        }
    }
}

/// Returns the most that a transaction's reads can find of the puts before them, whatever their
/// keys. `written` is the size of those puts, and grows by that of this transaction's.
fn own_bytes_read(request: &pb::TxnRequest, written: &mut u64) -> u64 {
    let written_before = *written;
    let mut read_max = 0;

    for branch in [&request.success, &request.failure] {
        let mut written_in_branch = written_before;
        let mut read = 0;
        for op in branch {
            match &op.request {
                Some(Request::RequestPut(put)) => written_in_branch += put_cost(put),
                Some(Request::RequestRange(_)) => read += written_in_branch,
                Some(Request::RequestTxn(nested)) => {
                    read += own_bytes_read(nested, &mut written_in_branch);
                }
                Some(Request::RequestDeleteRange(_)) | None => {}
            }
        }
        read_max = read_max.max(read);
        *written = written_in_branch.max(*written);
    }
    read_max
}

/// A request whose effect on the store's size can be estimated for the quota.
pub trait Cost {
    /// Returns the estimated number of bytes that the request adds to the store, which may be 0.
    fn cost(&self) -> u64;
}

impl Cost for pb::PutRequest {
    fn cost(&self) -> u64 {
        put_cost(self)
    }
}

impl Cost for pb::LeaseGrantRequest {
    fn cost(&self) -> u64 {
        const LEASE_OVERHEAD: u64 = 64;
        LEASE_OVERHEAD
    }
}

impl Cost for pb::TxnRequest {
    /// Returns the cost of the more expensive branch. Nested transactions count too, which etcd
    /// omits before 3.6.14.
    fn cost(&self) -> u64 {
        let branch = |ops: &[pb::RequestOp]| -> u64 {
            ops.iter()
                .map(|op| match &op.request {
                    Some(Request::RequestPut(put)) => put_cost(put),
                    Some(Request::RequestTxn(nested)) => nested.cost(),
                    Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => 0,
                })
                .sum()
        };
        branch(&self.success).max(branch(&self.failure))
    }
}

#[cfg(test)]
#[path = "validate_tests.rs"]
mod tests;
