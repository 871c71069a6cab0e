//! Gives redb a file whose fsyncs never wait for the card, whose blocks are compressed and written
//! one behind the other, and whose every block is checked when it is read.
//!
//! redb has one writer, and an SD card may keep an fsync waiting for seconds. On a plain file a
//! checkpoint would stop applying, and with it every client, for as long as the card likes. redb
//! also writes a page wherever one was free: for a card that is the slowest thing there is, and
//! what wears it out. And redb checks its own page checksums only when it repairs: on a plain file
//! one flipped bit of a resting card is served as data.
//!
//! # Shape
//!
//! - [`overlay`] (pure): where the newest bytes of each block are. Writes are held in memory,
//!   grouped into *epochs*; redb's fsync seals the open epoch and returns at once.
//! - [`space`] (pure): where in the file the next blocks go. Never where they were.
//! - [`map`] (pure): the bytes that tell which place holds which block, with its checksum.
//! - [`pack`] (pure): a block, compressed.
//! - `turn` (pure): how the state shares the card with the log.
//! - [`WriteBehind`]: one worker, the only code that writes. Takes sealed epochs in order.
//! - `open`: what a crash left. `read`: blocks, checked.
//! - [`Backend`]: what redb sees.
//!
//! # The order of writes, and why it is enough
//!
//! For each epoch the drain does, each step durable before the next begins:
//!
//! 1. the epoch's blocks, to places that nothing durable needs;
//! 2. a *record* that says which blocks are where, behind both copies of the map.
//!
//! So whenever the power fails the file holds the state at the end of an epoch: of the last one
//! whose record is whole. That is what a plain file could hold whose fsyncs were taken where redb
//! asked for them, and where every write before them, and none after, had arrived; hence redb's own
//! recovery is right for it, whatever commit mode is used. (Closing an epoch early, when it grows
//! large, only adds an fsync, which no reader of the file can tell from luck.) Nothing that was
//! durable is ever overwritten, so there is no torn block to tell from a damaged one.
//!
//! # Invariants
//!
//! - A block read from the card has the checksum the map says, or the read fails with
//!   [`DamagedBlock`].
//! - A place is written to again only when a durable record says that its block is elsewhere.
//! - A failed fsync is final, and so is a failed write, unless it failed for lack of room: the
//!   drain stops, every later call fails with the same [`BackendFailure`].
//! - After `open` no path is used again, only handles: a file that takes this one's name is not
//!   written to.
//! - No call waits for the card, with two exceptions, and those only when the drain has a thread of
//!   its own: a write beyond [`BackendOptions::held_bytes_max`], and `close`. In a simulation,
//!   where the drain is a task of the same thread, waiting would hang it: there the memory bound is
//!   not enforced, and the task that dropped the database awaits [`Backend::drained`].
//! - A task that awaits [`Backend::eased`] before a batch of writes does not meet the first of
//!   these exceptions.
//!
//! # A full card
//!
//! A write that was refused for lack of room has lost nothing: its bytes are still held here. So
//! the drain says that it is *starved* ([`FailureReports::starved`]) and tries again, every second
//! and when it is told that room was made ([`Backend::room_made`]). Until then reads and writes go
//! on, but nothing becomes durable: [`Backend::wait_durable`] says so at once. Only when the memory
//! for held writes is used up as well, and no room is made for [`BackendOptions::starved_max`]
//! attempts, is it a failure. (An *fsync* that fails with "no space" is a failure like any other:
//! the kernel has then dropped data.)
//!
//! # Damage
//!
//! Of the map and of its root there are two copies; what is lost of one is written again at the
//! next checkpoint. A *block* that does not match is refused: the state can be rebuilt from the
//! log, a snapshot or the peers.
//!
//! # Cost
//!
//! A record takes two blocks per 330 changed ones, and a checkpoint, which has two epochs, two
//! fsyncs more than a plain file. When the records are as long as the whole map, and 128 KiB at
//! least, that is written again (twice 200 KiB for a database of 100 MB). The file may be twice as
//! long as what it holds; before it grows further, blocks in half-empty zones are written once
//! more. Memory: 12 bytes per block, and the held writes. Processor: some 10 us to compress a
//! block, against the 200 that a card takes to write it.
//!
//! # Not here
//!
//! When to make a checkpoint, what a failure means for the node (`mvcc`, `raft`), locking the
//! directory.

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
use read::{From, Miss};
use space::BLOCK_BYTES;

