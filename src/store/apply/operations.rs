//! Counts the operations in a reply, for metrics.

use std::ops::AddAssign;

use super::{Outline, Reply};
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::etcdserverpb::response_op::Response;

/// The numbers of key operations, including those inside transactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Operations {
    /// The number of puts.
    pub puts: u64,
    /// The number of delete requests, each of which may delete many keys.
    pub deletes: u64,
    /// The number of range requests.
    pub ranges: u64,
    /// The number of transactions.
    pub txns: u64,
}

impl AddAssign for Operations {
    fn add_assign(&mut self, other: Self) {
        self.puts += other.puts;
        self.deletes += other.deletes;
        self.ranges += other.ranges;
        self.txns += other.txns;
    }
}

impl Operations {
    /// The counts for a single range request.
    pub const RANGE: Self = Self { puts: 0, deletes: 0, ranges: 1, txns: 0 };

    /// Counts the key operations in a command's reply. Other commands count as none.
    pub fn of(reply: &Reply) -> Self {
        let mut done = Self::default();
        match reply {
            Reply::Put(_) => done.puts = 1,
            Reply::DeleteRange(_) => done.deletes = 1,
            Reply::Txn(response) => done.add_txn(response),
            Reply::Outline(outline) => match &**outline {
                Outline::DeleteRange(..) => done.deletes = 1,
                Outline::Txn(_, response) => done.add_txn(response),
            },
            Reply::Compact(_)
            | Reply::LeaseGrant(_)
            | Reply::LeaseRevoke(_)
            | Reply::LeaseCheckpoint
            | Reply::Alarm(_)
            | Reply::Cluster(_) => {}
        }
        done
    }

    /// Counts the operations in the branch that a transaction took.
    pub fn of_txn(response: &pb::TxnResponse) -> Self {
        let mut done = Self::default();
        done.add_txn(response);
        done
    }

    fn add_txn(&mut self, response: &pb::TxnResponse) {
        self.txns += 1;
        // The recursion is bounded by the request's nesting limit.
        for op in &response.responses {
            match &op.response {
                Some(Response::ResponsePut(_)) => self.puts += 1,
                Some(Response::ResponseDeleteRange(_)) => self.deletes += 1,
                Some(Response::ResponseRange(_)) => self.ranges += 1,
                Some(Response::ResponseTxn(nested)) => self.add_txn(nested),
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(response: Response) -> pb::ResponseOp {
        pb::ResponseOp { response: Some(response) }
    }

    #[test]
    fn operations_of_nested_transactions_count() {
        let inner = pb::TxnResponse {
            responses: vec![
                op(Response::ResponsePut(pb::PutResponse::default())),
                op(Response::ResponseRange(pb::RangeResponse::default())),
            ],
            ..Default::default()
        };
        let outer = pb::TxnResponse {
            responses: vec![
                op(Response::ResponseTxn(inner)),
                op(Response::ResponseDeleteRange(pb::DeleteRangeResponse::default())),
                op(Response::ResponsePut(pb::PutResponse::default())),
            ],
            ..Default::default()
        };
        let expected = Operations { puts: 2, deletes: 1, ranges: 1, txns: 2 };
        assert_eq!(Operations::of_txn(&outer), expected);
        assert_eq!(Operations::of(&Reply::Txn(outer)), expected);
        assert_eq!(Operations::of(&Reply::LeaseCheckpoint), Operations::default());
    }
}
