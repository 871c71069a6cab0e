//! A storage backend for redb. Its fsyncs never wait for the card, its blocks are compressed and
//! written sequentially, and every block is verified when it is read.
//!
//! A plain file has three problems. redb has one writer, and an SD card may stall an fsync for
//! seconds, so a checkpoint would block all clients for that long. redb writes each page to
//! whichever location is free, and such random writes are the slowest for a card and wear it the
//! most. And redb verifies its own page checksums only during a repair, so a flipped bit would be
//! served as data.
//!
//! # Structure
//!
//! - [`overlay`] (no I/O) tracks where the newest version of each block is. Writes are buffered in
//!   memory and grouped into *epochs*. redb's fsync seals the open epoch and returns immediately.
//! - [`space`] (no I/O) allocates space for blocks, which are never overwritten in place.
//! - [`map`] (no I/O) encodes the location and checksum of each block.
//! - [`pack`] (no I/O) compresses a block.
//! - `turn` (no I/O) shares the card's time between the state and the log.
//! - [`WriteBehind`] is the only code that writes to the file. It *drains* the sealed epochs in
//!   order.
//! - `open` recovers the file after a crash, and `read` reads and verifies blocks.
//! - [`Backend`] is the interface to redb.
//!
//! # Write order and crash safety
//!
//! For each epoch, the worker writes the following, and makes each step durable before the next:
//!
//! 1. the epoch's blocks, to locations that no durable state needs;
//! 2. a *record* of the blocks' locations, appended to both copies of the map.
//!
//! After a power cut, the file therefore holds the state at the end of the last epoch whose record
//! is complete. A plain file could be in the same state, if all writes before one of redb's fsyncs
//! had arrived and none after it. redb's own recovery is thus correct for this file in every commit
//! mode. Sealing a large epoch early only adds an fsync, and gives a state that a plain file could
//! also reach. Durable data is never overwritten, so a torn block never has to be distinguished
//! from a damaged one.
//!
//! # Invariants
//!
//! - A block that is read from the card has the checksum in the map, or the read fails with
//!   [`DamagedBlock`].
//! - A location is reused only after a durable record has moved its block elsewhere.
//! - A failed fsync is permanent, and so is a failed write unless the card is full. The worker
//!   stops, and every later call fails with the same [`BackendFailure`].
//! - After `open`, only the file handle is used, so a file that later takes over the name is never
//!   written.
//! - No call waits for the card, except `close` and a write beyond
//!   [`BackendOptions::held_bytes_max`], and these only if the worker has its own thread. In a
//!   simulation the worker is a task on the same thread, so waiting would deadlock. There the
//!   memory limit is not enforced, and the task that dropped the database awaits
//!   [`Backend::drained`].
//! - A task that awaits [`Backend::write_ready`] before a batch of writes does not reach the memory
//!   limit.
//!
//! # A full card
//!
//! A write that fails for lack of space loses nothing, because its data is still buffered. The
//! worker reports that it is *starved* ([`FailureReports::starved`]), and retries every second and
//! when space has been freed ([`Backend::space_freed`]). Meanwhile reads and writes continue, but
//! nothing becomes durable, and [`Backend::wait_durable`] fails immediately. The backend fails only
//! if the write buffer is also full and no space is freed within [`BackendOptions::starved_max`]
//! attempts. An *fsync* that fails with "no space" is a permanent failure, because the kernel has
//! then dropped data.
//!
//! # Damage
//!
//! The map and its root have two copies each, and a damaged copy is rewritten at the next
//! checkpoint. A read of a *block* with a wrong checksum fails. The state can then be rebuilt from
//! the log, a snapshot or the peers.
//!
//! # Cost
//!
//! A record takes two blocks per 330 changed blocks. A checkpoint has two epochs, and needs two
//! more fsyncs than with a plain file. When the records are as long as the whole map, and at least
//! 128 KiB, the map is rewritten (twice 200 KiB for a database of 100 MB). The file may grow to
//! twice the size of its contents; beyond that, blocks are moved out of half-empty zones. The
//! backend needs 12 bytes of memory per block, plus the write buffer. Compressing a block takes
//! about 10 us, while a card takes 200 us to write it.
//!
//! # Out of scope
//!
//! `mvcc` and `raft` decide when to checkpoint, and how the node handles a failure. The caller
//! locks the directory.

