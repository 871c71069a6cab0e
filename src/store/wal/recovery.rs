//! Recovers the log after any crash, and distinguishes a torn write from damage.
//!
//! A log must neither drop acknowledged entries silently, nor refuse to open after an ordinary
//! power cut. Both mistakes result from treating every bad checksum in the same way.
//!
//! # Structure
//!
//! [`replay`] only reads. It surveys the slots, orders the segments by number, follows the chain of
//! frames, and classifies any bad frame. [`open`] then makes the result safe to append to, with one
//! frame and one fsync.
//!
//! # Classifying a bad frame
//!
//! Only one frame is in flight at a time. A later frame (of the same segment and generation, with a
//! higher sequence number and an intact header) therefore proves that the bad one was durable,
//! which means *damage*. A later segment header that chains to it proves the same. If nothing
//! follows, the frame is a *torn* write that was never acknowledged, and is discarded. The
//! exception is a read error of the card, which a torn write does not cause. Damage to the very
//! last frame looks like a torn write. Every start and every clean shutdown append a frame, so this
//! affects only frames that were written since then.
//!
//! # What opening writes
//!
//! Opening appends a frame that repeats the records of the last one, and marks it with `replaces`.
//! This solves three problems:
//!
//! - After a failed `fdatasync` and a restart, the page cache shows a last frame that is not on the
//!   card, whereas its copy is. If the original later turns out to be bad, the copy replaces it,
//!   and that is not damage.
//! - After the process was killed, the last frame may be only in the page cache. The fsync makes it
//!   durable before any peer or client learns of it.
//! - The remains of a torn frame are overwritten before anything else is acknowledged, so they can
//!   never become valid.
//!
//! If the last frame is the first of its segment, the segment's header was part of the same write,
//! and may also be missing from the card. A copy of the header is then written into the slot's last
//! block, which no frame uses. No valid data is overwritten.
//!
//! # Invariants
//!
//! - Replaying is idempotent, and a crash while opening leaves a log that opens to the same state.
//! - A slot with a bad header is searched for frames beyond the log's end before it is reused.
//! - A slot with an old header is also searched, where the next generation would begin, because a
//!   card may revert a block to its earlier contents.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::format::{BLOCK, Defect, FrameHeader, RecordRef, SegmentHeader, SlotHeader, records};
use super::frame::FrameBuffer;
use super::log::{Effect, FrameAt, Gap, Runs};
use super::segment::{self, ReadError, Segment, Slot, Source};
use super::writer::{Appender, Position, Repeat};
use super::{Damage, HardState, LogIdentity, WalOpenError, WalOptions, prepare, start_over};
use k3s_server_base::env::{Disk, Env, Open};
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::types::{LogIndex, SegmentNo};

/// A report on the recovery that was performed when the log was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovery {
    /// Whether the directory had no log, so that a new one was created.
    pub created: bool,
    /// Whether the log had been closed cleanly.
    pub clean: bool,
    /// The number of segments that were replayed.
    pub segments: usize,
    /// The number of frames that were replayed.
    pub frames: u64,
    /// A torn write that was discarded. Nothing in it had been acknowledged.
    pub cut: Option<Cut>,
    /// The number of frames that had reached only the page cache, and were recovered from their
    /// repetition.
    pub recovered_frames: u64,
}

/// A write that did not complete before the crash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cut {
    /// The path of the slot.
    pub path: PathBuf,
    /// The number of the slot's segment.
    pub segment: SegmentNo,
    /// The offset at which the torn write started.
    pub offset: u64,
    pub defect: Defect,
}

/// The contents of a log directory.
#[derive(Debug)]
pub(super) struct Found {
    /// The live segments, starting with the oldest that is needed.
    pub(super) segments: BTreeMap<SegmentNo, Segment>,
    /// The slots that are filled and hold no live segment.
    pub(super) spares: Vec<Slot>,
    /// The numbers of the slots that must be filled before use.
    pub(super) blanks: Vec<usize>,
    pub(super) state: HardState,
    pub(super) runs: Runs,
    /// The end of the log, or `None` if there is no log.
    pub(super) tail: Option<Tail>,
    pub(super) recovery: Recovery,
}

