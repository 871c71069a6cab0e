//! Compaction: removes, of every key, the revisions before its newest change at the compacted
//! revision.
//!
//! Each record names its predecessor, so walking the records *inside* the window finds everything
//! that has to go; older history is not read again, and history above it is not touched. The
//! predecessors lie anywhere below. They go in their own order, so that a page with several of them
//! changes once.
//!
//! # Invariants
//!
//! - Of each key the newest change at or below the revision survives, unless it is a tombstone
//!   below it. A tombstone at exactly the revision stays until the next compaction, because a watch
//!   may start there.
//! - Memory is bounded, whatever the window.

use std::time::Duration;

use redb::ReadableTable;

use k3s_server_base::env::Clock;
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::types::Revision;

use super::format::{CurRecord, POSITION_BYTES, RevRecord, RevisionPosition};
use super::view::{RevKey, Slice};
use super::{ReadTxn, RevisionError, StoreError, WriteTxn};

/// Records that are read at a time.
const STEP_RECORDS: usize = 1024;

/// Records that are read ahead at a time.
const AHEAD_RECORDS: usize = 4;

/// Records that are removed at a time: 8 MB of positions. Few in tests, so that they get there.
const REMOVED_MAX: usize = if cfg!(test) { 100 } else { 1 << 19 };

/// The records that one record in the compaction window makes obsolete.
struct Obsolete {
    at: RevisionPosition,
    previous: Option<RevisionPosition>,
    /// Set for a tombstone that goes itself.
    buried: Option<Vec<u8>>,
}

/// Returns what the next records make obsolete if the store is compacted to `to`.
fn obsolete(
    rev: &impl ReadableTable<RevKey, Slice>,
    from: RevisionPosition,
    to: i64,
    most: usize,
) -> Result<Vec<Obsolete>, StoreError> {
    let mut step = Vec::new();
    let (start, end) = (from.to_key(), RevisionPosition::new(to, u32::MAX).to_key());
    for item in rev.range::<&[u8; POSITION_BYTES]>(&start..&end)?.take(most) {
        let (key, bytes) = item?;
        let at = RevisionPosition::from_key(key.value());
        let record = RevRecord::decode(at, bytes.value())?;
        let goes = record.tombstone && at.main < to;
        step.push(Obsolete {
            at,
            previous: record.previous,
            buried: goes.then(|| record.key.to_vec()),
        });
    }
    Ok(step)
}

impl ReadTxn {
    /// Reads for about `time` what a compaction to `to` will read after `from`, so that it finds
    /// that in memory. Returns how far this goes: beyond `from`, and at most to `to`. Blocks.
    pub fn look_ahead(
        &self,
        from: Revision,
        to: Revision,
        time: Duration,
        clock: &dyn Clock,
    ) -> Result<Revision, StoreError> {
        let until = clock.now() + time;
        let mut reached = from;
        while reached < to {
            reached = self.checked(|| self.read_ahead(reached.get(), to))?;
            if until <= clock.now() {
                break;
            }
        }
        Ok(reached)
    }

    fn read_ahead(&self, from: i64, to: Revision) -> Result<Revision, StoreError> {
        let next = RevisionPosition::new(from.max(0) + 1, 0);
        let step = obsolete(&self.rev, next, to.get(), AHEAD_RECORDS)?;
        for record in &step {
            if let Some(previous) = &record.previous {
                drop(self.rev.get(&previous.to_key())?);
            }
            if let Some(key) = &record.buried {
                drop(self.cur.get(key.as_slice())?);
            }
        }
        let is_end = step.len() < AHEAD_RECORDS;
        Ok(step.last().filter(|_| !is_end).map_or(to, |last| Revision::new(last.at.main)))
    }
}

impl WriteTxn<'_> {
    /// Compacts to `to`. At or below the last compaction, and above the newest revision, is
    /// refused.
    pub fn compact(&mut self, to: Revision) -> Result<Result<(), RevisionError>, StoreError> {
        if to.get() <= self.head.compacted {
            let compacted = Revision::new(self.head.compacted);
            return Ok(Err(RevisionError::Compacted(compacted)));
        }
        if self.head.revision < to.get() {
            return Ok(Err(RevisionError::Future));
        }
        // From the old revision itself, because a tombstone may have stayed there.
        let mut next = Some(RevisionPosition::new(self.head.compacted.max(0), 0));
        let mut removed = Vec::new();
        while let Some(from) = next {
            let step = obsolete(&self.rev, from, to.get(), STEP_RECORDS)?;
            next = step.last().map(|last| RevisionPosition::new(last.at.main, last.at.sub + 1));
            for record in &step {
                self.forget(record, &mut removed)?;
            }
            if next.is_none() || REMOVED_MAX <= removed.len() {
                self.remove_revisions(&mut removed)?;
            }
        }
        self.head.compacted = to.get();
        Ok(Ok(()))
    }

    /// Adds to `removed` what a record makes obsolete.
    fn forget(
        &mut self,
        record: &Obsolete,
        removed: &mut Vec<RevisionPosition>,
    ) -> Result<(), StoreError> {
        removed.extend(record.previous);
        if is_planted(Mutant::CompactionRemovesLive) {
            removed.push(record.at);
        }
        let Some(key) = &record.buried else {
            return Ok(());
        };
        removed.push(record.at);
        if self.keys().newest(key)?.is_some_and(|newest| newest.at == record.at) {
            self.cur.remove(key.as_slice())?;
            self.shrink(key.len() + CurRecord::ENCODED_LEN);
        }
        Ok(())
    }

    /// Removes records, of which some may be gone already or be there twice: a tombstone goes by
    /// itself and as the predecessor of the next record.
    fn remove_revisions(&mut self, removed: &mut Vec<RevisionPosition>) -> Result<(), StoreError> {
        removed.sort_unstable();
        for at in removed.drain(..) {
            let len = self.rev.remove(&at.to_key())?.map(|record| record.value().len());
            if let Some(len) = len {
                self.shrink(POSITION_BYTES + len);
            }
        }
        Ok(())
    }
}