mod drain;
mod failure;
mod lz4;
pub mod map;
mod open;
pub mod overlay;
pub mod pack;
mod read;
pub mod space;
mod turn;

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use redb::BackendError;
use tokio::sync::{Notify, watch};

use k3s_server_base::env::threads::blocking;
use k3s_server_base::env::{DiskFile, Env};
use k3s_server_base::limits;

pub use drain::WriteBehind;
pub use failure::{
    BackendFailure, BackendOperation, DamagedBlock, FailureKind, FailureReports, is_full,
};
pub use open::StateOpenError;

use overlay::{BlockSource, Overlay};
use read::{BlockReadError, From};
use space::BLOCK_BYTES;

/// The number of an epoch, which consists of all writes between two of redb's fsyncs. Numbers start
/// at 1 and continue across restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(u64);

impl Epoch {
    /// Wraps the raw number.
    pub const fn new(raw: u64) -> Self {
        Self(raw)
    }

    /// Returns the raw number.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Returns the next epoch.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// The limits on buffered writes, and the pace at which they are written to the card.
#[derive(Clone, Copy, Debug)]
pub struct BackendOptions {
    /// The maximum size of the write buffer. A write beyond it blocks all of redb until the worker
    /// has caught up.
    pub held_bytes_max: usize,
    /// The backlog above which [`Backend::write_ready`] waits. It is more than one epoch, so that
    /// the worker always has one to write. It is an epoch less than the buffer's limit, because an
    /// epoch stays in the buffer until all of it is written. A larger backlog is allowed right
    /// after a checkpoint, when redb's own buffer is empty.
    pub backlog_bytes_max: usize,
    /// The size at which an open epoch is sealed without waiting for redb's fsync.
    pub epoch_bytes_max: usize,
    /// The size of the largest single write, and of a whole turn while the worker is slowed down.
    /// An fsync of the log may have to wait for this much.
    pub chunk_bytes: usize,
    /// The size of the state's shortest turn on a busy card. A turn consists of more bursts as the
    /// backlog grows.
    pub burst_bytes: usize,
    /// The longest pause after a turn, during which the log has the card. The pause shrinks as the
    /// backlog grows, and is zero at a backlog of one epoch, because the log would otherwise soon
    /// wait for the state.
    pub pause: Duration,
    /// The number of 256 KiB zones that the file may have beyond twice those that it needs. This
    /// spares a small database from relocating blocks.
    pub spare_zones: usize,
    /// The interval between attempts to write to a full card.
    pub starved_retry: Duration,
    /// The number of attempts on a full card that a write beyond `held_bytes_max` waits for.
    pub starved_max: u32,
}

impl Default for BackendOptions {
    fn default() -> Self {
        let epoch_bytes_max = 4 << 20;
        Self {
            held_bytes_max: limits::STATE_HELD_BYTES_MAX,
            // This leaves space for the epoch that is being written, and for one batch.
            backlog_bytes_max: limits::STATE_HELD_BYTES_MAX - 2 * epoch_bytes_max,
            epoch_bytes_max,
            chunk_bytes: 32 << 10,
            burst_bytes: 80 << 10,
            pause: Duration::from_millis(20),
            spare_zones: 16,
            starved_retry: Duration::from_secs(1),
            starved_max: 15,
        }
    }
}

/// The result of one step of a scrub.
#[derive(Clone, Debug, Default)]
pub struct Scrubbed {
    /// The number of blocks that were checked.
    pub checked: u32,
    /// The blocks that are unreadable or differ from what was written.
    pub damaged: Vec<BackendFailure>,
    /// The block at which to continue, or `None` at the end of the file.
    pub next: Option<u32>,
}

/// The backend's counters since it was opened, and the current size of its write buffer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackendStats {
    /// The current size of the write buffer.
    pub held_bytes: usize,
    /// The largest size that the write buffer has had.
    pub held_bytes_peak: usize,
    /// The bytes of blocks that were written, after compression.
    pub data_bytes: u64,
    /// The number of blocks that were relocated to free their zones.
    pub blocks_moved: u64,
    /// The bytes that were written for the block map and its root.
    pub map_bytes: u64,
    /// The number of fsyncs.
    pub barriers: u64,
    /// The number of epochs that were sealed, by redb's fsync or because of their size.
    pub epochs: u64,
    /// The number of epochs that were closed because of their size.
    pub spills: u64,
    /// The number of writes that waited because the write buffer was full.
    pub waits: u64,
    /// The number of blocks that were read from the file and verified.
    pub blocks_read: u64,
}

