//! Recovers the entries of a damaged log, given that all entries up to some index are stored
//! elsewhere.
//!
//! Damage in the middle of a log hides records that were acknowledged. If the state machine durably
//! contains every entry that they can have held, nothing is lost, and a node without peers can
//! continue.
//!
//! # Structure
//!
//! [`salvage`] only reads. It replays the log, and restarts after each damaged spot, either at the
//! next intact frame or at the next segment, whose header has the full hard state. The last attempt
//! determines the result. It must be intact up to the log's end, and must start no later than the
//! entry after `covered`.
//!
//! # Invariants
//!
//! - [`Salvage::lost`] is `None` only if every entry after `covered` that was ever durable in this
//!   log is in [`Salvage::entries`]. The contents of a damaged frame are never guessed: only a
//!   segment header, the next entry or the closing frame establishes the log's end again.
//! - The entries continue `covered` without a gap.
//!
//! # Out of scope
//!
//! The caller decides whether the node may use the result. A node with peers may not, because the
//! damage may have hidden a vote.

use std::path::Path;

use super::format::{Defect, FrameHeader};
use super::inspect::Dump;
use super::recovery::{self, EndUnknown, Found, Recovery, Replay, Survey};
use super::segment::Source;
use super::{Damage, HardState, LogEntry, LogIdentity, WalOpenError};
use k3s_server_base::env::{Disk, Open};
use k3s_server_base::types::{LogId, LogIndex, SegmentNo, Term};

/// The maximum number of damaged spots that a salvage skips before it gives up.
const ATTEMPTS_MAX: usize = 64;

/// The recoverable contents of a damaged log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Salvage {
    /// The damage, in log order.
    pub damage: Vec<Damage>,
    /// The recovered entries after `covered`, in order and without a gap.
    pub entries: Vec<LogEntry>,
    /// The entries that are or may be missing after the recovered ones.
    pub lost: Option<Lost>,
    /// The highest term that was seen anywhere.
    pub term: Term,
}

/// The range of possibly acknowledged entries that cannot be recovered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lost {
    /// The index of the first lost entry.
    pub first: LogIndex,
    /// The last lost index that the log still mentions. More entries may be lost, because the
    /// contents of a damaged end are unknown.
    pub last_seen: Option<LogIndex>,
}

/// The position at which replay begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Start {
    segment: SegmentNo,
    /// The block of the first frame, or 0 to start with the segment's header.
    block: u32,
}

/// Reads a damaged log whose entries up to `covered` are stored elsewhere. If `identity` is `None`,
/// the log may belong to any node.
pub fn salvage(
    disk: &dyn Disk,
    dir: &Path,
    identity: Option<LogIdentity>,
    covered: LogId,
) -> Result<Salvage, WalOpenError> {
    let mut salvage =
        Salvage { damage: Vec::new(), entries: Vec::new(), lost: None, term: covered.term };
    let mut last_seen = None;
    let mut start = None;
    while salvage.damage.len() < ATTEMPTS_MAX {
        let mut survey = recovery::survey(disk, dir, Open::Read, identity)?;
        salvage.note_headers(&survey);
        let mut replay = Replay::new(dir);
        let replayed = run(&mut replay, &mut survey, start, covered);
        let next = match &replayed {
            Ok(()) => None,
            Err(WalOpenError::Corrupt(damage)) => Some(next_start(disk, dir, identity, damage)?),
            Err(_) => return replayed.map(|()| salvage),
        };
        last_seen = last_seen.max(replay.position.state.last.map(|last| last.index));
        let known = salvage.take_entries(replay, covered)?;
        match (replayed, next) {
            (Ok(()), _) if known => return Ok(salvage),
            (Err(WalOpenError::Corrupt(damage)), Some(next)) => {
                salvage.damage.push(*damage);
                // Only move forward, so that the loop terminates.
                let Some(next) = next.filter(|next| start < Some(*next)) else { break };
                start = Some(next);
            }
            _ => break,
        }
    }
    let first = salvage.entries.last().map_or(covered.index, |entry| entry.id.index).next();
    salvage.lost = Some(Lost { first, last_seen: last_seen.filter(|last| first <= *last) });
    Ok(salvage)
}

