//! Wraps messages and refusals for the wire, and unwraps them.

use bytes::Bytes;

use k3s_server_base::proto::node::refusal::Reason;
use k3s_server_base::proto::node::{Envelope, Refusal};
use k3s_server_base::types::NodeId;
use k3s_server_raft::transport::{CallError, MESSAGE_BYTES_MAX, Refused};

/// The maximum size of an envelope: [`MESSAGE_BYTES_MAX`] plus overhead.
pub(super) const ENVELOPE_BYTES_MAX: usize = MESSAGE_BYTES_MAX + 1_024;

/// Builds the envelope of a greeting, which has neither a method nor a wire version.
pub(super) fn greeting(body: Bytes) -> Envelope {
    open(0, 0, body)
}

/// Builds the envelope that opens a call or a stream.
pub(super) fn open(method: u32, wire_version: u32, body: Bytes) -> Envelope {
    Envelope { method, wire_version, body, ..Envelope::default() }
}

/// Builds the envelope of a response, or of a message within a stream.
pub(super) fn message(body: Bytes) -> Envelope {
    Envelope { body, ..Envelope::default() }
}

/// Builds the envelope that ends a stream cleanly. The caller always sends one; in a raw stream the
/// callee does too.
pub(super) fn last() -> Envelope {
    Envelope { last: true, ..Envelope::default() }
}

/// Encodes a response or a refusal.
pub(super) fn response(result: Result<Bytes, Refused>) -> Envelope {
    match result {
        Ok(body) => message(body),
        Err(refused) => Envelope { refusal: Some(refusal(refused)), ..Envelope::default() },
    }
}

/// Decodes a response or a refusal.
pub(super) fn parse_response(envelope: Envelope) -> Result<Bytes, CallError> {
    match envelope.refusal {
        None => Ok(envelope.body),
        Some(refusal) => Err(refused(refusal)),
    }
}

fn refusal(refused: Refused) -> Refusal {
    let of = |reason: Reason, detail: String| Refusal { reason: reason.into(), detail, leader: 0 };
    match refused {
        Refused::NotReady(detail) => of(Reason::NotReady, detail),
        Refused::NotAMember => of(Reason::NotAMember, String::new()),
        Refused::Removed(detail) => of(Reason::Removed, detail),
        Refused::WrongCluster(detail) => of(Reason::WrongCluster, detail),
        Refused::Incompatible(detail) => of(Reason::Incompatible, detail),
        Refused::Malformed(detail) => of(Reason::Malformed, detail),
        Refused::Busy => of(Reason::Busy, String::new()),
        Refused::NotLeader(leader) => {
            let leader = leader.map_or(0, NodeId::get);
            Refusal { leader, ..of(Reason::NotLeader, String::new()) }
        }
        Refused::Duplicate(detail) => of(Reason::Duplicate, detail),
    }
}

fn refused(refusal: Refusal) -> CallError {
    let Refusal { reason, detail, leader } = refusal;
    CallError::Refused(match Reason::try_from(reason) {
        Ok(Reason::NotReady) => Refused::NotReady(detail),
        Ok(Reason::NotAMember) => Refused::NotAMember,
        Ok(Reason::Removed) => Refused::Removed(detail),
        Ok(Reason::WrongCluster) => Refused::WrongCluster(detail),
        Ok(Reason::Incompatible) => Refused::Incompatible(detail),
        Ok(Reason::Malformed) => Refused::Malformed(detail),
        Ok(Reason::Busy) => Refused::Busy,
        Ok(Reason::NotLeader) => Refused::NotLeader((leader != 0).then_some(NodeId::new(leader))),
        Ok(Reason::Duplicate) => Refused::Duplicate(detail),
        // A newer release sent an unknown reason. The request had no effect, so pass the details
        // on.
        Ok(Reason::Unknown) | Err(_) => Refused::NotReady(format!(
            "the peer refused the request with the unknown reason code {reason}: {detail}"
        )),
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn every_refusal_round_trips_through_an_envelope() {
        let text = || "why".to_owned();
        for refused in [
            Refused::NotReady(text()),
            Refused::NotAMember,
            Refused::Removed(text()),
            Refused::WrongCluster(text()),
            Refused::Incompatible(text()),
            Refused::Malformed(text()),
            Refused::Busy,
            Refused::NotLeader(None),
            Refused::NotLeader(Some(NodeId::new(7))),
            Refused::Duplicate(text()),
        ] {
            let back = parse_response(response(Err(refused.clone())));
            assert_eq!(back, Err(CallError::Refused(refused)));
        }
    }

    #[test]
    fn unknown_reason_code_is_still_a_refusal() {
        let refusal = Refusal { reason: 99, detail: "new".to_owned(), leader: 0 };
        let error = parse_response(Envelope { refusal: Some(refusal), ..Envelope::default() });
        assert_matches!(error, Err(CallError::Refused(Refused::NotReady(_))));
    }

    #[test]
    fn empty_response_is_valid() {
        assert_eq!(parse_response(response(Ok(Bytes::new()))), Ok(Bytes::new()));
    }
}
