//! Manages the state file: opening it, serialising writers, checkpoints, and replacing the whole
//! file.
//!
//! A snapshot from a peer and a defragmentation both write a new file next to the old one, make it
//! durable, and rename it over the old one. A power cut therefore leaves either the old or the new
//! file. Active readers keep the file that they started on, so readers and the replacement never
//! wait for each other.
//!
//! # Invariants
//!
//! - There is at most one writer. A replacement fails without changes if a write arrives while it
//!   is being built.
//! - The name `state.redb` always refers to a complete file.
//! - A commit is durable only when its [`Checkpoint`] has completed, after a replacement, or after
//!   [`Store::close`].
//! - A replaced file is never written again under its old name, and its failures are ignored.

use std::future::Future;
use std::io::{self, Read, Write};
use std::mem;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockWriteGuard};
use std::time::Instant;

use tokio::sync::{OwnedMutexGuard, watch};

use k3s_server_base::env::Env;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::types::{ClusterId, LogId};

use super::backend::{self, BackendFailure, BackendOperation, Epoch, FailureReports, Scrubbed};
use super::dump::{self, Loader, Pending, StreamReader};
use super::engine::{Batch, Engine, StoreOptions};
use super::format::Head;
use super::{DumpSummary, ReadTxn, StoreError, StoreSize, WriteTxn};

/// The page cache size for a new file that is filled sequentially while the current one is still
/// open.
const FILL_CACHE_BYTES: usize = 4 << 20;

/// The number of blocks that one step of a scrub verifies.
pub const SCRUB_BLOCKS: u32 = 64;

/// A handle to the state machine's file. Clones share the file, and dropping the last one closes
/// it.
#[derive(Clone, Debug)]
pub struct Store {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    env: Env,
    path: PathBuf,
    options: StoreOptions,
    /// Declared before `engine`, so that an open batch is dropped before the engine closes.
    writer: Mutex<Writer>,
    /// The open file, or `None` once the store is closed.
    engine: RwLock<Option<Arc<Engine>>>,
    /// Whether there are writes that a reader must commit before it can see them.
    uncommitted: AtomicBool,
    /// Whether there was a read since the last lazy write.
    was_read: AtomicBool,
    /// Held while a replacement file is built, because all replacements use the same temporary
    /// name.
    replacing: tokio::sync::Mutex<()>,
    /// Held while a snapshot is received, and until it is adopted or dropped.
    receiving: Arc<tokio::sync::Mutex<()>>,
    /// The failure reports of whichever file is open.
    reports: FailureReports,
    /// [`Head::bytes`] after the last commit.
    bytes: AtomicU64,
    /// The counter behind [`Store::records_version`].
    records_version: AtomicU64,
    /// Whether the card is nearly full, as last set by [`Store::set_space_low`].
    space_low: AtomicBool,
}

/// The state that the writer's lock protects.
#[derive(Debug, Default)]
struct Writer {
    /// The number of writes so far, by which a replacement detects a concurrent write.
    writes: u64,
    open: Open,
}

/// The state of the writes that are not committed yet.
#[derive(Debug, Default)]
enum Open {
    #[default]
    None,
    Batch(Batch),
    /// The changes were lost, although a client may have seen them. Only the log still has them.
    Lost,
}

/// A checkpoint that has been started, but may not be durable yet.
#[must_use = "nothing is durable before `durable` returned"]
#[derive(Debug)]
pub struct Checkpoint {
    applied: Option<LogId>,
    epoch: Epoch,
    engine: Arc<Engine>,
}

impl Checkpoint {
    /// Returns the id of the last entry that the checkpoint covers.
    pub const fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// Waits until the checkpoint is durable. This fails while the card is full, although the state
    /// may become durable later; see [`Store::starved`].
    pub async fn durable(self) -> Result<(), StoreError> {
        // The error is not reported as a store failure, because a full card may get free space
        // again.
        Ok(self.engine.backend.wait_durable(self.epoch).await?)
    }
}

