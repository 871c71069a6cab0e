//! The store's only writer, which keeps its tables open for a whole batch of commands.
//!
//! A command's changes are collected under the next revision, and can be read back immediately.
//! [`WriteTxn::end_revision`] completes the revision and returns its events.
//!
//! # Invariants
//!
//! - A command without changes creates no revision.
//! - A key is attached to at most one lease, and only while it exists.

use std::ops::ControlFlow;

use bytes::Bytes;
use redb::{Table as RedbTable, WriteTransaction};

use k3s_server_base::limits::REVISION_EVENTS_BYTES_MAX;
use k3s_server_base::proto::mvccpb::event::EventType;
use k3s_server_base::proto::mvccpb::{Event, KeyValue};
use k3s_server_base::types::{ClusterId, LeaseId, LogId, NodeId, Revision};

use super::format::{
    self, CurRecord, FORMAT_KEY, HEAD_KEY, Head, LeaseValue, MEMBERSHIP_KEY, POSITION_BYTES,
    RevRecord, RevisionPosition, Table,
};
use super::marks::Marks;
use super::tables::{self, CUR, LEASE, LEASE_KEY, META, REV};
use super::view::{self, KeyEntry, KeyVisitor, Keys, RevKey, Slice, StoreView};
use super::{KeyRange, LeaseRecord, RevisionEvents, StoreError, event_bytes};

/// The store's write transaction. Its changes become visible together when its closure succeeds,
/// and are rolled back when it fails.
pub struct WriteTxn<'txn> {
    pub(super) head: Head,
    pub(super) cur: RedbTable<'txn, Slice, Slice>,
    pub(super) rev: RedbTable<'txn, RevKey, Slice>,
    pub(super) lease: RedbTable<'txn, Slice, Slice>,
    pub(super) lease_key: RedbTable<'txn, Slice, Slice>,
    pub(super) meta: RedbTable<'txn, Slice, Slice>,
    alarms: Vec<(NodeId, i32)>,
    marks: Marks,
    /// Whether a cluster metadata record was written since the store last cleared this flag.
    pub(super) has_set_record: bool,
    changes: Changes,
}

/// The number of keys that a delete looks up at a time. It is small in tests, so that they reach
/// it.
const DELETED_KEYS_MAX: usize = if cfg!(test) { 2 } else { 1_024 };

/// The changes of the revision in progress.
#[derive(Debug, Default)]
struct Changes {
    count: u32,
    /// The events, or none at all once they exceed [`REVISION_EVENTS_BYTES_MAX`].
    events: Vec<Event>,
    bytes: u64,
}

impl Changes {
    const fn is_empty(&self) -> bool {
        self.count == 0
    }

    fn push(&mut self, event: Event) {
        self.count += 1;
        self.bytes += event_bytes(&event);
        if REVISION_EVENTS_BYTES_MAX < self.bytes {
            self.events = Vec::new();
        } else if self.events.is_empty() {
            // Most revisions have one event, and the watchers' cache keeps the vector. A push would
            // allocate space for four.
            self.events = vec![event];
        } else {
            self.events.push(event);
        }
    }
}

impl std::fmt::Debug for WriteTxn<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriteTxn").field("head", &self.head).finish_non_exhaustive()
    }
}

impl<'txn> WriteTxn<'txn> {
    /// Opens the tables of an initialised file.
    pub(super) fn open(txn: &'txn WriteTransaction) -> Result<Self, StoreError> {
        let meta = txn.open_table(META)?;
        let head = tables::read_head(&meta)?;
        Ok(Self {
            head,
            cur: txn.open_table(CUR)?,
            rev: txn.open_table(REV)?,
            lease: txn.open_table(LEASE)?,
            lease_key: txn.open_table(LEASE_KEY)?,
            alarms: tables::alarms(&meta)?,
            meta,
            marks: Marks::new(head.revision),
            has_set_record: false,
            changes: Changes::default(),
        })
    }

    /// Creates the tables of a new file.
    pub(super) fn initialize(txn: &'txn WriteTransaction) -> Result<(), StoreError> {
        let mut meta = txn.open_table(META)?;
        meta.insert(FORMAT_KEY, format::encode_file_version(format::FILE_VERSION).as_slice())?;
        meta.insert(HEAD_KEY, Head::default().encode().as_slice())?;
        drop(meta);
        Self::open(txn).map(drop)
    }

    /// Returns whether the last command has ended its revision.
    pub(super) const fn is_between_commands(&self) -> bool {
        self.changes.is_empty()
    }

    /// Writes the head record and the revision marks. This is the last step before a commit.
    pub(super) fn finish(&mut self) -> Result<(), StoreError> {
        self.marks.store(&mut self.meta)?;
        self.meta.insert(HEAD_KEY, self.head.encode().as_slice())?;
        Ok(())
    }