/// The position of the log's end.
#[derive(Debug)]
pub(super) struct Tail {
    pub(super) header: SegmentHeader,
    pub(super) next_block: u32,
    pub(super) position: Position,
    /// The last frame that is not a repetition, or `None` if there is none.
    pub(super) content: Option<Content>,
}

/// A frame's records, and the log's position before that frame.
#[derive(Clone, Debug)]
pub(super) struct Content {
    pub(super) before: Position,
    pub(super) at: FrameAt,
    pub(super) raw: Vec<u8>,
    pub(super) records: u32,
    /// Whether the original frame precedes the start of the replay. Its entries are then purged,
    /// its other records are reflected in the segment's header, and there is nothing to repeat.
    unseen: bool,
}

impl Content {
    /// Returns whether `frame` is a repetition of this frame.
    fn is_repeated_by(&self, frame: &FrameHeader) -> bool {
        let exactly = frame.repeats(self.before.seq, self.before.chain);
        exactly || (self.unseen && frame.repeats_older_than(self.before.seq + 1))
    }
}

/// The slots of a directory, classified by their headers.
pub(super) struct Survey {
    pub(super) segments: BTreeMap<SegmentNo, (Slot, SegmentHeader)>,
    pub(super) spares: Vec<Slot>,
    /// The slots whose first block is invalid, each with its defect.
    pub(super) blanks: Vec<(Slot, Defect)>,
}

impl Survey {
    /// Returns the newest segment, and the oldest one that a replay needs.
    pub(super) fn live(&self) -> Option<(SegmentNo, SegmentNo)> {
        let (_, header) = self.segments.values().next_back()?;
        Some((header.segment, header.oldest_live))
    }
}

/// Replays the log in a directory, without writing. If `identity` is `None`, the log may belong to
/// any node.
pub(super) fn replay(
    disk: &dyn Disk,
    dir: &Path,
    how: Open,
    identity: Option<LogIdentity>,
) -> Result<Found, WalOpenError> {
    let mut survey = survey(disk, dir, how, identity)?;
    let Some((newest, oldest)) = survey.live() else {
        return nothing_found(survey);
    };
    let mut replay = Replay::new(dir);
    if newest < oldest {
        return Err(replay.missing(oldest).into());
    }
    replay.segments(&mut survey, oldest, newest)?;
    replay.check_complete()?;
    replay.check_others(&survey)?;
    let mut spares = survey.spares;
    let mut blanks: Vec<usize> = survey.blanks.iter().map(|(slot, _)| slot.number).collect();
    for (slot, header) in survey.segments.into_values() {
        if bytes_of(&slot) == header.slot_bytes {
            spares.push(slot);
        } else {
            blanks.push(slot.number);
        }
    }
    Ok(replay.into_found(spares, blanks))
}

pub(super) fn survey(
    disk: &dyn Disk,
    dir: &Path,
    how: Open,
    identity: Option<LogIdentity>,
) -> Result<Survey, WalOpenError> {
    let mut survey = Survey { segments: BTreeMap::new(), spares: Vec::new(), blanks: Vec::new() };
    for number in segment::list(disk, dir).map_err(WalOpenError::io("list", dir))? {
        let path = segment::path_of(dir, number);
        let slot = Slot::open(disk, dir, number, how).map_err(WalOpenError::io("open", &path))?;
        let first = header_at(&slot, 0, identity)?;
        let copy = header_at(&slot, slot.copy_block(), identity)?;
        match best_header(first, copy) {
            Ok(SlotHeader::Spare { slot_bytes, .. }) if slot_bytes == bytes_of(&slot) => {
                survey.spares.push(slot);
            }
            Ok(SlotHeader::Spare { slot_bytes, .. }) => {
                let defect = Defect::FileLength { found: bytes_of(&slot), expected: slot_bytes };
                survey.blanks.push((slot, defect));
            }
            Ok(SlotHeader::Segment(header)) => {
                if survey.segments.contains_key(&header.segment) {
                    let defect = Defect::Duplicate { found: header.segment };
                    let number = Some(header.segment);
                    return Err(damage(&slot, number, 0, &header.state, defect).into());
                }
                survey.segments.insert(header.segment, (slot, header));
            }
            Err(defect) => survey.blanks.push((slot, defect)),
        }
    }
    Ok(survey)
}

