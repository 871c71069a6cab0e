//! Serves reads at any revision from the tables `cur` and `rev`, for both readers and the writer.
//!
//! `cur` points to each key's newest change. For an older revision, the records in `rev` are
//! followed backwards, because each links to the key's previous change. No other index is needed.
//!
//! # Invariants
//!
//! - A required record that is missing, or that belongs to another key, is damage. Only the link
//!   from the first change of a key's generation may dangle, because compaction drops tombstones.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use redb::ReadableTable;

use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::types::{LeaseId, Revision};

use super::format::{
    CurRecord, LeaseValue, POSITION_BYTES, RevRecord, RevisionPosition, Table, lease_key,
};
use super::{KeyRange, LeaseRecord, RevisionError, Scan, StoreError};

pub(super) type RevKey = &'static [u8; POSITION_BYTES];
pub(super) type Slice = &'static [u8];

/// The number of a revision's changes that are searched for a key. In a larger revision, the key is
/// followed back from its newest change, or the searches for all keys would take quadratic time.
const CHANGES_SEARCHED_MAX: usize = if cfg!(test) { 2 } else { 16 };

/// The metadata of a key at some revision, without its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyEntry {
    /// The position of the key's last change.
    pub at: RevisionPosition,
    /// The revision in which the key was created.
    pub create: i64,
    /// The number of writes to the key, including its creation.
    pub version: i64,
    /// The id of the key's lease, or 0 for none.
    pub lease: i64,
}

/// A visitor that receives keys in order, and can stop the scan.
pub type KeyVisitor<'a> = dyn FnMut(&[u8], &KeyEntry) -> Result<ControlFlow<()>, StoreError> + 'a;

/// The queries that read and write transactions both support.
pub trait StoreView {
    /// Returns the newest revision in this view.
    fn revision(&self) -> Revision;

    /// Returns the last compacted revision, or -1 before the first compaction, as in etcd.
    fn compacted_raw(&self) -> i64;

    /// Returns a key's metadata at a revision, or `None` if the key did not exist then.
    fn entry(&self, key: &[u8], at: Revision) -> Result<Option<KeyEntry>, StoreError>;

    /// Calls `visit` for every key of the range that existed at `at`, in key order, until it
    /// breaks.
    fn visit(
        &self,
        range: &KeyRange,
        at: Revision,
        visit: &mut KeyVisitor<'_>,
    ) -> Result<(), StoreError>;

    /// Fetches the value of an entry of this view.
    fn load(&self, key: &[u8], entry: &KeyEntry) -> Result<KeyValue, StoreError>;

    /// Returns the lease with this id, if it exists.
    fn lease(&self, id: LeaseId) -> Result<Option<LeaseRecord>, StoreError>;

    /// Validates the revision of a request. 0 and negative values select the newest revision.
    fn resolve(&self, wanted: i64) -> Result<Revision, RevisionError> {
        if wanted <= 0 {
            return Ok(self.revision());
        }
        if self.revision().get() < wanted {
            return Err(RevisionError::Future);
        }
        if wanted < self.compacted_raw() {
            return Err(RevisionError::Compacted(Revision::new(self.compacted_raw())));
        }
        Ok(Revision::new(wanted))
    }

    /// Returns a key and its value at revision `at`, or at the newest revision for `None`.
    fn get(&self, key: &[u8], at: Option<Revision>) -> Result<Option<KeyValue>, StoreError> {
        match self.entry(key, at.unwrap_or(self.revision()))? {
            Some(entry) => self.load(key, &entry).map(Some),
            None => Ok(None),
        }
    }