/// The progress of writing buffered data to the card.
#[derive(Clone, Debug, Default)]
struct Progress {
    durable: Epoch,
    /// Whether the backend is closed and everything is durable.
    finished: bool,
    /// The write error, while the worker is waiting for space on a full card.
    starved: Option<BackendFailure>,
    stopped: Option<BackendFailure>,
}

struct State {
    overlay: Overlay,
    stats: BackendStats,
    closing: bool,
    /// Whether the worker has its own thread, so that a caller may block on it.
    threaded: bool,
    /// Whether a write is waiting for space in the write buffer.
    waiting: bool,
    /// The time until which the log gets a larger share of the card.
    slow_until: Option<Instant>,
    /// Whether a task is waiting for the whole buffer to be written.
    is_hurried: bool,
    /// Whether redb has written nothing since its last fsync, so that its own buffer can absorb the
    /// next batches.
    is_flushed: bool,
    /// The bytes of the oldest sealed epoch that are already written.
    written_bytes: usize,
    /// Whether another file has replaced this one, after which nothing more is written.
    retired: bool,
    stopped: Option<BackendFailure>,
}

impl State {
    /// Returns the number of buffered bytes that are not on the card yet.
    fn waiting_bytes(&self) -> usize {
        self.overlay.held_bytes().saturating_sub(self.written_bytes)
    }

    /// Returns whether another batch can be written without waiting. A checkpoint only moves redb's
    /// buffer into this one, so waiting for that data would stop all writes needlessly.
    fn accepts_batch(&self, options: &BackendOptions) -> bool {
        let has_space =
            self.overlay.held_bytes() + options.epoch_bytes_max <= options.held_bytes_max;
        self.waiting_bytes() <= options.backlog_bytes_max || (self.is_flushed && has_space)
    }

    fn is_awaited(&self) -> bool {
        self.closing || self.retired || self.is_hurried
    }

    fn is_slowed(&self, now: Instant) -> bool {
        !self.is_awaited() && self.slow_until.is_some_and(|until| now < until)
    }
}

struct Shared {
    options: BackendOptions,
    id: u64,
    file: Arc<dyn DiskFile>,
    state: Mutex<State>,
    /// Signalled when the worker has freed buffer space, finished or stopped.
    drained: Condvar,
    /// Signalled when there may be work for the worker.
    work: Notify,
    /// Signalled when a full card may have free space again.
    space_available: Notify,
    progress: watch::Sender<Progress>,
    reports: FailureReports,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic under the lock is a bug in the bookkeeping. The worker's `Drop` then stops the
        // backend.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reports a failure to the owner, unless the file has been retired.
    fn report(&self, failure: &BackendFailure) {
        if !self.lock().retired {
            self.reports.fail(failure);
        }
    }

