//! Inspects a log directory without modifying it, for `wal verify` and `wal dump`.
//!
//! This also works while the node is running. If the log changes during a read, for example because
//! a slot is recycled or a frame is half written, the read is retried.

use std::io;
use std::path::Path;

use super::format::SlotHeader;
use super::reader::{self, CollectedEntries};
use super::recovery::{self, Found};
use super::segment::{self, ReadError, Slot};
use super::{Cut, Damage, HardState, LogEntry, LogIdentity, WalOpenError};
use k3s_server_base::env::{Disk, Open};
use k3s_server_base::types::{LogIndex, SegmentNo};

/// The number of attempts to read a log that changes while it is being read.
const ATTEMPTS: usize = 5;

/// A report on the contents of a log directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogReport {
    /// The live segments, oldest first.
    pub segments: Vec<SegmentReport>,
    /// The number of slots that hold no live segment.
    pub spare_slots: usize,
    /// The number of frames that were verified.
    pub frames: u64,
    /// The cluster and node that own the log.
    pub identity: Option<LogIdentity>,
    /// Raft's hard state.
    pub state: HardState,
    /// The index of the first entry in the log.
    pub first: Option<LogIndex>,
    /// A torn write at the end, which the next start discards. On a running node, it may be a write
    /// in progress.
    pub cut: Option<Cut>,
    /// Whether the log was closed cleanly.
    pub clean: bool,
    /// The first damage that was found. The check stops there, and all other fields are then empty.
    pub damage: Option<Damage>,
}

/// A description of one live segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentReport {
    pub number: SegmentNo,
    /// The path of the slot's file.
    pub path: std::path::PathBuf,
    /// The length of the slot's file.
    pub bytes: u64,
}

/// Returns whether the directory contains a log, even an empty one.
pub fn is_there(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    match segment::list(disk, dir) {
        Ok(slots) => Ok(!slots.is_empty()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Checks every frame of every live segment.
pub fn verify(disk: &dyn Disk, dir: &Path) -> Result<LogReport, WalOpenError> {
    match read(disk, dir) {
        Ok(found) => Ok(report(&found)),
        Err(WalOpenError::Corrupt(damage)) => Ok(LogReport { damage: Some(*damage), ..empty() }),
        Err(error) => Err(error),
    }
}

fn report(found: &Found) -> LogReport {
    LogReport {
        segments: found
            .segments
            .values()
            .map(|segment| SegmentReport {
                number: segment.number,
                path: segment.slot.path.clone(),
                bytes: segment::offset_of(segment.slot.blocks),
            })
            .collect(),
        spare_slots: found.spares.len(),
        frames: found.recovery.frames,
        identity: found.tail.as_ref().map(|tail| tail.header.identity),
        state: found.state,
        first: found.runs.first().map(|first| first.max(found.state.first_kept())),
        cut: found.recovery.cut.clone(),
        clean: found.recovery.clean,
        damage: None,
    }
}

const fn empty() -> LogReport {
    LogReport {
        segments: Vec::new(),
        spare_slots: 0,
        frames: 0,
        identity: None,
        state: HardState { vote: None, committed: None, purged: None, last: None },
        first: None,
        cut: None,
        clean: false,
        damage: None,
    }
}

/// Returns an iterator over all entries of the log, which also provides the final hard state.
pub fn entries(disk: &dyn Disk, dir: &Path) -> Result<Dump, WalOpenError> {
    let found = read(disk, dir)?;
    let next =
        found.runs.first().map_or(LogIndex::new(0), |first| first.max(found.state.first_kept()));
    Ok(Dump::new(found, next))
}

/// An iterator over the entries of a log, which reads one frame at a time. See [`entries`].
#[derive(Debug)]
pub struct Dump {
    found: Found,
    next: LogIndex,
    ready: std::vec::IntoIter<LogEntry>,
    failed: bool,
}

impl Dump {
    /// Starts reading at `next`, which must be in the log or after its end.
    pub(super) fn new(found: Found, next: LogIndex) -> Self {
        Self { found, next, ready: Vec::new().into_iter(), failed: false }
    }

    /// Returns Raft's hard state. Its `committed` shows which entries are final.
    pub const fn state(&self) -> HardState {
        self.found.state
    }

    fn read_more(&mut self) -> Result<(), WalOpenError> {
        let Some(last) = self.found.state.last.filter(|_| self.found.state.has_entries()) else {
            return Ok(());
        };
        if last.index < self.next {
            return Ok(());
        }
        let located = reader::locate(&self.found.runs, self.next, last.index)
            .and_then(|(at, before)| Some((self.found.segments.get(&at.segment)?, at, before)));
        let Some((segment, at, before)) = located else {
            unreachable!("entry {} is in no frame that was replayed", self.next);
        };
        let mut read = CollectedEntries { entries: Vec::new(), bytes: 0, bytes_max: u64::MAX };
        match reader::read_frame(segment, at, self.next, before, &mut read) {
            Ok(next) => self.next = next,
            Err(ReadError::Io(error)) => {
                return Err(WalOpenError::io("read", &segment.slot.path)(error));
            }
            Err(ReadError::Defect(defect)) => {
                return Err(reader::damaged(segment, at, &defect).into());
            }
        }
        self.ready = read.entries.into_iter();
        Ok(())
    }
}

impl Iterator for Dump {
    type Item = Result<LogEntry, WalOpenError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        if let Some(entry) = self.ready.next() {
            return Some(Ok(entry));
        }
        if let Err(error) = self.read_more() {
            self.failed = true;
            return Some(Err(error));
        }
        self.ready.next().map(Ok)
    }
}

/// Replays the log read-only, and retries if that fails while the log is changing.
fn read(disk: &dyn Disk, dir: &Path) -> Result<Found, WalOpenError> {
    let mut attempt = 1;
    loop {
        let before = headers(disk, dir);
        let found = recovery::replay(disk, dir, Open::Read, None);
        let moved = before != headers(disk, dir);
        if found.is_ok() || attempt == ATTEMPTS || !moved {
            return found;
        }
        attempt += 1;
    }
}

/// Reads the slots' headers, which change whenever a slot starts a new generation.
fn headers(disk: &dyn Disk, dir: &Path) -> Vec<Option<SlotHeader>> {
    segment::list(disk, dir)
        .unwrap_or_default()
        .into_iter()
        .map(|number| Slot::open(disk, dir, number, Open::Read).ok()?.header(0).ok())
        .collect()
}
