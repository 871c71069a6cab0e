//! The commands in the replicated log, which are etcd's own requests, encoded once.
//!
//! The same bytes are stored on the card and sent between nodes, and the state machine decodes them
//! when it applies them. Everything that depends on time or randomness (lease ids, expiry,
//! compaction points) is decided before a command is created, so its effect depends only on its
//! bytes.
//!
//! # Invariants
//!
//! - The first byte is the format version. A node that finds an unknown version stops with an
//!   error.
//! - `decode(encode(c)) == c`, and the encoding of version 1 never changes, which golden tests
//!   check.

mod format;
mod short_lease;

use bytes::Bytes;

use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::node::ClusterChange;
use k3s_server_base::types::LeaseId;
use k3s_server_base::versions;

pub use format::DecodeError;

/// One change of the replicated state.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Writes one key.
    Put(pb::PutRequest),
    /// Deletes a key or a range.
    DeleteRange(pb::DeleteRangeRequest),
    /// Evaluates comparisons, and then runs one of two lists of operations.
    Txn(pb::TxnRequest),
    /// Discards the history below a revision.
    Compact(pb::CompactionRequest),
    /// Grants a lease, whose id has already been chosen.
    LeaseGrant(pb::LeaseGrantRequest),
    /// Revokes a lease and deletes its keys. An expiry is also written as a revocation.
    LeaseRevoke(pb::LeaseRevokeRequest),
    /// Records the remaining time of leases, so that a new leader does not restart their full TTL.
    LeaseCheckpoint(pb::LeaseCheckpointRequest),
    /// Raises or clears an alarm.
    Alarm(pb::AlarmRequest),
    /// Changes the cluster's metadata, such as the critical flags or the record of a node.
    Cluster(ClusterChange),
}

/// The urgency of an entry: how long it may wait to share an fsync with others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// A client is waiting: the fsync starts at once.
    Urgent,
    /// The entry may wait for `wal-linger`. It renews a lease, revokes an expired one, or is a
    /// compaction step during other writes.
    Lease,
}

/// The id by which the proposing member recognizes its entry. It has no effect on the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProposalId(u64);

impl ProposalId {
    /// Wraps the raw number.
    pub const fn new(raw: u64) -> Self {
        Self(raw)
    }
}

/// A command in the encoding in which the log stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encoded(Bytes);

impl std::fmt::Display for Encoded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "command of {} bytes", self.bytes().len())
    }
}

impl Encoded {
    /// Wraps bytes from the log or from a peer. They are validated only when they are decoded.
    pub const fn from_log(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// Returns the encoded bytes, including the header.
    pub const fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns the id of the proposal, if the command has one.
    pub fn proposal(&self) -> Option<ProposalId> {
        format::proposal(&self.0).map(ProposalId)
    }

    /// Returns the request without the header and the id, as a protobuf message of etcd's API.
    pub fn message(&self) -> Bytes {
        format::message_of(&self.0)
    }

    /// Returns the data format from the header, without decoding the request.
    pub fn format(&self) -> u32 {
        format::format(&self.0)
    }

    /// Returns the urgency class from the header, without decoding the request.
    pub fn class(&self) -> Class {
        format::class(&self.0)
    }

    /// Decodes the command.
    pub fn decode(&self) -> Result<Command, DecodeError> {
        format::decode(&self.0)
    }
}

impl Command {
    /// Encodes the command for the log, in the format that every release reads.
    pub fn encode(&self) -> Encoded {
        self.encode_in(versions::FORMAT_FIRST)
    }

    /// Encodes the command for the log in the cluster's format, or in the newest that this release
    /// knows if that is older.
    pub fn encode_in(&self, format: u32) -> Encoded {
        self.encode_as(self.class(), format)
    }

    /// Encodes the command with an urgency that the caller chooses.
    pub fn encode_as(&self, class: Class, format: u32) -> Encoded {
        Encoded(format::encode(self, class, format_byte(format)))
    }

    /// Encodes the command together with the id of its proposal.
    pub fn encode_proposal(&self, class: Class, format: u32, id: ProposalId) -> Encoded {
        Encoded(format::encode_with_id(self, class, format_byte(format), Some(id.0)))
    }