impl Store {
    /// Opens the state file, and creates it if it is missing. This blocks on file I/O.
    pub fn open(env: &Env, path: &Path, options: &StoreOptions) -> Result<Self, StoreError> {
        for leftover in [incoming_path(path), received_path(path)] {
            backend::remove(env, &leftover)?;
        }
        let reports = FailureReports::default();
        let engine = Engine::open(env, path, options, &reports)?;
        if !engine.is_initialized()? {
            engine.initialize()?;
        }
        Self::with(env, path, options, engine, reports)
    }

    fn with(
        env: &Env,
        path: &Path,
        options: &StoreOptions,
        engine: Engine,
        reports: FailureReports,
    ) -> Result<Self, StoreError> {
        let head = engine.head()?;
        Ok(Self {
            inner: Arc::new(Inner {
                env: env.clone(),
                path: path.to_path_buf(),
                options: *options,
                engine: RwLock::new(Some(Arc::new(engine))),
                writer: Mutex::default(),
                uncommitted: AtomicBool::new(false),
                was_read: AtomicBool::new(false),
                replacing: tokio::sync::Mutex::new(()),
                receiving: Arc::default(),
                reports,
                bytes: AtomicU64::new(head.bytes),
                records_version: AtomicU64::new(0),
                space_low: AtomicBool::new(false),
            }),
        })
    }

    /// Builds a store from a snapshot stream, replacing any file at `path`. That file must not be
    /// open.
    pub async fn load_from(
        env: &Env,
        path: &Path,
        options: &StoreOptions,
        input: &mut (dyn Read + Send),
    ) -> Result<Self, StoreError> {
        build_replacement(env, path, options, |engine| load(engine, input)).await?;
        blocking(|| {
            backend::install(env, &incoming_path(path), path)?;
            let reports = FailureReports::default();
            let engine = Engine::open(env, path, options, &reports)?;
            Self::with(env, path, options, engine, reports)
        })
    }

    /// Returns the path of the state file.
    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    /// Returns a consistent view that includes the last applied command.
    pub fn read(&self) -> Result<ReadTxn, StoreError> {
        // This is only a hint. A writer that misses it leaves the commit to the next reader.
        self.inner.was_read.store(true, Ordering::Relaxed);
        // `false` is stored with release ordering after a commit, so this read sees that commit.
        // `true` is stored before the write's response is sent, and the response channel orders it
        // before any later read.
        if self.inner.uncommitted.load(Ordering::Acquire) {
            self.publish()?;
        }
        let engine = self.engine()?;
        engine.report_failure_of(self.beside_writer(|| ReadTxn::begin(Arc::clone(&engine))))
    }

    /// Runs a short read. If the writer is active, the read runs as blocking work, because the
    /// writer may hold redb's locks while it waits for the card.
    pub fn beside_writer<T>(&self, read: impl FnOnce() -> T) -> T {
        let is_writing = self.inner.writer.try_lock().is_err();
        if is_writing { blocking(read) } else { read() }
    }

    /// Returns a counter that changes whenever a cluster metadata record does. Records that are
    /// read after this call remain current as long as it returns the same value.
    pub fn records_version(&self) -> u64 {
        self.inner.records_version.load(Ordering::Acquire)
    }

