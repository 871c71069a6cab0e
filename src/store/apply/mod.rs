//! The replicated state machine, which applies a command to the store and returns a reply.
//!
//! The responses, and the order in which requests are validated, are copied exactly from etcd,
//! because clients depend on them.
//!
//! # Structure
//!
//! [`apply`] runs inside [`crate::mvcc::Store::write`], once for each committed entry and many
//! times per batch. [`range`] and [`read_only_txn`] serve reads from a [`ReadTxn`], and reserve
//! memory from a [`ResponseBudget`] before their response grows. Replies have no header. As in
//! etcd, the responses inside a transaction have a header with only the revision.
//!
//! # Invariants
//!
//! - Applying is deterministic. It uses no clock, randomness or configuration, so equal stores and
//!   equal commands give equal stores.
//! - Every command that can be decoded has an outcome. A rejected command changes only the id of
//!   the last applied entry.
//! - The response to a command has a fixed budget. Above it, the command is still applied, and the
//!   reply is an [`Outline`].
//! - Only a failure of the store is an `Err`. The batch is then rolled back, and the node must
//!   stop.
//!
//! # Out of scope
//!
//! `etcd` validates the shape and size of requests, and chooses ids and TTLs. `lease` decides when
//! leases expire.

mod alarm;
mod budget;
mod cluster;
mod known_nodes;
mod kv;
mod lease;
mod list;
mod operations;
pub(crate) mod range;
mod txn;

#[cfg(test)]
pub(crate) mod tests;

use thiserror::Error;

use crate::command::Command;
use crate::mvcc::{ReadTxn, RevisionError, RevisionEvents, StoreError, StoreView, WriteTxn};
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::node::ClusterReply;
use k3s_server_base::types::{LeaseId, LogId, Revision};

use budget::CommandBudget;
pub use budget::{ResponseBudget, Unbounded};
pub use cluster::{flags, format, node, nodes, nodes_in, resets, resets_in};
pub use known_nodes::KnownNodes;
pub use list::List;
pub(crate) use list::PIECE_BYTES;
pub use operations::Operations;
pub use range::{Counted, Counting, has_filters, has_natural_order};

/// The reason why a request was rejected without changing anything. `etcd::error` maps it to etcd's
/// status code and text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A put with `ignore_value` or `ignore_lease` names a missing key, or a transaction has an
    /// empty operation.
    KeyNotFound,
    /// The lease does not exist.
    LeaseNotFound,
    /// A lease with this id exists.
    LeaseExists,
    /// The TTL is longer than etcd allows.
    LeaseTtlTooLarge,
    /// The revision is compacted.
    Compacted,
    /// The revision is newer than the store's current revision.
    FutureRevision,
    /// The NOSPACE alarm is raised.
    NoSpace,
    /// The CORRUPT alarm is raised.
    Corrupt,
    /// A write was passed to [`read_only_txn`]. The caller should have checked [`is_read_only`].
    WriteInReadOnly,
}

/// etcd's response to a command, without a header. The gRPC service adds the header.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each is the response to the command of the same name")]
pub enum Reply {
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compact(pb::CompactionResponse),
    LeaseGrant(pb::LeaseGrantResponse),
    LeaseRevoke(pb::LeaseRevokeResponse),
    LeaseCheckpoint,
    Alarm(pb::AlarmResponse),
    Cluster(ClusterReply),
    /// The command was applied, but its response would have been too large.
    Outline(Box<Outline>),
}

/// A response without its key-values, and the request with which they can be read from the store.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each is named after its command")]
pub enum Outline {
    DeleteRange(pb::DeleteRangeRequest, pb::DeleteRangeResponse),
    Txn(pb::TxnRequest, pb::TxnResponse),
}

/// The response to an applied command, and the store's revision after it.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    /// The store's revision after the command.
    pub revision: Revision,
    /// The reply, or the reason why the command was rejected.
    pub reply: Result<Reply, Refusal>,
}

/// A change to a lease that must be passed on to the lessor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// A lease was granted.
    Granted {
        /// The id of the lease.
        id: LeaseId,
        /// The granted TTL in seconds.
        ttl_secs: i64,
    },
    /// A lease was revoked.
    Revoked(LeaseId),
    /// The remaining time of a lease was recorded.
    Checkpointed {
        /// The id of the lease.
        id: LeaseId,
        /// The remaining time in seconds.
        remaining_secs: i64,
    },
}

/// The effects of one applied command.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// The outcome for the proposer.
    pub outcome: Outcome,
    /// The events for watchers.
    pub events: Option<RevisionEvents>,
    /// The lease changes for the lessor.
    pub leases: Vec<LeaseChange>,
}

/// The reason why an operation stops early: a refusal, a store failure, or an exhausted response
/// budget. The last never ends a command, which continues without its key-values.
enum Stop {
    Refused(Refusal),
    Failed(StoreError),
    OverBudget,
}

type Step<T> = Result<T, Stop>;

