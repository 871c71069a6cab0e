//! Serves reads from a consistent view of the store.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use redb::{ReadOnlyTable, ReadTransaction, ReadableTable, ReadableTableMetadata};

use k3s_server_base::proto::mvccpb::event::EventType;
use k3s_server_base::proto::mvccpb::{Event, KeyValue};
use k3s_server_base::types::{ClusterId, LeaseId, LogId, LogIndex, NodeId, Revision};

use super::engine::Engine;
use super::format::{self, Head, LeaseValue, RevRecord, RevisionPosition, Table};
use super::marks;
use super::stored::StoredValue;
use super::tables::{
    CUR, LEASE, LEASE_KEY, META, REV, alarms, lease_keys, membership, read_head, record,
};
use super::view::{self, KeyEntry, KeyVisitor, Keys, RevKey, Slice, StoreView};
use super::{Counts, KeyRange, LeaseRecord, RevisionEvents, StoreError};

/// A consistent, read-only view of the store. Later writes do not affect it, and neither does a
/// defragmentation or a restore.
pub struct ReadTxn {
    head: Head,
    pub(super) cur: ReadOnlyTable<Slice, Slice>,
    pub(super) rev: ReadOnlyTable<RevKey, Slice>,
    pub(super) meta: ReadOnlyTable<Slice, Slice>,
    pub(super) txn: ReadTransaction,
    /// Declared last so that it is dropped last, because closing the file invalidates open
    /// transactions.
    engine: Arc<Engine>,
}

impl std::fmt::Debug for ReadTxn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadTxn").field("head", &self.head).finish_non_exhaustive()
    }
}

impl ReadTxn {
    pub(super) fn begin(engine: Arc<Engine>) -> Result<Self, StoreError> {
        let txn = engine.begin_read()?;
        let meta = txn.open_table(META)?;
        let head = read_head(&meta)?;
        Ok(Self { head, cur: txn.open_table(CUR)?, rev: txn.open_table(REV)?, meta, txn, engine })
    }

