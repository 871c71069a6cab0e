//! Records which recent log entries created a revision, so that `wal dump` can show revisions.
//!
//! Whether an entry changed anything is known only when it is applied, and the state that it was
//! applied to is gone later. A command creates one revision or none, so one bit per entry is
//! enough. 64 entries share a row, and the rows form a ring. That takes 200 KiB for a quarter of a
//! million entries, which is more than the log normally keeps.
//!
//! # Invariants
//!
//! - The marks depend only on the applied entries, and not on their batching, so they are equal on
//!   every member.
//! - Each row stores its own number, so a reused row is never mistaken for an older one.
//!
//! Serving clients does not depend on this module.

use redb::{ReadableTable, Table as RedbTable};

use k3s_server_base::types::{LogIndex, Revision};

use super::StoreError;
use super::format::{self, Table};
use super::view::Slice;

/// The number of entries that share a row.
const ROW_ENTRIES: u64 = 64;

/// The number of rows in the ring.
const ROWS: u64 = 4096;

/// The marks of the entries `64 * number` to `64 * number + 63`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Row {
    number: u64,
    /// The revision before the row's first known entry.
    base: i64,
    /// A bit for each entry that was applied, with the first entry in the lowest bit.
    known: u64,
    /// A bit for each entry that created a revision.
    made: u64,
}

impl Row {
    const BYTES: usize = 32;

    fn of(index: LogIndex) -> (u64, u64) {
        (index.get() / ROW_ENTRIES, 1 << (index.get() % ROW_ENTRIES))
    }

    /// Returns the key under which a row is stored.
    fn key(number: u64) -> Vec<u8> {
        [b"mark".as_slice(), &(number % ROWS).to_be_bytes()].concat()
    }

    fn encode(&self) -> Vec<u8> {
        let numbers = [self.number, self.base.cast_unsigned(), self.known, self.made];
        numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; Self::BYTES] = bytes.try_into().ok()?;
        let (numbers, _) = bytes.as_chunks::<8>();
        let [number, base, known, made] = numbers else { return None };
        Some(Self {
            number: u64::from_le_bytes(*number),
            base: i64::from_le_bytes(*base),
            known: u64::from_le_bytes(*known),
            made: u64::from_le_bytes(*made),
        })
    }

    /// Returns the revision after the entry with this bit, if that entry is known.
    fn revision_after(&self, bit: u64) -> Option<i64> {
        let upto = self.made & (bit | (bit - 1));
        (self.known & bit != 0).then(|| self.base.saturating_add(i64::from(upto.count_ones())))
    }

    /// Merges the marks of later entries into this row.
    const fn extend(self, later: &Self) -> Self {
        Self { known: self.known | later.known, made: self.made | later.made, ..self }
    }
}

/// The marks of the current batch of entries, which are not stored yet.
#[derive(Debug)]
pub(super) struct Marks {
    /// The revision before the next entry.
    revision: i64,
    rows: Vec<Row>,
}

impl Marks {
    pub(super) const fn new(revision: i64) -> Self {
        Self { revision, rows: Vec::new() }
    }

    /// Records that the entry at `index` was applied, and left the store at `revision`.
    pub(super) fn note(&mut self, index: LogIndex, revision: i64) {
        let before = std::mem::replace(&mut self.revision, revision);
        let (number, bit) = Row::of(index);
        if self.rows.last().is_none_or(|row| row.number != number) {
            self.rows.push(Row { number, base: before, known: 0, made: 0 });
        }
        if let Some(row) = self.rows.last_mut() {
            row.known |= bit;
            if before < revision {
                row.made |= bit;
            }
        }
    }

    /// Writes the batch's marks to the `meta` table.
    pub(super) fn store(
        &mut self,
        meta: &mut RedbTable<'_, Slice, Slice>,
    ) -> Result<(), StoreError> {
        for row in self.rows.drain(..) {
            let key = Row::key(row.number);
            let stored = read(meta, &key)?.filter(|stored| stored.number == row.number);
            let row = stored.map_or(row, |stored| stored.extend(&row));
            let record = format::encode_plain(Table::Meta, &key, &row.encode());
            meta.insert(key.as_slice(), record.as_slice())?;
        }
        Ok(())
    }
}

/// Returns the store's revision after the entry at `index`, if its row is still stored.
pub(super) fn revision_after(
    meta: &impl ReadableTable<Slice, Slice>,
    index: LogIndex,
) -> Result<Option<Revision>, StoreError> {
    let (number, bit) = Row::of(index);
    let row = read(meta, &Row::key(number))?.filter(|row| row.number == number);
    Ok(row.and_then(|row| row.revision_after(bit)).map(Revision::new))
}

fn read(meta: &impl ReadableTable<Slice, Slice>, key: &[u8]) -> Result<Option<Row>, StoreError> {
    let Some(bytes) = meta.get(key)? else { return Ok(None) };
    let payload = format::decode_plain(Table::Meta, key, bytes.value())?;
    let row = Row::decode(payload);
    row.map(Some).ok_or_else(|| {
        StoreError::damaged(Table::Meta.name(), "a row of revision marks has a wrong length")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(rows: &[Row], index: u64) -> Option<i64> {
        let (number, bit) = Row::of(LogIndex::new(index));
        rows.iter().find(|row| row.number == number)?.revision_after(bit)
    }

    #[test]
    fn every_entry_has_the_revision_after_it() {
        let mut marks = Marks::new(5);
        // Every third entry makes a revision.
        let revision = |index: u64| 5 + i64::try_from(index / 3 - 33).unwrap();
        (100..300).for_each(|index| marks.note(LogIndex::new(index), revision(index)));
        assert_eq!(marks.rows.len(), 4);
        for index in 100..300 {
            assert_eq!(after(&marks.rows, index), Some(revision(index)), "{index}");
        }
        assert_eq!((after(&marks.rows, 99), after(&marks.rows, 300)), (None, None));
        for row in marks.rows {
            assert_eq!(Row::decode(&row.encode()), Some(row));
        }
    }

    #[test]
    fn marks_do_not_depend_on_batching() {
        let revision = |index: u64| i64::try_from(index / 10 - 5).unwrap();
        let note = |marks: &mut Marks, indexes: std::ops::Range<u64>| {
            indexes.for_each(|index| marks.note(LogIndex::new(index), revision(index)));
        };
        let mut whole = Marks::new(1);
        note(&mut whole, 64..128);
        let mut first = Marks::new(1);
        note(&mut first, 64..90);
        let mut second = Marks::new(first.revision);
        note(&mut second, 90..128);
        assert_eq!(first.rows[0].extend(&second.rows[0]), whole.rows[0]);
    }

    #[test]
    fn truncated_row_is_rejected() {
        assert_eq!(Row::decode(&[0; 31]), None);
        assert_eq!(Row::decode(&[0; 33]), None);
    }
}