pub(super) fn bytes_of(slot: &Slot) -> u64 {
    segment::offset_of(slot.blocks)
}

/// Reads the slot header at `block`. The outer error is one that makes the whole log unusable, and
/// the inner one is a defect of this header.
fn header_at(
    slot: &Slot,
    block: u32,
    identity: Option<LogIdentity>,
) -> Result<Result<SlotHeader, Defect>, WalOpenError> {
    match slot.header(block) {
        Ok(header) => match identity {
            Some(expected) if header.identity() != expected => Err(WalOpenError::Identity {
                path: slot.path.clone(),
                found: header.identity(),
                expected,
            }),
            _ => Ok(Ok(header)),
        },
        Err(ReadError::Defect(Defect::Version { found })) => {
            Err(WalOpenError::Version { path: slot.path.clone(), found })
        }
        Err(error) => Ok(Err(error.into_defect())),
    }
}

/// Returns the header of a slot that must hold a segment.
pub(super) fn segment_header(slot: &Slot) -> Result<SegmentHeader, Defect> {
    let header = |block| slot.header(block).map_err(ReadError::into_defect);
    match best_header(header(0), header(slot.copy_block()))? {
        SlotHeader::Segment(header) => Ok(header),
        SlotHeader::Spare { .. } => Err(Defect::Kind { found: 2 }),
    }
}

/// Chooses between a slot's header and its copy. The copy is used only if the header belongs to an
/// earlier generation, which means that the new header never reached the card. A bad header is not
/// replaced by the copy, because its contents are unknown.
fn best_header(
    first: Result<SlotHeader, Defect>,
    copy: Result<SlotHeader, Defect>,
) -> Result<SlotHeader, Defect> {
    let first = first?;
    Ok(match (first, copy) {
        (SlotHeader::Spare { .. }, Ok(copy @ SlotHeader::Segment(_))) => copy,
        (SlotHeader::Segment(old), Ok(copy @ SlotHeader::Segment(new)))
            if old.segment < new.segment =>
        {
            copy
        }
        (first, _) => first,
    })
}

/// Handles a directory without any segment header. The log is new, unless a slot holds frames whose
/// header was lost, which is damage.
fn nothing_found(survey: Survey) -> Result<Found, WalOpenError> {
    // Frame 1 is empty and is written together with the first header, so it holds nothing
    // acknowledged.
    for (slot, defect) in &survey.blanks {
        let lost = slot.search(1, |header, block| header.block == block && 1 < header.seq);
        // A completely unreadable slot may hold acknowledged frames.
        if lost.map_or(true, |frame| frame.is_some()) {
            return Err(damage(slot, None, 0, &HardState::default(), defect.clone()).into());
        }
    }
    for slot in &survey.spares {
        if let Some(frame) = frame_of_later_generation(slot, None, 1) {
            return Err(old_header(slot, &frame, &HardState::default()).into());
        }
    }
    Ok(Found {
        segments: BTreeMap::new(),
        spares: survey.spares,
        blanks: survey.blanks.iter().map(|(slot, _)| slot.number).collect(),
        state: HardState::default(),
        runs: Runs::default(),
        tail: None,
        recovery: Recovery { created: true, ..Recovery::default() },
    })
}

fn damage(
    slot: &Slot,
    segment: Option<SegmentNo>,
    block: u32,
    state: &HardState,
    defect: Defect,
) -> Damage {
    Damage {
        path: slot.path.clone(),
        segment,
        offset: segment::offset_of(block),
        last_good: state.last,
        defect,
    }
}

/// The number of blocks at the start of a free slot that are searched for unexpected frames. Frames
/// are always written from the start.
const FREE_BLOCKS_SEARCHED: u32 = 64;

