//! Tracks the progress of a connection, so that one that holds memory without reading can be
//! closed.
//!
//! A client that does not read its responses keeps their memory reserved. That is allowed, because
//! it is limited to its own share. But if other connections are waiting for memory, and nothing
//! significant has been written to the client for a while, its connection is closed and its
//! responses are dropped.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::task::Context;
use std::time::{Duration, Instant};

use futures_util::task::AtomicWaker;

use k3s_server_base::env::Clock;

/// The time of a connection's last progress, and whether the server has closed it.
pub(in crate::etcd) struct Activity {
    clock: Arc<dyn Clock>,
    opened: Instant,
    /// The time of the last progress, in milliseconds after `opened`.
    last: AtomicU64,
    /// Whether the server has closed the connection. Relaxed ordering is sufficient, because the
    /// flag is set before `task` is woken and read after `task` is registered, and those operations
    /// synchronise.
    ended: AtomicBool,
    /// The waker of the connection's task.
    task: AtomicWaker,
}

impl Activity {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            opened: clock.now(),
            clock,
            last: AtomicU64::new(0),
            ended: AtomicBool::new(false),
            task: AtomicWaker::new(),
        }
    }

    /// Records that the connection has made progress now.
    pub(in crate::etcd) fn touch(&self) {
        let since = self.clock.now().saturating_duration_since(self.opened);
        self.last.fetch_max(u64::try_from(since.as_millis()).unwrap_or(u64::MAX), Relaxed);
    }

    /// Returns the time since the connection's last progress.
    pub(super) fn idle(&self) -> Duration {
        let last = Duration::from_millis(self.last.load(Relaxed));
        self.clock.now().saturating_duration_since(self.opened).saturating_sub(last)
    }

    /// Closes the connection. Returns `false` if it was already closed.
    pub(super) fn end(&self) -> bool {
        let first = !self.ended.swap(true, Relaxed);
        self.task.wake();
        first
    }

    /// Fails if the server has closed the connection, and otherwise wakes the task when it does.
    pub(in crate::etcd) fn check(&self, cx: &Context<'_>) -> io::Result<()> {
        self.task.register(cx.waker());
        if self.ended.load(Relaxed) {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the server has closed the connection",
            ));
        }
        Ok(())
    }
}
