//! Decides what a server writes next to keep the records, from its own store.
//!
//! Every server reads its own history. The leader writes at once. Another server writes only what
//! the leader has left for a while, because the leader may run a release that keeps no records.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use k3s_server_appliance::boards::record;
use k3s_server_base::proto::etcdserverpb::{RequestOp, TxnRequest};
use k3s_server_base::timings::Timings;
use k3s_server_base::types::Revision;
use k3s_server_k3s::objects::{self, registry};
use k3s_server_store::mvcc::{ReadTxn, StoreError, StoreView as _};
use k3s_server_volumes::new_volumes;
use k3s_server_volumes::records::{RECORD_PREFIX, VolumeRecord};

use super::format::{Cursor, Deletion, INDEX_PREFIX};
use super::history::{self, Batch};
use super::ledger::{Ledger, Lookup, Now, SUMMARY_BYTES};
use super::retention;

/// The time for which a follower leaves a deletion to the leader.
const FOLLOWER_DELAY: Duration = Duration::from_secs(10);

/// The interval at which expired records are erased, and that while the quota is full.
const EXPIRY_INTERVAL: Duration = Duration::from_hours(1);
const EXPIRY_INTERVAL_WHEN_FULL: Duration = Duration::from_mins(1);

/// The number of requests after which a transaction takes no further deletion.
const REQUESTS_MAX: usize = 200;

/// The facts about a server that its store does not show.
#[derive(Clone, Copy, Debug)]
pub(super) struct ServerState {
    pub(super) instant: Instant,
    pub(super) now: Now,
    pub(super) is_leader: bool,
    /// Whether a batch could bring the datastore to its quota, at which Kubernetes could no longer
    /// begin a deletion.
    pub(super) is_full: bool,
}

/// What a server has to do.
pub(super) enum Step {
    Rest,
    /// The history has more changes than one step reads.
    ReadOn,
    Write(TxnRequest),
}

/// A server's state between two steps.
pub(super) struct Recorder {
    /// The space that all records may take.
    limit: u64,
    /// The position up to which this server has found nothing to record. The stored cursor moves
    /// only with a record, so that an idle cluster writes nothing.
    position: Cursor,
    /// The stored cursor that a follower is waiting to see move, and the start of that wait.
    waiting: Option<(Cursor, Instant)>,
    /// Whether a compaction has dropped changes that no server had read.
    has_gap: bool,
    last_expiry: Instant,
}

impl Recorder {
    pub(super) fn new(limit: u64, instant: Instant) -> Self {
        Self {
            limit,
            position: Cursor::default(),
            waiting: None,
            has_gap: false,
            last_expiry: instant,
        }
    }

    /// Returns what the server has to do next.
    pub(super) fn next_step(
        &mut self,
        view: &ReadTxn,
        server: &ServerState,
    ) -> Result<Step, StoreError> {
        let stored = view.get(&record::key::<Cursor>(), None)?;
        let cursor_revision = stored.as_ref().map_or(0, |stored| stored.mod_revision);
        let cursor =
            stored.and_then(|it| serde_json::from_slice(&it.value).ok()).unwrap_or_default();

        if let Some(transaction) = self.expiry(view, server)? {
            return Ok(Step::Write(transaction));
        }

        let batch = history::read(view, self.start(view, cursor))?;
        self.position = batch.first.unwrap_or(batch.next);
        if batch.first.is_none() {
            self.waiting = None;
            self.has_gap &= batch.has_more;
            return Ok(if batch.has_more { Step::ReadOn } else { Step::Rest });
        }

        if !self.may_write(cursor, server) || !view.alarms()?.is_empty() {
            return Ok(Step::Rest);
        }
        let mut transaction = record::swapping(cursor_revision, Some(&batch.next));
        if batch.objects.is_empty() {
            return Ok(Step::Write(transaction));
        }

        if server.is_full {
            return Ok(Step::Rest);
        }

        let index = Index::read(view)?;
        if let Some(erasing) = self.make_room(view, &index, &batch, server.now)? {
            return Ok(Step::Write(erasing));
        }

        let mut ledger = Ledger::new(index.deletions.clone(), self.limit);
        for object in &batch.objects {
            ledger.add(object, server.now, view)?;
        }
        if self.has_gap {
            ledger.mark_incomplete();
        }
        index.require_unchanged(&mut transaction, ledger.changed());
        transaction.success.extend(ledger.into_requests());
        Ok(Step::Write(transaction))
    }