/// Searches a slot for a frame beyond the log's end, from a generation other than that of its
/// header. The first frame is skipped, because it is written together with the header, and a crash
/// may leave either of them alone. Later frames are written only after both are durable.
fn frame_of_later_generation(
    slot: &Slot,
    generation: Option<u64>,
    end: u64,
) -> Option<FrameHeader> {
    let mut buffer = Vec::new();
    for block in 2..FREE_BLOCKS_SEARCHED.min(slot.blocks) {
        match slot.frame_header(Source::Cache, block, &mut buffer) {
            Ok(frame)
                if frame.block == block
                    && generation != Some(frame.generation)
                    && end < frame.seq =>
            {
                return Some(frame);
            }
            Ok(_) | Err(ReadError::Defect(_) | ReadError::Io(_)) => {}
        }
    }
    None
}

fn old_header(slot: &Slot, frame: &FrameHeader, state: &HardState) -> Damage {
    let defect = Defect::OldHeader { expected: frame.segment };
    damage(slot, Some(frame.segment), 0, state, defect)
}

/// The state of a replay, which follows the chain of frames through the segments.
pub(super) struct Replay {
    dir: PathBuf,
    pub(super) segments: BTreeMap<SegmentNo, Segment>,
    header: Option<SegmentHeader>,
    /// Whether the first segment starts where the log starts.
    from_start: bool,
    pub(super) position: Position,
    next_block: u32,
    /// The reason why there was no frame at `next_block`.
    stopped: Option<Defect>,
    content: Option<Content>,
    pub(super) runs: Runs,
    recovery: Recovery,
    /// Set while a replay that started after damage has not yet learned where the log ended there;
    /// see `salvage`.
    pub(super) end_unknown: Option<EndUnknown>,
}

/// A marker that the log's end is unknown. That is harmless if the end was not after this index.
#[derive(Clone, Copy, Debug)]
pub(super) struct EndUnknown {
    pub(super) covered: LogIndex,
}