    /// Stops the backend permanently. Every later call fails with `failure`.
    fn stop(&self, failure: &BackendFailure) {
        self.lock().stopped.get_or_insert_with(|| failure.clone());
        self.report(failure);
        self.progress.send_modify(|progress| {
            progress.stopped.get_or_insert_with(|| failure.clone());
        });
        self.drained.notify_all();
        self.work.notify_one();
    }

    /// Publishes that the card is full, or with `None` that it has space again.
    fn starve(&self, failure: Option<&BackendFailure>) {
        self.progress.send_if_modified(|progress| {
            let is_changed = progress.starved.is_some() != failure.is_some();
            progress.starved = failure.cloned();
            is_changed
        });
        self.reports.starve(failure.is_some());
    }
}

/// The state file as redb sees it, with buffered, compressed and checksummed blocks.
#[derive(Clone)]
pub struct Backend {
    shared: Arc<Shared>,
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backend").field("id", &self.shared.id).finish_non_exhaustive()
    }
}

impl Backend {
    /// Opens the file, creates it if it is missing, and recovers it after a crash.
    ///
    /// Nothing is written before the [`WriteBehind`] runs. Give it a thread
    /// ([`WriteBehind::spawn_thread`]) or, in a simulation, a task ([`WriteBehind::run`]).
    pub fn open(
        env: &Env,
        path: &Path,
        options: BackendOptions,
    ) -> Result<(Self, WriteBehind), StateOpenError> {
        Self::open_reporting(env, path, options, FailureReports::default())
    }

    /// Opens the file and sends failures to `reports`, which successive files of one owner can
    /// share.
    pub fn open_reporting(
        env: &Env,
        path: &Path,
        options: BackendOptions,
        reports: FailureReports,
    ) -> Result<(Self, WriteBehind), StateOpenError> {
        open::open(env, path, options, reports)
    }

    /// Returns the newest sealed epoch. After a durable commit of redb, this epoch contains that
    /// commit.
    pub fn epoch(&self) -> Epoch {
        self.shared.lock().overlay.last_sealed()
    }

    /// Slows the write-behind until `until`, giving the log a larger share of the card.
    pub fn slow_down_until(&self, until: Instant) {
        self.shared.lock().slow_until = Some(until);
    }

    /// Ends any slowdown until the write buffer is empty, because a task is waiting for it.
    pub fn hurry(&self) {
        self.shared.lock().is_hurried = true;
    }