/// Everything written between two of redb's fsyncs. Numbered from 1, across restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(u64);

impl Epoch {
    /// Wraps the raw number.
    pub const fn new(raw: u64) -> Self {
        Self(raw)
    }

    /// The raw number.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// The epoch after this one.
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
    /// Most bytes of writes held in memory. Beyond it a write waits for the drain, with all of
    /// redb.
    pub held_bytes_max: usize,
    /// While more than this waits for the card, [`Backend::eased`] does. More than an epoch, so
    /// that the drain always has one to write; and an epoch less than what may be held, which
    /// counts what is written of an epoch until all of it is. Right after a checkpoint more may
    /// wait, because redb's own buffer is empty then.
    pub eased_bytes: usize,
    /// An open epoch this large is closed without waiting for redb's fsync.
    pub epoch_bytes_max: usize,
    /// Largest single write, and the most in one turn while there is time: an fsync of the log
    /// waits for it.
    pub chunk_bytes: usize,
    /// The shortest turn of the state at a busy card. The more waits, the more of these make a
    /// turn.
    pub burst_bytes: usize,
    /// Longest pause after each of them: the log's turn. The more waits for the card the shorter it
    /// is, and none while an epoch's worth does: otherwise the log would soon wait for the state.
    pub pause: Duration,
    /// Zones of 256 KiB that the file may have beside twice those it needs: a small database is
    /// never tidied up.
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
            // Beside what waits there is room for the epoch that is being written, and for one
            // batch.
            eased_bytes: limits::STATE_HELD_BYTES_MAX - 2 * epoch_bytes_max,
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
    /// Blocks looked at.
    pub checked: u32,
    /// The blocks that are unreadable or differ from what was written.
    pub damaged: Vec<BackendFailure>,
    /// The block to go on with; `None` at the end of the file.
    pub next: Option<u32>,
}

/// Counters since the start, and what is held now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackendStats {
    /// Bytes of writes held in memory.
    pub held_bytes: usize,
    /// Most bytes ever held.
    pub held_bytes_peak: usize,
    /// Bytes of blocks written, as they are stored.
    pub data_bytes: u64,
    /// Blocks written once more, to make room.
    pub blocks_moved: u64,
    /// Bytes written to say where they are.
    pub map_bytes: u64,
    /// fsyncs.
    pub barriers: u64,
    /// Epochs that redb closed, and that were closed for their size.
    pub epochs: u64,
    /// The number of epochs that were closed because of their size.
    pub spills: u64,
    /// Writes that had to wait for the drain.
    pub waits: u64,
    /// Blocks read from the file and checked.
    pub blocks_read: u64,
}

/// The progress of writing buffered data to the card.
#[derive(Clone, Debug, Default)]
struct Progress {
    durable: Epoch,
    /// Closed, and everything durable.
    finished: bool,
    /// The card is full; the drain is waiting for room.
    starved: Option<BackendFailure>,
    stopped: Option<BackendFailure>,
}

struct State {
    overlay: Overlay,
    stats: BackendStats,
    closing: bool,
    /// The drain has a thread of its own, so that waiting for it is allowed.
    threaded: bool,
    /// A write waits for the drain to make room.
    waiting: bool,
    /// The time until which the log gets a larger share of the card.
    unhurried_until: Option<Instant>,
    /// A task waits for all of it.
    is_hurried: bool,
    /// redb has written nothing since its last fsync: its own buffer takes the next batches.
    is_flushed: bool,
    /// The bytes of the oldest sealed epoch that are already written.
    written_bytes: usize,
    /// Another file has taken this one's place: nothing is written any more.
    retired: bool,
    stopped: Option<BackendFailure>,
}

impl State {
    /// Returns the number of buffered bytes that are not on the card yet.
    fn waiting_bytes(&self) -> usize {
        self.overlay.held_bytes().saturating_sub(self.written_bytes)
    }