impl Replay {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            segments: BTreeMap::new(),
            header: None,
            from_start: false,
            position: Position::default(),
            next_block: 1,
            stopped: None,
            content: None,
            runs: Runs::default(),
            recovery: Recovery::default(),
            end_unknown: None,
        }
    }

    /// Replays the consecutive segments from `oldest` to `newest`.
    pub(super) fn segments(
        &mut self,
        survey: &mut Survey,
        oldest: SegmentNo,
        newest: SegmentNo,
    ) -> Result<(), WalOpenError> {
        for number in oldest.get()..=newest.get() {
            let number = SegmentNo::new(number);
            let Some((slot, header)) = survey.segments.remove(&number) else {
                return Err(self.missing(number).into());
            };
            self.enter(slot, &header)?;
            self.frames(&header, number == newest)?;
        }
        Ok(())
    }

    /// Starts the replay in the middle of a segment, at a frame whose position has been verified.
    pub(super) fn begin_at(&mut self, slot: Slot, header: &SegmentHeader, frame: &FrameHeader) {
        // A repetition starts at the position of its original, so that its records are applied.
        let (seq, chain) = frame.start();
        self.position = Position { seq, chain, state: HardState::default() };
        self.header = Some(*header);
        self.next_block = frame.block;
        let segment =
            Segment { number: header.segment, generation: header.generation, slot: Arc::new(slot) };
        self.segments.insert(header.segment, segment);
    }

    /// Checks that no slot outside the live segments holds frames beyond the log's end.
    pub(super) fn check_others(&self, survey: &Survey) -> Result<(), WalOpenError> {
        for (slot, defect) in &survey.blanks {
            self.check_blank(slot, defect)?;
        }
        for slot in &survey.spares {
            self.check_free(slot, None)?;
        }
        for (slot, header) in survey.segments.values() {
            self.check_free(slot, Some(header.generation))?;
        }
        Ok(())
    }

    pub(super) fn missing(&self, expected: SegmentNo) -> Damage {
        Damage {
            path: self.dir.clone(),
            segment: Some(expected),
            offset: 0,
            last_good: self.position.state.last,
            defect: Defect::Missing { expected },
        }
    }

    /// Moves the replay to the next segment, whose header must continue the preceding frames.
    pub(super) fn enter(&mut self, slot: Slot, header: &SegmentHeader) -> Result<(), WalOpenError> {
        if let Some(before) = self.header {
            let follows = self.position.is_start_of(header)
                || self.content.as_ref().is_some_and(|content| content.before.is_start_of(header));
            if !follows {
                let defect = self.stopped.take().unwrap_or(Defect::Sequence {
                    found: header.first_seq,
                    expected: self.position.seq,
                });
                return Err(self.damage_in(before.segment, defect).into());
            }
            if self.end_unknown.take().is_some() {
                // The header records the hard state, so the log's end is known again.
                self.position.state = header.state;
                self.runs = Runs::default();
            }
        } else {
            self.from_start = header.state.last.is_none();
            self.position =
                Position { seq: header.first_seq, chain: header.chain, state: header.state };
        }
        if bytes_of(&slot) != header.slot_bytes {
            let defect = Defect::FileLength { found: bytes_of(&slot), expected: header.slot_bytes };
            let state = &self.position.state;
            return Err(damage(&slot, Some(header.segment), 0, state, defect).into());
        }
        self.header = Some(*header);
        self.next_block = 1;
        let segment =
            Segment { number: header.segment, generation: header.generation, slot: Arc::new(slot) };
        self.segments.insert(header.segment, segment);
        self.recovery.segments += 1;
        Ok(())
    }

    fn damage_in(&self, segment: SegmentNo, defect: Defect) -> Damage {
        match self.segments.get(&segment) {
            Some(found) => {
                damage(&found.slot, Some(segment), self.next_block, &self.position.state, defect)
            }
            None => self.missing(segment),
        }
    }

    /// Replays the frames of the current segment, up to the first that does not continue the chain.
    pub(super) fn frames(
        &mut self,
        header: &SegmentHeader,
        newest: bool,
    ) -> Result<(), WalOpenError> {
        let Some(segment) = self.segments.get(&header.segment).cloned() else {
            unreachable!("replaying segment {} before entering it", header.segment);
        };
        let mut buffer = Vec::new();
        let mut raw = Vec::new();
        self.stopped = None;
        while self.frame(&segment, newest, &mut buffer, &mut raw)? {}
        Ok(())
    }

    /// Replays the next frame of a segment, and returns whether there was one.
    pub(super) fn frame(
        &mut self,
        segment: &Segment,
        newest: bool,
        buffer: &mut Vec<u8>,
        raw: &mut Vec<u8>,
    ) -> Result<bool, WalOpenError> {
        if segment.slot.copy_block() <= self.next_block {
            return Ok(false);
        }
        let defect = match self.next_frame(segment, buffer, raw) {
            Ok(frame) => {
                self.take(segment, &frame, raw)?;
                return Ok(true);
            }
            Err(error) => error.into_defect(),
        };
        if let Some(frame) = self.find_repetition(segment, &defect, raw)? {
            self.take(segment, &frame, raw)?;
            return Ok(true);
        }
        // A torn write is still readable. An unreadable frame may have been acknowledged.
        if newest && matches!(defect, Defect::Unreadable { .. }) {
            return Err(self.damage_in(segment.number, defect).into());
        }
        if newest {
            self.note_cut(segment, &defect, buffer);
        }
        self.stopped = Some(defect);
        Ok(false)
    }

    /// Returns the current segment, and the offset up to which it has been replayed.
    pub(super) fn entered(&self) -> Option<(&Segment, u64)> {
        let segment = self.segments.get(&self.header?.segment)?;
        Some((segment, segment::offset_of(self.next_block)))
    }

    fn next_frame(
        &self,
        segment: &Segment,
        buffer: &mut Vec<u8>,
        raw: &mut Vec<u8>,
    ) -> Result<FrameHeader, ReadError> {
        segment::read_with_retry(&segment.slot.path, |source| {
            let frame = segment.slot.frame_header(source, self.next_block, buffer)?;
            frame.check_place(segment.generation, segment.number, self.next_block)?;
            frame.check_order(self.position.seq, self.position.chain)?;
            segment.slot.payload(source, &frame, buffer, raw)?;
            Ok(frame)
        })
    }

    /// Searches for a later frame that repeats the bad one. Any other later frame proves damage,
    /// and causes an error.
    fn find_repetition(
        &mut self,
        segment: &Segment,
        defect: &Defect,
        raw: &mut Vec<u8>,
    ) -> Result<Option<FrameHeader>, WalOpenError> {
        let mut from = self.next_block;
        let mut buffer = Vec::new();
        loop {
            let later = segment.slot.search(from, |frame, block| {
                self.position.seq < frame.seq
                    && frame.check_place(segment.generation, segment.number, block).is_ok()
            });
            // An unreadable remainder proves nothing, so the bad frame is treated as torn.
            let Some(frame) = later.unwrap_or_default() else {
                return Ok(None);
            };
            if is_planted(Mutant::DamageTakenForTear) {
                return Ok(None);
            }
            if !self.can_replace(&frame) {
                return Err(self.damage_in(segment.number, defect.clone()).into());
            }
            let read = segment::read_with_retry(&segment.slot.path, |source| {
                segment.slot.frame_header(source, frame.block, &mut buffer)?;
                segment.slot.payload(source, &frame, &mut buffer, raw)
            });
            match read {
                Ok(()) => {
                    self.recovery.recovered_frames += frame.seq - self.position.seq;
                    self.next_block = frame.block;
                    return Ok(Some(frame));
                }
                // This repetition was itself torn, but another one may follow.
                Err(_) => from = frame.block + 1,
            }
        }
    }

    /// Returns whether `frame` repeats the next expected frame, or the last replayed one.
    fn can_replace(&self, frame: &FrameHeader) -> bool {
        frame.repeats(self.position.seq, self.position.chain) || self.is_repetition(frame)
    }

    /// Returns whether `frame` repeats records that have already been applied.
    fn is_repetition(&self, frame: &FrameHeader) -> bool {
        match &self.content {
            Some(content) => content.is_repeated_by(frame),
            None => frame.repeats_older_than(self.position.seq),
        }
    }

    /// Advances over the next frame, and applies its records unless it only repeats ones that are
    /// already applied.
    fn take(
        &mut self,
        segment: &Segment,
        frame: &FrameHeader,
        raw: &[u8],
    ) -> Result<(), WalOpenError> {
        let at = FrameAt { segment: segment.number, block: frame.block, blocks: frame.blocks() };
        let before = self.position;
        if self.is_repetition(frame) {
            let content = self.content.get_or_insert(Content {
                before,
                at,
                raw: Vec::new(),
                records: 0,
                unseen: true,
            });
            self.runs.repoint(content.at, at);
            content.at = at;
        } else {
            self.apply(segment, frame, raw, at)?;
            let raw = raw.to_vec();
            self.content = Some(Content { before, at, raw, records: frame.records, unseen: false });
        }
        self.recovery.frames += 1;
        self.recovery.clean = frame.flags.has(super::format::FrameFlags::CLOSE);
        self.position.seq = frame.seq + 1;
        self.position.chain = frame.crc;
        self.next_block = frame.block + frame.blocks();
        Ok(())
    }

    fn apply(
        &mut self,
        segment: &Segment,
        frame: &FrameHeader,
        raw: &[u8],
        at: FrameAt,
    ) -> Result<(), WalOpenError> {
        let mut state = self.position.state;
        let mut effects = Vec::new();
        for record in records(raw, frame.records) {
            let record: RecordRef<'_> =
                record.map_err(|defect| self.damage_in(segment.number, defect))?;
            if self.end_unknown.is_some() {
                self.apply_after_damage(&mut state, &record);
            }
            state.apply(&record).map_err(|Gap { found, last }| {
                self.damage_in(segment.number, Defect::Gap { found, last })
            })?;
            if self.end_unknown.is_some() {
                state.last = None;
            }
            Effect::note(&mut effects, &record);
        }
        self.runs.apply(&effects, at, &state);
        self.position.state = state;
        Ok(())
    }

    /// Applies a record that follows damage, to learn where the log ends.
    fn apply_after_damage(&mut self, state: &mut HardState, record: &RecordRef<'_>) {
        let Some(EndUnknown { covered }) = self.end_unknown else { return };
        match record {
            // The first entry may have any index.
            RecordRef::Entry { .. } => state.last = None,
            // Raft never truncates beyond the end.
            RecordRef::TruncateAfter(Some(keep)) if keep.index <= covered => {
                state.last = Some(*keep);
            }
            RecordRef::TruncateAfter(_)
            | RecordRef::Vote(_)
            | RecordRef::Committed(_)
            | RecordRef::Purge(_) => return,
        }
        self.end_unknown = None;
    }

    /// Records a torn write, if the block shows one. Zeros and frames of an earlier generation are
    /// not torn writes.
    fn note_cut(&mut self, segment: &Segment, defect: &Defect, block: &[u8]) {
        let ours = match FrameHeader::decode(block) {
            Ok(frame) => frame.generation == segment.generation,
            // The generation is at byte 32, and may be intact even if the checksum is wrong.
            Err(_) => {
                block.get(32..40).is_some_and(|bytes| *bytes == segment.generation.to_le_bytes())
            }
        };
        if ours {
            self.recovery.cut = Some(Cut {
                path: segment.slot.path.clone(),
                segment: segment.number,
                offset: segment::offset_of(self.next_block),
                defect: defect.clone(),
            });
        }
    }

    /// Checks that the replayed segments contain every entry that is not purged.
    pub(super) fn check_complete(&self) -> Result<(), WalOpenError> {
        let state = &self.position.state;
        if !state.has_entries() {
            return Ok(());
        }
        let complete = match (self.runs.first(), state.purged) {
            (None, _) => false,
            (Some(first), Some(purged)) => first <= purged.index.next(),
            (Some(_), None) => self.from_start,
        };
        let oldest = self.segments.keys().next().copied().unwrap_or_default();
        if complete {
            Ok(())
        } else {
            Err(self.missing(SegmentNo::new(oldest.get().saturating_sub(1))).into())
        }
    }

    /// Checks that a slot with a bad header does not hold a segment after the last one that was
    /// found. A first frame alone may be a torn segment switch, but a later frame proves that the
    /// switch was durable.
    fn check_blank(&self, slot: &Slot, defect: &Defect) -> Result<(), WalOpenError> {
        let lost =
            slot.search(1, |frame, block| frame.block == block && self.position.seq < frame.seq);
        let segment = match lost {
            Ok(Some(frame)) => Some(frame.segment),
            Ok(None) => return Ok(()),
            // A completely unreadable slot may hold acknowledged frames.
            Err(_) => None,
        };
        Err(damage(slot, segment, 0, &self.position.state, defect.clone()).into())
    }

    /// Checks that a slot whose header marks it as free holds no frames beyond the log's end.
    fn check_free(&self, slot: &Slot, generation: Option<u64>) -> Result<(), WalOpenError> {
        match frame_of_later_generation(slot, generation, self.position.seq) {
            Some(frame) => Err(old_header(slot, &frame, &self.position.state).into()),
            None => Ok(()),
        }
    }

    fn into_found(self, spares: Vec<Slot>, blanks: Vec<usize>) -> Found {
        let tail = self.header.map(|header| Tail {
            header,
            next_block: self.next_block,
            position: self.position,
            content: self.content,
        });
        Found {
            segments: self.segments,
            spares,
            blanks,
            state: self.position.state,
            runs: self.runs,
            tail,
            recovery: self.recovery,
        }
    }
}