    /// Waits until everything up to and including `epoch` is durable. Fails if the backend has
    /// stopped or the card is full.
    pub fn wait_durable(
        &self,
        epoch: Epoch,
    ) -> impl Future<Output = Result<(), BackendFailure>> + Send + 'static {
        self.wait_for(move |progress| epoch <= progress.durable)
    }

    /// Waits until redb has closed the file and everything that it wrote is durable.
    ///
    /// redb ignores errors in the final commit that it makes when the database is dropped. This
    /// therefore also returns any earlier failure, even that of a read.
    pub fn drained(&self) -> impl Future<Output = Result<(), BackendFailure>> + Send + 'static {
        let done = self.wait_for(|progress| progress.finished);
        let failure = self.failure();
        async move {
            done.await?;
            let first = failure.borrow().clone();
            first.map_or(Ok(()), Err)
        }
    }

    /// Marks the file as replaced by another durable file. Buffered data is no longer written, and
    /// tasks that wait for durability are released. Reads keep working.
    pub fn retire(&self) {
        {
            let mut state = self.shared.lock();
            state.retired = true;
            // No task may wait for a worker that has exited.
            state.threaded = false;
        }
        self.shared.starve(None);
        self.shared.progress.send_modify(|progress| progress.durable = Epoch::new(u64::MAX));
        self.shared.drained.notify_all();
        self.shared.work.notify_one();
        self.shared.space_available.notify_one();
    }

    /// Stops the backend permanently. Every later call fails with `failure`.
    pub fn fail(&self, failure: &BackendFailure) {
        self.shared.stop(failure);
    }

    /// Reports a failure that a reader of the file has detected to the owner.
    pub fn report_failure(&self, failure: &BackendFailure) {
        self.shared.report(failure);
    }

    /// Retries a blocked write immediately, because space may have been freed on the card.
    pub fn space_freed(&self) {
        self.shared.space_available.notify_one();
    }

    fn wait_for(
        &self,
        done: impl Fn(&Progress) -> bool + Send + Sync + 'static,
    ) -> impl Future<Output = Result<(), BackendFailure>> + Send + 'static {
        let mut progress = self.shared.progress.subscribe();
        async move {
            let failure_of = |now: &Progress| now.stopped.clone().or_else(|| now.starved.clone());
            match progress.wait_for(|now| done(now) || failure_of(now).is_some()).await {
                Ok(now) if done(&now) => Ok(()),
                Ok(now) => Err(failure_of(&now).unwrap_or(BackendFailure::Abandoned)),
                Err(_) => Err(BackendFailure::Abandoned),
            }
        }
    }

    /// Waits until the write buffer has space for another batch. A writer that awaits this first
    /// waits as a task, whereas inside the write it would block its thread and redb's readers. This
    /// also returns if waiting is pointless, and the write then reports the error.
    pub fn write_ready(&self) -> impl Future<Output = ()> + Send + 'static {
        let shared = Arc::clone(&self.shared);
        let mut progress = self.shared.progress.subscribe();
        async move {
            loop {
                let cannot_progress = {
                    let now = progress.borrow_and_update();
                    now.finished || now.starved.is_some() || now.stopped.is_some()
                };
                let accepts_batch = shared.lock().accepts_batch(&shared.options);
                if cannot_progress || accepts_batch || progress.changed().await.is_err() {
                    return;
                }
            }
        }
    }

    /// Returns a receiver for the first failure of a read, a write or an fsync.
    pub fn failure(&self) -> watch::Receiver<Option<BackendFailure>> {
        self.shared.reports.failure()
    }

    /// Returns the uncompressed bytes that redb has written and not truncated. This includes free
    /// pages, but not preallocated ones that were never used.
    pub fn filled_bytes(&self) -> u64 {
        space::offset_of(self.shared.lock().overlay.filled_blocks())
    }

    /// Returns the backend's statistics.
    pub fn stats(&self) -> BackendStats {
        let state = self.shared.lock();
        BackendStats { held_bytes: state.overlay.held_bytes(), ..state.stats }
    }

    /// Reads up to `count` blocks from block `from` on, bypassing the page cache, and verifies
    /// them. The weekly scrub uses this to find damage in blocks that are never read. Damage is
    /// only returned to the caller; the backend fails when a read needs the block.
    pub fn scrub(&self, from: u32, count: u32) -> io::Result<Scrubbed> {
        let mut scrubbed = Scrubbed::default();
        let end = self.shared.lock().overlay.len().min(from.saturating_add(count));
        let mut next = from;
        let mut blocks = vec![0; BLOCK_BYTES * end.saturating_sub(from) as usize];
        while next < end {
            let out = &mut blocks[..BLOCK_BYTES * (end - next) as usize];
            match self.read_from(From::Card, next, out) {
                Ok(Ok(())) => next = end,
                Ok(Err(error)) => {
                    next += u32::try_from(error.index).unwrap_or(u32::MAX) + 1;
                    scrubbed.damaged.push(error.failure);
                }
                // The file was truncated in the meantime.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                Err(error) => return Err(error),
            }
        }
        scrubbed.checked = end.saturating_sub(from);
        let more = end < self.shared.lock().overlay.len() && from < end;
        scrubbed.next = more.then_some(end);
        Ok(scrubbed)
    }

    fn read_checked(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let block_bytes = BLOCK_BYTES as u64;
        if offset.is_multiple_of(block_bytes) && out.len().is_multiple_of(BLOCK_BYTES) {
            return self.read_blocks(overlay::block_at(offset)?, out);
        }
        // redb reads partial pages only from its header.
        let first = overlay::block_at(offset)?;
        let skip = overlay::index(offset % block_bytes);
        let mut blocks = vec![0; (skip + out.len()).next_multiple_of(BLOCK_BYTES)];
        self.read_blocks(first, &mut blocks)?;
        out.copy_from_slice(&blocks[skip..skip + out.len()]);
        Ok(())
    }

    fn read_blocks(&self, first: u32, out: &mut [u8]) -> io::Result<()> {
        let read = self.read_from(From::Cache, first, out)?;
        read.map_err(|error| {
            self.shared.report(&error.failure);
            error.failure.to_io()
        })
    }

    /// Reads blocks into `out`. The inner error describes a block that is damaged or unreadable on
    /// the card.
    fn read_from(
        &self,
        from: From,
        first: u32,
        out: &mut [u8],
    ) -> io::Result<Result<(), BlockReadError>> {
        loop {
            let plan = self.plan_read(first, out.len() / BLOCK_BYTES)?;
            let Err(error) = read::fill(&*self.shared.file, from, &plan, out) else {
                return Ok(Ok(()));
            };
            // During the read, the block may have been rewritten and its old location reused. In
            // that case the plan was stale, and the block is not damaged.
            let block = first + u32::try_from(error.index).unwrap_or(u32::MAX);
            let source = self.shared.lock().overlay.source(block);
            if source == BlockSource::File(error.place) {
                return Ok(Err(error));
            }
        }
    }

    fn plan_read(&self, first: u32, count: usize) -> io::Result<Vec<BlockSource>> {
        let mut state = self.shared.lock();
        if let Some(failure) = &state.stopped {
            return Err(failure.to_io());
        }
        let end = u32::try_from(count).ok().and_then(|count| first.checked_add(count));
        let Some(end) = end.filter(|end| *end <= state.overlay.len()) else {
            return Err(io::ErrorKind::UnexpectedEof.into());
        };
        let plan: Vec<BlockSource> =
            (first..end).map(|block| state.overlay.source(block)).collect();
        let from_file = plan.iter().filter(|source| matches!(source, BlockSource::File(_))).count();
        state.stats.blocks_read += from_file as u64;
        Ok(plan)
    }

    fn write_held(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let block_bytes = BLOCK_BYTES as u64;
        if offset.is_multiple_of(block_bytes) && data.len().is_multiple_of(BLOCK_BYTES) {
            return self.hold(overlay::block_at(offset)?, data);
        }
        // Only the header is written partially. redb serialises its writes, so nothing changes
        // between the read and the write.
        let first = overlay::block_at(offset)?;
        let skip = overlay::index(offset % block_bytes);
        let mut blocks = vec![0; (skip + data.len()).next_multiple_of(BLOCK_BYTES)];
        let held = overlay::index(self.len_bytes().saturating_sub(space::offset_of(first)));
        let known = blocks.len().min(held);
        self.read_blocks(first, &mut blocks[..known])?;
        blocks[skip..skip + data.len()].copy_from_slice(data);
        self.hold(first, &blocks)
    }

    fn hold(&self, first: u32, data: &[u8]) -> io::Result<()> {
        let mut state = self.wait_for_buffer(data.len())?;
        state.is_flushed = false;
        let (blocks, _) = data.as_chunks::<BLOCK_BYTES>();
        for (block, bytes) in (first..).zip(blocks) {
            state.overlay.write(block, bytes.as_slice().into());
        }
        let held = state.overlay.held_bytes();
        state.stats.held_bytes_peak = state.stats.held_bytes_peak.max(held);
        if self.shared.options.epoch_bytes_max <= state.overlay.open_bytes() {
            state.stats.spills += 1;
            self.seal(&mut state);
        }
        Ok(())
    }

    /// Waits until the write buffer has space for `bytes` more. This never waits if the worker has
    /// no thread of its own.
    fn wait_for_buffer(&self, bytes: usize) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.shared.lock();
        let mut waited = false;
        loop {
            if let Some(failure) = &state.stopped {
                return Err(failure.to_io());
            }
            let held = state.overlay.held_bytes();
            // A single write that exceeds the limit is accepted once the buffer is empty.
            let fits = held == 0 || held + bytes <= self.shared.options.held_bytes_max;
            if fits || !state.threaded {
                return Ok(state);
            }
            if !waited {
                waited = true;
                state.stats.waits += 1;
                self.seal(&mut state);
            }
            state.waiting = true;
            state = self.wait(state);
            state.waiting = false;
        }
    }

    /// Blocks until the worker signals progress.
    fn wait<'a>(&self, state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        blocking(|| self.shared.drained.wait(state)).unwrap_or_else(PoisonError::into_inner)
    }

    fn seal(&self, state: &mut State) {
        if state.overlay.seal() {
            state.stats.epochs += 1;
            self.shared.work.notify_one();
        }
    }

    fn len_bytes(&self) -> u64 {
        space::offset_of(self.shared.lock().overlay.len())
    }
}