    /// Returns the position of the first change that has to be read.
    fn start(&mut self, view: &ReadTxn, stored: Cursor) -> Cursor {
        let oldest = Cursor { revision: view.compacted().get() + 1, sub: 0 };
        let known = self.position.max(stored);

        // The server that was waiting knows that the dropped changes had a deletion.
        if known < oldest
            && self.waiting.is_some_and(|(cursor, _)| cursor == stored)
            && !self.has_gap
        {
            self.has_gap = true;
            tracing::warn!(
                "the history was compacted before some deleted objects were recorded; \
                 `k3s-server undelete NAMESPACE --from BACKUP` can still bring them back"
            );
        } else if self.waiting.is_some_and(|(cursor, _)| cursor != stored) {
            self.has_gap = false;
        }
        known.max(oldest)
    }

    /// Returns whether this server is the one to record a batch now.
    fn may_write(&mut self, stored: Cursor, server: &ServerState) -> bool {
        let now = server.instant;
        let since = match self.waiting {
            Some((cursor, since)) if cursor == stored => since,
            Some(_) | None => now,
        };
        self.waiting = Some((stored, since));

        server.is_leader || now.duration_since(since) >= Timings::of_process().pause(FOLLOWER_DELAY)
    }

    /// Returns the write that erases what has expired, if that is due. With a full quota, only the
    /// apps with data stay.
    fn expiry(
        &mut self,
        view: &ReadTxn,
        server: &ServerState,
    ) -> Result<Option<TxnRequest>, StoreError> {
        let elapsed = server.instant.duration_since(self.last_expiry);
        if elapsed < Timings::of_process().pause(EXPIRY_INTERVAL_WHEN_FULL) {
            return Ok(None);
        }
        let is_full = server.is_full;
        if !is_full && elapsed < EXPIRY_INTERVAL {
            return Ok(None);
        }

        let index = Index::read(view)?;
        let wanted_bytes = if is_full { 0 } else { self.limit };
        let mut transaction = self.erase(view, &index, wanted_bytes, server.now)?;
        if transaction.is_none() && !is_full {
            transaction = index.start_ages(server.now);
        }

        // One transaction may not suffice, but an alarm would refuse each repetition.
        if transaction.is_none() || !view.alarms()?.is_empty() {
            self.last_expiry = server.instant;
        }
        Ok(transaction)
    }

    /// Returns the write that makes room for a batch, if that lacks room.
    fn make_room(
        &self,
        view: &ReadTxn,
        index: &Index,
        batch: &Batch,
        now: Now,
    ) -> Result<Option<TxnRequest>, StoreError> {
        let limit = self.limit;
        let needed = batch.bytes() as u64 + 2 * SUMMARY_BYTES * batch.objects.len() as u64;
        let wanted_bytes = limit - needed.min(limit / 4);

        let used_bytes: u64 = index.deletions.iter().map(|deletion| deletion.bytes).sum();
        if used_bytes <= wanted_bytes {
            return Ok(None);
        }
        // The margin saves a second transaction for each of the next deletions.
        self.erase(view, index, wanted_bytes - limit / 32, now)
    }