    /// Returns up to `limit` key-values of a range in key order, and the number of all keys in the
    /// range.
    fn scan(
        &self,
        range: &KeyRange,
        at: Revision,
        limit: Option<usize>,
    ) -> Result<Scan, StoreError> {
        let mut scan = Scan::default();
        self.visit(range, at, &mut |key, entry| {
            if limit.is_none_or(|limit| scan.kvs.len() < limit) {
                scan.kvs.push(self.load(key, entry)?);
            }
            scan.count += 1;
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(scan)
    }
}

/// The tables `cur` and `rev`, borrowed from a read or a write transaction.
pub(super) struct Keys<'a, C, R> {
    pub(super) cur: &'a C,
    pub(super) rev: &'a R,
    pub(super) compacted: i64,
}

impl<C, R> Keys<'_, C, R>
where
    C: ReadableTable<Slice, Slice>,
    R: ReadableTable<RevKey, Slice>,
{
    /// Returns the newest change of a key, which may be a tombstone.
    pub(super) fn newest(&self, key: &[u8]) -> Result<Option<CurRecord>, StoreError> {
        match self.cur.get(key)? {
            Some(bytes) => CurRecord::decode(key, bytes.value()).map(Some),
            None => Ok(None),
        }
    }

    pub(super) fn entry(&self, key: &[u8], at: Revision) -> Result<Option<KeyEntry>, StoreError> {
        self.entry_before(key, RevisionPosition::after(at))
    }

    fn entry_before(
        &self,
        key: &[u8],
        before: RevisionPosition,
    ) -> Result<Option<KeyEntry>, StoreError> {
        match self.newest(key)? {
            Some(newest) => self.back_to(key, &newest, before),
            None => Ok(None),
        }
    }

    /// Follows a key back from its newest change to what it was before the change at `before`.
    fn back_to(
        &self,
        key: &[u8],
        newest: &CurRecord,
        before: RevisionPosition,
    ) -> Result<Option<KeyEntry>, StoreError> {
        if newest.at < before {
            return Ok((!newest.tombstone).then_some(KeyEntry {
                at: newest.at,
                create: newest.create,
                version: newest.version,
                lease: newest.lease,
            }));
        }
        let mut newer = self.link(key, newest.at)?.ok_or_else(|| missing(key, newest.at))?;
        loop {
            let Some(previous) = newer.earlier(key)? else {
                return Ok(None);
            };
            let Some(older) = self.link(key, previous)? else {
                if newer.begins_generation && previous.main <= self.compacted {
                    return Ok(None);
                }
                return Err(missing(key, previous));
            };
            if previous < before {
                return Ok((!older.tombstone).then_some(older.entry));
            }
            newer = older;
        }
    }

    pub(super) fn visit(
        &self,
        range: &KeyRange,
        before: RevisionPosition,
        visit: &mut KeyVisitor<'_>,
    ) -> Result<(), StoreError> {
        if let KeyRange::One(key) = range {
            return match self.entry_before(key, before)? {
                Some(entry) => visit(key, &entry).map(|_| ()),
                None => Ok(()),
            };
        }

        let Some(bounds) = key_bounds(range) else { return Ok(()) };
        for item in self.cur.range(bounds)? {
            let (key, bytes) = item?;
            let newest = CurRecord::decode(key.value(), bytes.value())?;
            if let Some(entry) = self.back_to(key.value(), &newest, before)?
                && visit(key.value(), &entry)?.is_break()
            {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn growth(
        &self,
        range: &KeyRange,
        since: Revision,
        until: Revision,
        changes_max: usize,
    ) -> Result<Option<i64>, StoreError> {
        let since = since.get();
        let until = until.get();
        let is_short = usize::try_from(until - since).is_ok_and(|changes| changes <= changes_max);
        if since < self.compacted || !is_short {
            return Ok(None);
        }
        let [from, to] = [since, until].map(|main| RevisionPosition::new(main, u32::MAX).to_key());
        let mut growth = 0;
        for (nth, item) in self.rev.range(&from..&to)?.enumerate() {
            if changes_max <= nth {
                return Ok(None);
            }
            let (at, bytes) = item?;
            let at = RevisionPosition::from_key(at.value());
            let record = RevRecord::decode(at, bytes.value())?;
            if range.contains(record.key) {
                growth += i64::from(record.begins_generation(at)) - i64::from(record.tombstone);
            }
        }
        Ok(Some(growth))
    }

    pub(super) fn load(&self, key: &[u8], entry: &KeyEntry) -> Result<KeyValue, StoreError> {
        self.with_value(key, entry, |record| key_value(entry.at.main, record))
    }

    /// Calls `show` with the record of `entry`, without copying it out of its page.
    pub(super) fn with_value<T>(
        &self,
        key: &[u8],
        entry: &KeyEntry,
        show: impl FnOnce(&RevRecord<'_>) -> T,
    ) -> Result<T, StoreError> {
        let bytes = self.rev.get(&entry.at.to_key())?.ok_or_else(|| missing(key, entry.at))?;
        let record = RevRecord::decode(entry.at, bytes.value())?;
        let found = (record.key, record.tombstone, record.create, record.version, record.lease);
        if found != (key, false, entry.create, entry.version, entry.lease) {
            return Err(damaged(key, entry.at, "tables `cur` and `rev` disagree"));
        }
        Ok(show(&record))
    }

    /// Returns the key-value that the change of `key` in `revision` replaced, unless it has been
    /// compacted.
    pub(super) fn before(
        &self,
        key: &[u8],
        revision: Revision,
    ) -> Result<Option<KeyValue>, StoreError> {
        let main = revision.get();
        let bounds = RevisionPosition::new(main, 0).to_key()
            ..=RevisionPosition::new(main, u32::MAX).to_key();
        let changes = self.rev.range(&bounds.start()..=&bounds.end())?;
        for (nth, item) in changes.enumerate() {
            if nth == CHANGES_SEARCHED_MAX {
                let entry = self.entry_before(key, RevisionPosition::new(main, 0))?;
                return entry.map(|entry| self.load(key, &entry)).transpose();
            }
            let (at, bytes) = item?;
            let at = RevisionPosition::from_key(at.value());
            let record = RevRecord::decode(at, bytes.value())?;
            if record.key == key {
                return match record.previous {
                    Some(previous) if !record.begins_generation(at) => self.live(key, previous),
                    Some(_) | None => Ok(None),
                };
            }
        }
        Ok(None)
    }

    fn live(&self, key: &[u8], at: RevisionPosition) -> Result<Option<KeyValue>, StoreError> {
        let Some(bytes) = self.rev.get(&at.to_key())? else {
            return if at.main <= self.compacted { Ok(None) } else { Err(missing(key, at)) };
        };
        let record = RevRecord::decode(at, bytes.value())?;
        if record.key != key {
            return Err(damaged(key, at, "the record belongs to another key"));
        }
        Ok((!record.tombstone).then(|| key_value(at.main, &record)))
    }

    /// Reads the part of one record that is needed to walk back through a key's history.
    pub(super) fn link(
        &self,
        key: &[u8],
        at: RevisionPosition,
    ) -> Result<Option<Link>, StoreError> {
        let Some(bytes) = self.rev.get(&at.to_key())? else {
            return Ok(None);
        };
        let record = RevRecord::decode(at, bytes.value())?;
        if record.key != key {
            return Err(damaged(key, at, "the record belongs to another key"));
        }
        Ok(Some(Link {
            entry: KeyEntry {
                at,
                create: record.create,
                version: record.version,
                lease: record.lease,
            },
            tombstone: record.tombstone,
            previous: record.previous,
            begins_generation: record.begins_generation(at),
            stored_bytes: record.encoded_len(),
        }))
    }
}

/// A change without its key and value.
pub(super) struct Link {
    entry: KeyEntry,
    tombstone: bool,
    previous: Option<RevisionPosition>,
    begins_generation: bool,
    pub(super) stored_bytes: usize,
}

impl Link {
    /// Returns the position of the previous change of `key`. A link that could form a loop is
    /// damage.
    pub(super) fn earlier(&self, key: &[u8]) -> Result<Option<RevisionPosition>, StoreError> {
        if self.previous.is_some_and(|previous| previous >= self.entry.at) {
            let what = "the record's link does not point to an earlier revision";
            return Err(damaged(key, self.entry.at, what));
        }
        Ok(self.previous)
    }
}

type KeyBounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Returns the bounds of a range in the table `cur`, or `None` if the range is empty.
pub(super) fn key_bounds(range: &KeyRange) -> Option<KeyBounds<'_>> {
    match range {
        KeyRange::One(key) => Some((Bound::Included(key), Bound::Included(key))),
        KeyRange::Span(start, end) if end <= start => None,
        KeyRange::Span(start, end) => Some((Bound::Included(start), Bound::Excluded(end))),
        KeyRange::From(start) => Some((Bound::Included(start), Bound::Unbounded)),
    }
}

/// Copies a record out of its page.
pub(super) fn key_value(main: i64, record: &RevRecord<'_>) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(record.key),
        create_revision: record.create,
        mod_revision: main,
        version: record.version,
        value: Bytes::copy_from_slice(record.value),
        lease: record.lease,
    }
}

/// Reads the lease with this id from the `lease` table.
pub(super) fn lease(
    table: &impl ReadableTable<Slice, Slice>,
    id: LeaseId,
) -> Result<Option<LeaseRecord>, StoreError> {
    let key = lease_key(id.get());
    let Some(bytes) = table.get(key.as_slice())? else {
        return Ok(None);
    };
    let value = LeaseValue::decode(&key, bytes.value())?;
    Ok(Some(LeaseRecord { id, ttl_secs: value.ttl_secs, remaining_secs: value.remaining_secs }))
}

pub(super) fn missing(key: &[u8], at: RevisionPosition) -> StoreError {
    damaged(key, at, "the record is missing")
}

fn damaged(key: &[u8], at: RevisionPosition, what: &str) -> StoreError {
    StoreError::damaged(
        Table::Rev.name(),
        format!("revision {}.{} of key {}: {what}", at.main, at.sub, key.escape_ascii()),
    )
}
