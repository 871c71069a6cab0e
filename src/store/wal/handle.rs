//! The public handle of the log, and the state that it shares with the writer and the slot filler.
//!
//! # Structure
//!
//! One mutex protects [`State`], and is held only briefly. An append copies bytes into the current
//! frame, and the writer takes out whole frames. No I/O and no callback runs under the mutex.
//!
//! # Invariants
//!
//! - A record is encoded, counted and made visible to readers in one step, so all of them see the
//!   same order.
//! - Callbacks run in the order of their records, on both success and failure.
//! - A failure is permanent.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::Future;
use std::mem;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use tokio::sync::{Notify, oneshot};

use super::batch::{BatchPolicy, Batcher, Durable, Urgency, WriterStep};
use super::format::{self, RecordRef};
use super::frame::{FrameBuffer, frame_raw_max};
use super::log::{Effect, FrameAt, Runs, View};
use super::prepare::{self, Filler, Job};
use super::recovery::{self, Opened};
use super::segment::{self, Segment, Slot};
use super::stats::{Counters, WalStats, add};
use super::writer::{Appender, Core};
use super::{
    AppendRefused, Failed, HardState, LogIdentity, LogRecord, Recovery, WalOpenError, WalOptions,
    Writer,
};
use k3s_server_base::env::Env;
use k3s_server_base::limits::{self, WAL_RECORD_BYTES_MAX};
use k3s_server_base::types::{LogIndex, SegmentNo, WriteSeq};

/// A callback that runs once, when the records of its append are durable or the log has failed.
type Done = Box<dyn FnOnce(Result<Durable, Failed>) + Send>;

/// A handle to the log. Clones share it; when the last is dropped, the log closes.
#[derive(Clone)]
pub struct Wal {
    pub(super) shared: Arc<Shared>,
    _close: Arc<CloseOnDrop>,
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wal").field("dir", &self.shared.dir).finish_non_exhaustive()
    }
}

struct CloseOnDrop(Arc<Shared>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.start_closing(None);
    }
}

impl Wal {
    /// Opens the log in a directory, or creates one. All recovered records are durable when this
    /// returns. New records are not written until the [`Writer`] runs.
    pub async fn open(
        env: &Env,
        dir: &Path,
        identity: LogIdentity,
        options: WalOptions,
    ) -> Result<(Self, Recovery, Writer), WalOpenError> {
        let Opened { found, appender } = recovery::open(env, dir, identity, &options).await?;
        let recovery = found.recovery.clone();
        let policy = BatchPolicy {
            linger: options.linger,
            grace: limits::WAL_GRACE,
            deferral: limits::WAL_DEFERRAL_MAX,
            bytes_max: options.batch_bytes_max,
        };
        let mut state = State {
            durable: found.state,
            view: View::new(found.state),
            runs: found.runs,
            segments: found.segments,
            spares: found.spares.into_iter().map(Arc::new).collect(),
            blanks: found.blanks,
            removing: None,
            taken: None,
            batcher: Batcher::new(policy),
            last_write: WriteSeq::new(0),
            queue: VecDeque::new(),
            idle_buffers: Vec::new(),
            in_flight_done: Vec::new(),
            free_blocks: appender.free_blocks(),
            filler: FillerState::Ready,
            filling: false,
            closing: false,
            closers: Vec::new(),
            failed: None,
        };
        state.retire(appender.oldest_live());
        let shared = Arc::new(Shared {
            env: env.clone(),
            dir: dir.to_owned(),
            options,
            state: Mutex::new(state),
            wake_writer: Notify::new(),
            wake_filler: Notify::new(),
            spare_ready: Notify::new(),
            counters: Counters::default(),
            starved: AtomicBool::new(false),
        });
        let core = Core { shared: Arc::clone(&shared), appender, scratch: Vec::new() };
        let filler = Filler { shared: Arc::clone(&shared), identity };
        let wal = Self { _close: Arc::new(CloseOnDrop(Arc::clone(&shared))), shared };
        Ok((wal, recovery, Writer { core, filler }))
    }

