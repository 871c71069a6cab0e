//! The Leases of controllers and kubelets.

use super::wire::{self, SPEC};

const HOLDER: u32 = 1;

/// A Lease that any candidate takes at its next try.
pub fn released(lease: &[u8]) -> Option<Vec<u8>> {
    wire::edited(lease, |lease| lease.each(SPEC, |spec| spec.set(HOLDER, "")))
}