/// A log that is safe to append to.
#[derive(Debug)]
pub(super) struct Opened {
    pub(super) found: Found,
    pub(super) appender: Appender,
}

/// Replays the directory, creates a log if there is none, and durably repeats the last frame.
pub(super) async fn open(
    env: &Env,
    dir: &Path,
    identity: LogIdentity,
    options: &WalOptions,
) -> Result<Opened, WalOpenError> {
    let disk = env.disk.as_ref();
    if !disk.exists(dir).map_err(WalOpenError::io("look for", dir))? {
        disk.create_dir_all(dir).map_err(WalOpenError::io("create", dir))?;
    }
    // An interrupted earlier attempt may have created the directory without making it durable.
    if let Some(parent) = dir.parent().filter(|parent| !parent.is_empty()) {
        disk.sync_dir(parent).map_err(WalOpenError::io("sync", parent))?;
    }
    // The name of a slot that an earlier process created may not be durable yet.
    disk.sync_dir(dir).map_err(WalOpenError::io("sync", dir))?;
    start_over::remove_incoming(disk, dir)?;
    let mut found = replay(disk, dir, Open::Write, Some(identity))?;
    let mut frame = FrameBuffer::new();
    let (mut appender, repeats) = match found.tail.take() {
        None => {
            let slot = spare(env, dir, identity, options, &mut found).await?;
            (Appender::create(slot, identity, env.entropy.next_u64()), None)
        }
        Some(tail) => resume(env, dir, options, &mut found, tail, &mut frame).await?,
    };
    let path = appender.segment().slot.path.clone();
    let state = appender.state();
    let (written, _) =
        appender.write(&mut frame, state).map_err(WalOpenError::io("write", &path))?;
    if !is_planted(Mutant::LastFrameNotRepeated) {
        appender.sync().await.map_err(WalOpenError::io("sync", &path))?;
    }
    if let Some(old) = repeats {
        found.runs.repoint(old, written);
    }
    let segment = appender.segment().clone();
    found.segments.insert(segment.number, segment);
    Ok(Opened { found, appender })
}

