//! Executes transactions: evaluates the comparisons, chooses a branch, validates it, and applies
//! it.
//!
//! # Invariants
//!
//! - The state before the transaction decides which branches are taken, including nested ones.
//! - The whole path is validated before its first operation runs, so a rejected transaction changes
//!   nothing.
//! - A put with `ignore_value` or `ignore_lease` always finds its key. etcd's overlap check misses
//!   an earlier delete without an end, and etcd 3.5.30 then crashes. Here the transaction is
//!   rejected.
//! - Operations see the effects of earlier ones, and all of them share one revision.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use pb::response_op::Response;

use crate::mvcc::{KeyEntry, KeyRange, ReadTxn, StoreError, StoreView, WriteTxn};
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::mvccpb::KeyValue;

use super::budget::CommandBudget;
use super::{Refusal, ResponseBudget, Step, kv, range};

/// The executor of a transaction's operations: the writer, or a reader that rejects writes.
trait Target {
    fn range(&self, request: &pb::RangeRequest) -> Step<pb::RangeResponse>;
    fn put(&mut self, request: &pb::PutRequest) -> Step<pb::PutResponse>;
    fn delete_range(&mut self, request: &pb::DeleteRangeRequest) -> Step<pb::DeleteRangeResponse>;
}

/// The writer that executes a committed transaction, which it completes whatever the budget.
struct Writer<'a, 'txn> {
    txn: &'a mut WriteTxn<'txn>,
    budget: &'a CommandBudget,
}

impl Target for Writer<'_, '_> {
    fn range(&self, request: &pb::RangeRequest) -> Step<pb::RangeResponse> {
        kv::range_or_count(self.txn, request, self.budget)
    }

    fn put(&mut self, request: &pb::PutRequest) -> Step<pb::PutResponse> {
        kv::put_within(self.txn, request, self.budget)
    }

    fn delete_range(&mut self, request: &pb::DeleteRangeRequest) -> Step<pb::DeleteRangeResponse> {
        kv::delete_inner(self.txn, request, self.budget)
    }
}

pub(super) fn write(
    txn: &mut WriteTxn<'_>,
    request: &pb::TxnRequest,
    budget: &CommandBudget,
) -> Step<pb::TxnResponse> {
    let path = Path::choose(txn, request)?;
    path.check(txn, &mut Vec::new())?;

    let mut response = path.execute(&mut Writer { txn, budget })?;
    if budget.is_exceeded() {
        remove_key_values(&mut response);
    }
    Ok(response)
}

/// Turns a response into an outline. The decoder of the log has bounded the depth of the recursion.
fn remove_key_values(response: &mut pb::TxnResponse) {
    for op in response.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
        match op {
            Response::ResponseRange(range) => {
                range.kvs = Vec::new();
                range.more = false;
            }
            Response::ResponsePut(put) => put.prev_kv = None,
            Response::ResponseDeleteRange(delete) => delete.prev_kvs = Vec::new(),
            Response::ResponseTxn(nested) => remove_key_values(nested),
        }
    }
}

pub(super) fn read(
    view: &ReadTxn,
    request: &pb::TxnRequest,
    budget: &impl ResponseBudget,
) -> Step<pb::TxnResponse> {
    let path = Path::choose(view, request)?;
    path.check(view, &mut Vec::new())?;
    path.execute(&mut Reader { view, budget })
}

/// The operations that a transaction will execute, chosen from the state before it.
struct Path<'a> {
    succeeded: bool,
    ops: Vec<Op<'a>>,
}

