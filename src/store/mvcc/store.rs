//! Owns the file: opening it, one writer at a time, checkpoints, and replacing it as a whole.
//!
//! A snapshot from a peer and a defragmentation both write a new file beside the old one, make it
//! durable and rename it over. So a power cut leaves either the old or the new, and readers that
//! are under way keep the file they started on: the replacement does not wait for them, nor they
//! for it.
//!
//! # Invariants
//!
//! - At most one writer. A replacement that a write overtook fails and changes nothing.
//! - The name `state.redb` always refers to a complete file.
//! - A commit is durable only when its [`Checkpoint`] says so, after a replacement, or after
//!   [`Store::close`].
//! - A file that was replaced is never written again under its old name, and its failures are
//!   ignored.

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

/// Page cache of a file that is being filled, in order, while another one is open.
const FILL_CACHE_BYTES: usize = 4 << 20;

/// Blocks that are checked together.
pub const SCRUB_BLOCKS: u32 = 64;

/// The state machine's file. Clones share it; the last one closes it.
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
    /// `None` once closed.
    engine: RwLock<Option<Arc<Engine>>>,
    /// Whether there are writes that a reader must commit before it can see them.
    uncommitted: AtomicBool,
    /// Whether there was a read since the last lazy write.
    was_read: AtomicBool,
    /// Held while a file is built beside this one, which has only one name for that.
    replacing: tokio::sync::Mutex<()>,
    /// Held while a snapshot is received, and until it is adopted or dropped.
    receiving: Arc<tokio::sync::Mutex<()>>,
    /// The failure reports of whichever file is open.
    reports: FailureReports,
    /// [`Head::bytes`] after the last commit.
    bytes: AtomicU64,
    /// The counter behind [`Store::records_version`].
    records_version: AtomicU64,
    /// The card is nearly full, as [`Store::set_room_low`] said last.
    room_low: AtomicBool,
}

/// Held by the writer.
#[derive(Debug, Default)]
struct Writer {
    /// So far, so that a replacement notices that it was overtaken.
    writes: u64,
    open: Open,
}

/// Writes that are not committed.
#[derive(Debug, Default)]
enum Open {
    #[default]
    None,
    Batch(Batch),
    /// The changes were lost, although a client may have seen them. Only the log still has them.
    Lost,
}

/// A durable commit on its way to the card.
#[must_use = "nothing is durable before `durable` returned"]
#[derive(Debug)]
pub struct Checkpoint {
    applied: Option<LogId>,
    epoch: Epoch,
    engine: Arc<Engine>,
}

impl Checkpoint {
    /// The last entry it contains.
    pub const fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// Completes when the state survives a power cut. While the card is full that is an error,
    /// although the state may become durable later: see [`Store::starved`].
    pub async fn durable(self) -> Result<(), StoreError> {
        // Not a failure to be told: a card that is full may have room again.
        Ok(self.engine.backend.wait_durable(self.epoch).await?)
    }
}

