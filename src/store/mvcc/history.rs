//! Imports another datastore's history into this store, with its original revisions.
//!
//! Kubernetes clients remember revisions. An imported key therefore keeps its revision numbers, and
//! the store continues from the other datastore's last revision.
//!
//! # Invariants
//!
//! - The tables are the same as after ordinary writes. Every record links to the key's previous
//!   change, and an existing key is attached to its lease.
//! - Changes arrive in order, and a record is never overwritten.

use std::collections::BTreeMap;

use bytes::Bytes;

use k3s_server_base::types::Revision;

use super::format::{CurRecord, RevisionPosition};
use super::{StoreError, WriteTxn};

/// One change of one key, as recorded by another datastore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    pub revision: i64,
    /// The zero-based index of the change within its revision.
    pub sub: u32,
    /// The key that was changed.
    pub key: Bytes,
    /// The written value, or `None` for a deletion.
    pub written: Option<WrittenValue>,
}

/// The value and metadata that a key was written with.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WrittenValue {
    /// The revision in which the key was created.
    pub create: i64,
    /// The number of writes to the key, including its creation, or 1 if the datastore does not
    /// count them.
    pub version: i64,
    /// The id of the key's lease, or 0 for none.
    pub lease: i64,
    /// The value that was written.
    pub value: Bytes,
}

impl KeyChange {
    /// Returns the combined length of the key and the value.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.written.as_ref().map_or(0, |written| written.value.len())
    }
}

/// An importer of key changes, which buffers the newest change of each key.
///
/// Changes arrive in revision order, while the `cur` table is sorted by key, so each change would
/// rewrite a random page. The newest changes are therefore collected here and written in key order.
///
/// The store lacks the buffered changes until [`HistoryImporter::settle`] is called.
#[derive(Debug, Default)]
pub struct HistoryImporter {
    newest: BTreeMap<Box<[u8]>, CurRecord>,
    bytes: usize,
}

/// The approximate size limit of the buffer. It is small in tests, so that they reach it.
const HELD_BYTES: usize = if cfg!(test) { 4 << 10 } else { 16 << 20 };

/// The memory overhead per key.
const KEY_OVERHEAD_BYTES: usize = 128;

impl HistoryImporter {
    /// Imports one change. Returns `false`, and changes nothing, if a later change has already been
    /// imported.
    pub fn take(&mut self, txn: &mut WriteTxn<'_>, change: &KeyChange) -> Result<bool, StoreError> {
        let KeyChange { revision, sub, key, written } = change;
        let at = RevisionPosition::new(*revision, *sub);

        let cached = self.newest.get_mut(&**key);
        let old = match &cached {
            Some(record) => Some(**record),
            None => txn.keys().newest(key)?,
        };
        if *revision < txn.head.revision || old.is_some_and(|old| at <= old.at) {
            return Ok(false);
        }

        let deleted = WrittenValue::default();
        let &WrittenValue { create, version, lease, ref value } =
            written.as_ref().unwrap_or(&deleted);
        let new = CurRecord { at, tombstone: written.is_none(), create, version, lease };
        txn.remember(key, value, &new, old)?;
        match cached {
            Some(record) => *record = new,
            None => {
                self.newest.insert(Box::from(&**key), new);
                self.bytes += key.len() + KEY_OVERHEAD_BYTES;
            }
        }

        let old_lease = old.map_or(0, |old| old.lease);
        if old_lease != lease {
            txn.detach(old_lease, key)?;
            txn.attach(lease, key)?;
        }

        txn.head.revision = *revision;
        Ok(true)
    }

    /// Returns whether the buffer is full, so that [`HistoryImporter::settle`] should be called.
    pub const fn is_full(&self) -> bool {
        HELD_BYTES <= self.bytes
    }

    /// Writes the buffered changes to the store.
    pub fn settle(&mut self, txn: &mut WriteTxn<'_>) -> Result<(), StoreError> {
        self.bytes = 0;
        for (key, newest) in std::mem::take(&mut self.newest) {
            txn.cur.insert(&*key, newest.encode(&key).as_slice())?;
        }
        Ok(())
    }
}

impl WriteTxn<'_> {
    /// Advances the store's revision to at least `revision`, even if no remaining key has that
    /// revision.
    pub fn reach(&mut self, revision: Revision) {
        self.head.revision = self.head.revision.max(revision.get());
    }
}