    fn erase(
        &self,
        view: &ReadTxn,
        index: &Index,
        wanted_bytes: u64,
        now: Now,
    ) -> Result<Option<TxnRequest>, StoreError> {
        let deletions = index.deletions.clone();
        let groups = retention::to_erase(deletions, self.limit, wanted_bytes, now, view)?;

        let mut transaction = TxnRequest::default();
        for group in &groups {
            if transaction.success.len() >= REQUESTS_MAX {
                break;
            }
            if group.is_app() {
                let (namespace, deletion) = (group.namespace(), group.id());
                tracing::info!(namespace, deletion, "erasing the records of a deleted app");
            }
            index.require_unchanged(&mut transaction, group.parts());
            transaction.success.extend(group.parts().iter().flat_map(Deletion::erasing));
        }
        Ok(if groups.is_empty() { None } else { Some(transaction) })
    }
}

/// The summaries of all deletions in the local store.
struct Index {
    deletions: Vec<Deletion>,
    /// The revision of each summary, by its key.
    revisions: BTreeMap<Bytes, i64>,
}

impl Index {
    fn read(view: &ReadTxn) -> Result<Self, StoreError> {
        let mut index = Self { deletions: Vec::new(), revisions: BTreeMap::new() };
        objects::each_stored(view, INDEX_PREFIX, &mut |stored| {
            // A summary that this release cannot parse is neither continued nor erased.
            index.deletions.extend(serde_json::from_slice(&stored.value).ok());
            index.revisions.insert(stored.key, stored.mod_revision);
        })?;
        Ok(index)
    }

    /// Makes a transaction fail if a command or another server has changed one of these deletions.
    fn require_unchanged<'a>(
        &self,
        transaction: &mut TxnRequest,
        deletions: impl IntoIterator<Item = &'a Deletion>,
    ) {
        for deletion in deletions {
            let key = Bytes::from(deletion.index_key());
            let revision = self.revisions.get(&key).copied().unwrap_or(0);
            transaction.compare.push(objects::unchanged(key, revision));
        }
    }

    /// Returns the write with which the deletions begin to age that were recorded while the clock
    /// was not synchronized.
    fn start_ages(&self, now: Now) -> Option<TxnRequest> {
        let without_age = self.deletions.iter().filter(|deletion| deletion.kept_since.is_none());
        let without_age: Vec<_> = without_age.take(REQUESTS_MAX).collect();
        if !now.is_synchronized || without_age.is_empty() {
            return None;
        }

        let storing = |deletion: &&Deletion| -> RequestOp {
            Deletion { kept_since: Some(now.seconds), ..(*deletion).clone() }.storing()
        };
        let success = without_age.iter().map(storing).collect();
        let mut transaction = TxnRequest { success, ..TxnRequest::default() };
        self.require_unchanged(&mut transaction, without_age);
        Some(transaction)
    }
}

impl Lookup for ReadTxn {
    fn created(&self, key: &str, at: Option<i64>) -> Result<Option<i64>, StoreError> {
        let at = at.map_or(self.revision(), Revision::new);
        Ok(self.entry(key.as_bytes(), at)?.map(|entry| entry.create))
    }

    fn has_data(&self, volume: &str) -> Result<bool, StoreError> {
        if self.created(&registry::key(registry::VOLUMES, "", volume), None)?.is_some() {
            return Ok(true);
        }
        let Some(stored) = self.get(format!("{RECORD_PREFIX}{volume}").as_bytes(), None)? else {
            return Ok(false);
        };
        // A record that cannot be parsed may have copies.
        let record = serde_json::from_slice::<VolumeRecord>(&stored.value).ok();
        Ok(record.is_none_or(|record| record.last_generation().is_some()))
    }

    fn is_short_lived(&self, volume: &str) -> Result<bool, StoreError> {
        let stored = self.get(format!("{RECORD_PREFIX}{volume}").as_bytes(), None)?;
        let record = stored.and_then(|it| serde_json::from_slice::<VolumeRecord>(&it.value).ok());
        Ok(record.as_ref().is_some_and(new_volumes::is_short_lived))
    }
}