    /// A checkpoint only moves what redb held to here. To wait until that is on the card would stop
    /// all writes for nothing.
    fn is_eased(&self, options: &BackendOptions) -> bool {
        let has_room =
            self.overlay.held_bytes() + options.epoch_bytes_max <= options.held_bytes_max;
        self.waiting_bytes() <= options.eased_bytes || (self.is_flushed && has_room)
    }

    fn is_awaited(&self) -> bool {
        self.closing || self.retired || self.is_hurried
    }

    fn has_time(&self, now: Instant) -> bool {
        !self.is_awaited() && self.unhurried_until.is_some_and(|until| now < until)
    }
}

struct Shared {
    options: BackendOptions,
    id: u64,
    file: Arc<dyn DiskFile>,
    state: Mutex<State>,
    /// Signalled when the drain has made room, finished or stopped.
    drained: Condvar,
    /// Signalled when there may be work for the drain.
    work: Notify,
    /// Signalled when a full card may have room again.
    room: Notify,
    progress: watch::Sender<Progress>,
    reports: FailureReports,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic inside the lock is a bug in pure bookkeeping; the drain's own `Drop` stops the
        // backend.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells the owner, unless the file is none of its business any more.
    fn report(&self, failure: &BackendFailure) {
        if !self.lock().retired {
            self.reports.fail(failure);
        }
    }

    /// Ends everything: every later call gets `failure`.
    fn stop(&self, failure: &BackendFailure) {
        self.lock().stopped.get_or_insert_with(|| failure.clone());
        self.report(failure);
        self.progress.send_modify(|progress| {
            progress.stopped.get_or_insert_with(|| failure.clone());
        });
        self.drained.notify_all();
        self.work.notify_one();
    }

    /// The card is full, or is not any more.
    fn starve(&self, failure: Option<&BackendFailure>) {
        self.progress.send_if_modified(|progress| {
            let news = progress.starved.is_some() != failure.is_some();
            progress.starved = failure.cloned();
            news
        });
        self.reports.starve(failure.is_some());
    }
}