    /// Appends records in order. They are visible to [`Wal::entries`] and [`Wal::hard_state`] when
    /// this returns. `done` is called once, when all of them are durable or the log has failed. If
    /// the records are rejected, nothing changes and `done` is dropped.
    ///
    /// `urgency` applies only to entries. Votes are always urgent, while commit marks, truncations
    /// and purges wait for the next batch. The records of one call are crash-atomic if they fit
    /// into one frame.
    pub fn append(
        &self,
        records: Vec<LogRecord>,
        urgency: Urgency,
        done: impl FnOnce(Result<Durable, Failed>) + Send + 'static,
    ) -> Result<(), AppendRefused> {
        let now = self.shared.env.clock.now();
        let largest = records.iter().map(format::record_bytes).max().unwrap_or(0);
        let expected = self.shared.record_bytes_max();
        if largest > expected {
            return Err(AppendRefused::TooLarge { found: largest, expected });
        }

        let mut state = self.shared.lock();
        if let Some(failed) = state.refusal() {
            drop(state);
            done(Err(failed));
            return Ok(());
        }
        state.view.check(&records)?;

        let count = records.len() as u64;
        let previous_step = state.batcher.step(now);
        let bytes = self.shared.accept(&mut state, now, records, urgency);
        let already_durable = state.when_durable(Box::new(done));
        let next_step = state.batcher.step(now);

        let last_durable = state.batcher.durable().upto();
        state.view.evict(last_durable, self.shared.options.cache_bytes);
        drop(state);

        add(&self.shared.counters.records, count);
        add(&self.shared.counters.record_bytes, bytes);
        if urgency == Urgency::Lease && matches!(next_step, WriterStep::WaitUntil(_)) {
            add(&self.shared.counters.lingered, count);
        }

        let writer_has_work = matches!(next_step, WriterStep::Write | WriterStep::WaitUntil(_));
        if writer_has_work && next_step != previous_step {
            self.shared.wake_writer.notify_one();
        }
        if let Some((done, durable)) = already_durable {
            done(Ok(durable));
        }
        Ok(())
    }

    /// Returns the size of the largest payload that [`Self::append`] accepts in an entry.
    pub fn payload_bytes_max(&self) -> usize {
        self.shared.record_bytes_max() - format::ENTRY_HEADER_BYTES
    }

    /// Makes everything appended before the call durable.
    pub fn flush(&self) -> impl Future<Output = Result<Durable, Failed>> + Send + use<> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.shared.lock();
        let immediate = state.refusal().map(Err).or_else(|| state.idle().map(Ok));
        if immediate.is_none() {
            state.batcher.flush(self.shared.env.clock.now());
            // If the receiver is gone, the result is not needed.
            let done = state.when_durable(Box::new(move |result| {
                sender.send(result).ok();
            }));
            assert!(
                done.is_none(),
                "a flush found nothing to wait for, although a record is not durable"
            );
        }
        drop(state);
        self.shared.wake_writer.notify_one();
        async move {
            match immediate {
                Some(immediate) => immediate,
                None => receiver.await.unwrap_or(Err(Failed::Closed)),
            }
        }
    }

    /// Sets whether this leader's followers alone form a responsive majority. Lease renewals then
    /// wait briefly for a [`LogRecord::Committed`], after which their local fsync is deferred. The
    /// next vote clears the setting, because a node that votes is not the leader.
    pub fn set_backed(&self, backed: bool) {
        let now = self.shared.env.clock.now();
        let mut state = self.shared.lock();
        let before = state.batcher.step(now);
        state.batcher.set_backed(backed);
        let after = state.batcher.step(now);
        drop(state);
        if before != after {
            self.shared.wake_writer.notify_one();
        }
    }

    /// Returns the log's directory.
    pub fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// Returns Raft's hard state, including accepted changes that are not durable yet.
    pub fn hard_state(&self) -> HardState {
        self.shared.lock().view.state()
    }

    /// Returns Raft's hard state as of the last completed fsync, which would survive a power cut.
    pub fn durable(&self) -> HardState {
        self.shared.lock().durable
    }

    /// Returns the first index in the newest `count` segments, or `None` if the log has no more
    /// segments than that. Earlier entries can be purged without affecting followers that lag by
    /// less.
    pub fn first_index_in_newest(&self, count: usize) -> Option<LogIndex> {
        let state = self.shared.lock();
        let oldest = state.segments.len().checked_sub(count).filter(|excess| 0 < *excess)?;
        let segment = *state.segments.keys().nth(oldest)?;
        state.runs.first_since(segment)
    }

    /// Writes the pending records and a closing frame, and stops the writer. Later appends fail.
    pub async fn close(&self) -> Result<(), Failed> {
        let (sender, receiver) = oneshot::channel();
        self.shared.start_closing(Some(sender));
        receiver.await.unwrap_or(Err(Failed::Closed))
    }

    /// Returns the failure that stopped the log, if any.
    pub fn failed(&self) -> Option<Failed> {
        self.shared.lock().failed.clone()
    }

    /// Returns whether the last attempt to preallocate a slot failed because the card is full.
    pub fn is_starved(&self) -> bool {
        self.shared.starved.load(Ordering::Relaxed)
    }

    /// Returns [`WalStats::bytes_written`] without collecting the other statistics.
    pub fn bytes_written(&self) -> u64 {
        self.shared.counters.bytes_written.load(Ordering::Relaxed)
    }

    /// Returns how long the running fsync has blocked all writes, as in [`WalStats::stalled_for`].
    pub fn stalled_for(&self) -> Option<Duration> {
        let now = self.shared.env.clock.now();
        self.shared.lock().batcher.stalled_since().map(|since| now.duration_since(since))
    }

    /// Returns the size of the records that are buffered for the next fsync.
    pub fn waiting_bytes(&self) -> u64 {
        self.shared.lock().batcher.waiting_bytes()
    }

    /// Returns the log's I/O statistics.
    pub fn stats(&self) -> WalStats {
        let now = self.shared.env.clock.now();
        let state = self.shared.lock();
        let stalled_for = state.batcher.stalled_since().map(|since| now.duration_since(since));
        let live_segments = state.segments.len();
        let spare_slots = state.spares.len();
        drop(state);
        WalStats { stalled_for, live_segments, spare_slots, ..self.shared.counters.snapshot() }
    }
}