/// Prepares the frame that repeats the last one, in the last segment or, if it does not fit, in a
/// new one. Returns the appender and the location of the original frame.
async fn resume(
    env: &Env,
    dir: &Path,
    options: &WalOptions,
    found: &mut Found,
    tail: Tail,
    frame: &mut FrameBuffer,
) -> Result<(Appender, Option<FrameAt>), WalOpenError> {
    let Some(last) = found.segments.get(&tail.header.segment).cloned() else {
        unreachable!("the log ends in segment {}, not replayed", tail.header.segment);
    };
    let header_in_doubt = tail.next_block == 1
        || tail.content.as_ref().is_none_or(|content| {
            content.at.segment == last.number && content.before.is_start_of(&tail.header)
        });

    let mut repeat = None;
    if let Some(content) = tail.content
        && !is_planted(Mutant::LastFrameNotRepeated)
        && let Ok(replaces) = u16::try_from(tail.position.seq - content.before.seq)
    {
        frame.push_raw(&content.raw, content.records);
        repeat = Some(Repeat { before: content.before, at: content.at, replaces });
    }
    let original_at = repeat.as_ref().map(|repeat| repeat.at);

    let mut appender =
        Appender::resume(last.clone(), &tail.header, tail.next_block, tail.position, repeat);
    frame.compress(&mut Vec::new());
    if !appender.fits(frame.blocks()) {
        let slot = spare(env, dir, tail.header.identity, options, found).await?;
        appender.switch(slot, env.entropy.next_u64(), found.runs.oldest_segment());
    }

    if header_in_doubt {
        write_header_copy(&last.slot, tail.header).await?;
    }
    Ok((appender, original_at))
}

