//! The kernel's cache of the state file, and the reads that miss it while the card is stalled.
//!
//! A real read would block its thread until the stall ends. The simulation has only one thread, so
//! the read returns at once, and the node's state machine is blocked from its next batch on.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use k3s_server::env::{BoxFuture, DiskFile};
use k3s_server::raft::Node;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::network::AbortOnDrop;

const PAGE_BYTES: u64 = 4 << 10;

/// The page cache of one board. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct PageCache {
    /// The pages that were used since the eviction, or `None` if the whole file is cached.
    pages: Arc<Mutex<Option<BTreeSet<u64>>>>,
    /// The end of the last stall that a read has run into.
    blocked_until: watch::Sender<Option<Instant>>,
}

impl PageCache {
    /// Drops the whole state file from the cache, as a lack of memory does.
    pub(crate) fn evict(&self) {
        *self.lock() = Some(BTreeSet::new());
    }

    /// Blocks the node's state machine whenever a read runs into a stall, until the guard is
    /// dropped.
    pub(crate) fn block_on_misses(&self, node: Node) -> AbortOnDrop {
        let mut blocked_until = self.blocked_until.subscribe();
        let task = tokio::spawn(async move {
            while blocked_until.changed().await.is_ok() {
                let until = *blocked_until.borrow_and_update();
                if let Some(until) = until {
                    node.block_state_machine(until).await;
                }
            }
        });
        AbortOnDrop(task.abort_handle())
    }

    /// Adds the pages of these bytes to the cache. Returns whether one of them was missing.
    fn load(&self, bytes: Range<u64>) -> bool {
        let mut pages = self.lock();
        let Some(pages) = pages.as_mut() else { return false };
        let count_before = pages.len();
        pages.extend(bytes.start / PAGE_BYTES..bytes.end.div_ceil(PAGE_BYTES));
        pages.len() > count_before
    }

    fn lock(&self) -> MutexGuard<'_, Option<BTreeSet<u64>>> {
        self.pages.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An open state file, whose reads and writes pass through the page cache.
pub(crate) struct CachedFile {
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) cache: PageCache,
    /// Returns the end of the card's current or last stall.
    pub(crate) stalled_until: Box<dyn Fn() -> Instant + Send + Sync>,
}

impl std::fmt::Debug for CachedFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.file.fmt(f)
    }
}

impl DiskFile for CachedFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let is_miss = self.cache.load(offset..offset + buffer.len() as u64);
        let stalled_until = (self.stalled_until)();
        if is_miss && Instant::now() < stalled_until {
            self.cache.blocked_until.send_replace(Some(stalled_until));
        }
        self.file.read_at(buffer, offset)
    }

    fn read_uncached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_uncached_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.cache.load(offset..offset + bytes.len() as u64);
        self.file.write_at(bytes, offset)
    }

    fn write_uncached_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_uncached_at(bytes, offset)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn is_at(&self, path: &std::path::Path) -> bool {
        self.file.is_at(path)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync(&self) -> BoxFuture<'_, io::Result<()>> {
        self.file.sync()
    }

    fn write_out(&self) -> BoxFuture<'_, io::Result<()>> {
        self.file.write_out()
    }
}
