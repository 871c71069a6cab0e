//! Reserves memory before a response grows, so that an oversized read is rejected before it is
//! loaded into memory.

/// The memory budget within which a response is built.
pub trait ResponseBudget {
    /// Reserves `bytes` more for the response. Returns `false` if the budget is exhausted, in which
    /// case the response is discarded.
    fn keep(&self, bytes: usize) -> bool;
}

/// A response budget without a limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Unbounded;

impl ResponseBudget for Unbounded {
    fn keep(&self, _bytes: usize) -> bool {
        true
    }
}
