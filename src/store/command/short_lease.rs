//! Recognizes a Kubernetes Lease that is too short for its renewals to wait for other writes.
//!
//! Load balancers such as Cilium and kube-vip use leases of a few seconds. Their holders may have
//! only a third of that time for a renewal, and withdraw their address if they miss it.

use std::time::Duration;

use prost::Message;

use k3s_server_base::limits::{WAL_GRACE, WAL_LINGER_MAX};

/// The duration of the shortest lease whose renewals may wait.
const LONG_LEASE_SECONDS: u32 = 10;

/// The longest planned wait of a renewal. It stays below a tenth of the lease's duration.
const WAIT_MAX: Duration = WAL_LINGER_MAX.saturating_add(WAL_GRACE);

const _: () = assert!(10 * WAIT_MAX.as_millis() < 1_000 * LONG_LEASE_SECONDS as u128);

/// The bytes with which the API server begins an object that is neither encrypted nor compressed.
const MAGIC: &[u8] = b"k8s\0";

#[derive(Clone, PartialEq, Message)]
struct Envelope {
    #[prost(message, required, tag = "2")]
    object: Lease,
}

#[derive(Clone, PartialEq, Message)]
struct Lease {
    #[prost(message, required, tag = "2")]
    spec: LeaseSpec,
}

#[derive(Clone, PartialEq, Message)]
struct LeaseSpec {
    #[prost(uint32, optional, tag = "2")]
    duration_seconds: Option<u32>,
}

/// Returns whether a stored Lease is short. One that cannot be decoded or has no duration is not.
pub(super) fn is_short(stored: &[u8]) -> bool {
    duration_seconds(stored).is_some_and(|seconds| seconds < LONG_LEASE_SECONDS)
}

fn duration_seconds(stored: &[u8]) -> Option<u32> {
    let envelope = Envelope::decode(stored.strip_prefix(MAGIC)?).ok()?;
    envelope.object.spec.duration_seconds
}
