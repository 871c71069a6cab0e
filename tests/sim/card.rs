//! A simulated SD card: a fault-injecting disk with an observer that decodes the frames of the WAL.
//!
//! The observer decodes every frame that is written to a log file, and counts it as durable when
//! the following fsync has returned. The checks therefore learn what is durable from the card, and
//! do not depend on the code under test.
//!
//! # Invariants
//!
//! - A power cut leaves the durable frames and some prefix of the frames written after them. Any
//!   other content is a violation.
//! - The file handles of a crashed process change nothing. The disk rejects their operations, and
//!   the observer ignores them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use k3s_server::env::{BoxFuture, Disk, DiskFile, Open};
use k3s_server::testkit::disk::{Fate, SyncDelay, random};
use k3s_server::testkit::{FaultDisk, Random};
use k3s_server::types::LogId;
use k3s_server::wal::format::{BLOCK, SlotHeader, decode_frame};
use k3s_server::wal::{LogRecord, inspect};

use crate::log_model::{EntrySummary, LogModel, rank};
use crate::page_cache::{CachedFile, PageCache};

/// A callback that receives the records of each frame that has become durable, and the resulting
/// log. The card is locked during the call, so the callback must not access the card.
pub(crate) type OnDurable = Arc<dyn Fn(&[LogRecord], &LogModel) + Send + Sync>;

/// A simulated SD card. Clones refer to the same card.
#[derive(Clone)]
pub(crate) struct Card {
    disk: FaultDisk,
    log: Arc<Mutex<Log>>,
    speed: Arc<Mutex<Speed>>,
    pub(crate) page_cache: PageCache,
    on_durable: OnDurable,
    /// The number of restarts of the disk. A restart invalidates all earlier mounts.
    generation: Arc<Mutex<u64>>,
}

#[derive(Default)]
struct Log {
    durable: LogModel,
    /// The index of the first entry in the last durable frame.
    last_frame: Option<u64>,
    last_frame_votes: bool,
    /// The frames that are written but not yet covered by an fsync, in order.
    written: Vec<Written>,
    count: u64,
}

struct Written {
    number: u64,
    path: PathBuf,
    records: Vec<LogRecord>,
}

