//! Imports another datastore's history into this store, with its original revisions.
//!
//! Kubernetes' clients remember revisions. So an imported key keeps the numbers under which they
//! know it, and the store goes on where the other one ended.
//!
//! # Invariants
//!
//! - The tables are what writes would have left: every record is linked to the key's change before
//!   it, and a key that exists hangs on its lease.
//! - Changes come in their order; a record is never written over.

use std::collections::BTreeMap;

use bytes::Bytes;

use k3s_server_base::types::Revision;

use super::format::{CurRecord, RevisionPosition};
use super::{StoreError, WriteTxn};

/// One change of one key, as another datastore remembers it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    pub revision: i64,
    /// The zero-based index of the change within its revision.
    pub sub: u32,
    /// The key.
    pub key: Bytes,
    /// The written value, or `None` for a deletion.
    pub written: Option<WrittenValue>,
}

/// The value and metadata that a key was written with.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WrittenValue {
    /// Revision in which the key was created.
    pub create: i64,
    /// Writes since then, the creation included; 1 where the datastore does not count them.
    pub version: i64,
    /// The lease it hangs on; 0 for none.
    pub lease: i64,
    /// The value.
    pub value: Bytes,
}

impl KeyChange {
    /// Length of key and value.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.written.as_ref().map_or(0, |written| written.value.len())
    }
}

/// The newest change of each key, as long as it is held in memory.
///
/// Changes come in the order of their revisions, and the keys' table has that of the keys. Each
/// change would rewrite a page anywhere in it. So the newest ones gather here, and go there in the
/// order of the keys.
///
/// Until [`Takeover::settle`] the store lacks what is held.
#[derive(Debug, Default)]
pub struct Takeover {
    newest: BTreeMap<Box<[u8]>, CurRecord>,
    bytes: usize,
}

/// Held at most, about. Little in tests, so that they get there.
const HELD_BYTES: usize = if cfg!(test) { 4 << 10 } else { 16 << 20 };

/// The memory overhead per key.
const HELD_BESIDE: usize = 128;

impl Takeover {
    /// Takes over one change. `false`, and nothing is changed, if there is a later one already.
    pub fn take(&mut self, txn: &mut WriteTxn<'_>, change: &KeyChange) -> Result<bool, StoreError> {
        let KeyChange { revision, sub, key, written } = change;
        let at = RevisionPosition::new(*revision, *sub);
        let held = self.newest.get_mut(&**key);
        let old = match &held {
            Some(held) => Some(**held),
            None => txn.keys().newest(key)?,
        };
        if *revision < txn.head.revision || old.is_some_and(|old| at <= old.at) {
            return Ok(false);
        }
        let deleted = WrittenValue::default();
        let WrittenValue { create, version, lease, value } = written.as_ref().unwrap_or(&deleted);
        let (create, version, lease) = (*create, *version, *lease);
        let new = CurRecord { at, tombstone: written.is_none(), create, version, lease };
        txn.remember(key, value, &new, old)?;
        match held {
            Some(held) => *held = new,
            None => {
                self.newest.insert(Box::from(&**key), new);
                self.bytes += key.len() + HELD_BESIDE;
            }
        }
        let detached = old.map_or(0, |old| old.lease);
        if detached != lease {
            txn.detach(detached, key)?;
            txn.attach(lease, key)?;
        }
        txn.head.revision = *revision;
        Ok(true)
    }

    /// Whether it is time to [`Takeover::settle`].
    pub const fn is_full(&self) -> bool {
        HELD_BYTES <= self.bytes
    }

    /// Brings what is held into the store.
    pub fn settle(&mut self, txn: &mut WriteTxn<'_>) -> Result<(), StoreError> {
        self.bytes = 0;
        for (key, newest) in std::mem::take(&mut self.newest) {
            txn.cur.insert(&*key, newest.encode(&key).as_slice())?;
        }
        Ok(())
    }
}

impl WriteTxn<'_> {
    /// Goes on after this revision, though no key that is left has it.
    pub fn reach(&mut self, revision: Revision) {
        self.head.revision = self.head.revision.max(revision.get());
    }
}
