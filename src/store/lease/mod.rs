//! Decides when a lease has expired. Expiry uses monotonic time, is never early, and happens only
//! on the leader.
//!
//! Kubernetes attaches events, masterleases and locks to leases. The replicated state holds a
//! lease's id and its granted TTL. Only the leader knows the remaining time, because renewals are
//! not written to the log. A new leader therefore restarts every lease with its full TTL, or from
//! its last checkpoint.
//!
//! # Structure
//!
//! [`Lessor`] does no I/O, and takes the time as an argument. `etcd::expiry` passes it the applied
//! changes, proposes revocations for the result of [`Lessor::take_expired`], and proposes
//! checkpoints for the result of [`Lessor::take_checkpoints`].
//!
//! # Invariants
//!
//! - A lease expires no earlier than its TTL after the grant was applied, after the last renewal,
//!   or after this leader's promotion. In the last case, the remaining time of the last checkpoint
//!   replaces the TTL, if there is one.
//! - A lease with a checkpoint is not renewed until the checkpoint has been cleared in the log,
//!   because the next leader would otherwise expire it early. It is also not renewed while a
//!   checkpoint is being written.
//! - At most one revocation per lease is in progress.
//!
//! # Out of scope
//!
//! `mvcc` stores the keys that are attached to a lease, and `etcd::validate` enforces the TTL
//! limits.

mod lessor;

pub use lessor::{Lease, Lessor, LessorSettings, RenewError, ReplicatedLease};
