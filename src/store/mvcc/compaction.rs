//! Compaction, which removes each key's revisions before its newest change at the compacted
//! revision.
//!
//! Each record links to its predecessor, so a walk over the records *inside* the compaction window
//! finds everything to remove. Older history is not scanned again, and newer history is not
//! touched. The predecessors can be anywhere below the window. They are removed in sorted order, so
//! that a page with several of them changes only once.
//!
//! # Invariants
//!
//! - Each key's newest change at or below the revision survives, unless it is a tombstone below the
//!   revision. A tombstone at exactly the revision stays until the next compaction, because a watch
//!   may start there.
//! - Memory use is bounded, however large the window is.

use std::time::Duration;

use redb::ReadableTable;

use k3s_server_base::env::Clock;
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::types::Revision;

use super::format::{CurRecord, POSITION_BYTES, RevRecord, RevisionPosition};
use super::view::{RevKey, Slice};
use super::{ReadTxn, RevisionError, StoreError, WriteTxn};

/// The number of records that a compaction reads at a time.
const STEP_RECORDS: usize = 1024;

/// The number of records that are prefetched at a time.
const AHEAD_RECORDS: usize = 4;

/// The number of records that are removed at a time, whose positions take 8 MB. It is small in
/// tests, so that they reach the limit.
const REMOVED_MAX: usize = if cfg!(test) { 100 } else { 1 << 19 };

/// The records that one record in the compaction window makes obsolete.
struct Obsolete {
    at: RevisionPosition,
    previous: Option<RevisionPosition>,
    /// The key, if the record is a tombstone that is removed as well.
    deleted_key: Option<Vec<u8>>,
}

/// Returns what the next records make obsolete if the store is compacted to `to`.
fn obsolete(
    rev: &impl ReadableTable<RevKey, Slice>,
    from: RevisionPosition,
    to: i64,
    most: usize,
) -> Result<Vec<Obsolete>, StoreError> {
    let mut step = Vec::new();
    let start = from.to_key();
    let end = RevisionPosition::new(to, u32::MAX).to_key();
    for item in rev.range(&start..&end)?.take(most) {
        let (key, bytes) = item?;
        let at = RevisionPosition::from_key(key.value());
        let record = RevRecord::decode(at, bytes.value())?;
        let is_removed = record.tombstone && at.main < to;
        step.push(Obsolete {
            at,
            previous: record.previous,
            deleted_key: is_removed.then(|| record.key.to_vec()),
        });
    }
    Ok(step)
}

impl ReadTxn {
    /// Prefetches the pages that a compaction to `to` will read after `from`, for about `time`.
    /// Returns the revision that was reached, which is after `from` and at most `to`. This blocks
    /// on the card.
    pub fn prefetch_for_compaction(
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
            if let Some(key) = &record.deleted_key {
                drop(self.cur.get(key.as_slice())?);
            }
        }
        let is_end = step.len() < AHEAD_RECORDS;
        Ok(step.last().filter(|_| !is_end).map_or(to, |last| Revision::new(last.at.main)))
    }
}

impl WriteTxn<'_> {
    /// Compacts the history up to `to`. A revision at or below the last compaction, or above the
    /// newest revision, is rejected.
    pub fn compact(&mut self, to: Revision) -> Result<Result<(), RevisionError>, StoreError> {
        if to.get() <= self.head.compacted {
            let compacted = Revision::new(self.head.compacted);
            return Ok(Err(RevisionError::Compacted(compacted)));
        }
        if self.head.revision < to.get() {
            return Ok(Err(RevisionError::Future));
        }
        // Start at the previous compacted revision itself, because a tombstone may have remained
        // there.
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
        let Some(key) = &record.deleted_key else {
            return Ok(());
        };
        removed.push(record.at);
        if self.keys().newest(key)?.is_some_and(|newest| newest.at == record.at) {
            self.cur.remove(key.as_slice())?;
            self.shrink(key.len() + CurRecord::ENCODED_LEN);
        }
        Ok(())
    }

    /// Removes the listed records. A record may be listed twice or already be gone, because a
    /// tombstone is listed both itself and as the predecessor of the next record.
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