impl redb::StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.len_bytes())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.read_checked(offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        if !len.is_multiple_of(BLOCK_BYTES as u64) {
            return Err(io::Error::from(io::ErrorKind::InvalidInput).into());
        }
        let blocks = overlay::block_at(len)?;
        let mut state = self.shared.lock();
        if let Some(failure) = &state.stopped {
            return Err(failure.to_io().into());
        }
        state.overlay.set_len(blocks);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut state = self.shared.lock();
        if let Some(failure) = &state.stopped {
            return Err(failure.to_io().into());
        }
        self.seal(&mut state);
        state.is_flushed = true;
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.write_held(offset, data)?)
    }

    fn close(&self) -> Result<(), BackendError> {
        let mut state = self.shared.lock();
        self.seal(&mut state);
        state.closing = true;
        self.shared.work.notify_one();
        self.shared.space_available.notify_one();
        while state.threaded && state.stopped.is_none() && !state.overlay.is_drained() {
            state = self.wait(state);
        }
        match &state.stopped {
            Some(failure) => Err(failure.to_io().into()),
            None => Ok(()),
        }
    }
}

/// Durably renames a closed database over another one. A crash leaves either the old or the new
/// file.
pub fn install(env: &Env, from: &Path, to: &Path) -> io::Result<()> {
    env.disk.rename(from, to)?;
    env.disk.sync_dir(parent(to))
}