impl Store {
    /// Opens the file, making it if it is not there. Reads and writes files, so it blocks.
    pub fn open(env: &Env, path: &Path, options: &StoreOptions) -> Result<Self, StoreError> {
        for leftover in [incoming_path(path), received_path(path)] {
            backend::remove(env, &leftover)?;
        }
        let reports = FailureReports::default();
        let engine = Engine::open(env, path, options, &reports)?;
        if !engine.is_founded()? {
            engine.found()?;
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
                room_low: AtomicBool::new(false),
            }),
        })
    }

    /// Builds a store from a snapshot stream, in place of whatever file is at `path`. That file
    /// must not be open.
    pub async fn load_from(
        env: &Env,
        path: &Path,
        options: &StoreOptions,
        input: &mut (dyn Read + Send),
    ) -> Result<Self, StoreError> {
        build_beside(env, path, options, |engine| load(engine, input)).await?;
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

    /// The moment after the last applied command.
    pub fn read(&self) -> Result<ReadTxn, StoreError> {
        // A hint: a writer that misses it only leaves the commit to the next reader.
        self.inner.was_read.store(true, Ordering::Relaxed);
        // `false` is released after a commit, which this read then sees. `true` is set before the
        // write is answered, and the answer's channel orders it before a read that follows.
        if self.inner.uncommitted.load(Ordering::Acquire) {
            self.publish()?;
        }
        let engine = self.engine()?;
        engine.noted(self.beside_writer(|| ReadTxn::begin(Arc::clone(&engine))))
    }

    /// Runs a short read. A writer that is at work may wait for the card with locks of redb, and so
    /// may the read.
    pub fn beside_writer<T>(&self, read: impl FnOnce() -> T) -> T {
        let is_at_work = self.inner.writer.try_lock().is_err();
        if is_at_work { blocking(read) } else { read() }
    }

    /// Changes when a record of the cluster does. What is read after this call holds while it
    /// returns the same.
    pub fn records_version(&self) -> u64 {
        self.inner.records_version.load(Ordering::Acquire)
    }

    /// Runs `body` with the writer. What it did becomes visible as a whole when it succeeds, and is
    /// undone when it fails. Not durable: see [`Store::checkpoint`]. Waits for another writer; so
    /// it blocks.
    pub fn write<T>(
        &self,
        body: impl FnOnce(&mut WriteTxn<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let mut writer = self.writer();
        // Nothing else shall fall with it.
        self.commit(&mut writer)?;
        let value = self.gather(&mut writer, body)?;
        self.commit(&mut writer)?;
        Ok(value)
    }

    /// Like [`Store::write`], but leaves the commit, which costs more than a small write, to the
    /// next reader. For a caller that has the writes in a log: if `body` fails, the earlier writes
    /// that no reader has seen fall with it, and the store refuses everything from then on.
    pub fn write_lazily<T>(
        &self,
        body: impl FnOnce(&mut WriteTxn<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let mut writer = self.writer();
        let value = self.gather(&mut writer, body)?;
        let is_full = matches!(&writer.open, Open::Batch(batch) if batch.is_full());
        // While there are readers, none of them shall have to wait for a commit, or for the writer.
        if self.inner.was_read.swap(false, Ordering::Relaxed) || is_full {
            self.commit(&mut writer)?;
        }
        Ok(value)
    }

    /// Commits lazy writes now: a later reader waits neither for that nor for the next write.
    pub fn publish(&self) -> Result<(), StoreError> {
        self.commit(&mut self.writer())
    }

    fn gather<T>(
        &self,
        writer: &mut Writer,
        body: impl FnOnce(&mut WriteTxn<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let engine = self.engine()?;
        // Earlier writes in the batch are lost if `body` fails or panics; without any nothing is.
        let batch = match mem::replace(&mut writer.open, Open::Lost) {
            Open::None => {
                writer.open = Open::None;
                engine.noted(engine.begin_write())?
            }
            Open::Batch(batch) => batch,
            Open::Lost => return engine.noted(Err(StoreError::Closed)),
        };
        let written = batch.write(|txn| Ok((body(txn)?, mem::take(&mut txn.has_set_record))));
        let (batch, (value, has_set_record)) = engine.noted(written)?;
        writer.writes += 1;
        self.inner.bytes.store(batch.bytes(), Ordering::Relaxed);
        writer.open = Open::Batch(batch);
        self.inner.uncommitted.store(true, Ordering::Release);
        // Second: a reader that has acquired the new version must find the write uncommitted, or
        // it would keep the old records under the new version.
        self.inner.records_version.fetch_add(has_set_record.into(), Ordering::Release);
        Ok(value)
    }

    /// Makes what was written visible.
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
        engine.noted(committed)
    }

    /// Completes when a write need not wait for the card. See [`backend::Backend::eased`].
    pub async fn eased(&self) -> Result<(), StoreError> {
        let eased = self.engine()?.backend.eased();
        eased.await;
        Ok(())
    }

    /// Whether [`Store::eased`] would wait now.
    pub fn waits_for_card(&self) -> bool {
        futures_util::FutureExt::now_or_never(self.eased()).is_none()
    }

    /// Begins to make everything written so far survive a power cut. Does not wait for the card.
    /// The log must be durable up to the last applied entry before.
    pub fn checkpoint(&self) -> Result<Checkpoint, StoreError> {
        let mut writer = self.writer();
        self.commit(&mut writer)?;
        let engine = self.engine()?;
        let begin = || Ok((engine.head()?.applied, engine.checkpoint()?));
        let (applied, epoch) = engine.noted(blocking(begin))?;
        Ok(Checkpoint { applied, epoch, engine })
    }

    /// Slows the write-behind until `until`, so that the log gets more of the card and clients are
    /// delayed less.
    pub fn take_time(&self, until: Instant) {
        if let Ok(engine) = self.engine() {
            engine.backend.take_time(until);
        }
    }

    /// A task waits until all that is committed now is durable.
    pub fn hurry(&self) {
        if let Ok(engine) = self.engine() {
            engine.backend.hurry();
        }
    }

    /// Completes when what this was opened with survives a power cut: the previous process may have
    /// been killed, and left it in the page cache only.
    pub async fn settled(&self) -> Result<(), StoreError> {
        let settled = {
            let backend = &self.engine()?.backend;
            backend.wait_durable(backend.epoch())
        };
        Ok(settled.await?)
    }

    /// Sizes of the file.
    pub fn size(&self) -> Result<StoreSize, StoreError> {
        let in_use = self.inner.bytes.load(Ordering::Relaxed);
        // redb keeps the newest pages to itself until there are some megabytes of them.
        let total = self.engine()?.backend.filled_bytes().max(in_use);
        Ok(StoreSize { total, in_use })
    }

    /// Begins to receive a peer's snapshot into a file of its own. The open one goes on meanwhile.
    /// `None` while another one is being received.
    pub fn receive(&self) -> Result<Option<Receiving>, StoreError> {
        let Ok(only) = Arc::clone(&self.inner.receiving).try_lock_owned() else { return Ok(None) };
        let Inner { env, path, options, .. } = &*self.inner;
        let file = OwnFile { env: env.clone(), path: received_path(path), _only: only };
        let engine = open_beside(env, &file.path, options)?;
        Ok(Some(Receiving {
            engine: Unfinished(Some(engine)),
            reader: StreamReader::default(),
            pending: Pending::default(),
            file,
        }))
    }

    /// Puts a received snapshot in the place of the open file, whatever was written to that since.
    /// A crash leaves one of the two. Called where writes are, so that none is under way.
    pub async fn adopt(&self, received: Received) -> Result<(), StoreError> {
        let _only = self.inner.replacing.lock().await;
        let before = self.writer().writes;
        blocking(|| self.swap_in(before, &received.file.path))
    }

    /// Reads and checks up to `count` blocks of the file on the card, from block `from` on. Damage
    /// is told to the caller only: see [`backend::Backend::scrub`].
    pub fn scrub(&self, from: u32, count: u32) -> Result<Scrubbed, StoreError> {
        Ok(self.engine()?.backend.scrub(from, count)?)
    }

    /// Reads and checks everything: every block on the card, and every record. The first damage is
    /// the error.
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

    /// Replaces the state by a peer's snapshot. On an error the old state stays; if it was the card
    /// that failed half-way, [`Store::failed`] says so, and the next open finds one of the two.
    pub async fn restore(&self, input: &mut (dyn Read + Send)) -> Result<DumpSummary, StoreError> {
        let _only = self.inner.replacing.lock().await;
        let before = self.writer().writes;
        self.replace(before, |engine| load(engine, input)).await
    }

    /// Rewrites the file without its free pages. Readers go on; a write that comes in meanwhile
    /// makes it fail, so it is called where writes are. Durable when it returns, so the log must be
    /// durable up to the last applied entry before. Needs room for a second copy.
    pub async fn defragment(&self) -> Result<StoreSize, StoreError> {
        let _only = self.inner.replacing.lock().await;
        // Counted before the source is read: a write in between is one too many, not one too few.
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
    /// Completes when the last reader has let go of the file. Everything is durable before that, so
    /// a caller that does not want to wait for readers may stop waiting.
    pub async fn close(&self) -> Result<(), StoreError> {
        let _only = self.inner.replacing.lock().await;
        let engine = {
            let mut writer = self.writer();
            self.commit(&mut writer)?;
            self.slot().take().ok_or(StoreError::Closed)?
        };
        Engine::close(engine).await
    }

    /// Whether [`Store::close`] was called.
    pub fn is_closed(&self) -> bool {
        self.engine().is_err()
    }

    /// Completes when the file cannot be used any more, and says why. Never, if the store is closed
    /// or dropped before.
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

    /// Whether the card is full. While it is, reads and writes go on and nothing becomes durable;
    /// the writes are held in memory, and when that is used up as well, [`Store::failed`]
    /// completes. Call [`Store::room_made`] when there may be room again; it is also tried every
    /// second.
    pub fn starved(&self) -> watch::Receiver<bool> {
        self.inner.reports.starved()
    }

    /// Whether the card has room for deletes and compaction only: it is full, or nearly. Costs next
    /// to nothing, so it may be asked before every write of a client.
    pub fn is_short_of_room(&self) -> bool {
        self.inner.room_low.load(Ordering::Relaxed) || self.inner.reports.is_starved()
    }

    /// Records whether free space is low; see [`super::ballast`].
    pub fn set_room_low(&self, low: bool) {
        self.inner.room_low.store(low, Ordering::Relaxed);
    }

    /// There may be room on the card again.
    pub fn room_made(&self) {
        if let Ok(engine) = self.engine() {
            engine.backend.room_made();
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
        let built = build_beside(env, path, options, build).await?;
        blocking(|| self.swap_in(before, &incoming_path(path)))?;
        Ok(built)
    }

    /// Puts the file that was built in the place of the open one, unless a write came in since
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
        // What no reader has read is part of what is replaced, or older.
        writer.open = Open::None;
        match self.install(from) {
            Ok((engine, head)) => {
                writer.writes += 1;
                *self.slot() = Some(Arc::new(engine));
                // Not before: until now a reader has to wait, or it would miss what was dropped.
                inner.uncommitted.store(false, Ordering::Release);
                inner.bytes.store(head.bytes, Ordering::Relaxed);
                inner.records_version.fetch_add(1, Ordering::Release);
                old.backend.retire();
                Ok(())
            }
            Err(error) => {
                // Which file has the name now is not known, so the open one must not promise
                // anything more.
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

    /// A writer that panicked has committed nothing, so its lock may be taken over.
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

/// A file beside the open one that is removed unless it has taken that one's place.
#[derive(Debug)]
struct OwnFile {
    env: Env,
    path: PathBuf,
    _only: OwnedMutexGuard<()>,
}

impl Drop for OwnFile {
    fn drop(&mut self) {
        // The next open removes it if this cannot.
        drop(backend::remove(&self.env, &self.path));
    }
}

/// A snapshot that arrives, unit by unit: see [`super::DumpStream`].
#[derive(Debug)]
pub struct Receiving {
    /// Declared before `file`, so that it is closed before the file is removed.
    engine: Unfinished,
    reader: StreamReader,
    pending: Pending,
    file: OwnFile,
}

impl Receiving {
    /// Stores one unit. Waits if the card cannot follow. After an error nothing more is taken.
    pub fn take(&mut self, unit: &[u8]) -> Result<(), StoreError> {
        let Some(engine) = &self.engine.0 else {
            return Err(StoreError::Stream("a part of it was refused".to_owned()));
        };
        let taken = blocking(|| {
            let mut loader = Loader::resume(&engine.database, mem::take(&mut self.pending));
            let mut rest = unit;
            self.reader.take_unit(&mut rest, &mut loader)?;
            self.pending = loader.pause();
            if rest.is_empty() {
                Ok(())
            } else {
                Err(StoreError::Stream("a unit is too long".into()))
            }
        });
        let taken = engine.noted(taken);
        if taken.is_err() {
            self.engine = Unfinished(None);
        }
        taken
    }

    /// Records stored so far.
    pub const fn records(&self) -> u64 {
        self.reader.records()
    }

    /// Whether the last unit was taken.
    pub const fn has_ended(&self) -> bool {
        self.reader.ended().is_some()
    }

    /// Checks that all of it came, and completes when it survives a power cut.
    pub async fn finish(mut self) -> Result<Received, StoreError> {
        let (Some(summary), Some(engine)) = (self.reader.ended(), self.engine.0.take()) else {
            return Err(StoreError::Stream("it was cut off".to_owned()));
        };
        let mut loader = Loader::resume(&engine.database, mem::take(&mut self.pending));
        let head = engine.noted(blocking(|| {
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
        // Half a file is of no use: nothing more of it needs to reach the card.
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
    file: OwnFile,
}

impl Received {
    /// The last entry it contains.
    pub const fn applied(&self) -> Option<LogId> {
        self.head.applied
    }

    /// The cluster it belongs to.
    pub const fn cluster_id(&self) -> Option<ClusterId> {
        self.head.cluster
    }

    /// Returns the summary of the received stream.
    pub const fn summary(&self) -> DumpSummary {
        self.summary
    }
}

fn open_beside(env: &Env, path: &Path, options: &StoreOptions) -> Result<Engine, StoreError> {
    backend::remove(env, path)?;
    // What becomes of this file does not concern the owner of the open one.
    let options =
        StoreOptions { cache_bytes: options.cache_bytes.min(FILL_CACHE_BYTES), ..*options };
    Engine::open(env, path, &options, &FailureReports::default())
}

/// Builds a durable, closed file under another name.
async fn build_beside<T>(
    env: &Env,
    path: &Path,
    options: &StoreOptions,
    build: impl FnOnce(&Engine) -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    let incoming = incoming_path(path);
    let engine = open_beside(env, &incoming, options)?;
    let built = blocking(|| {
        let built = build(&engine)?;
        engine.checkpoint()?;
        Ok(built)
    });
    let built = engine.noted(built);
    if built.is_err() {
        // Half a file is of no use: nothing more of it needs to reach the card.
        engine.backend.retire();
    }
    let closed = Engine::close(Arc::new(engine)).await;
    let built = built.and_then(|built| closed.map(|()| built));
    if built.is_err() {
        // The next open removes it if this cannot.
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

/// The last commit, and a look at what came of it: once it has the old file's place there is no way
/// back.
fn complete(engine: &Engine, loader: &mut Loader<'_>) -> Result<Head, StoreError> {
    loader.finish()?;
    if !engine.is_founded()? {
        return Err(StoreError::Stream("it holds no state".to_owned()));
    }
    engine.head()
}

fn incoming_path(path: &Path) -> PathBuf {
    beside(path, ".incoming")
}

fn received_path(path: &Path) -> PathBuf {
    beside(path, ".received")
}

fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}