/// Replays to the end, or to the first damage.
fn run(
    replay: &mut Replay,
    survey: &mut Survey,
    start: Option<Start>,
    covered: LogId,
) -> Result<(), WalOpenError> {
    let Some((newest, oldest)) = survey.live() else {
        return Err(replay.missing(SegmentNo::new(1)).into());
    };
    let Some(start) = start else {
        replay.segments(survey, oldest, newest)?;
        replay.check_complete()?;
        return replay.check_others(survey);
    };
    let mut first = start.segment;
    if start.block != 0 {
        let Some((slot, header)) = survey.segments.remove(&first) else {
            return Err(replay.missing(first).into());
        };
        let mut block = Vec::new();
        let frame = slot.frame_header(Source::Cache, start.block, &mut block);
        // `next_start` has just read this frame, so this should not fail.
        let frame = frame.map_err(|_| replay.missing(first))?;
        replay.end_unknown = Some(EndUnknown { covered: covered.index });
        replay.begin_at(slot, &header, &frame);
        replay.frames(&header, first == newest)?;
        first = first.next();
    }
    replay.segments(survey, first, newest)?;
    replay.check_others(survey)
}

/// Finds where to continue after damage: at the segment's next frame, or at the next segment.
fn next_start(
    disk: &dyn Disk,
    dir: &Path,
    identity: Option<LogIdentity>,
    damage: &Damage,
) -> Result<Option<Start>, WalOpenError> {
    let Some(segment) = damage.segment else { return Ok(None) };
    let survey = recovery::survey(disk, dir, Open::Read, identity)?;
    // In a truncated file, the remaining frames reveal nothing about the missing ones.
    let is_cut_off = matches!(damage.defect, Defect::FileLength { .. });
    if let Some((slot, header)) = survey.segments.get(&segment)
        && slot.path == damage.path
        && !is_cut_off
    {
        let is_ours = |frame: &FrameHeader, block: u32| {
            frame.check_place(header.generation, segment, block).is_ok()
        };
        let from = damage.block().saturating_add(1);
        if let Ok(Some(frame)) = slot.search(from, is_ours) {
            return Ok(Some(Start { segment, block: frame.block }));
        }
    }
    let mut later = survey.segments.range(segment.next()..);
    Ok(later.next().map(|(number, _)| Start { segment: *number, block: 0 }))
}

impl Salvage {
    fn note_headers(&mut self, survey: &Survey) {
        for (_, header) in survey.segments.values() {
            self.note(&header.state);
        }
    }

    fn note(&mut self, state: &HardState) {
        let ids = [state.last, state.committed, state.purged];
        let terms = ids.into_iter().flatten().map(|id| id.term);
        let terms = terms.chain(state.vote.map(|vote| vote.term));
        self.term = terms.fold(self.term, Term::max);
    }

    /// Takes the entries after `covered` from a replay. Returns whether they are known to be
    /// complete.
    fn take_entries(&mut self, replay: Replay, covered: LogId) -> Result<bool, WalOpenError> {
        let state = replay.position.state;
        self.note(&state);
        if replay.end_unknown.is_some() {
            return Ok(false);
        }
        // A log never ends before the state that was built from it, so otherwise its end is
        // missing.
        let Some(last) = state.last.filter(|last| covered.index <= last.index) else {
            return Ok(false);
        };
        if last.index == covered.index {
            self.entries.clear();
            return Ok(last == covered);
        }
        let wanted = covered.index.next();
        let first = replay.runs.first().map(|first| first.max(state.first_kept()));
        if first.is_none_or(|first| wanted < first) {
            return Ok(false);
        }
        self.entries = entries(replay, wanted)?;
        self.term = self.entries.iter().map(|entry| entry.id.term).fold(self.term, Term::max);
        Ok(true)
    }
}

fn entries(replay: Replay, first: LogIndex) -> Result<Vec<LogEntry>, WalOpenError> {
    let found = Found {
        state: replay.position.state,
        segments: replay.segments,
        spares: Vec::new(),
        blanks: Vec::new(),
        runs: replay.runs,
        tail: None,
        recovery: Recovery::default(),
    };
    Dump::new(found, first).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_positions_are_ordered_by_segment_and_block() {
        let at = |segment, block| Start { segment: SegmentNo::new(segment), block };
        assert!(at(1, 5) < at(1, 6) && at(1, 6) < at(2, 0) && at(2, 0) < at(2, 1));
    }
}
