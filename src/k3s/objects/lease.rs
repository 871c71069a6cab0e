//! Changes the Leases of Kubernetes' controllers.

use super::wire::{self, SPEC};

const HOLDER: u32 = 1;

/// Returns the Lease without a holder, so that any candidate acquires it at its next attempt.
pub fn released(lease: &[u8]) -> Option<Vec<u8>> {
    wire::edited(lease, |lease| lease.each(SPEC, |spec| spec.set(HOLDER, "")))
}