/// Durably removes a database file, if it exists.
pub fn remove(env: &Env, path: &Path) -> io::Result<()> {
    // A start that finds nothing to remove need not wait for the card.
    if !env.disk.exists(path)? {
        return Ok(());
    }
    env.disk.remove(path)?;
    env.disk.sync_dir(parent(path))
}

fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.is_empty() => parent,
        _ => Path::new("."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_backlog_does_not_block_writes_while_the_buffers_have_space() {
        use futures_util::FutureExt as _;
        use redb::StorageBackend as _;

        let options = BackendOptions {
            backlog_bytes_max: 2 * BLOCK_BYTES,
            epoch_bytes_max: 2 * BLOCK_BYTES,
            held_bytes_max: 6 * BLOCK_BYTES,
            ..BackendOptions::default()
        };
        let (env, dir) = (k3s_server_base::env::host::env(), tempfile::tempdir().unwrap());
        let (backend, _drain) = Backend::open(&env, &dir.path().join("state"), options).unwrap();
        backend.set_len(space::offset_of(5)).unwrap();
        let accepts_batch = || backend.write_ready().now_or_never().is_some();
        let before_and_after_a_barrier = [0, 1, 2, 3, 4].map(|block| {
            backend.write(space::offset_of(block), &[7; BLOCK_BYTES]).unwrap();
            let before = accepts_batch();
            backend.sync_data().unwrap();
            (before, accepts_batch())
        });
        let expected = [(true, true), (true, true), (false, true), (false, true), (false, false)];
        assert_eq!(before_and_after_a_barrier, expected);
    }
}