/// The state shared by the handles, the writer and the slot filler.
pub(super) struct Shared {
    pub(super) env: Env,
    pub(super) dir: PathBuf,
    pub(super) options: WalOptions,
    pub(super) wake_filler: Notify,
    pub(super) counters: Counters,
    /// Whether the card has no space for another slot.
    starved: AtomicBool,
    state: Mutex<State>,
    wake_writer: Notify,
    spare_ready: Notify,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("dir", &self.dir).finish_non_exhaustive()
    }
}

pub(super) struct State {
    /// The hard state that would survive a power cut now.
    durable: HardState,
    pub(super) view: View,
    pub(super) runs: Runs,
    pub(super) segments: BTreeMap<SegmentNo, Segment>,
    spares: VecDeque<Arc<Slot>>,
    /// The numbers of slots that exist, but must be filled before use.
    blanks: Vec<usize>,
    /// The slot that is being removed; its number is not free yet.
    removing: Option<usize>,
    /// The slot of a new segment whose first fsync is in progress. It is neither a spare nor a
    /// segment at that point.
    taken: Option<usize>,
    batcher: Batcher,
    last_write: WriteSeq,
    /// The frames that wait to be written, oldest first. Only the last one receives records.
    queue: VecDeque<Batch>,
    idle_buffers: Vec<FrameBuffer>,
    in_flight_done: Vec<Done>,
    /// The number of free blocks in the active segment.
    free_blocks: u32,
    filler: FillerState,
    /// Whether a spare log file is being filled with zeros. If so, each fsync of the log wakes the
    /// thread that fills it.
    filling: bool,
    closing: bool,
    closers: Vec<oneshot::Sender<Result<(), Failed>>>,
    failed: Option<Failed>,
}

#[derive(Debug)]
enum FillerState {
    Ready,
    /// The writer is waiting for a slot.
    Awaited,
    /// Filling failed with this error while the writer was waiting.
    Failed(Failed),
    Gone,
}

/// The records of one frame that is waiting to be written, with their callbacks.
pub(super) struct Batch {
    pub(super) frame: FrameBuffer,
    /// Raft's hard state after this batch.
    pub(super) state: HardState,
    started: Instant,
    last: WriteSeq,
    effects: Vec<Effect>,
    done: Vec<Done>,
}

/// The writer's next action.
#[expect(
    clippy::large_enum_variant,
    reason = "moved once per fsync, and a box would be allocated per fsync"
)]
pub(super) enum Next {
    Write(Batch),
    /// Nothing is pending and nothing more will be appended.
    Close,
    /// The log failed or is closed.
    Stop,
}