    pub(super) fn keys(
        &self,
    ) -> Keys<'_, RedbTable<'txn, Slice, Slice>, RedbTable<'txn, RevKey, Slice>> {
        Keys { cur: &self.cur, rev: &self.rev, compacted: self.head.compacted }
    }

    /// Writes a key and attaches it to `lease`, which must exist or be 0 for none. The key is
    /// detached from any other lease.
    pub fn put(&mut self, key: &Bytes, value: &Bytes, lease: i64) -> Result<(), StoreError> {
        let old = self.keys().newest(key)?;
        let at = self.next_position();
        let existing = old.filter(|old| !old.tombstone);
        let new = CurRecord {
            at,
            tombstone: false,
            create: existing.map_or(at.main, |old| old.create),
            version: existing.map_or(1, |old| old.version.saturating_add(1)),
            lease,
        };
        self.write(key, value, &new, old)?;
        let detached = existing.map_or(0, |old| old.lease);
        if detached != lease {
            self.detach(detached, key)?;
            self.attach(lease, key)?;
        }
        self.changes.push(Event {
            r#type: EventType::Put.into(),
            kv: Some(KeyValue {
                key: key.clone(),
                create_revision: new.create,
                mod_revision: at.main,
                version: new.version,
                value: value.clone(),
                lease,
            }),
            prev_kv: None,
        });
        Ok(())
    }

    /// Deletes every key of the range, in key order, and returns their number.
    pub fn delete_range(&mut self, range: &KeyRange) -> Result<u64, StoreError> {
        let mut rest = range.clone();
        let before = self.changes.count;
        loop {
            let mut matched = Vec::new();
            StoreView::visit(self, &rest, StoreView::revision(self), &mut |key, _| {
                matched.push(Bytes::copy_from_slice(key));
                let is_full = matched.len() == DELETED_KEYS_MAX;
                Ok(if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })?;
            for key in &matched {
                self.delete(key)?;
            }
            match (matched.into_iter().nth(DELETED_KEYS_MAX - 1), &mut rest) {
                (Some(last), KeyRange::Span(start, _) | KeyRange::From(start)) => *start = last,
                _ => return Ok(u64::from(self.changes.count - before)),
            }
        }
    }

    fn delete(&mut self, key: &Bytes) -> Result<(), StoreError> {
        let Some(old) = self.keys().newest(key)?.filter(|old| !old.tombstone) else {
            return Ok(());
        };
        let at = self.next_position();
        let new = CurRecord { at, tombstone: true, create: 0, version: 0, lease: 0 };
        self.write(key, &[], &new, Some(old))?;
        self.detach(old.lease, key)?;
        self.changes.push(Event {
            r#type: EventType::Delete.into(),
            kv: Some(KeyValue { key: key.clone(), mod_revision: at.main, ..Default::default() }),
            prev_kv: None,
        });
        Ok(())
    }

    /// Completes the command's revision and returns its events, or `None` if the command changed no
    /// key.
    pub fn end_revision(&mut self) -> Option<RevisionEvents> {
        if self.changes.is_empty() {
            return None;
        }
        self.head.revision += 1;
        let Changes { events, .. } = std::mem::take(&mut self.changes);
        Some(RevisionEvents { revision: Revision::new(self.head.revision), events })
    }

    /// Creates or replaces the record of a lease.
    pub fn set_lease(&mut self, lease: &LeaseRecord) -> Result<(), StoreError> {
        let key = format::lease_key(lease.id.get());
        let value = LeaseValue { ttl_secs: lease.ttl_secs, remaining_secs: lease.remaining_secs };
        self.lease.insert(key.as_slice(), value.encode(&key).as_slice())?;
        Ok(())
    }

    /// Removes a lease and deletes its attached keys, in key order.
    pub fn revoke_lease(&mut self, id: LeaseId) -> Result<(), StoreError> {
        for key in tables::lease_keys(&self.lease_key, id)? {
            self.delete(&key)?;
        }
        self.lease.remove(format::lease_key(id.get()).as_slice())?;
        Ok(())
    }

    /// Returns the active alarms, each as the member and etcd's alarm type.
    pub fn alarms(&self) -> &[(NodeId, i32)] {
        &self.alarms
    }

    /// Raises an alarm, unless it is already active.
    pub fn raise_alarm(&mut self, member: NodeId, kind: i32) -> Result<(), StoreError> {
        if !self.alarms.contains(&(member, kind)) {
            let key = format::alarm_key(member, kind);
            let record = format::encode_plain(Table::Meta, &key, &[]);
            self.meta.insert(key.as_slice(), record.as_slice())?;
            self.alarms = tables::alarms(&self.meta)?;
        }
        Ok(())
    }

    /// Clears an alarm, and returns whether it was active.
    pub fn clear_alarm(&mut self, member: NodeId, kind: i32) -> Result<bool, StoreError> {
        let raised = self.meta.remove(format::alarm_key(member, kind).as_slice())?.is_some();
        self.alarms.retain(|alarm| *alarm != (member, kind));
        Ok(raised)
    }

    /// Records the id of the last applied entry, which is committed atomically with that entry's
    /// changes.
    pub fn set_applied(&mut self, id: LogId) {
        self.head.applied = Some(id);
        self.marks.note(id.index, self.head.revision);
    }

    /// Returns the id of the last applied entry.
    pub const fn applied(&self) -> Option<LogId> {
        self.head.applied
    }

    /// Sets the id of the cluster that this state belongs to.
    pub const fn set_cluster_id(&mut self, id: ClusterId) {
        self.head.cluster = Some(id);
    }

    /// Stores Raft's membership together with the state. The store does not interpret the bytes.
    pub fn set_membership(&mut self, blob: &[u8]) -> Result<(), StoreError> {
        let record = format::encode_plain(Table::Meta, MEMBERSHIP_KEY, blob);
        self.meta.insert(MEMBERSHIP_KEY, record.as_slice())?;
        Ok(())
    }

    /// Returns the membership stored by [`Self::set_membership`].
    pub fn membership(&self) -> Result<Option<Bytes>, StoreError> {
        tables::membership(&self.meta)
    }

    /// Stores a cluster metadata record under `name`. The store does not interpret the bytes.
    pub fn set_record(&mut self, name: &str, blob: &[u8]) -> Result<(), StoreError> {
        self.has_set_record = true;
        let key = format::record_key(name);
        let record = format::encode_plain(Table::Meta, &key, blob);
        self.meta.insert(key.as_slice(), record.as_slice())?;
        Ok(())
    }

    /// Returns the record stored under `name` by [`Self::set_record`].
    pub fn record(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        tables::record(&self.meta, name)
    }

    fn next_position(&self) -> RevisionPosition {
        RevisionPosition::new(self.head.revision + 1, self.changes.count)
    }

    /// Writes a change to the tables `rev` and `cur`.
    fn write(
        &mut self,
        key: &[u8],
        value: &[u8],
        new: &CurRecord,
        old: Option<CurRecord>,
    ) -> Result<(), StoreError> {
        self.remember(key, value, new, old)?;
        self.cur.insert(key, new.encode(key).as_slice())?;
        Ok(())
    }

    /// Writes a change to the `rev` table. The caller must write `new` to the `cur` table.
    pub(super) fn remember(
        &mut self,
        key: &[u8],
        value: &[u8],
        new: &CurRecord,
        old: Option<CurRecord>,
    ) -> Result<(), StoreError> {
        let record = RevRecord {
            tombstone: new.tombstone,
            previous: old.map(|old| old.at),
            create: new.create,
            version: new.version,
            lease: new.lease,
            key,
            value,
        };
        let len = record.encoded_len();
        let mut page = self.rev.insert_reserve(&new.at.to_key(), len)?;
        record.encode(new.at, page.as_mut());
        drop(page);
        self.grow(POSITION_BYTES + len);
        if old.is_none() {
            self.grow(key.len() + CurRecord::ENCODED_LEN);
        }
        Ok(())
    }

    pub(super) fn attach(&mut self, lease: i64, key: &[u8]) -> Result<(), StoreError> {
        if lease != 0 {
            let attachment = format::attachment_key(lease, key);
            let record = format::encode_plain(Table::LeaseKey, &attachment, &[]);
            self.lease_key.insert(attachment.as_slice(), record.as_slice())?;
            self.grow(attachment.len() + record.len());
        }
        Ok(())
    }

    pub(super) fn detach(&mut self, lease: i64, key: &[u8]) -> Result<(), StoreError> {
        if lease != 0 {
            let attachment = format::attachment_key(lease, key);
            let removed = self.lease_key.remove(attachment.as_slice())?;
            let Some(len) = removed.map(|record| record.value().len()) else {
                let what =
                    format!("key {} is missing from the keys of its lease", key.escape_ascii());
                return Err(StoreError::damaged(Table::LeaseKey.name(), what));
            };
            self.shrink(attachment.len() + len);
        }
        Ok(())
    }

    pub(super) const fn grow(&mut self, bytes: usize) {
        self.head.bytes = self.head.bytes.saturating_add(bytes as u64);
    }

    pub(super) const fn shrink(&mut self, bytes: usize) {
        self.head.bytes = self.head.bytes.saturating_sub(bytes as u64);
    }
}

impl StoreView for WriteTxn<'_> {
    /// Returns the newest revision, which includes the current command once that has changed a key.
    fn revision(&self) -> Revision {
        Revision::new(self.head.revision + i64::from(!self.changes.is_empty()))
    }

    fn compacted_raw(&self) -> i64 {
        self.head.compacted
    }

    fn entry(&self, key: &[u8], at: Revision) -> Result<Option<KeyEntry>, StoreError> {
        self.keys().entry(key, at)
    }

    fn visit(
        &self,
        range: &KeyRange,
        at: Revision,
        visit: &mut KeyVisitor<'_>,
    ) -> Result<(), StoreError> {
        self.keys().visit(range, RevisionPosition::after(at), visit)
    }

    fn load(&self, key: &[u8], entry: &KeyEntry) -> Result<KeyValue, StoreError> {
        self.keys().load(key, entry)
    }

    fn lease(&self, id: LeaseId) -> Result<Option<LeaseRecord>, StoreError> {
        view::lease(&self.lease, id)
    }
}