    /// Runs `body` in a write transaction, which is committed if it succeeds and rolled back if it
    /// fails. The changes are not durable until a [`Store::checkpoint`]. This blocks while another
    /// writer is active.
    pub fn write<T>(
        &self,
        body: impl FnOnce(&mut WriteTxn<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let mut writer = self.writer();
        // Commit earlier lazy writes first, so that a failure of `body` does not roll them back.
        self.commit(&mut writer)?;
        let value = self.gather(&mut writer, body)?;
        self.commit(&mut writer)?;
        Ok(value)
    }

    /// Works like [`Store::write`], but leaves the commit, which costs more than a small write, to
    /// the next reader. The caller must have the writes in a log: if `body` fails, earlier
    /// uncommitted writes are lost too, and the store then rejects all calls.
    pub fn write_lazily<T>(
        &self,
        body: impl FnOnce(&mut WriteTxn<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let mut writer = self.writer();
        let value = self.gather(&mut writer, body)?;
        let is_full = matches!(&writer.open, Open::Batch(batch) if batch.is_full());
        // While there are readers, commit at once, so that they wait neither for a commit nor for
        // the writer.
        if self.inner.was_read.swap(false, Ordering::Relaxed) || is_full {
            self.commit(&mut writer)?;
        }
        Ok(value)
    }

    /// Commits all lazy writes now, so that a later reader waits neither for this commit nor for
    /// the next write.
    pub fn publish(&self) -> Result<(), StoreError> {
        self.commit(&mut self.writer())
    }

    fn gather<T>(
        &self,
        writer: &mut Writer,
        body: impl FnOnce(&mut WriteTxn<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let engine = self.engine()?;
        // Earlier writes in the batch are lost if `body` fails or panics. An empty batch loses
        // nothing.
        let batch = match mem::replace(&mut writer.open, Open::Lost) {
            Open::None => {
                writer.open = Open::None;
                engine.report_failure_of(engine.begin_write())?
            }
            Open::Batch(batch) => batch,
            Open::Lost => return engine.report_failure_of(Err(StoreError::Closed)),
        };
        let written = batch.write(|txn| Ok((body(txn)?, mem::take(&mut txn.has_set_record))));
        let (batch, (value, has_set_record)) = engine.report_failure_of(written)?;
        writer.writes += 1;
        self.inner.bytes.store(batch.bytes(), Ordering::Relaxed);
        writer.open = Open::Batch(batch);
        self.inner.uncommitted.store(true, Ordering::Release);
        // This must come second: a reader that has acquired the new version must find the write
        // uncommitted, or it would keep the old records under the new version.
        self.inner.records_version.fetch_add(has_set_record.into(), Ordering::Release);
        Ok(value)
    }

    /// Commits the open batch, which makes it visible to readers.
    fn commit(&self, writer: &mut Writer) -> Result<(), StoreError> {
        let engine = self.engine()?;
        let committed = match mem::take(&mut writer.open) {
            Open::None => return Ok(()),
            Open::Batch(batch) => batch.commit(),
            Open::Lost => Err(StoreError::Closed),
        };
        if committed.is_ok() {
            self.inner.uncommitted.store(false, Ordering::Release);
        } else {
            writer.open = Open::Lost;
        }
        engine.report_failure_of(committed)
    }

    /// Waits until a write would not block on the card. See [`backend::Backend::write_ready`].
    pub async fn write_ready(&self) -> Result<(), StoreError> {
        let write_ready = self.engine()?.backend.write_ready();
        write_ready.await;
        Ok(())
    }

    /// Returns whether [`Store::write_ready`] would wait now.
    pub fn waits_for_card(&self) -> bool {
        futures_util::FutureExt::now_or_never(self.write_ready()).is_none()
    }

    /// Starts to make all previous writes durable, without waiting for the card. The log must
    /// already be durable up to the last applied entry.
    pub fn checkpoint(&self) -> Result<Checkpoint, StoreError> {
        let mut writer = self.writer();
        self.commit(&mut writer)?;
        let engine = self.engine()?;
        let begin = || Ok((engine.head()?.applied, engine.checkpoint()?));
        let (applied, epoch) = engine.report_failure_of(blocking(begin))?;
        Ok(Checkpoint { applied, epoch, engine })
    }

    /// Slows the write-behind until `until`, so that the log gets more of the card and clients are
    /// delayed less.
    pub fn slow_down_until(&self, until: Instant) {
        if let Ok(engine) = self.engine() {
            engine.backend.slow_down_until(until);
        }
    }

    /// Ends any slowdown of the write-behind, because a task is waiting for the committed data to
    /// become durable.
    pub fn hurry(&self) {
        if let Ok(engine) = self.engine() {
            engine.backend.hurry();
        }
    }

    /// Waits until the state that was found at startup is durable. The previous process may have
    /// been killed while that state was only in the page cache.
    pub async fn settled(&self) -> Result<(), StoreError> {
        let settled = {
            let backend = &self.engine()?.backend;
            backend.wait_durable(backend.epoch())
        };
        Ok(settled.await?)
    }

    /// Returns the total and the used size of the store.
    pub fn size(&self) -> Result<StoreSize, StoreError> {
        let in_use = self.inner.bytes.load(Ordering::Relaxed);
        // redb buffers the newest pages until it has several megabytes, so the backend's count may
        // be too low.
        let total = self.engine()?.backend.filled_bytes().max(in_use);
        Ok(StoreSize { total, in_use })
    }

    /// Starts to receive a peer's snapshot into a separate file, while the current file stays in
    /// use. Returns `None` if another snapshot is already being received.
    pub fn receive(&self) -> Result<Option<Receiving>, StoreError> {
        let Ok(only) = Arc::clone(&self.inner.receiving).try_lock_owned() else { return Ok(None) };
        let Inner { env, path, options, .. } = &*self.inner;
        let file = TemporaryFile { env: env.clone(), path: received_path(path), _only: only };
        let engine = open_replacement(env, &file.path, options)?;
        Ok(Some(Receiving {
            engine: Unfinished(Some(engine)),
            reader: StreamReader::default(),
            pending: Pending::default(),
            file,
        }))
    }

    /// Replaces the state file with a received snapshot, regardless of later writes to the old
    /// file. A crash leaves one of the two files. Call this from the task that writes, so that no
    /// write is in progress.
    pub async fn adopt(&self, received: Received) -> Result<(), StoreError> {
        let _only = self.inner.replacing.lock().await;
        let before = self.writer().writes;
        blocking(|| self.swap_in(before, &received.file.path))
    }

    /// Reads and checks up to `count` blocks of the file on the card, from block `from` on. Damage
    /// is only returned to the caller; see [`backend::Backend::scrub`].
    pub fn scrub(&self, from: u32, count: u32) -> Result<Scrubbed, StoreError> {
        Ok(self.engine()?.backend.scrub(from, count)?)
    }

    /// Verifies every block on the card and every record, and returns the first damage as an error.
    pub fn verify(&self) -> Result<(), StoreError> {
        let mut next = Some(0);
        while let Some(from) = next {
            let scrubbed = self.scrub(from, SCRUB_BLOCKS)?;
            if let Some(failure) = scrubbed.damaged.into_iter().next() {
                return Err(failure.into());
            }
            next = scrubbed.next;
        }
        self.read()?.each_record(&mut |_, _, _| Ok(()))
    }

    /// Replaces the state with a peer's snapshot. On an error, the old state stays. If the card
    /// failed during the swap, [`Store::failed`] reports that, and the next open finds one of the
    /// two states.
    pub async fn restore(&self, input: &mut (dyn Read + Send)) -> Result<DumpSummary, StoreError> {
        let _only = self.inner.replacing.lock().await;
        let before = self.writer().writes;
        self.replace(before, |engine| load(engine, input)).await
    }

    /// Rewrites the file without its free pages, which needs disk space for a second copy. Readers
    /// are not blocked. A concurrent write makes it fail, so call it from the task that writes. The
    /// result is durable on return, so the log must already be durable up to the last applied
    /// entry.
    pub async fn defragment(&self) -> Result<StoreSize, StoreError> {
        let _only = self.inner.replacing.lock().await;
        // Read the counter before the source, so that a write in between aborts the replacement
        // instead of being lost.
        let before = self.writer().writes;
        let source = self.read()?;
        self.replace(before, |engine| {
            fill(engine, |loader| {
                source.each_record(&mut |table, key, value| loader.insert(table, key, value))
            })
        })
        .await?;
        self.size()
    }

    /// Makes everything durable and closes the file. Later calls fail with [`StoreError::Closed`].
    ///
    /// This returns when the last reader has released the file. Everything is durable before that,
    /// so a caller that does not want to wait for readers may stop waiting.
    pub async fn close(&self) -> Result<(), StoreError> {
        let _only = self.inner.replacing.lock().await;
        let engine = {
            let mut writer = self.writer();
            self.commit(&mut writer)?;
            self.slot().take().ok_or(StoreError::Closed)?
        };
        Engine::close(engine).await
    }

    /// Closes the file without writing anything more, which leaves it as a crash would. The store's
    /// threads end, and later calls fail. Does nothing after [`Store::close`].
    pub fn abandon(&self) {
        let Ok(engine) = self.engine() else { return };
        // This comes first, because it releases a writer that waits for the card.
        engine.backend.fail(&BackendFailure::Abandoned);

        let mut writer = self.writer();
        writer.open = Open::Lost;
        *self.slot() = None;
    }

    /// Returns whether [`Store::close`] or [`Store::abandon`] was called.
    pub fn is_closed(&self) -> bool {
        self.engine().is_err()
    }

    /// Waits until the file becomes unusable, and returns the cause. This never completes if the
    /// store is closed or dropped first.
    pub fn failed(&self) -> impl Future<Output = BackendFailure> + Send + 'static {
        let mut failure = self.inner.reports.failure();
        async move {
            let first = match failure.wait_for(Option::is_some).await {
                Ok(failure) => failure.clone(),
                Err(_closed) => None,
            };
            match first {
                Some(first) => first,
                None => std::future::pending().await,
            }
        }
    }

    /// Returns a receiver that shows whether the card is full. In that state, reads and writes
    /// continue, but writes are only buffered in memory. When the buffer is full too,
    /// [`Store::failed`] completes. The store retries every second, and when [`Store::space_freed`]
    /// is called.
    pub fn starved(&self) -> watch::Receiver<bool> {
        self.inner.reports.starved()
    }

    /// Returns whether the card is full or nearly full, so that only deletes and compaction are
    /// allowed. This is cheap enough to call before every client write.
    pub fn is_short_of_space(&self) -> bool {
        self.inner.space_low.load(Ordering::Relaxed) || self.inner.reports.is_starved()
    }

    /// Records whether free space is low; see [`super::ballast`].
    pub fn set_space_low(&self, low: bool) {
        self.inner.space_low.store(low, Ordering::Relaxed);
    }

    /// Retries blocked writes immediately, because space may have been freed on the card.
    pub fn space_freed(&self) {
        if let Ok(engine) = self.engine() {
            engine.backend.space_freed();
        }
    }

    /// Writes the state as a snapshot stream: see [`ReadTxn::dump`].
    pub fn dump(&self, out: &mut dyn Write) -> Result<DumpSummary, StoreError> {
        self.read()?.dump(out)
    }

    async fn replace<T>(
        &self,
        before: u64,
        build: impl FnOnce(&Engine) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let Inner { env, path, options, .. } = &*self.inner;
        let built = build_replacement(env, path, options, build).await?;
        blocking(|| self.swap_in(before, &incoming_path(path)))?;
        Ok(built)
    }

    /// Replaces the open file with the one at `from`, unless the write counter has changed from
    /// `before`.
    fn swap_in(&self, before: u64, from: &Path) -> Result<(), StoreError> {
        let inner = &self.inner;
        let mut writer = self.writer();
        let old = self.engine()?;
        if writer.writes != before {
            drop(writer);
            backend::remove(&inner.env, from)?;
            return Err(StoreError::Overtaken);
        }
        // The replacement contains or supersedes all uncommitted writes.
        writer.open = Open::None;
        match self.install(from) {
            Ok((engine, head)) => {
                writer.writes += 1;
                *self.slot() = Some(Arc::new(engine));
                // Clear the flag only now. Until here a reader must wait, or it would miss the
                // dropped writes.
                inner.uncommitted.store(false, Ordering::Release);
                inner.bytes.store(head.bytes, Ordering::Relaxed);
                inner.records_version.fetch_add(1, Ordering::Release);
                old.backend.retire();
                Ok(())
            }
            Err(error) => {
                // It is unknown which file has the name now, so the open one must not report
                // anything more as durable.
                old.backend.fail(&replace_failure(&error));
                Err(error)
            }
        }
    }

    fn install(&self, from: &Path) -> Result<(Engine, Head), StoreError> {
        let Inner { env, path, options, reports, .. } = &*self.inner;
        backend::install(env, from, path)?;
        let engine = Engine::open(env, path, options, reports)?;
        let head = engine.head()?;
        Ok((engine, head))
    }

    fn slot(&self) -> RwLockWriteGuard<'_, Option<Arc<Engine>>> {
        self.inner.engine.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn engine(&self) -> Result<Arc<Engine>, StoreError> {
        let engine = self.inner.engine.read().unwrap_or_else(PoisonError::into_inner);
        engine.clone().ok_or(StoreError::Closed)
    }

    /// Locks the writer. A poisoned lock is safe to take over, because a writer that panicked has
    /// committed nothing.
    fn writer(&self) -> MutexGuard<'_, Writer> {
        let lock = &self.inner.writer;
        // Its holder may be waiting for the card.
        let free = lock.try_lock().ok();
        free.unwrap_or_else(|| blocking(|| lock.lock().unwrap_or_else(PoisonError::into_inner)))
    }
}

fn replace_failure(error: &StoreError) -> BackendFailure {
    error.failure().unwrap_or_else(|| {
        let kind =
            if error.is_no_space() { io::ErrorKind::StorageFull } else { io::ErrorKind::Other };
        BackendFailure::io(BackendOperation::Replace, io::Error::new(kind, error.to_string()))
    })
}

/// A temporary file next to the state file, which is removed on drop unless it has replaced the
/// state file.
#[derive(Debug)]
struct TemporaryFile {
    env: Env,
    path: PathBuf,
    _only: OwnedMutexGuard<()>,
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // If this fails, the next open removes the file.
        drop(backend::remove(&self.env, &self.path));
    }
}