    /// Returns the name of the command's kind, as shown by `wal dump` and in metrics.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Put(_) => "put",
            Self::DeleteRange(_) => "delete_range",
            Self::Txn(_) => "txn",
            Self::Compact(_) => "compaction",
            Self::LeaseGrant(_) => "lease_grant",
            Self::LeaseRevoke(_) => "lease_revoke",
            Self::LeaseCheckpoint(_) => "lease_checkpoint",
            Self::Alarm(_) => "alarm",
            Self::Cluster(_) => "cluster",
        }
    }

    /// Returns whether the command may touch an unbounded number of keys, and so may take long to
    /// apply.
    pub fn touches_many_keys(&self) -> bool {
        match self {
            Self::Compact(_) | Self::LeaseRevoke(_) => true,
            Self::DeleteRange(delete) => !delete.range_end.is_empty(),
            Self::Txn(txn) => has_range(txn),
            Self::Put(_)
            | Self::LeaseGrant(_)
            | Self::LeaseCheckpoint(_)
            | Self::Alarm(_)
            | Self::Cluster(_) => false,
        }
    }

    /// Returns the command's urgency: how long it may wait to share an fsync.
    ///
    /// Kubernetes' lease renewals are most of an idle cluster's writes, and their clients can wait
    /// for seconds, unless the lease is short. An API server renews its masterlease and its peer
    /// lease with a new lease each time, so that grant, recognised by its TTL, counts as a renewal.
    /// Other grants are not delayed, because an event or a lock waits for them. No other client
    /// request is delayed.
    pub fn class(&self) -> Class {
        let renews = match self {
            Self::Put(put) => may_wait(put),
            Self::Txn(txn) => only_renews(txn),
            Self::LeaseGrant(grant) => grant.ttl == MASTERLEASE_TTL_SECS,
            Self::LeaseCheckpoint(_) => true,
            Self::DeleteRange(_)
            | Self::Compact(_)
            | Self::LeaseRevoke(_)
            | Self::Alarm(_)
            | Self::Cluster(_) => false,
        };
        if renews { Class::Lease } else { Class::Urgent }
    }
}

/// Returns the cluster's format, or the newest that this release knows if that is older.
fn format_byte(format: u32) -> u8 {
    let format = format.clamp(versions::FORMAT_FIRST, versions::own().format);
    u8::try_from(format).unwrap_or(u8::MAX)
}

/// The keys that Kubernetes renews periodically. The event `idle` of `make test-k3s` fails if a
/// release of K3s has more of them.
const LEASE_PREFIXES: [&[u8]; 3] =
    [LEASE_OBJECTS, b"/registry/masterleases/", b"/registry/peerserverleases/"];

/// The prefix of the objects of the kind Lease, which have a duration.
const LEASE_OBJECTS: &[u8] = b"/registry/leases/";

/// The TTL that API servers request every ten seconds: Kubernetes' `DefaultEndpointReconcilerTTL`.
const MASTERLEASE_TTL_SECS: i64 = 15;

/// Returns whether a write of this key is a renewal.
pub fn is_lease_key(key: &[u8]) -> bool {
    LEASE_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// Returns whether a put is a renewal that may wait to share an fsync.
fn may_wait(put: &pb::PutRequest) -> bool {
    if put.key.starts_with(LEASE_OBJECTS) {
        return !short_lease::is_short(&put.value);
    }
    is_lease_key(&put.key)
}

/// Returns whether the transaction writes, and every write in either branch is a renewal that may
/// wait.
fn only_renews(txn: &pb::TxnRequest) -> bool {
    let mut puts = 0;
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestPut(put)) if may_wait(put) => puts += 1,
            Some(Request::RequestRange(_)) => {}
            Some(
                Request::RequestPut(_) | Request::RequestDeleteRange(_) | Request::RequestTxn(_),
            )
            | None => return false,
        }
    }
    puts > 0
}

/// Derives a lease id from a random number. The id is positive, because 0 means "no lease" in the
/// API.
pub fn lease_id_from(random: u64) -> LeaseId {
    let positive = i64::try_from(random >> 1).unwrap_or(i64::MAX);
    LeaseId::new(positive.max(1))
}

