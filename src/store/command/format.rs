//! Encodes a command as the three bytes `format, kind, class`, followed by the request as a
//! protobuf message.
//!
//! The message may begin with the id of its proposal, as a field that no request has. Every release
//! skips unknown fields, so such a command still has the first format.
//!
//! The format is the cluster's data format ([`k3s_server_base::versions`]), of which only one
//! exists so far. A test can make a process simulate a second format, which has the same layout and
//! another number.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use thiserror::Error;

use super::{Class, Command};
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::versions;

const HEADER_BYTES: usize = 3;
const KIND_AT: usize = 1;
const CLASS_AT: usize = 2;
const CLASS_LEASE: u8 = 1;

/// The protobuf key of a proposal's id: field 2047, of the type `fixed64`.
const ID_KEY: [u8; 2] = [0xf9, 0x7f];
const ID_FIELD_BYTES: usize = ID_KEY.len() + size_of::<u64>();

/// An error decoding a command from the log.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum DecodeError {
    /// The command is shorter than its header.
    #[error("command is {0} bytes, expected at least {HEADER_BYTES}")]
    Short(usize),
    /// The command was written by a newer release.
    #[error("command has format {found}, release {} reads up to {}", versions::own().name, versions::own().format)]
    Version {
        /// The format in the command's first byte.
        found: u8,
    },
    /// The command has a kind that this release does not know.
    #[error("command has unknown kind {0}")]
    Kind(u8),
    /// The protobuf message does not parse.
    #[error("cannot decode the command's body: {0}")]
    Body(String),
}

/// The kind bytes of commands. They are part of the stored format, so a number is never reused.
mod kind {
    pub(super) const PUT: u8 = 1;
    pub(super) const DELETE_RANGE: u8 = 2;
    pub(super) const TXN: u8 = 3;
    pub(super) const COMPACT: u8 = 4;
    pub(super) const LEASE_GRANT: u8 = 5;
    pub(super) const LEASE_REVOKE: u8 = 6;
    pub(super) const LEASE_CHECKPOINT: u8 = 7;
    pub(super) const ALARM: u8 = 8;
    pub(super) const CLUSTER: u8 = 9;
}

pub(super) fn encode(command: &Command, class: Class, format: u8) -> Bytes {
    encode_with_id(command, class, format, None)
}

pub(super) fn encode_with_id(
    command: &Command,
    class: Class,
    format: u8,
    id: Option<u64>,
) -> Bytes {
    let class = match class {
        Class::Urgent => 0,
        Class::Lease => CLASS_LEASE,
    };
    match command {
        Command::Put(m) => frame([format, kind::PUT, class], id, m),
        Command::DeleteRange(m) => frame([format, kind::DELETE_RANGE, class], id, m),
        Command::Txn(m) => frame([format, kind::TXN, class], id, m),
        Command::Compact(m) => frame([format, kind::COMPACT, class], id, m),
        Command::LeaseGrant(m) => frame([format, kind::LEASE_GRANT, class], id, m),
        Command::LeaseRevoke(m) => frame([format, kind::LEASE_REVOKE, class], id, m),
        Command::LeaseCheckpoint(m) => frame([format, kind::LEASE_CHECKPOINT, class], id, m),
        Command::Alarm(m) => frame([format, kind::ALARM, class], id, m),
        Command::Cluster(m) => frame([format, kind::CLUSTER, class], id, m),
    }
}

fn frame(header: [u8; HEADER_BYTES], id: Option<u64>, message: &impl Message) -> Bytes {
    let id_bytes = if id.is_some() { ID_FIELD_BYTES } else { 0 };
    let mut bytes = BytesMut::with_capacity(HEADER_BYTES + id_bytes + message.encoded_len());
    bytes.put_slice(&header);
    if let Some(id) = id {
        bytes.put_slice(&ID_KEY);
        bytes.put_u64_le(id);
    }
    message.encode_raw(&mut bytes);
    bytes.freeze()
}

pub(super) fn class(bytes: &[u8]) -> Class {
    match bytes.get(CLASS_AT) {
        Some(&CLASS_LEASE) => Class::Lease,
        _ => Class::Urgent,
    }
}

pub(super) fn format(bytes: &[u8]) -> u32 {
    bytes.first().copied().map_or(0, u32::from)
}

pub(super) fn proposal(bytes: &[u8]) -> Option<u64> {
    let id = bytes.get(HEADER_BYTES..)?.strip_prefix(&ID_KEY)?.first_chunk()?;
    Some(u64::from_le_bytes(*id))
}

pub(super) fn message_of(bytes: &Bytes) -> Bytes {
    let id_bytes = if proposal(bytes).is_some() { ID_FIELD_BYTES } else { 0 };
    bytes.slice((HEADER_BYTES + id_bytes).min(bytes.len())..)
}

