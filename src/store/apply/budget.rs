//! Reserves memory before a response grows, so that an oversized read is rejected before it is
//! loaded into memory.

use std::cell::Cell;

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

/// The budget for the key-values in the response to one command. It is the same on every server,
/// and above the size up to which the API proposes a write together with its reads.
#[derive(Debug, Default)]
pub(super) struct CommandBudget {
    used_bytes: Cell<usize>,
}

impl CommandBudget {
    const BYTES_MAX: usize = 8 << 20;

    pub(super) const fn is_exceeded(&self) -> bool {
        self.used_bytes.get() > Self::BYTES_MAX
    }
}

impl ResponseBudget for CommandBudget {
    fn keep(&self, bytes: usize) -> bool {
        self.used_bytes.update(|used| used.saturating_add(bytes));
        !self.is_exceeded()
    }
}
