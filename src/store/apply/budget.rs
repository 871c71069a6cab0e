//! Asks for room before an answer grows, so that a read of the whole store need not be in memory to
//! be refused.

/// The memory budget within which a response is built.
pub trait ResponseBudget {
    /// Whether there is room for so many bytes more. After a "no" the answer is dropped.
    fn keep(&self, bytes: usize) -> bool;
}

/// Room without end.
#[derive(Clone, Copy, Debug, Default)]
pub struct Unbounded;

impl ResponseBudget for Unbounded {
    fn keep(&self, _bytes: usize) -> bool {
        true
    }
}
