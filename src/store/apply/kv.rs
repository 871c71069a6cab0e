//! Applies puts and deletes, both standalone and inside a transaction.

use crate::mvcc::{KeyRange, StoreView, WriteTxn};
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::types::LeaseId;

use super::budget::CommandBudget;
use super::{Refusal, ResponseBudget as _, Step, Stop, inner_header, range};

/// Applies a standalone put. Unlike in a transaction, the lease is checked before the key.
pub(super) fn put(txn: &mut WriteTxn<'_>, request: &pb::PutRequest) -> Step<pb::PutResponse> {
    require_lease(txn, request.lease)?;
    if request.ignore_value || request.ignore_lease {
        require_key(txn, request)?;
    }
    let response = put_checked(txn, request)?;
    Ok(pb::PutResponse { header: None, ..response })
}

/// Applies a put whose lease and key have already been checked, including against the earlier
/// operations of its transaction.
fn put_checked(txn: &mut WriteTxn<'_>, request: &pb::PutRequest) -> Step<pb::PutResponse> {
    let keeps = request.ignore_value || request.ignore_lease;
    let old = if keeps || request.prev_kv { txn.get(&request.key, None)? } else { None };
    let value = match &old {
        Some(old) if request.ignore_value => &old.value,
        _ => &request.value,
    };
    let lease = match &old {
        Some(old) if request.ignore_lease => old.lease,
        _ => request.lease,
    };
    txn.put(&request.key, value, lease)?;
    Ok(pb::PutResponse {
        header: inner_header(StoreView::revision(txn)),
        prev_kv: old.filter(|_| request.prev_kv),
    })
}

pub(super) fn delete_range(
    txn: &mut WriteTxn<'_>,
    request: &pb::DeleteRangeRequest,
    budget: &CommandBudget,
) -> Step<pb::DeleteRangeResponse> {
    let response = delete_inner(txn, request, budget)?;
    Ok(pb::DeleteRangeResponse { header: None, ..response })
}

/// Reads a range within a write. Above the budget, the response has only the count.
pub(super) fn range_or_count(
    txn: &WriteTxn<'_>,
    request: &pb::RangeRequest,
    budget: &CommandBudget,
) -> Step<pb::RangeResponse> {
    match range::range(txn, request, None, budget) {
        Err(Stop::OverBudget) => {
            let count = pb::RangeRequest { count_only: true, ..request.clone() };
            range::range(txn, &count, None, budget)
        }
        result => result,
    }
}

/// Applies a put inside a transaction. Above the budget, the response has no previous value.
pub(super) fn put_within(
    txn: &mut WriteTxn<'_>,
    request: &pb::PutRequest,
    budget: &CommandBudget,
) -> Step<pb::PutResponse> {
    let mut response = put_checked(txn, request)?;
    response.prev_kv.take_if(|old| !budget.keep(old.key.len() + old.value.len()));
    Ok(response)
}

pub(super) fn delete_inner(
    txn: &mut WriteTxn<'_>,
    request: &pb::DeleteRangeRequest,
    budget: &CommandBudget,
) -> Step<pb::DeleteRangeResponse> {
    let range = KeyRange::new(request.key.clone(), request.range_end.clone());
    let prev_kvs = if request.prev_kv {
        let previous = pb::RangeRequest {
            key: request.key.clone(),
            range_end: request.range_end.clone(),
            ..pb::RangeRequest::default()
        };
        range_or_count(txn, &previous, budget)?.kvs
    } else {
        Vec::new()
    };
    let deleted = txn.delete_range(&range)?;
    Ok(pb::DeleteRangeResponse {
        header: inner_header(StoreView::revision(txn)),
        deleted: i64::try_from(deleted).unwrap_or(i64::MAX),
        prev_kvs,
    })
}

/// Checks the preconditions of a put inside a transaction against the state before the transaction.
pub(super) fn check_put(view: &impl StoreView, request: &pb::PutRequest) -> Step<()> {
    if request.ignore_value || request.ignore_lease {
        require_key(view, request)?;
    }
    require_lease(view, request.lease)
}

fn require_key(view: &impl StoreView, request: &pb::PutRequest) -> Step<()> {
    match view.entry(&request.key, view.revision())? {
        Some(_) => Ok(()),
        None => Err(Refusal::KeyNotFound.into()),
    }
}

fn require_lease(view: &impl StoreView, lease: i64) -> Step<()> {
    if lease == 0 || view.lease(LeaseId::new(lease))?.is_some() {
        return Ok(());
    }
    Err(Refusal::LeaseNotFound.into())
}
