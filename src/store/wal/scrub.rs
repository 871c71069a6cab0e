//! Verifies the closed segments of a running log in small steps, bypassing the page cache.
//!
//! Entries that the followers have and the state covers are not read for hours. A scrub finds
//! damage in them while peers and backups are available, rather than at the start after the next
//! power cut.
//!
//! # Structure
//!
//! [`Wal::scrub`] lists the segments that are currently closed. [`Scrub::step`] verifies about the
//! requested number of bytes, by the same rules as a replay at startup ([`super::recovery`]), and
//! blocks on the card. The caller chooses the schedule and the rate.
//!
//! # Invariants
//!
//! - Reads come from the card, not from the page cache.
//! - A segment that is recycled during the scrub is not reported as damaged.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::recovery::{self, Replay};
use super::segment::{self, Segment, Slot};
use super::{Damage, Wal, WalOpenError};
use k3s_server_base::env::{BoxFuture, DiskFile, Open};
use k3s_server_base::types::SegmentNo;

/// A scrub of the log's closed segments that is in progress.
#[derive(Debug)]
pub struct Scrub {
    wal: Wal,
    /// The unchecked segments, oldest first. Each is paired with its successor, whose header shows
    /// where it ended.
    left: VecDeque<(SegmentNo, SegmentNo)>,
    current: Option<Walk>,
}

/// A segment that is being checked.
struct Walk {
    replay: Replay,
    segment: Segment,
    next: SegmentNo,
    /// The end of the segment's frames, once it is known.
    end: Option<u64>,
}

impl Walk {
    /// Returns the offset up to which the segment has been checked.
    fn offset(&self) -> u64 {
        let entered = self.replay.entered().map_or(0, |(_, offset)| offset);
        self.end.unwrap_or(entered)
    }
}

impl std::fmt::Debug for Walk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Walk").field("segment", &self.segment).finish_non_exhaustive()
    }
}

impl Wal {
    /// Starts a scrub of the segments that are currently closed.
    pub fn scrub(&self) -> Scrub {
        let state = self.shared.lock();
        let numbers: Vec<SegmentNo> = state.segments.keys().copied().collect();
        drop(state);
        let left = numbers.iter().copied().zip(numbers.iter().skip(1).copied()).collect();
        Scrub { wal: self.clone(), left, current: None }
    }

    fn live(&self, number: SegmentNo) -> Option<Segment> {
        self.shared.lock().segments.get(&number).cloned()
    }
}

impl Scrub {
    /// Verifies about `bytes_max` more bytes, and returns how many it read, or `None` when the
    /// scrub is complete. After damage, the next call continues with the next segment.
    pub fn step(&mut self, bytes_max: u64) -> Result<Option<u64>, WalOpenError> {
        let mut walk = match self.current.take() {
            Some(walk) => walk,
            None => match self.begin()? {
                Some(walk) => walk,
                None => return Ok(None),
            },
        };
        let start = walk.offset();
        let result = self.walk(&mut walk, start + bytes_max);
        let read = walk.offset() - start;
        match result {
            Ok(true) => {
                self.current = Some(walk);
                Ok(Some(read))
            }
            Ok(false) => Ok(Some(read)),
            Err(_) if !self.is_live(&walk.segment) => Ok(Some(read)),
            Err(error) => Err(error),
        }
    }

    /// Opens the next segment that has not been recycled.
    fn begin(&mut self) -> Result<Option<Walk>, WalOpenError> {
        while let Some((number, next)) = self.left.pop_front() {
            let Some(segment) = self.wal.live(number) else { continue };
            let mut replay = Replay::new(self.wal.dir());
            match self.enter(&mut replay, &segment) {
                Ok(()) => return Ok(Some(Walk { replay, segment, next, end: None })),
                Err(_) if !self.is_live(&segment) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Verifies frames up to the offset `end`. Returns whether the segment has more of them.
    fn walk(&self, walk: &mut Walk, end: u64) -> Result<bool, WalOpenError> {
        let mut buffer = Vec::new();
        let mut raw = Vec::new();
        let Some((on_card, _)) = walk.replay.entered() else { return Ok(false) };
        let on_card = on_card.clone();

        // Only recovery treats the end of the newest segment as a possibly torn write.
        let is_newest_segment = false;
        while walk.offset() < end {
            if !walk.replay.frame(&on_card, is_newest_segment, &mut buffer, &mut raw)? {
                walk.end = Some(walk.offset());
                // The next segment's header shows whether this was the last frame.
                if let Some(next) = self.wal.live(walk.next) {
                    self.enter(&mut walk.replay, &next)?;
                }
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn enter(&self, replay: &mut Replay, segment: &Segment) -> Result<(), WalOpenError> {
        let shared = &self.wal.shared;
        let path = &segment.slot.path;
        let mut slot = Slot::open(&*shared.env.disk, &shared.dir, segment.slot.number, Open::Read)
            .map_err(WalOpenError::io("open", path))?;
        slot.file = Arc::new(OnCard(slot.file));
        match recovery::segment_header(&slot) {
            Ok(header) => replay.enter(slot, &header),
            Err(defect) => Err(Damage {
                path: path.clone(),
                segment: Some(segment.number),
                offset: segment::offset_of(0),
                last_good: None,
                defect,
            }
            .into()),
        }
    }

    fn is_live(&self, segment: &Segment) -> bool {
        let live = self.wal.live(segment.number);
        live.is_some_and(|live| live.generation == segment.generation)
    }
}

/// A file wrapper whose reads bypass the page cache.
#[derive(Debug)]
struct OnCard(Arc<dyn DiskFile>);

impl DiskFile for OnCard {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_uncached_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_at(bytes, offset)
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync(&self) -> BoxFuture<'_, io::Result<()>> {
        self.0.sync()
    }
}