/// A snapshot that is being received unit by unit; see [`super::DumpStream`].
#[derive(Debug)]
pub struct Receiving {
    /// Declared before `file`, so that it is closed before the file is removed.
    engine: Unfinished,
    reader: StreamReader,
    pending: Pending,
    file: TemporaryFile,
}

impl Receiving {
    /// Stores one unit, and blocks if the card cannot keep up. After an error, all further units
    /// are rejected.
    pub fn take(&mut self, unit: &[u8]) -> Result<(), StoreError> {
        let Some(engine) = &self.engine.0 else {
            return Err(StoreError::Stream("an earlier chunk was rejected".to_owned()));
        };
        let taken = blocking(|| {
            let mut loader = Loader::resume(&engine.database, mem::take(&mut self.pending));
            let mut rest = unit;
            self.reader.take_unit(&mut rest, &mut loader)?;
            self.pending = loader.pause();
            if rest.is_empty() {
                Ok(())
            } else {
                Err(StoreError::Stream("a message has extra bytes after its chunk".into()))
            }
        });
        let taken = engine.report_failure_of(taken);
        if taken.is_err() {
            self.engine = Unfinished(None);
        }
        taken
    }

    /// Returns the number of records that have been stored.
    pub const fn records(&self) -> u64 {
        self.reader.records()
    }