impl Shared {
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        // A panic under the lock is a bug. The state is changed only after all checks, so it is
        // still consistent enough to fail the log cleanly.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record_bytes_max(&self) -> usize {
        usize::try_from(WAL_RECORD_BYTES_MAX)
            .unwrap_or(usize::MAX)
            .min(frame_raw_max(self.options.segment_bytes))
    }

    /// Adds records to the queued frames and to the view. Returns their size in bytes.
    fn accept(
        &self,
        state: &mut State,
        now: Instant,
        records: Vec<LogRecord>,
        urgency: Urgency,
    ) -> u64 {
        let raw_max = frame_raw_max(self.options.segment_bytes);
        let total_bytes: usize = records.iter().map(format::record_bytes).sum();

        // Records that fit into one frame are never split over two, which makes them crash-atomic.
        // The first of them therefore reserves the space for all.
        let mut reserved_bytes = if total_bytes <= raw_max { total_bytes } else { 0 };

        for record in records {
            let size = format::record_bytes(&record);
            let urgency = match record {
                LogRecord::Vote(_) => Urgency::Urgent,
                LogRecord::Entry { .. } => urgency,
                LogRecord::Committed(_) | LogRecord::TruncateAfter(_) | LogRecord::Purge(_) => {
                    Urgency::RideAlong
                }
            };
            state.batcher.accepted(now, size as u64, urgency);
            state.last_write = state.last_write.next();
            let last = state.last_write;

            let needed_bytes = size.max(reserved_bytes);
            reserved_bytes = 0;
            let open_frame_bytes = state.queue.back().map(|batch| batch.frame.raw_bytes());
            if open_frame_bytes.is_none_or(|bytes| bytes + needed_bytes > raw_max) {
                state.open_batch(now);
            }

            let after = state.view.state_after(&record);
            if let Some(batch) = state.queue.back_mut() {
                batch.frame.push(&record);
                Effect::note(&mut batch.effects, &RecordRef::from(&record));
                batch.last = last;
                batch.state = after;
            }

            match record {
                LogRecord::Committed(id) => {
                    let uncommitted_since = state.view.accepted_after(id.index);
                    state.batcher.committed(now, uncommitted_since);
                }
                LogRecord::Vote(_) => state.batcher.set_backed(false),
                LogRecord::Entry { .. } | LogRecord::TruncateAfter(_) | LogRecord::Purge(_) => {}
            }
            state.view.accept(record, last, now);
        }

        total_bytes as u64
    }

    /// Waits until the writer has something to do, and returns that action.
    pub(super) async fn next(&self) -> Next {
        loop {
            let step = {
                let mut state = self.lock();
                if state.failed.is_some() {
                    return Next::Stop;
                }
                let now = self.env.clock.now();
                match state.batcher.step(now) {
                    WriterStep::Write => return Next::Write(state.start_batch(now)),
                    WriterStep::Idle if state.closing => return Next::Close,
                    step @ (WriterStep::Idle | WriterStep::WaitUntil(_) | WriterStep::InFlight) => {
                        (step, now)
                    }
                }
            };
            match step {
                (WriterStep::WaitUntil(deadline), now) => {
                    let sleep = self.env.clock.sleep(deadline.saturating_duration_since(now));
                    let woken = Box::pin(self.wake_writer.notified());
                    let (Either::Left(_) | Either::Right(_)) = select(sleep, woken).await;
                }
                _ => self.wake_writer.notified().await,
            }
        }
    }

    /// Records that a frame's fsync has returned, and runs the frame's callbacks.
    pub(super) fn finished(&self, batch: Batch, at: FrameAt, bytes: u64, appender: &Appender) {
        let Batch { mut frame, state: hard_state, started, effects, .. } = batch;

        let elapsed = self.env.clock.now().duration_since(started);
        let counters = &self.counters;
        add(&counters.barriers, 1);
        add(&counters.bytes_written, bytes);
        counters.batch_records.observe(u64::from(frame.records()));
        counters.fsync_latency_micros.observe_micros(elapsed);
        frame.clear();

        let mut state = self.lock();
        let durable = state.batcher.finished(self.env.clock.now());
        state.durable = hard_state;
        state.runs.apply(&effects, at, &hard_state);

        let segment = appender.segment();
        let is_new_segment = state.segments.insert(segment.number, segment.clone()).is_none();
        if is_new_segment {
            state.taken = None;
            state.retire(appender.oldest_live());
            add(&counters.segments_started, 1);
        }
        state.free_blocks = appender.free_blocks();

        state.view.evict(durable.upto(), self.options.cache_bytes);
        state.idle_buffers.push(frame);
        state.idle_buffers.truncate(2);

        let callbacks = mem::take(&mut state.in_flight_done);
        let wake_filler =
            state.filling || state.wants_slot(&self.options) || state.has_too_many(&self.options);
        drop(state);

        if wake_filler {
            self.wake_filler.notify_one();
        }
        for done in callbacks {
            done(Ok(durable));
        }
    }

    /// Stops the log permanently, and fails all waiting callers. Only the first failure is kept.
    pub(super) fn fail(&self, failed: Failed) {
        let mut state = self.lock();
        let failed = state.failed.get_or_insert(failed).clone();
        let mut done = mem::take(&mut state.in_flight_done);
        for batch in state.queue.drain(..) {
            done.extend(batch.done);
        }
        let closers = mem::take(&mut state.closers);
        drop(state);
        self.wake_filler.notify_one();
        self.wake_writer.notify_one();
        for done in done {
            done(Err(failed.clone()));
        }
        for closer in closers {
            // The caller may be gone.
            closer.send(Err(failed.clone())).ok();
        }
    }

    /// Marks the log as closed once the closing frame is durable, and notifies the callers of
    /// `close`.
    pub(super) fn closed(&self) {
        let mut state = self.lock();
        state.failed = Some(Failed::Closed);
        let closers = mem::take(&mut state.closers);
        drop(state);
        self.wake_filler.notify_one();
        for closer in closers {
            // The caller may be gone.
            closer.send(Ok(())).ok();
        }
    }

    fn start_closing(&self, closer: Option<oneshot::Sender<Result<(), Failed>>>) {
        let mut state = self.lock();
        let immediate = match &state.failed {
            None => {
                state.closing = true;
                state.batcher.flush(self.env.clock.now());
                None
            }
            Some(Failed::Closed) => Some(Ok(())),
            Some(failed @ Failed::Io { .. }) => Some(Err(failed.clone())),
        };
        match (immediate, closer) {
            (Some(immediate), Some(closer)) => {
                closer.send(immediate).ok();
            }
            (None, Some(closer)) => state.closers.push(closer),
            (_, None) => {}
        }
        drop(state);
        self.wake_writer.notify_one();
    }

    pub(super) fn oldest_live(&self) -> Option<SegmentNo> {
        self.lock().runs.oldest_segment()
    }

    pub(super) fn has_spare(&self) -> bool {
        !self.lock().spares.is_empty()
    }

    /// Takes a spare slot for the writer, and waits for the filler if there is none.
    pub(super) async fn take_spare(&self) -> Result<Arc<Slot>, Failed> {
        loop {
            {
                let mut state = self.lock();
                if let Some(slot) = state.spares.pop_front() {
                    if matches!(state.filler, FillerState::Awaited | FillerState::Failed(_)) {
                        state.filler = FillerState::Ready;
                    }
                    state.taken = Some(slot.number);
                    return Ok(slot);
                }
                match &state.filler {
                    FillerState::Gone => return Err(Failed::Closed),
                    FillerState::Failed(failed) => return Err(failed.clone()),
                    FillerState::Ready | FillerState::Awaited => {
                        state.filler = FillerState::Awaited;
                    }
                }
            }
            self.wake_filler.notify_one();
            self.spare_ready.notified().await;
        }
    }

    pub(super) fn filler_job(&self) -> Job {
        let mut state = self.lock();
        state.removing = None;
        state.filling = false;
        if state.failed.is_some() {
            return Job::Stop;
        }
        if state.wants_slot(&self.options) {
            state.filling = true;
            let number = state.blanks.pop().unwrap_or_else(|| state.free_number());
            return Job::Fill(number);
        }
        // No new slot is needed, because a recycled one is available.
        self.starved.store(false, Ordering::Relaxed);
        if state.has_too_many(&self.options)
            && let Some(slot) = state.spares.pop_back()
        {
            state.removing = Some(slot.number);
            return Job::Remove(slot);
        }
        Job::Wait
    }

    pub(super) fn filled(&self, slot: Slot) {
        self.lock().spares.push_back(Arc::new(slot));
        self.starved.store(false, Ordering::Relaxed);
        self.spare_ready.notify_one();
    }

    pub(super) fn fill_failed(&self, failed: Failed) {
        add(&self.counters.fill_failures, 1);
        self.starved.store(failed.is_disk_full(), Ordering::Relaxed);
        let mut state = self.lock();
        if matches!(state.filler, FillerState::Awaited) {
            state.filler = FillerState::Failed(failed);
        }
        drop(state);
        self.spare_ready.notify_one();
    }

    pub(super) fn filler_gone(&self) {
        self.lock().filler = FillerState::Gone;
        self.spare_ready.notify_one();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.lock().failed.is_some()
    }

    pub(super) fn is_spare_awaited(&self) -> bool {
        matches!(self.lock().filler, FillerState::Awaited)
    }

    /// Returns the bytes that can be written before the slot being filled is needed, or `None` if
    /// another slot is spare.
    pub(super) fn bytes_until_needed(&self) -> Option<u64> {
        let state = self.lock();
        if matches!(state.filler, FillerState::Awaited) {
            return Some(0);
        }
        state.spares.is_empty().then(|| segment::offset_of(state.free_blocks))
    }

    /// Returns whether the filler should wait, because its next chunk would compete with an fsync
    /// of the log.
    pub(super) fn must_filling_wait(&self) -> bool {
        let state = self.lock();
        state.failed.is_none()
            && state.batcher.is_in_flight()
            && !matches!(state.filler, FillerState::Awaited)
    }
}