/// Returns whether any comparison or operation of a transaction covers a range of keys.
fn has_range(txn: &pb::TxnRequest) -> bool {
    let mut requests = txn.success.iter().chain(&txn.failure).flat_map(|op| &op.request);
    txn.compare.iter().any(|compare| !compare.range_end.is_empty())
        || requests.any(|request| match request {
            Request::RequestPut(_) => false,
            Request::RequestRange(range) => !range.range_end.is_empty(),
            Request::RequestDeleteRange(delete) => !delete.range_end.is_empty(),
            Request::RequestTxn(inner) => has_range(inner),
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str) -> pb::PutRequest {
        pb::PutRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() }
    }

    fn txn(keys: &[&str]) -> Command {
        let success = keys
            .iter()
            .map(|key| pb::RequestOp {
                request: Some(pb::request_op::Request::RequestPut(put(key))),
            })
            .collect();
        Command::Txn(pb::TxnRequest { success, ..Default::default() })
    }

    #[test]
    fn only_lease_renewals_may_wait() {
        assert_eq!(txn(&["/registry/leases/kube-system/kcm"]).class(), Class::Lease);
        assert_eq!(txn(&["/registry/masterleases/10.0.0.1"]).class(), Class::Lease);
        assert_eq!(txn(&["/registry/peerserverleases/apiserver-a"]).class(), Class::Lease);
        assert_eq!(txn(&["/registry/pods/a"]).class(), Class::Urgent);
        assert_eq!(txn(&["/registry/leases/a", "/registry/pods/a"]).class(), Class::Urgent);
        assert_eq!(txn(&[]).class(), Class::Urgent);
        assert_eq!(Command::Put(put("/registry/leases/a")).class(), Class::Lease);
    }

    /// Returns a Lease as the API server stores it, with a duration of less than 128 seconds.
    fn stored_lease(seconds: u8) -> Vec<u8> {
        let mut stored = b"k8s\0\n\x1f\n\x16coordination.k8s.io/v1\x12\x05Lease".to_vec();
        stored.extend(b"\x12\x11\n\x05\n\x03web\x12\x08\n\x04pi-1\x10");
        stored.push(seconds);
        stored.extend(b"\x1a\0\"\0");
        stored
    }

    #[test]
    fn renewal_of_a_short_lease_does_not_wait() {
        let lease = "/registry/leases/kube-system/web";
        let without_duration = b"k8s\0\x12\x08\x12\x06\n\x04pi-1".to_vec();

        for (key, value, expected) in [
            (lease, stored_lease(3), Class::Urgent),
            (lease, stored_lease(9), Class::Urgent),
            (lease, stored_lease(10), Class::Lease),
            (lease, stored_lease(40), Class::Lease),
            (lease, without_duration, Class::Lease),
            (lease, stored_lease(3)[..50].to_vec(), Class::Lease),
            (lease, b"k8s:enc:aescbc:v1:key:".to_vec(), Class::Lease),
            ("/registry/masterleases/10.0.0.1", stored_lease(3), Class::Lease),
        ] {
            let put = pb::PutRequest { value: value.into(), ..put(key) };
            let request = Some(Request::RequestPut(put.clone()));
            let success = vec![pb::RequestOp { request }];
            let update = Command::Txn(pb::TxnRequest { success, ..Default::default() });

            assert_eq!(update.class(), expected, "{put:?}");
            assert_eq!(Command::Put(put).class(), expected);
        }
    }

    #[test]
    fn only_the_grant_of_a_masterlease_may_wait() {
        let grant = |ttl| Command::LeaseGrant(pb::LeaseGrantRequest { ttl, id: 7 }).class();
        assert_eq!(grant(15), Class::Lease);
        for ttl in [10, 60, 3_660] {
            assert_eq!(grant(ttl), Class::Urgent, "{ttl} s: a lock, a session, events");
        }
    }

    #[test]
    fn range_anywhere_in_a_command_counts_as_touching_many_keys() {
        let around = |request| pb::TxnRequest {
            failure: vec![pb::RequestOp { request: Some(request) }],
            ..Default::default()
        };
        for (end, sweeps) in [("", false), ("z", true)] {
            let delete = pb::DeleteRangeRequest { range_end: end.into(), ..Default::default() };
            let range = pb::RangeRequest { range_end: end.into(), ..Default::default() };
            let compare = vec![pb::Compare { range_end: end.into(), ..Default::default() }];
            for command in [
                Command::DeleteRange(delete.clone()),
                Command::Txn(around(Request::RequestTxn(around(Request::RequestDeleteRange(
                    delete,
                ))))),
                Command::Txn(around(Request::RequestRange(range))),
                Command::Txn(pb::TxnRequest { compare, ..Default::default() }),
            ] {
                assert_eq!(command.touches_many_keys(), sweeps, "{command:?}");
            }
        }
        assert!(!txn(&["/registry/pods/a"]).touches_many_keys());
        assert!(Command::Compact(pb::CompactionRequest::default()).touches_many_keys());
        assert!(Command::LeaseRevoke(pb::LeaseRevokeRequest { id: 7 }).touches_many_keys());
    }

    #[test]
    fn class_survives_encoding() {
        for command in [txn(&["/registry/leases/a"]), txn(&["/registry/pods/a"])] {
            assert_eq!(command.encode().class(), command.class());
        }
        let revoke = Command::LeaseRevoke(pb::LeaseRevokeRequest { id: 7 });
        assert_eq!(revoke.encode().class(), Class::Urgent, "a client waits");
        let expiry = revoke.encode_as(Class::Lease, versions::FORMAT_FIRST);
        assert_eq!((expiry.class(), expiry.decode()), (Class::Lease, Ok(revoke)));
    }

    #[test]
    fn server_chosen_lease_ids_are_positive() {
        for random in [0, 1, 2, u64::MAX, 1 << 63] {
            assert!(LeaseId::new(0) < lease_id_from(random));
        }
    }
}