    /// Returns whether the last unit has been stored.
    pub const fn has_ended(&self) -> bool {
        self.reader.ended().is_some()
    }

    /// Checks that the snapshot is complete, and waits until it is durable.
    pub async fn finish(mut self) -> Result<Received, StoreError> {
        let (Some(summary), Some(engine)) = (self.reader.ended(), self.engine.0.take()) else {
            return Err(StoreError::Stream("the stream ended before its final chunk".to_owned()));
        };
        let mut loader = Loader::resume(&engine.database, mem::take(&mut self.pending));
        let head = engine.report_failure_of(blocking(|| {
            let head = complete(&engine, &mut loader)?;
            engine.checkpoint()?;
            Ok(head)
        }));
        let head = match head {
            Ok(head) => head,
            Err(error) => {
                engine.backend.retire();
                return Err(error);
            }
        };
        Engine::close(Arc::new(engine)).await?;
        Ok(Received { head, summary, file: self.file })
    }
}

/// The file of a snapshot that may never be complete.
#[derive(Debug)]
struct Unfinished(Option<Engine>);

impl Drop for Unfinished {
    fn drop(&mut self) {
        // An incomplete file is useless, so discard its buffered writes.
        if let Some(engine) = &self.0 {
            engine.backend.retire();
        }
    }
}