enum Op<'a> {
    Range(&'a pb::RangeRequest),
    Put(&'a pb::PutRequest),
    DeleteRange(&'a pb::DeleteRangeRequest),
    Txn(Path<'a>),
}

impl<'a> Path<'a> {
    fn choose(view: &impl StoreView, request: &'a pb::TxnRequest) -> Step<Self> {
        let mut succeeded = true;
        for compare in &request.compare {
            succeeded = succeeded && holds(view, compare)?;
        }
        let taken = if succeeded { &request.success } else { &request.failure };
        let ops = taken
            .iter()
            .map(|op| match &op.request {
                Some(Request::RequestRange(range)) => Ok(Op::Range(range)),
                Some(Request::RequestPut(put)) => Ok(Op::Put(put)),
                Some(Request::RequestDeleteRange(delete)) => Ok(Op::DeleteRange(delete)),
                Some(Request::RequestTxn(nested)) => Self::choose(view, nested).map(Op::Txn),
                None => Err(Refusal::KeyNotFound.into()),
            })
            .collect::<Step<Vec<_>>>()?;
        Ok(Self { succeeded, ops })
    }

    /// Validates the operations in order, and returns the first error. `deleted` holds the ranges
    /// that earlier operations delete.
    fn check(&self, view: &impl StoreView, deleted: &mut Vec<KeyRange>) -> Step<()> {
        for op in &self.ops {
            match op {
                Op::Range(request) => check_range(view, request)?,
                Op::Put(request) => {
                    kv::check_put(view, request)?;
                    let keeps = request.ignore_value || request.ignore_lease;
                    if keeps && deleted.iter().any(|range| range.contains(&request.key)) {
                        return Err(Refusal::KeyNotFound.into());
                    }
                }
                Op::DeleteRange(request) => {
                    deleted.push(KeyRange::new(request.key.clone(), request.range_end.clone()));
                }
                Op::Txn(path) => path.check(view, deleted)?,
            }
        }
        Ok(())
    }

    fn execute(&self, target: &mut impl Target) -> Step<pb::TxnResponse> {
        let mut responses = Vec::with_capacity(self.ops.len());
        for op in &self.ops {
            let response = match op {
                Op::Range(request) => Response::ResponseRange(target.range(request)?),
                Op::Put(request) => Response::ResponsePut(target.put(request)?),
                Op::DeleteRange(request) => {
                    Response::ResponseDeleteRange(target.delete_range(request)?)
                }
                Op::Txn(path) => Response::ResponseTxn(pb::TxnResponse {
                    // etcd leaves the revision of nested transactions at 0.
                    header: Some(pb::ResponseHeader::default()),
                    ..path.execute(target)?
                }),
            };
            responses.push(pb::ResponseOp { response: Some(response) });
        }
        Ok(pb::TxnResponse { header: None, succeeded: self.succeeded, responses })
    }
}

/// Validates the revision of a range inside a transaction. This is stricter than for a standalone
/// range, where a negative revision means the newest.
fn check_range(view: &impl StoreView, request: &pb::RangeRequest) -> Step<()> {
    if view.revision().get() < request.revision {
        return Err(Refusal::FutureRevision.into());
    }
    if request.revision != 0 && request.revision < view.compacted_raw() {
        return Err(Refusal::Compacted.into());
    }
    Ok(())
}

/// Returns whether a comparison holds for every key in its range. An empty range is compared like a
/// key whose fields are all zero, except that a value comparison fails.
fn holds(view: &impl StoreView, compare: &pb::Compare) -> Result<bool, StoreError> {
    let keys = KeyRange::new(compare.key.clone(), compare.range_end.clone());
    let by_value = compare.target == CompareTarget::Value as i32;

    let mut has_keys = false;
    let mut all_match = true;
    view.visit(&keys, view.revision(), &mut |key, entry| {
        has_keys = true;
        all_match = if by_value {
            let KeyValue { value, .. } = view.load(key, entry)?;
            satisfies(compare, value.as_ref().cmp(operand_value(compare)))
        } else {
            satisfies(compare, ordering(compare, entry))
        };
        Ok(if all_match { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    if has_keys {
        return Ok(all_match);
    }
    let nothing = KeyEntry { at: Default::default(), create: 0, version: 0, lease: 0 };
    Ok(!by_value && satisfies(compare, ordering(compare, &nothing)))
}

/// Compares the key with the operand. A missing or mismatched operand counts as zero, and an
/// unknown target as equal.
fn ordering(compare: &pb::Compare, entry: &KeyEntry) -> Ordering {
    let (found, operand) = match (CompareTarget::try_from(compare.target), &compare.target_union) {
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(operand))) => {
            (entry.version, *operand)
        }
        (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(operand))) => {
            (entry.create, *operand)
        }
        (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(operand))) => {
            (entry.at.main, *operand)
        }
        (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(operand))) => (entry.lease, *operand),
        (Ok(CompareTarget::Version), _) => (entry.version, 0),
        (Ok(CompareTarget::Create), _) => (entry.create, 0),
        (Ok(CompareTarget::Mod), _) => (entry.at.main, 0),
        (Ok(CompareTarget::Lease), _) => (entry.lease, 0),
        (Ok(CompareTarget::Value) | Err(_), _) => (0, 0),
    };
    found.cmp(&operand)
}

fn operand_value(compare: &pb::Compare) -> &[u8] {
    match &compare.target_union {
        Some(TargetUnion::Value(value)) => value,
        _ => &[],
    }
}

/// Returns whether an ordering satisfies the comparison's operator. As in etcd, an unknown operator
/// is always satisfied.
fn satisfies(compare: &pb::Compare, found: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => found.is_eq(),
        Ok(CompareResult::Greater) => found.is_gt(),
        Ok(CompareResult::Less) => found.is_lt(),
        Ok(CompareResult::NotEqual) => found.is_ne(),
        Err(_) => true,
    }
}

/// A read-only view that executes a transaction.
struct Reader<'a, R> {
    view: &'a ReadTxn,
    budget: &'a R,
}

impl<R: ResponseBudget> Target for Reader<'_, R> {
    fn range(&self, request: &pb::RangeRequest) -> Step<pb::RangeResponse> {
        range::range(self.view, request, None, self.budget)
    }

    fn put(&mut self, _: &pb::PutRequest) -> Step<pb::PutResponse> {
        Err(Refusal::WriteInReadOnly.into())
    }

    fn delete_range(&mut self, _: &pb::DeleteRangeRequest) -> Step<pb::DeleteRangeResponse> {
        Err(Refusal::WriteInReadOnly.into())
    }
}