/// Writes a durable second copy of a segment's header into its slot.
async fn write_header_copy(slot: &Slot, header: SegmentHeader) -> Result<(), WalOpenError> {
    let mut block = vec![0; BLOCK];
    SlotHeader::Segment(header).encode(&mut block);
    let offset = segment::offset_of(slot.copy_block());
    slot.file.write_at(&block, offset).map_err(WalOpenError::io("write", &slot.path))?;

    // The copy needs its own fsync. If only the repeated frame reached the card, the slot would
    // appear to have lost its header.
    slot.file.sync().await.map_err(WalOpenError::io("sync", &slot.path))
}

/// Returns a spare slot, and fills a new one if there is none.
async fn spare(
    env: &Env,
    dir: &Path,
    identity: LogIdentity,
    options: &WalOptions,
    found: &mut Found,
) -> Result<Arc<Slot>, WalOpenError> {
    if let Some(slot) = found.spares.pop() {
        return Ok(Arc::new(slot));
    }
    let number = found.blanks.pop().unwrap_or_else(|| {
        let used: Vec<usize> = found.segments.values().map(|s| s.slot.number).collect();
        prepare::free_number(|number| used.contains(&number))
    });
    let path = segment::path_of(dir, number);
    let filled = prepare::fill_at_once(env, dir, number, identity, options.segment_bytes).await;
    Ok(Arc::new(filled.map_err(WalOpenError::io("fill", &path))?))
}