impl State {
    /// Returns the reason why the log accepts no records, if there is one.
    fn refusal(&self) -> Option<Failed> {
        match &self.failed {
            Some(failed) => Some(failed.clone()),
            None => self.closing.then_some(Failed::Closed),
        }
    }

    /// Returns proof of durability if everything appended is already durable.
    fn idle(&self) -> Option<Durable> {
        let idle = self.batcher.is_empty() && !self.batcher.is_in_flight();
        idle.then(|| self.batcher.durable())
    }

    /// Registers a callback for when all accepted records are durable. If they already are, the
    /// callback is returned, and the caller must run it outside the lock.
    fn when_durable(&mut self, done: Done) -> Option<(Done, Durable)> {
        match self.queue.back_mut() {
            Some(batch) => batch.done.push(done),
            None if self.batcher.is_in_flight() => self.in_flight_done.push(done),
            None => return Some((done, self.batcher.durable())),
        }
        None
    }

    fn open_batch(&mut self, now: Instant) {
        let batch = Batch {
            frame: self.idle_buffers.pop().unwrap_or_else(FrameBuffer::new),
            state: self.view.state(),
            started: now,
            last: self.last_write,
            effects: Vec::new(),
            done: Vec::new(),
        };
        self.queue.push_back(batch);
    }