    pub(super) fn keys(
        &self,
    ) -> Keys<'_, ReadOnlyTable<Slice, Slice>, ReadOnlyTable<RevKey, Slice>> {
        Keys { cur: &self.cur, rev: &self.rev, compacted: self.head.compacted }
    }

    /// Runs a read, and reports any damage that it finds to [`super::Store::failed`].
    pub(super) fn checked<T>(
        &self,
        read: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        self.engine.report_failure_of(read())
    }

    /// Returns the newest revision in this view.
    pub const fn revision(&self) -> Revision {
        Revision::new(self.head.revision)
    }

    /// Returns the last compacted revision, below which there is no history, or 0 before the first
    /// compaction.
    pub fn compacted(&self) -> Revision {
        Revision::new(self.head.compacted.max(0))
    }

    /// Returns a key and its value at revision `at`, or at the newest revision for `None`.
    pub fn get(&self, key: &[u8], at: Option<Revision>) -> Result<Option<KeyValue>, StoreError> {
        StoreView::get(self, key, at)
    }

    /// Calls `show` with the stored value of `entry`, without copying it out of its page.
    pub fn with_value<T>(
        &self,
        key: &[u8],
        entry: &KeyEntry,
        show: impl FnOnce(&StoredValue<'_>) -> T,
    ) -> Result<T, StoreError> {
        let show = |record: &RevRecord<'_>| show(&StoredValue { key, value: record.value, entry });
        self.checked(|| self.keys().with_value(key, entry, show))
    }

    /// Returns the change in the range's key count between `since` and `until`. Returns `None` if
    /// the history is unavailable or has more than `changes_max` changes.
    pub fn growth(
        &self,
        range: &KeyRange,
        since: Revision,
        until: Revision,
        changes_max: usize,
    ) -> Result<Option<i64>, StoreError> {
        self.checked(|| self.keys().growth(range, since, until, changes_max))
    }

    /// Returns the key-value that the change of `key` at `revision` replaced, for `prev_kv`.
    /// Returns `None` if there was none or it has been compacted.
    pub fn previous(&self, key: &[u8], revision: Revision) -> Result<Option<KeyValue>, StoreError> {
        if revision.get() <= self.head.compacted {
            return Ok(None);
        }
        self.checked(|| self.keys().before(key, revision))
    }

    /// Returns the events from revision `from` on, oldest first, for watchers that start in the
    /// past or have fallen behind. It reads whole revisions until about `bytes_max` is reached, and
    /// at least one revision if there is one.
    ///
    /// The second value is the revision up to which the history was scanned. The caller must check
    /// first that `from` is not compacted, because compacted events are silently missing.
    pub fn events(
        &self,
        from: Revision,
        range: Option<&KeyRange>,
        bytes_max: usize,
    ) -> Result<(Vec<RevisionEvents>, Revision), StoreError> {
        let mut found: Vec<RevisionEvents> = Vec::new();
        let mut bytes_read = 0_usize;
        let mut last_read = None;
        let mut looked_at = self.revision();

        self.changes(RevisionPosition::new(from.get().max(0), 0), &mut |change| {
            let revision = Revision::new(change.at.main);
            if let Some(last) = last_read.filter(|last| *last < revision && bytes_max <= bytes_read)
            {
                looked_at = last;
                return Ok(ControlFlow::Break(()));
            }
            last_read = Some(revision);
            bytes_read = bytes_read.saturating_add(change.stored_bytes());
            if range.is_none_or(|range| range.contains(change.key())) {
                RevisionEvents::append(&mut found, revision, change.event());
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((found, looked_at))
    }

    /// Calls `visit` with every change from the position `from` on, oldest first, until it breaks.
    /// Compacted changes are silently missing.
    pub fn changes(
        &self,
        from: RevisionPosition,
        visit: &mut ChangeVisitor<'_>,
    ) -> Result<(), StoreError> {
        self.checked(|| {
            for item in self.rev.range(&from.to_key()..)? {
                let (key, bytes) = item?;
                let at = RevisionPosition::from_key(key.value());
                if visit(&Change::decode(at, bytes.value())?)?.is_break() {
                    break;
                }
            }
            Ok(())
        })
    }

    /// Works like [`StoreView::visit`], but sees only the changes before the position `before`,
    /// which may be in the middle of a revision.
    pub fn visit_before(
        &self,
        range: &KeyRange,
        before: RevisionPosition,
        visit: &mut KeyVisitor<'_>,
    ) -> Result<(), StoreError> {
        self.checked(|| self.keys().visit(range, before, visit))
    }

    /// Returns the lease with this id, if it exists.
    pub fn lease(&self, id: LeaseId) -> Result<Option<LeaseRecord>, StoreError> {
        self.checked(|| view::lease(&self.txn.open_table(LEASE)?, id))
    }

    /// Returns all leases, ordered by id.
    pub fn leases(&self) -> Result<Vec<LeaseRecord>, StoreError> {
        self.checked(|| self.read_leases())
    }

    fn read_leases(&self) -> Result<Vec<LeaseRecord>, StoreError> {
        let mut leases = Vec::new();
        for item in self.txn.open_table(LEASE)?.iter()? {
            let (key, bytes) = item?;
            let id: [u8; 8] = key.value().try_into().map_err(|_| {
                StoreError::damaged(Table::Lease.name(), "a lease id is not eight bytes long")
            })?;
            let value = LeaseValue::decode(&id, bytes.value())?;
            leases.push(LeaseRecord {
                id: LeaseId::new(i64::from_be_bytes(id)),
                ttl_secs: value.ttl_secs,
                remaining_secs: value.remaining_secs,
            });
        }
        Ok(leases)
    }

    /// Returns the keys that are attached to a lease, in sorted order.
    pub fn lease_keys(&self, id: LeaseId) -> Result<Vec<Bytes>, StoreError> {
        self.checked(|| lease_keys(&self.txn.open_table(LEASE_KEY)?, id))
    }

    /// Returns the active alarms, each as the member and etcd's alarm type.
    pub fn alarms(&self) -> Result<Vec<(NodeId, i32)>, StoreError> {
        self.checked(|| alarms(&self.meta))
    }

    /// Returns the membership stored by [`super::WriteTxn::set_membership`].
    pub fn membership(&self) -> Result<Option<Bytes>, StoreError> {
        self.checked(|| membership(&self.meta))
    }

    /// Returns the record stored under `name` by [`super::WriteTxn::set_record`].
    pub fn record(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        self.checked(|| record(&self.meta, name))
    }

    /// Returns all metadata records, ordered by name.
    pub fn all_records(&self) -> Result<Vec<(String, Bytes)>, StoreError> {
        self.records("")
    }

    /// Returns all metadata records whose names start with `prefix`, ordered by name.
    pub fn records(&self, prefix: &str) -> Result<Vec<(String, Bytes)>, StoreError> {
        self.checked(|| {
            let start = format::record_key(prefix);
            let mut found = Vec::new();
            for item in self.meta.range(start.as_slice()..)? {
                let (key, bytes) = item?;
                let Some(rest) = key.value().strip_prefix(start.as_slice()) else { break };
                let blob = format::decode_plain(Table::Meta, key.value(), bytes.value())?;
                let name = format!("{prefix}{}", String::from_utf8_lossy(rest));
                found.push((name, Bytes::copy_from_slice(blob)));
            }
            Ok(found)
        })
    }

    /// Returns the id of the last applied entry.
    pub const fn applied(&self) -> Option<LogId> {
        self.head.applied
    }

    /// Returns the record counts. This is cheap, because they are read from the tables' roots.
    pub fn counts(&self) -> Result<Counts, StoreError> {
        self.checked(|| Ok(Counts { keys: self.cur.len()?, changes: self.rev.len()? }))
    }

    /// Returns the store's revision after the applied entry at `index`. This is known for the last
    /// 262,144 entries.
    pub fn revision_after(&self, index: LogIndex) -> Result<Option<Revision>, StoreError> {
        self.checked(|| marks::revision_after(&self.meta, index))
    }

    /// Returns the id of the cluster that this state belongs to.
    pub const fn cluster_id(&self) -> Option<ClusterId> {
        self.head.cluster
    }
}

impl StoreView for ReadTxn {
    fn revision(&self) -> Revision {
        Self::revision(self)
    }

    fn compacted_raw(&self) -> i64 {
        self.head.compacted
    }

    fn entry(&self, key: &[u8], at: Revision) -> Result<Option<KeyEntry>, StoreError> {
        self.checked(|| self.keys().entry(key, at))
    }

    fn visit(
        &self,
        range: &KeyRange,
        at: Revision,
        visit: &mut KeyVisitor<'_>,
    ) -> Result<(), StoreError> {
        self.visit_before(range, RevisionPosition::after(at), visit)
    }

    fn load(&self, key: &[u8], entry: &KeyEntry) -> Result<KeyValue, StoreError> {
        self.checked(|| self.keys().load(key, entry))
    }

    fn lease(&self, id: LeaseId) -> Result<Option<LeaseRecord>, StoreError> {
        Self::lease(self, id)
    }
}

/// A visitor that receives changes in order, and can stop the reading.
pub type ChangeVisitor<'a> = dyn FnMut(&Change<'_>) -> Result<ControlFlow<()>, StoreError> + 'a;

/// One change of one key, borrowed from its page.
#[derive(Debug)]
pub struct Change<'a> {
    /// The position of the change in the history.
    pub at: RevisionPosition,
    record: RevRecord<'a>,
}

impl<'a> Change<'a> {
    pub(super) fn decode(at: RevisionPosition, bytes: &'a [u8]) -> Result<Self, StoreError> {
        Ok(Self { at, record: RevRecord::decode(at, bytes)? })
    }

    /// Returns the key that was changed.
    pub const fn key(&self) -> &[u8] {
        self.record.key
    }

    /// Returns whether the key was written or deleted.
    pub const fn kind(&self) -> EventType {
        if self.record.tombstone { EventType::Delete } else { EventType::Put }
    }

    /// Returns the size of the change in the store.
    pub const fn stored_bytes(&self) -> usize {
        self.record.encoded_len()
    }

    /// Copies the change into a watch event. A deletion has only its key and revision.
    pub fn event(&self) -> Event {
        let kv = view::key_value(self.at.main, &self.record);
        Event { r#type: self.kind().into(), kv: Some(kv), prev_kv: None }
    }
}
