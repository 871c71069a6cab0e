//! The one rule that ends a transaction of the recorder: it has to be a request that the server
//! takes.

use k3s_server_base::proto::etcdserverpb::{RequestOp, TxnRequest};
use prost::Message as _;
use serde::{Deserialize, Serialize};

/// The room for what the server adds to a request before it compares the size.
const HEADER_BYTES: usize = 1_024;

/// The values of `max-request-bytes` and `max-txn-ops`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct WriteLimit {
    pub bytes: usize,
    pub requests: usize,
}

impl WriteLimit {
    pub(super) fn allows(self, transaction: &TxnRequest) -> bool {
        transaction.compare.len().max(transaction.success.len()) <= self.requests
            && transaction.encoded_len() + HEADER_BYTES <= self.bytes
    }

    /// Adds one transaction to another if the result is allowed, and returns whether it is.
    pub(super) fn extend(self, transaction: &mut TxnRequest, more: TxnRequest) -> bool {
        let comparisons = transaction.compare.len();
        let requests = transaction.success.len();
        transaction.compare.extend(more.compare);
        transaction.success.extend(more.success);

        let is_allowed = self.allows(transaction);
        if !is_allowed {
            transaction.compare.truncate(comparisons);
            transaction.success.truncate(requests);
        }
        is_allowed
    }

    /// Adds requests like [`Self::extend`].
    pub(super) fn push(self, transaction: &mut TxnRequest, success: Vec<RequestOp>) -> bool {
        self.extend(transaction, TxnRequest { success, ..TxnRequest::default() })
    }

    pub(super) const fn halved(self) -> Self {
        Self { bytes: self.bytes / 2, requests: self.requests }
    }
}