/// redb's view of the state file.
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
    /// Opens the file, making it if it is not there, and finds out what a crash left of it.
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

    /// The newest closed epoch. Called after a durable commit of redb returned, it names that
    /// commit.
    pub fn epoch(&self) -> Epoch {
        self.shared.lock().overlay.last_sealed()
    }

    /// Slows the write-behind until `until`, giving the log a larger share of the card.
    pub fn take_time(&self, until: Instant) {
        self.shared.lock().unhurried_until = Some(until);
    }

    /// A task waits until all that is held now is on the card.
    pub fn hurry(&self) {
        self.shared.lock().is_hurried = true;
    }

    /// Completes when everything up to and including `epoch` survives a power cut, or never will.
    pub fn wait_durable(
        &self,
        epoch: Epoch,
    ) -> impl Future<Output = Result<(), BackendFailure>> + Send + 'static {
        self.wait_for(move |progress| epoch <= progress.durable)
    }

    /// Completes when redb has closed the file and everything it wrote is durable.
    ///
    /// redb hides what goes wrong in its last commit, which it makes when the database is dropped.
    /// So this is also an error if anything, be it a read, failed before.
    pub fn drained(&self) -> impl Future<Output = Result<(), BackendFailure>> + Send + 'static {
        let done = self.wait_for(|progress| progress.finished);
        let failure = self.failure();
        async move {
            done.await?;
            let first = failure.borrow().clone();
            first.map_or(Ok(()), Err)
        }
    }

    /// Another file has taken this one's place, and is durable: nothing held is written any more,
    /// and what waits for it to become durable may go on. Reads keep working.
    pub fn retire(&self) {
        {
            let mut state = self.shared.lock();
            state.retired = true;
            // No task may wait for a drain that is gone.
            state.threaded = false;
        }
        self.shared.starve(None);
        self.shared.progress.send_modify(|progress| progress.durable = Epoch::new(u64::MAX));
        self.shared.drained.notify_all();
        self.shared.work.notify_one();
        self.shared.room.notify_one();
    }

    /// Ends everything: every later call gets `failure`.
    pub fn fail(&self, failure: &BackendFailure) {
        self.shared.stop(failure);
    }

    /// Tells the owner of something that a reader of the file has found out.
    pub fn report_failure(&self, failure: &BackendFailure) {
        self.shared.report(failure);
    }

    /// A full card may have room again: tries at once.
    pub fn room_made(&self) {
        self.shared.room.notify_one();
    }

    fn wait_for(
        &self,
        done: impl Fn(&Progress) -> bool + Send + Sync + 'static,
    ) -> impl Future<Output = Result<(), BackendFailure>> + Send + 'static {
        let mut progress = self.shared.progress.subscribe();
        async move {
            let hopeless = |now: &Progress| now.stopped.clone().or_else(|| now.starved.clone());
            match progress.wait_for(|now| done(now) || hopeless(now).is_some()).await {
                Ok(now) if done(&now) => Ok(()),
                Ok(now) => Err(hopeless(&now).unwrap_or(BackendFailure::Abandoned)),
                Err(_) => Err(BackendFailure::Abandoned),
            }
        }
    }

    /// Completes when so little is held that another batch of writes need not wait for the card. A
    /// writer that awaits this before writing waits as a task; in the write it would wait as a
    /// thread, and redb's readers with it. Completes as well when waiting is no use: then the write
    /// says why.
    pub fn eased(&self) -> impl Future<Output = ()> + Send + 'static {
        let (shared, mut progress) = (Arc::clone(&self.shared), self.shared.progress.subscribe());
        async move {
            loop {
                let useless = {
                    let now = progress.borrow_and_update();
                    now.finished || now.starved.is_some() || now.stopped.is_some()
                };
                let is_eased = shared.lock().is_eased(&shared.options);
                if useless || is_eased || progress.changed().await.is_err() {
                    return;
                }
            }
        }
    }

    /// The first failure, be it of a read, a write or an fsync.
    pub fn failure(&self) -> watch::Receiver<Option<BackendFailure>> {
        self.shared.reports.failure()
    }

    /// Returns the uncompressed bytes that redb has written and not truncated. This includes free
    /// pages, but not preallocated ones that were never used.
    pub fn filled_bytes(&self) -> u64 {
        space::offset_of(self.shared.lock().overlay.filled_blocks())
    }

    /// Counters.
    pub fn stats(&self) -> BackendStats {
        let state = self.shared.lock();
        BackendStats { held_bytes: state.overlay.held_bytes(), ..state.stats }
    }

    /// Reads and checks up to `count` blocks from block `from` on, on the card itself: the weekly
    /// patrol against rot in blocks that are never read. What it finds is told to the caller only;
    /// a read that needs the block will meet it.
    pub fn scrub(&self, from: u32, count: u32) -> io::Result<Scrubbed> {
        let mut scrubbed = Scrubbed::default();
        let end = self.shared.lock().overlay.len().min(from.saturating_add(count));
        let mut next = from;
        let mut blocks = vec![0; BLOCK_BYTES * end.saturating_sub(from) as usize];
        while next < end {
            let out = &mut blocks[..BLOCK_BYTES * (end - next) as usize];
            match self.read_from(From::Card, next, out) {
                Ok(Ok(())) => next = end,
                Ok(Err(miss)) => {
                    next += u32::try_from(miss.index).unwrap_or(u32::MAX) + 1;
                    scrubbed.damaged.push(miss.failure);
                }
                // The file was cut meanwhile.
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
        // redb reads anything but whole pages only from the header.
        let first = overlay::block_at(offset)?;
        let skip = overlay::index(offset % block_bytes);
        let mut blocks = vec![0; (skip + out.len()).next_multiple_of(BLOCK_BYTES)];
        self.read_blocks(first, &mut blocks)?;
        out.copy_from_slice(&blocks[skip..skip + out.len()]);
        Ok(())
    }

    fn read_blocks(&self, first: u32, out: &mut [u8]) -> io::Result<()> {
        let read = self.read_from(From::Cache, first, out)?;
        read.map_err(|miss| {
            self.shared.report(&miss.failure);
            miss.failure.to_io()
        })
    }

    /// The inner result is of what is on the card.
    fn read_from(&self, from: From, first: u32, out: &mut [u8]) -> io::Result<Result<(), Miss>> {
        loop {
            let plan = self.plan_read(first, out.len() / BLOCK_BYTES)?;
            let Err(miss) = read::fill(&*self.shared.file, from, &plan, out) else {
                return Ok(Ok(()));
            };
            // The block may have been written, drained and forgotten while we read, and its place
            // used again: then the plan was stale, not the block damaged.
            let block = first + u32::try_from(miss.index).unwrap_or(u32::MAX);
            let source = self.shared.lock().overlay.source(block);
            if source == BlockSource::File(miss.place) {
                return Ok(Err(miss));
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
        // Only the header: redb serialises its writes, so nothing changes between the read and the
        // write.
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
        let mut state = self.wait_for_room(data.len())?;
        state.is_flushed = false;
        for (block, bytes) in (first..).zip(data.chunks_exact(BLOCK_BYTES)) {
            state.overlay.write(block, bytes.into());
        }
        let held = state.overlay.held_bytes();
        state.stats.held_bytes_peak = state.stats.held_bytes_peak.max(held);
        if self.shared.options.epoch_bytes_max <= state.overlay.open_bytes() {
            state.stats.spills += 1;
            self.seal(&mut state);
        }
        Ok(())
    }

    /// Waits, where waiting is allowed, until `bytes` more may be held.
    fn wait_for_room(&self, bytes: usize) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.shared.lock();
        let mut waited = false;
        loop {
            if let Some(failure) = &state.stopped {
                return Err(failure.to_io());
            }
            let held = state.overlay.held_bytes();
            // A single write larger than the bound is let through once nothing else is held.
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

    /// Waits for news of the drain.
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
    fn len(&self) -> io::Result<u64> {
        Ok(self.len_bytes())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.read_checked(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        if !len.is_multiple_of(BLOCK_BYTES as u64) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let blocks = overlay::block_at(len)?;
        let mut state = self.shared.lock();
        if let Some(failure) = &state.stopped {
            return Err(failure.to_io());
        }
        state.overlay.set_len(blocks);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.shared.lock();
        if let Some(failure) = &state.stopped {
            return Err(failure.to_io());
        }
        self.seal(&mut state);
        state.is_flushed = true;
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.write_held(offset, data)
    }

    fn close(&self) -> io::Result<()> {
        let mut state = self.shared.lock();
        self.seal(&mut state);
        state.closing = true;
        self.shared.work.notify_one();
        self.shared.room.notify_one();
        while state.threaded && state.stopped.is_none() && !state.overlay.is_drained() {
            state = self.wait(state);
        }
        match &state.stopped {
            Some(failure) => Err(failure.to_io()),
            None => Ok(()),
        }
    }
}

/// Puts a closed database in the place of another one. A crash in between leaves one of the two.
pub fn install(env: &Env, from: &Path, to: &Path) -> io::Result<()> {
    env.disk.rename(from, to)?;
    env.disk.sync_dir(parent(to))
}

/// Removes a database, if it is there.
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
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_waits_for_what_a_checkpoint_brought_while_redb_and_memory_have_room() {
        use futures_util::FutureExt as _;
        use redb::StorageBackend as _;

        let options = BackendOptions {
            eased_bytes: 2 * BLOCK_BYTES,
            epoch_bytes_max: 2 * BLOCK_BYTES,
            held_bytes_max: 6 * BLOCK_BYTES,
            ..BackendOptions::default()
        };
        let (env, dir) = (k3s_server_base::env::host::env(), tempfile::tempdir().unwrap());
        let (backend, _drain) = Backend::open(&env, &dir.path().join("state"), options).unwrap();
        backend.set_len(space::offset_of(5)).unwrap();
        let is_eased = || backend.eased().now_or_never().is_some();
        let before_and_after_a_barrier = [0, 1, 2, 3, 4].map(|block| {
            backend.write(space::offset_of(block), &[7; BLOCK_BYTES]).unwrap();
            let before = is_eased();
            backend.sync_data().unwrap();
            (before, is_eased())
        });
        let expected = [(true, true), (true, true), (false, true), (false, true), (false, false)];
        assert_eq!(before_and_after_a_barrier, expected);
    }
}