    fn start_batch(&mut self, now: Instant) -> Batch {
        let Some(mut batch) = self.queue.pop_front() else {
            unreachable!("a batch is ready, but nothing is queued");
        };
        let queued_bytes = self.queue.iter().map(|batch| batch.frame.raw_bytes() as u64).sum();
        self.batcher.started(now, batch.last, queued_bytes);
        self.in_flight_done = mem::take(&mut batch.done);
        batch.started = now;
        batch
    }

    /// Turns the slots of all segments before `oldest_live` into spares. The newest durable header
    /// must declare them unneeded.
    fn retire(&mut self, oldest_live: SegmentNo) {
        let live = self.segments.split_off(&oldest_live);
        for segment in mem::replace(&mut self.segments, live).into_values() {
            self.spares.push_back(segment.slot);
        }
    }

    fn slots(&self) -> usize {
        self.segments.len() + self.spares.len() + usize::from(self.taken.is_some())
    }

    /// Returns whether a slot should be filled, because too few exist or none is spare. A used slot
    /// becomes spare only after the next segment has started, so waiting for one would not help.
    fn wants_slot(&self, options: &WalOptions) -> bool {
        self.slots() < options.slots_min || self.spares.is_empty()
    }

    fn has_too_many(&self, options: &WalOptions) -> bool {
        options.slots_max < self.slots() && 1 < self.spares.len()
    }

    fn free_number(&self) -> usize {
        let segments = self.segments.values().map(|segment| segment.slot.number);
        let spares = self.spares.iter().map(|slot| slot.number);
        let used: Vec<usize> =
            segments.chain(spares).chain(self.removing).chain(self.taken).collect();
        prepare::free_number(|number| used.contains(&number))
    }
}
