//! Reads entries: the newest from memory, and older ones from the files, with verified checksums.
//!
//! A read locates an entry under the lock, reads the frame without the lock, and then checks the
//! log again. It restarts after a concurrent truncation, and begins at a later index after a
//! concurrent purge.

use std::io;
use std::ops::Range;

use bytes::Bytes;

use super::format::{Defect, RecordRef, records};
use super::log::{FrameAt, Runs};
use super::segment::{ReadError, Segment};
use super::{LogEntry, Wal};
use k3s_server_base::types::{LogId, LogIndex};

/// The result of a lookup under the log's lock.
enum Lookup {
    /// The range has no more entries.
    End,
    /// The entries were in the cache.
    Cached,
    /// The entries before this index must be read from this frame.
    InFrame(Segment, FrameAt, LogIndex),
    /// The log was truncated after the read began.
    Truncated,
}

impl Wal {
    /// Returns the entries of a range in order, starting at the first that is not purged. It
    /// returns as many as fit into `bytes_max`, but at least one if the range has any.
    pub fn entries(&self, range: Range<LogIndex>, bytes_max: u64) -> io::Result<Vec<LogEntry>> {
        'again: loop {
            let truncations = self.shared.lock().view.truncations();
            let mut found = CollectedEntries { entries: Vec::new(), bytes: 0, bytes_max };
            let mut next = range.start;
            loop {
                match self.lookup(&mut next, range.end, truncations, &mut found) {
                    Lookup::Truncated => continue 'again,
                    Lookup::End | Lookup::Cached => return Ok(found.entries),
                    Lookup::InFrame(segment, at, before) => {
                        match read_frame(&segment, at, next, before, &mut found) {
                            Ok(after) => next = after,
                            Err(error) => {
                                self.check_still_there(next, at, &segment, error)?;
                                continue 'again;
                            }
                        }
                        if found.is_full() {
                            return Ok(found.entries);
                        }
                    }
                }
            }
        }
    }

    fn lookup(
        &self,
        next: &mut LogIndex,
        end: LogIndex,
        truncations: u64,
        found: &mut CollectedEntries,
    ) -> Lookup {
        let state = self.shared.lock();
        if state.view.truncations() != truncations {
            return Lookup::Truncated;
        }
        let hard = state.view.state();
        let Some(last) = hard.last.filter(|_| hard.has_entries()) else {
            return Lookup::End;
        };
        if found.entries.is_empty() {
            let first = state.runs.first().into_iter().chain(state.view.cached_from()).min();
            *next = (*next).max(hard.first_kept()).max(first.unwrap_or_default());
        }
        if end <= *next || last.index < *next {
            return Lookup::End;
        }
        if state.view.cached_from().is_some_and(|from| from <= *next) {
            while *next < end
                && let Some(entry) = state.view.cached(*next)
                && found.push(entry.clone())
            {
                *next = next.next();
            }
            return Lookup::Cached;
        }
        match state.runs.find(*next) {
            Some((run, before)) => match state.segments.get(&run.at.segment) {
                Some(segment) => {
                    // The frame may hold entries that are no longer live, because of a truncation
                    // that is not durable yet.
                    let ends = [before, state.view.cached_from(), Some(last.index.next())];
                    let before = ends.into_iter().flatten().fold(end, LogIndex::min);
                    Lookup::InFrame(segment.clone(), run.at, before)
                }
                None => unreachable!("entry {next} is in segment {}, not live", run.at.segment),
            },
            None => unreachable!("entry {next} is neither in memory nor in a frame"),
        }
    }

    /// Handles a frame that could not be read. That is an error, unless the entry was purged and
    /// its slot recycled in the meantime.
    fn check_still_there(
        &self,
        index: LogIndex,
        at: FrameAt,
        segment: &Segment,
        error: ReadError,
    ) -> io::Result<()> {
        let state = self.shared.lock();
        let purged = index < state.view.state().first_kept();
        drop(state);
        if purged {
            return Ok(());
        }
        Err(match error {
            ReadError::Io(error) => error,
            ReadError::Defect(defect) => {
                io::Error::new(io::ErrorKind::InvalidData, damaged(segment, at, &defect))
            }
        })
    }
}

pub(super) fn damaged(segment: &Segment, at: FrameAt, defect: &Defect) -> super::Damage {
    super::Damage {
        path: segment.slot.path.clone(),
        segment: Some(at.segment),
        offset: super::segment::offset_of(at.block),
        last_good: None,
        defect: defect.clone(),
    }
}

/// The entries that a read has collected, with its size limit.
pub(super) struct CollectedEntries {
    pub(super) entries: Vec<LogEntry>,
    pub(super) bytes: u64,
    pub(super) bytes_max: u64,
}

impl CollectedEntries {
    const fn is_full(&self) -> bool {
        self.bytes_max <= self.bytes
    }

    /// Adds an entry unless that would exceed the limit.
    fn push(&mut self, entry: LogEntry) -> bool {
        let bytes = self.bytes.saturating_add(entry.payload.len() as u64);
        if !self.entries.is_empty() && self.bytes_max < bytes {
            self.bytes = self.bytes_max;
            return false;
        }
        self.bytes = bytes;
        self.entries.push(entry);
        true
    }
}

/// Adds a frame's entries from `from` up to but excluding `before`, and returns the index after the
/// last one.
///
/// A frame may hold an index twice, with a truncation in between. The later entry is the valid one.
pub(super) fn read_frame(
    segment: &Segment,
    at: FrameAt,
    from: LogIndex,
    before: LogIndex,
    found: &mut CollectedEntries,
) -> Result<LogIndex, ReadError> {
    let mut raw = Vec::new();
    let frame = segment.read(at, &mut raw)?;
    let mut live: Vec<(LogId, &[u8])> = Vec::new();
    for record in records(&raw, frame.records) {
        if let RecordRef::Entry { id, payload } = record? {
            while live.last().is_some_and(|(last, _)| id.index <= last.index) {
                live.pop();
            }
            live.push((id, payload));
        }
    }
    let mut next = from;
    for (id, payload) in live {
        if id.index < next || before <= id.index {
            continue;
        }
        if id.index != next {
            break;
        }
        if !found.push(LogEntry { id, payload: Bytes::copy_from_slice(payload) }) {
            return Ok(next);
        }
        next = next.next();
    }
    if next == from {
        // The index of runs points to this frame, so the entry should be here.
        return Err(Defect::NoEntry { expected: from }.into());
    }
    Ok(next)
}

/// Locates the frame that holds an entry, for walks over the whole log.
pub(super) fn locate(runs: &Runs, index: LogIndex, last: LogIndex) -> Option<(FrameAt, LogIndex)> {
    let (run, before) = runs.find(index)?;
    Some((run.at, before.unwrap_or_else(|| last.next())))
}