pub(super) fn decode(bytes: &Bytes) -> Result<Command, DecodeError> {
    if bytes.len() < HEADER_BYTES {
        return Err(DecodeError::Short(bytes.len()));
    }
    if bytes[0] == 0 || versions::own().format < u32::from(bytes[0]) {
        return Err(DecodeError::Version { found: bytes[0] });
    }
    // Slicing shares the buffer, so keys and values point into the log's own bytes.
    let body = bytes.slice(HEADER_BYTES..);
    Ok(match bytes[KIND_AT] {
        kind::PUT => Command::Put(message(body)?),
        kind::DELETE_RANGE => Command::DeleteRange(message(body)?),
        kind::TXN => Command::Txn(message(body)?),
        kind::COMPACT => Command::Compact(message(body)?),
        kind::LEASE_GRANT => Command::LeaseGrant(message(body)?),
        kind::LEASE_REVOKE => Command::LeaseRevoke(message(body)?),
        kind::LEASE_CHECKPOINT => {
            Command::LeaseCheckpoint(message::<pb::LeaseCheckpointRequest>(body)?)
        }
        kind::ALARM => Command::Alarm(message(body)?),
        kind::CLUSTER => Command::Cluster(message(body)?),
        other => return Err(DecodeError::Kind(other)),
    })
}

fn message<M: Message + Default>(body: Bytes) -> Result<M, DecodeError> {
    M::decode(body).map_err(|error| DecodeError::Body(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::proto::node::cluster_change::Change;
    use k3s_server_base::proto::node::{ClusterChange, Retire};

    fn samples() -> Vec<Command> {
        let key = Bytes::from_static(b"k");
        vec![
            Command::Put(pb::PutRequest { key: key.clone(), lease: 7, ..Default::default() }),
            Command::DeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
            Command::Txn(pb::TxnRequest::default()),
            Command::Compact(pb::CompactionRequest { revision: 3, physical: true }),
            Command::LeaseGrant(pb::LeaseGrantRequest { ttl: 10, id: 5 }),
            Command::LeaseRevoke(pb::LeaseRevokeRequest { id: 5 }),
            Command::LeaseCheckpoint(pb::LeaseCheckpointRequest { checkpoints: vec![] }),
            Command::Alarm(pb::AlarmRequest { action: 1, member_id: 2, alarm: 1 }),
            Command::Cluster(ClusterChange {
                change: Some(Change::Retire(Retire { node: 2, reason: String::new() })),
            }),
        ]
    }

    #[test]
    fn encoding_round_trips() {
        for command in samples() {
            assert_eq!(decode(&encode(&command, Class::Urgent, 1)), Ok(command));
        }
    }

    #[test]
    fn version_1_bytes_never_change() {
        let bytes: Vec<Vec<u8>> =
            samples().iter().map(|c| encode(c, c.class(), 1).to_vec()).collect();
        assert_eq!(bytes[0], [1, 1, 0, 0x0a, 1, b'k', 0x18, 7]);
        assert_eq!(bytes[1], [1, 2, 0, 0x0a, 1, b'k']);
        assert_eq!(bytes[2], [1, 3, 0]);
        assert_eq!(bytes[3], [1, 4, 0, 8, 3, 16, 1]);
        assert_eq!(bytes[4], [1, 5, 0, 8, 10, 16, 5]);
        assert_eq!(bytes[5], [1, 6, 0, 8, 5]);
        assert_eq!(bytes[6], [1, 7, 1]);
        assert_eq!(bytes[7], [1, 8, 0, 8, 1, 16, 2, 24, 1]);
        assert_eq!(bytes[8], [1, 9, 0, 0x22, 9, 9, 2, 0, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn id_of_a_proposal_is_a_field_that_the_decoder_skips() {
        for command in samples() {
            let plain = encode(&command, Class::Urgent, 1);
            let with_id = encode_with_id(&command, Class::Urgent, 1, Some(0x0102));

            assert_eq!(with_id[3..13], [0xf9, 0x7f, 2, 1, 0, 0, 0, 0, 0, 0]);
            assert_eq!((proposal(&with_id), proposal(&plain)), (Some(0x0102), None));
            assert_eq!(message_of(&with_id), message_of(&plain));
            assert_eq!(decode(&with_id), Ok(command));
        }
    }

    #[test]
    fn invalid_bytes_are_rejected_with_the_reason() {
        assert_eq!(decode(&Bytes::new()), Err(DecodeError::Short(0)));
        assert_eq!(decode(&Bytes::from_static(&[2, 1, 0])), Err(DecodeError::Version { found: 2 }));
        assert_eq!(decode(&Bytes::from_static(&[1, 99, 0])), Err(DecodeError::Kind(99)));
        assert!(matches!(decode(&Bytes::from_static(&[1, 1, 0, 0xff])), Err(DecodeError::Body(_))));
    }
}