impl From<StoreError> for Stop {
    fn from(error: StoreError) -> Self {
        Self::Failed(error)
    }
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<RevisionError> for Refusal {
    fn from(error: RevisionError) -> Self {
        match error {
            RevisionError::Compacted(_) => Self::Compacted,
            RevisionError::Future => Self::FutureRevision,
        }
    }
}

impl From<RevisionError> for Stop {
    fn from(error: RevisionError) -> Self {
        Self::Refused(error.into())
    }
}

/// Converts a step's result into a nested one: a rejection is the inner error, and a failure is the
/// outer one.
fn into_result<T>(step: Step<T>) -> Result<Result<T, Refusal>, QueryError> {
    match step {
        Ok(value) => Ok(Ok(value)),
        Err(Stop::Refused(refusal)) => Ok(Err(refusal)),
        Err(Stop::Failed(error)) => Err(QueryError::Store(error)),
        Err(Stop::OverBudget) => Err(QueryError::OverBudget),
    }
}

/// Converts a result like [`into_result`], for a step that no budget can end.
fn into_result_unbounded<T>(step: Step<T>) -> Result<Result<T, Refusal>, StoreError> {
    into_result(step).map_err(|error| match error {
        QueryError::Store(error) => error,
        QueryError::OverBudget => unreachable!("no budget ends this step"),
    })
}

/// The reason why a read failed.
#[derive(Debug, Error)]
pub enum QueryError {
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The response exceeded its [`ResponseBudget`].
    #[error("the response exceeds its memory budget")]
    OverBudget,
}

/// Applies one committed command. Deterministic: equal stores and equal commands give equal stores.
pub fn apply(txn: &mut WriteTxn<'_>, id: LogId, command: &Command) -> Result<Applied, StoreError> {
    let mut leases = Vec::new();
    let reply = into_result_unbounded(
        alarm::permit(txn, command).and_then(|()| run(txn, command, &mut leases)),
    )?;
    let events = txn.end_revision();
    debug_assert!(reply.is_ok() || events.is_none(), "a refused command changed keys");
    txn.set_applied(id);
    let outcome = Outcome { revision: StoreView::revision(txn), reply };
    Ok(Applied { outcome, events, leases })
}

fn run(txn: &mut WriteTxn<'_>, command: &Command, leases: &mut Vec<LeaseChange>) -> Step<Reply> {
    match command {
        Command::Put(request) => kv::put(txn, request).map(Reply::Put),
        Command::DeleteRange(request) => {
            let budget = CommandBudget::default();
            let response = kv::delete_range(txn, request, &budget)?;
            if budget.is_exceeded() {
                return Ok(Reply::Outline(Outline::DeleteRange(request.clone(), response).into()));
            }
            Ok(Reply::DeleteRange(response))
        }
        Command::Txn(request) => {
            let budget = CommandBudget::default();
            let response = txn::write(txn, request, &budget)?;
            if budget.is_exceeded() {
                return Ok(Reply::Outline(Outline::Txn(request.clone(), response).into()));
            }
            Ok(Reply::Txn(response))
        }
        Command::Compact(request) => {
            txn.compact(Revision::new(request.revision))??;
            Ok(Reply::Compact(pb::CompactionResponse { header: None }))
        }
        Command::LeaseGrant(request) => lease::grant(txn, request, leases).map(Reply::LeaseGrant),
        Command::LeaseRevoke(request) => {
            lease::revoke(txn, request, leases).map(Reply::LeaseRevoke)
        }
        Command::LeaseCheckpoint(request) => {
            lease::checkpoint(txn, request, leases)?;
            Ok(Reply::LeaseCheckpoint)
        }
        Command::Alarm(request) => alarm::alarm(txn, request).map(Reply::Alarm),
        Command::Cluster(change) => cluster::change(txn, change).map(Reply::Cluster),
    }
}

/// Serves a range request from a consistent view, without a limit on the response's size.
pub fn range(
    view: &ReadTxn,
    request: &pb::RangeRequest,
) -> Result<Result<pb::RangeResponse, Refusal>, StoreError> {
    let result = range::range(view, request, None, &Unbounded);
    into_result_unbounded(result.map(without_header))
}

/// Serves a range request from a consistent view, within a memory budget.
pub fn range_within(
    view: &ReadTxn,
    request: &pb::RangeRequest,
    counting: Counting,
    budget: &impl ResponseBudget,
) -> Result<Result<pb::RangeResponse, Refusal>, QueryError> {
    let known = range::known(view, request, counting);
    let result = known.and_then(|known| range::range(view, request, known, budget));
    into_result(result.map(without_header))
}

/// Serves a range request like [`range_within`], but returns the response already encoded. The list
/// ends early where one of its halves would exceed `half_max` bytes.
pub fn list_within(
    view: &ReadTxn,
    request: &pb::RangeRequest,
    counting: Counting,
    half_max: usize,
    budget: &(impl ResponseBudget + Sync),
) -> Result<Result<List, Refusal>, QueryError> {
    into_result(list::list(view, request, counting, half_max, budget))
}

fn without_header(response: pb::RangeResponse) -> pb::RangeResponse {
    pb::RangeResponse { header: None, ..response }
}

/// Serves a read-only transaction, without a limit on the response's size.
pub fn read_only_txn(
    view: &ReadTxn,
    request: &pb::TxnRequest,
) -> Result<Result<pb::TxnResponse, Refusal>, StoreError> {
    into_result_unbounded(txn::read(view, request, &Unbounded))
}

/// Serves a read-only transaction within a memory budget.
pub fn read_only_txn_within(
    view: &ReadTxn,
    request: &pb::TxnRequest,
    budget: &impl ResponseBudget,
) -> Result<Result<pb::TxnResponse, Refusal>, QueryError> {
    into_result(txn::read(view, request, budget))
}

/// Returns whether [`read_only_txn`] can serve a transaction, which requires that both branches
/// contain only ranges.
pub fn is_read_only(request: &pb::TxnRequest) -> bool {
    request
        .success
        .iter()
        .chain(&request.failure)
        .all(|op| matches!(op.request, Some(pb::request_op::Request::RequestRange(_))))
}

/// Returns the header of a response inside a transaction.
fn inner_header(revision: Revision) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision: revision.get(), ..Default::default() })
}
