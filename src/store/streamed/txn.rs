//! Streams the response of a transaction.
//!
//! Every member builds the response of a write while it applies the write, and again when it
//! replays its log. A transaction with a large response therefore runs without its reads
//! ([`outline_request`]), and only the server that the client called reads them afterwards. Each
//! read sees the changes of the operations before it, as it would have inside the transaction.

use pb::request_op::Request;
use pb::response_op::Response;

use super::{PUT_PREV_KV, Part, Streamed, start_of};
use crate::mvcc::RevisionPosition;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::types::Revision;

/// The protobuf field number of `responses` in a `TxnResponse`.
const RESPONSES: u32 = 3;

/// The protobuf field numbers in a `ResponseOp`.
const RESPONSE_RANGE: u32 = 1;
const RESPONSE_PUT: u32 = 2;
const RESPONSE_DELETE: u32 = 3;
const RESPONSE_TXN: u32 = 4;

/// Returns a transaction with the same effects and refusals, whose response has no key-values.
pub fn outline_request(request: &pb::TxnRequest) -> pb::TxnRequest {
    let mut outline = request.clone();
    remove_reads(&mut outline);
    outline
}

/// The recursion is bounded, because the nesting depth was already validated.
fn remove_reads(request: &mut pb::TxnRequest) {
    for op in request.success.iter_mut().chain(&mut request.failure) {
        match &mut op.request {
            Some(Request::RequestRange(range)) => range.count_only = true,
            Some(Request::RequestPut(put)) => put.prev_kv = false,
            Some(Request::RequestDeleteRange(delete)) => delete.prev_kv = false,
            Some(Request::RequestTxn(nested)) => remove_reads(nested),
            None => {}
        }
    }
}

impl Streamed {
    /// Creates the response of a transaction. `outline` is the response to its [`outline_request`],
    /// and `revision` is the store's revision after that.
    pub fn txn(request: &pb::TxnRequest, outline: &pb::TxnResponse, revision: Revision) -> Self {
        let has_changes = outline.responses.iter().any(|op| 0 < changes(op));
        let now = start_of(if has_changes { revision } else { revision.next() });
        let mut response = Self::default();
        response.push_txn(request, outline, now);
        response
    }

    /// Appends a transaction's response, whose first change has the position `now`.
    fn push_txn(
        &mut self,
        request: &pb::TxnRequest,
        outline: &pb::TxnResponse,
        mut now: RevisionPosition,
    ) {
        let pb::TxnResponse { header, succeeded, responses } = outline;
        self.push_encoded(&pb::TxnResponse {
            header: *header,
            succeeded: *succeeded,
            responses: Vec::new(),
        });
        let taken = if *succeeded { &request.success } else { &request.failure };
        for (op, done) in taken.iter().zip(responses) {
            self.parts.push(Part::Open(RESPONSES));
            self.push_op(op, done, now);
            self.parts.push(Part::Close);
            now.sub += changes(done);
        }
    }

    fn push_op(&mut self, op: &pb::RequestOp, done: &pb::ResponseOp, now: RevisionPosition) {
        match (&op.request, &done.response) {
            (Some(Request::RequestRange(range)), Some(Response::ResponseRange(outline))) => {
                self.parts.push(Part::Open(RESPONSE_RANGE));
                self.push_range(range, outline, now);
            }
            (Some(Request::RequestPut(put)), Some(Response::ResponsePut(outline))) => {
                self.parts.push(Part::Open(RESPONSE_PUT));
                self.push_encoded(outline);
                if put.prev_kv {
                    let old = pb::RangeRequest { key: put.key.clone(), ..Default::default() };
                    self.push_keys(old, now, PUT_PREV_KV);
                }
            }
            (
                Some(Request::RequestDeleteRange(delete)),
                Some(Response::ResponseDeleteRange(outline)),
            ) => {
                self.parts.push(Part::Open(RESPONSE_DELETE));
                self.push_delete(delete, outline, now);
            }
            (Some(Request::RequestTxn(nested)), Some(Response::ResponseTxn(outline))) => {
                self.parts.push(Part::Open(RESPONSE_TXN));
                self.push_txn(nested, outline, now);
            }
            // The state machine answers each operation with a response of the same kind.
            _ => return self.push_encoded(done),
        }
        self.parts.push(Part::Close);
    }
}

/// Returns the number of keys that an operation has changed.
fn changes(done: &pb::ResponseOp) -> u32 {
    match &done.response {
        Some(Response::ResponsePut(_)) => 1,
        Some(Response::ResponseDeleteRange(delete)) => {
            u32::try_from(delete.deleted).unwrap_or(u32::MAX)
        }
        Some(Response::ResponseTxn(nested)) => nested.responses.iter().map(changes).sum(),
        Some(Response::ResponseRange(_)) | None => 0,
    }
}
