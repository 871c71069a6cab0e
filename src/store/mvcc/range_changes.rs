//! Reads the changes of one range of keys, at a cost that the changes of other keys do not decide.
//!
//! There are two ways to find them. A *scan* reads all of `rev` in order, and is cheap while most
//! changes belong to the range. A *search* visits the range in `cur` and follows each key's links,
//! and is cheap while the range has few keys and changes. The tables do not show beforehand which
//! is cheaper, so the two take turns. The scan delivers changes, and what it spends on other keys
//! becomes the search's budget. A search that finishes supplies the remaining changes.
//!
//! # Invariants
//!
//! - The result does not depend on whether or when the search finishes.
//! - An unfinished search has cost half as much as the scan has spent on other keys, plus its
//!   initial budget and one record.

use redb::ReadableTable;

use k3s_server_base::types::Revision;

use super::format::{CurRecord, RevisionPosition, Table};
use super::read::{Change, ChangeVisitor, ReadTxn};
use super::view::{self, Slice};
use super::{KeyRange, StoreError};

/// The cost of stepping to the next record of a table. The unit of all costs is the time that one
/// byte takes to be read and verified.
const STEP_COST: i64 = 128;

/// The cost of finding a record by its key.
const LOOKUP_COST: i64 = 1024;

/// The largest initial budget of a search. It is enough for about 300 keys, so that a small
/// range needs no scan at all.
const INITIAL_BUDGET_MAX: i64 = 64 << 10;

impl ReadTxn {
    /// Calls `visit` with the changes in `range` from the revision `from` on, oldest first. This
    /// ends early if `visit` breaks, or between two revisions once `skipped_bytes_max` of other
    /// keys' changes have been read.
    ///
    /// Returns the revision up to which `visit` has accepted all changes. Compacted changes are
    /// silently missing.
    pub fn changes_in(
        &self,
        range: &KeyRange,
        from: Revision,
        skipped_bytes_max: usize,
        visit: &mut ChangeVisitor<'_>,
    ) -> Result<Revision, StoreError> {
        let start = RevisionPosition::new(from.get(), 0);
        let stopped_at =
            self.checked(|| self.scan_range(range, start, skipped_bytes_max, visit))?;
        Ok(stopped_at.map_or(self.revision(), |at| Revision::new(at.main - 1)))
    }

    /// Returns the position at which the reading has stopped, or `None` at the end of the history.
    fn scan_range(
        &self,
        range: &KeyRange,
        start: RevisionPosition,
        skipped_bytes_max: usize,
        visit: &mut ChangeVisitor<'_>,
    ) -> Result<Option<RevisionPosition>, StoreError> {
        let Some(bounds) = view::key_bounds(range) else { return Ok(None) };
        let revisions = self.revision().get().saturating_sub(start.main).saturating_add(1);
        let mut search = Search {
            view: self,
            keys: self.cur.range(bounds)?,
            link: None,
            found: Vec::new(),
            budget: revisions.saturating_mul(LOOKUP_COST).min(INITIAL_BUDGET_MAX),
        };
        if search.advance(start)? {
            return search.deliver(start, visit);
        }

        let mut skipped_bytes = 0;
        let mut last_revision = None;
        for item in self.rev.range(&start.to_key()..)? {
            let (key, bytes) = item?;
            let at = RevisionPosition::from_key(key.value());
            let is_between_revisions = last_revision.is_some_and(|last| last < at.main);
            if is_between_revisions && skipped_bytes >= skipped_bytes_max {
                return Ok(Some(at));
            }
            last_revision = Some(at.main);

            let change = Change::decode(at, bytes.value())?;
            let cost = STEP_COST + byte_cost(change.stored_bytes());
            if range.contains(change.key()) {
                if visit(&change)?.is_break() {
                    return Ok(Some(at));
                }
                // A search cannot save much while the range has a large share of the changes.
                search.budget -= cost / 2;
                continue;
            }

            skipped_bytes += change.stored_bytes();
            search.budget += cost / 2;
            if search.advance(at)? {
                return search.deliver(at, visit);
            }
        }
        Ok(None)
    }
}

fn byte_cost(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// A search for the positions of a range's changes, which pauses when its budget is used up.
struct Search<'a> {
    view: &'a ReadTxn,
    /// The keys that have not been visited.
    keys: redb::Range<'a, Slice, Slice>,
    /// The next change to read of the key that was visited last.
    link: Option<KeyPosition>,
    found: Vec<RevisionPosition>,
    /// The cost that the search may still cause. It is negative after an overdraft.
    budget: i64,
}

/// The position of a change, with the key that it must belong to.
struct KeyPosition {
    key: Vec<u8>,
    at: RevisionPosition,
}

impl Search<'_> {
    /// Continues as far as the budget allows, and returns whether all changes from `from` on have
    /// been found. `from` must not decrease between calls.
    fn advance(&mut self, from: RevisionPosition) -> Result<bool, StoreError> {
        while self.budget > 0 {
            if let Some(link) = self.link.take()
                && link.at >= from
            {
                self.follow(link)?;
                continue;
            }

            let Some(item) = self.keys.next() else { return Ok(true) };
            let (key, bytes) = item?;
            let newest = CurRecord::decode(key.value(), bytes.value())?;
            self.budget -= STEP_COST + byte_cost(key.value().len() + CurRecord::ENCODED_LEN);
            if newest.at >= from {
                self.link = Some(KeyPosition { key: key.value().to_vec(), at: newest.at });
            }
        }
        Ok(false)
    }

    /// Records a change as found, and moves on to the previous change of its key.
    fn follow(&mut self, KeyPosition { key, at }: KeyPosition) -> Result<(), StoreError> {
        let Some(link) = self.view.keys().link(&key, at)? else {
            // Of several changes of a key in the compacted revision, only the last one is kept.
            let is_compacted = at.main <= self.view.compacted().get();
            return if is_compacted { Ok(()) } else { Err(view::missing(&key, at)) };
        };

        self.found.push(at);
        self.budget -= LOOKUP_COST + byte_cost(link.stored_bytes);
        self.link = link.earlier(&key)?.map(|at| KeyPosition { key, at });
        Ok(())
    }

    /// Calls `visit` with the changes from `from` on, and returns the position at which it broke.
    fn deliver(
        mut self,
        from: RevisionPosition,
        visit: &mut ChangeVisitor<'_>,
    ) -> Result<Option<RevisionPosition>, StoreError> {
        self.found.retain(|at| *at >= from);
        self.found.sort_unstable();

        for at in self.found {
            let Some(bytes) = self.view.rev.get(&at.to_key())? else {
                let what = format!("revision {}.{}: the record is missing", at.main, at.sub);
                return Err(StoreError::damaged(Table::Rev.name(), what));
            };
            if visit(&Change::decode(at, bytes.value())?)?.is_break() {
                return Ok(Some(at));
            }
        }
        Ok(None)
    }
}