/// A snapshot that is complete and durable, in a file of its own.
#[derive(Debug)]
pub struct Received {
    head: Head,
    summary: DumpSummary,
    file: TemporaryFile,
}

impl Received {
    /// Returns the id of the last entry that the snapshot covers.
    pub const fn applied(&self) -> Option<LogId> {
        self.head.applied
    }

    /// Returns the id of the cluster that the snapshot belongs to.
    pub const fn cluster_id(&self) -> Option<ClusterId> {
        self.head.cluster
    }

    /// Returns the summary of the received stream.
    pub const fn summary(&self) -> DumpSummary {
        self.summary
    }
}

fn open_replacement(env: &Env, path: &Path, options: &StoreOptions) -> Result<Engine, StoreError> {
    backend::remove(env, path)?;
    // Failures of this file must not be reported as failures of the open one.
    let options =
        StoreOptions { cache_bytes: options.cache_bytes.min(FILL_CACHE_BYTES), ..*options };
    Engine::open(env, path, &options, &FailureReports::default())
}

/// Builds a durable, closed file under another name.
async fn build_replacement<T>(
    env: &Env,
    path: &Path,
    options: &StoreOptions,
    build: impl FnOnce(&Engine) -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    let incoming = incoming_path(path);
    let engine = open_replacement(env, &incoming, options)?;
    let built = blocking(|| {
        let built = build(&engine)?;
        engine.checkpoint()?;
        Ok(built)
    });
    let built = engine.report_failure_of(built);
    if built.is_err() {
        // An incomplete file is useless, so discard its buffered writes.
        engine.backend.retire();
    }
    let closed = Engine::close(Arc::new(engine)).await;
    let built = built.and_then(|built| closed.map(|()| built));
    if built.is_err() {
        // If this fails, the next open removes the file.
        drop(backend::remove(env, &incoming));
    }
    built
}

fn load(engine: &Engine, input: &mut dyn Read) -> Result<DumpSummary, StoreError> {
    fill(engine, |loader| dump::read_stream(input, loader))
}

/// Fills an empty file with records, in commits that bound what redb has to hold.
fn fill<T>(
    engine: &Engine,
    source: impl FnOnce(&mut Loader<'_>) -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    let mut loader = Loader::new(&engine.database);
    let value = source(&mut loader)?;
    complete(engine, &mut loader)?;
    Ok(value)
}

/// Makes the last commit and validates the new file, because the replacement cannot be undone
/// afterwards.
fn complete(engine: &Engine, loader: &mut Loader<'_>) -> Result<Head, StoreError> {
    loader.finish()?;
    if !engine.is_initialized()? {
        return Err(StoreError::Stream("the stream contains no state".to_owned()));
    }
    engine.head()
}

fn incoming_path(path: &Path) -> PathBuf {
    with_suffix(path, ".incoming")
}

fn received_path(path: &Path) -> PathBuf {
    with_suffix(path, ".received")
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}
