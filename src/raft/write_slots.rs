//! Limits the number of small writes of clients that wait on this node.
//!
//! The budgets for requests count bytes, and exempt small requests. But a waiting call costs about
//! 14 KiB whatever its size, and without a quorum every write waits. So a small write needs a
//! [`WriteSlot`]. A larger one needs none, so it cannot take the place of a small one.
//!
//! # Invariants
//!
//! - A cancelled write keeps its slot for as long as openraft or the stream to the leader still
//!   waits for its outcome. Clients that give up and retry therefore cannot exceed the limit.
//! - A write that has succeeded frees its slot at once, even before a stalled leader responds.
//!   The leader's backlog limits the number of such writes.

use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use k3s_server_base::limits;

/// The maximum number of small writes that wait on one node. K3s' API server admits about 600.
pub const SMALL_WRITES_MAX: usize = 5_000;

// One connection that uses all its streams must leave enough slots for K3s.
const _: () = assert!(SMALL_WRITES_MAX >= limits::CONCURRENT_STREAMS_MAX as usize + 600);

/// The slots of one node.
#[derive(Debug)]
pub(crate) struct WriteSlots(Arc<Semaphore>);

/// A write's place among the waiting ones. It is free again when its last clone is dropped.
#[derive(Clone, Debug)]
pub struct WriteSlot(Option<Arc<Mutex<Option<OwnedSemaphorePermit>>>>);

impl WriteSlots {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(SMALL_WRITES_MAX)))
    }

    /// Returns a slot for a request of this size, or `None` if it needs one and none is free.
    pub(crate) fn take(&self, request_bytes: usize) -> Option<WriteSlot> {
        if request_bytes as u64 > limits::REQUEST_BYTES_FREE {
            return Some(WriteSlot::UNCOUNTED);
        }
        let permit = Arc::clone(&self.0).try_acquire_owned().ok()?;
        Some(WriteSlot(Some(Arc::new(Mutex::new(Some(permit))))))
    }
}

impl WriteSlot {
    /// The slot of a write that the limit does not apply to: a large one, or the server's own.
    pub(crate) const UNCOUNTED: Self = Self(None);

    /// Frees the slot although clones of it may remain.
    pub(crate) fn release(&self) {
        if let Some(permit) = &self.0 {
            drop(permit.lock().unwrap_or_else(PoisonError::into_inner).take());
        }
    }
}