/// The model of the card's fsync latency.
struct Speed {
    random: Random,
    typical: Duration,
    /// The time before which no fsync returns.
    stalled_until: tokio::time::Instant,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Card {
    /// Creates an empty card whose fsyncs take `typical` on average.
    pub(crate) fn new(
        dir: &Path,
        random: Random,
        typical: Duration,
        on_durable: OnDurable,
    ) -> Self {
        let card = Self {
            disk: FaultDisk::with_dir(dir),
            log: Arc::default(),
            speed: Arc::new(Mutex::new(Speed {
                random,
                typical,
                stalled_until: tokio::time::Instant::now(),
            })),
            page_cache: PageCache::default(),
            on_durable,
            generation: Arc::default(),
        };
        card.reset_mounts();
        card
    }

    /// Returns the underlying disk, for injecting faults.
    pub(crate) fn disk(&self) -> &FaultDisk {
        &self.disk
    }

    /// Returns whether an injected power loss has occurred and the power has not yet been restored.
    pub(crate) fn has_no_power(&self) -> bool {
        self.disk.has_failed() && self.disk.exists(Path::new("/")).is_err()
    }

    /// Calls `inspect` with the part of the log that is currently durable.
    pub(crate) fn durable<T>(&self, inspect: impl FnOnce(&LogModel) -> T) -> T {
        inspect(&lock(&self.log).durable)
    }

    /// Sets the average duration of an fsync.
    pub(crate) fn set_typical(&self, typical: Duration) {
        lock(&self.speed).typical = typical;
    }

    /// Blocks all fsyncs, and the reads of the state that miss the page cache, for `duration`.
    pub(crate) fn stall(&self, duration: Duration) {
        let until = tokio::time::Instant::now() + duration;
        let mut speed = lock(&self.speed);
        speed.stalled_until = speed.stalled_until.max(until);
    }

    /// Cuts and restores the power. Every write that no fsync has covered is lost.
    pub(crate) fn power_cut_losing_everything(&self) {
        self.disk.power_cut(|_| Fate::LOST);
        lock(&self.speed).stalled_until = tokio::time::Instant::now();
        self.reset_mounts();
    }

    /// Cuts and restores the power. Each write that no fsync has covered is lost, kept or torn at
    /// random.
    pub(crate) fn power_cut(&self, random_fate: Random) {
        self.disk.power_cut(random(random_fate));
        lock(&self.speed).stalled_until = tokio::time::Instant::now();
        self.reset_mounts();
    }

    /// Simulates the death of the process. The kernel keeps running, so unsynced writes survive.
    pub(crate) fn kill(&self) {
        self.disk.restart();
        self.reset_mounts();
    }

    /// Determines which of the unsynced frames have survived a crash. Returns an error if the log
    /// is not the durable frames plus a prefix of the unsynced ones.
    pub(crate) fn settle(&self, wal: &Path, power_lost: bool) -> Result<(), String> {
        let found = read_log(&self.disk, wal)?;
        let mut log = lock(&self.log);
        let mut expected = log.durable.clone();
        let mut settled = logs_match(&expected, &found).then(|| expected.clone());
        for frame in &log.written {
            frame.records.iter().for_each(|record| expected.apply(record));
            if logs_match(&expected, &found) {
                settled = Some(expected.clone());
            }
        }
        let Some(settled) = settled else {
            return Err(format!(
                "the log after a crash matches none of the {} possible states: found vote {:?} \
                 and entries {:?} to {:?}, but vote {:?} and entries up to {:?} were durable",
                log.written.len() + 1,
                found.vote,
                found.purged,
                found.last(),
                log.durable.vote,
                log.durable.last(),
            ));
        };
        // Without a power cut, all frames are readable, but they are not durable yet.
        if power_lost {
            log.durable = settled;
            log.written.clear();
        }
        Ok(())
    }

    /// Flips a random bit of the log. Returns false if there is no log yet.
    pub(crate) fn flip_bit(&self, wal: &Path, random: &mut Random) -> bool {
        let slots = self.disk.list(wal).unwrap_or_default();
        if slots.is_empty() {
            return false;
        }
        let slot = &slots[random.index(slots.len())];
        let content = self.disk.durable(slot).unwrap_or_default();
        let Some(end) = content.iter().rposition(|byte| *byte != 0) else { return false };
        self.disk.flip(
            slot,
            random.below(end as u64 + 1),
            u8::try_from(random.below(8)).unwrap_or(0),
        );
        true
    }

    /// Checks the log after a bit flip. Returns `Ok(false)` if reading the log reports the damage,
    /// and `Ok(true)` if the log is usable because at most its last frame is missing. Returns an
    /// error if more than that was lost silently.
    pub(crate) fn check_after_bit_flip(&self, wal: &Path) -> Result<bool, String> {
        let Ok(found) = read_log(&self.disk, wal) else { return Ok(false) };
        let mut log = lock(&self.log);
        let first = log.durable.purged.max(found.purged).map_or(0, |purged| purged.index.get() + 1);
        let is_missing =
            |(index, held): &(&u64, &EntrySummary)| found.entries.get(index) != Some(held);
        let missing = log.durable.entries.range(first..).find(is_missing).map(|(index, _)| *index);
        let last_frame = log.last_frame.unwrap_or(u64::MAX);
        if missing.is_some_and(|missing| missing < last_frame) {
            return Err(format!(
                "a damaged log was treated as a torn tail: entry {missing:?} of {:?} is \
                 missing, but the last frame began at {last_frame}",
                log.durable.last()
            ));
        }
        if found.vote.map(rank) < log.durable.vote.map(rank) && !log.last_frame_votes {
            return Err(format!(
                "a damaged log lost its vote {:?} and now has {:?}",
                log.durable.vote, found.vote
            ));
        }
        log.written.clear();
        log.durable.forget_from(missing, found.vote);
        Ok(true)
    }

    /// Overwrites the card with an older image.
    pub(crate) fn put_back(&self, image: &FaultDisk) {
        self.disk.put_back(image);
        self.reset_mounts();
    }

    /// Resets the model to the log that is on the disk. Call this after restoring an image or after
    /// deliberate damage.
    pub(crate) fn accept(&self, wal: &Path) -> Result<(), String> {
        let found = read_log(&self.disk, wal)?;
        let mut log = lock(&self.log);
        log.written.clear();
        log.durable = found;
        Ok(())
    }

    /// Returns a copy of the card's durable contents, as if the card were pulled out now.
    pub(crate) fn image(&self) -> FaultDisk {
        let copy = self.disk.fork();
        copy.power_cut(|_| Fate::LOST);
        copy
    }

    /// Records that a snapshot up to `last` is durable on this node, regardless of where its log
    /// ends.
    pub(crate) fn covered(&self, last: LogId) {
        lock(&self.log).durable.apply(&LogRecord::Purge(last));
    }

    /// Mounts the card for a process that starts now.
    pub(crate) fn mount(&self) -> Mounted {
        Mounted { card: self.clone(), generation: *lock(&self.generation) }
    }

    /// Invalidates all mounts and installs the fsync latency again, after a restart of the disk.
    fn reset_mounts(&self) {
        *lock(&self.generation) += 1;
        let speed = Arc::clone(&self.speed);
        let delay: SyncDelay = Arc::new(move |_| {
            let until = lock(&speed).next();
            Box::pin(tokio::time::sleep_until(until))
        });
        self.disk.set_sync_delay(Some(delay));
    }

    fn wrote(&self, path: &Path, bytes: &[u8]) {
        let frame = match SlotHeader::decode(bytes) {
            Ok(_) => bytes.get(BLOCK..).unwrap_or_default(),
            Err(_) => bytes,
        };
        let Ok((_, records)) = decode_frame(frame) else { return };
        let mut log = lock(&self.log);
        log.count += 1;
        let number = log.count;
        log.written.push(Written { number, path: path.to_owned(), records });
    }

    fn synced(&self, path: &Path, upto: u64, done: bool) {
        let mut log = lock(&self.log);
        let mine = |frame: &Written| frame.path == path && frame.number <= upto;
        if !done {
            log.written.retain(|frame| !mine(frame));
            return;
        }
        let Some(newest) = log.written.iter().filter(|frame| mine(frame)).map(|f| f.number).max()
        else {
            return;
        };
        // Frames are chained, so an older frame in another file was either repeated in a newer
        // frame or never in flight.
        let frames: Vec<Written> =
            log.written.extract_if(.., |frame| frame.number <= newest).collect();
        for frame in frames.iter().filter(|frame| mine(frame)) {
            log.note_frame(&frame.records);
            frame.records.iter().for_each(|record| log.durable.apply(record));
            (self.on_durable)(&frame.records, &log.durable);
        }
    }
}

impl Log {
    fn note_frame(&mut self, records: &[LogRecord]) {
        self.last_frame = records.iter().find_map(|record| match record {
            LogRecord::Entry { id, .. } => Some(id.index.get()),
            LogRecord::Vote(_)
            | LogRecord::Committed(_)
            | LogRecord::TruncateAfter(_)
            | LogRecord::Purge(_) => None,
        });
        self.last_frame_votes = records.iter().any(|record| matches!(record, LogRecord::Vote(_)));
    }
}

impl Speed {
    fn next(&mut self) -> tokio::time::Instant {
        let micros = u64::try_from(self.typical.as_micros()).unwrap_or(0);
        let micros = micros / 2 + self.random.below(micros.max(1));
        let usual = tokio::time::Instant::now() + Duration::from_micros(micros);
        usual.max(self.stalled_until)
    }
}

fn logs_match(expected: &LogModel, found: &LogModel) -> bool {
    // The logs may disagree about purged entries, because the state holds the snapshot that covers
    // them.
    let first = expected.purged.max(found.purged).map_or(0, |purged| purged.index.get() + 1);
    expected.vote == found.vote && expected.entries.range(first..).eq(found.entries.range(first..))
}

fn read_log(disk: &FaultDisk, wal: &Path) -> Result<LogModel, String> {
    let mut model = LogModel::default();
    if !disk.exists(wal).map_err(|error| error.to_string())? {
        return Ok(model);
    }
    let dump = inspect::entries(disk, wal).map_err(|error| format!("log: {error}"))?;
    let state = dump.state();
    model.vote = state.vote;
    if let Some(purged) = state.purged {
        model.apply(&LogRecord::Purge(purged));
    }
    for entry in dump {
        let entry = entry.map_err(|error| format!("log: {error}"))?;
        model.apply(&LogRecord::Entry { id: entry.id, payload: entry.payload });
    }
    Ok(model)
}

/// The card as mounted by one process. After that process has ended, nothing can be opened or
/// changed through this mount, even by a task that is still running.
#[derive(Clone)]
pub(crate) struct Mounted {
    card: Card,
    generation: u64,
}

impl Mounted {
    fn disk(&self) -> io::Result<&FaultDisk> {
        if *lock(&self.card.generation) == self.generation {
            Ok(&self.card.disk)
        } else {
            Err(io::Error::other("this process has crashed"))
        }
    }
}

impl Disk for Mounted {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.disk()?.open(path, how)?;
        if path.ends_with("state.redb") {
            let speed = Arc::clone(&self.card.speed);
            let stalled_until = Box::new(move || lock(&speed).stalled_until);
            let cache = self.card.page_cache.clone();
            return Ok(Arc::new(CachedFile { file, cache, stalled_until }));
        }
        if path.extension().is_none_or(|extension| extension != "wal") {
            return Ok(file);
        }
        Ok(Arc::new(LogFile { card: self.card.clone(), file, path: path.to_owned() }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.disk()?.list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.disk()?.create_dir_all(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk()?.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk()?.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk()?.sync_dir(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.disk()?.exists(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.disk()?.free_bytes(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        Disk::lock(self.disk()?, path)
    }
}

/// An open log file whose writes and fsyncs are reported to the observer.
struct LogFile {
    card: Card,
    file: Arc<dyn DiskFile>,
    path: PathBuf,
}

impl std::fmt::Debug for LogFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "LogFile({})", self.path.display())
    }
}

impl DiskFile for LogFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let had_failed = self.card.disk.has_failed();
        let written = self.file.write_at(bytes, offset);
        // A write that is interrupted by a power loss may have reached the card. Every later
        // operation fails.
        let power_went = || !had_failed && self.card.disk.has_failed() && self.file.len().is_err();
        if written.is_ok() || power_went() {
            self.card.wrote(&self.path, bytes);
        }
        written
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let upto = lock(&self.card.log).count;
            let synced = self.file.sync().await;
            // A failed fsync means that its frames are lost. An fsync that a crash has interrupted
            // leaves their fate open.
            let cut_off = synced.is_err() && self.file.len().is_err();
            if !cut_off {
                self.card.synced(&self.path, upto, synced.is_ok());
            }
            synced
        })
    }

    fn write_out(&self) -> BoxFuture<'_, io::Result<()>> {
        self.file.write_out()
    }
}
