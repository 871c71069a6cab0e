//! Decides what a server writes next to keep the records, from its own copy of the datastore.
//!
//! Every server reads its own history. The leader writes at once. Another server writes only what
//! the leader has left for a while, because the leader's recorder may have stopped.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::assignment::{self, Assignment, Lookup, Now, SUMMARY_BYTES};
use super::backlog::Backlog;
use super::format::{self, Cursor, Deletion, INDEX_PREFIX};
use super::history::{self, Batch, DeletedObject};
use super::retention;
use super::write_limit::WriteLimit;
use k3s_server_appliance::boards::record;
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_base::timings::Timings;
use k3s_server_k3s::objects::view::{DatastoreView, KeySpan, ReadError};
use k3s_server_k3s::objects::{self, registry};
use k3s_server_volumes::model::records::{RECORD_PREFIX, VolumeRecord};
use k3s_server_volumes::rules::new_volumes;

/// The time for which a follower leaves a deletion to the leader.
const FOLLOWER_DELAY: Duration = Duration::from_secs(10);

/// The interval at which expired records are erased.
const EXPIRY_INTERVAL: Duration = Duration::from_hours(1);

/// The facts about a server that its store does not show.
#[derive(Clone, Copy, Debug)]
pub(super) struct ServerState {
    pub(super) instant: Instant,
    pub(super) now: Now,
    pub(super) is_leader: bool,
    /// Whether a batch could bring the datastore to its quota, at which Kubernetes could no longer
    /// begin a deletion.
    pub(super) is_full: bool,
    /// Whether an alarm stops all writes.
    pub(super) has_alarm: bool,
}

/// What a server has to do.
pub(super) enum Step {
    Rest,
    /// The backlog has more deletions than one step reads.
    ReadOn,
    /// The caller passes the result to [`Recorder::written`] or [`Recorder::refused`], if there is
    /// one.
    Write(TxnRequest),
}

/// A server's state between two steps.
pub(super) struct Recorder {
    /// The space that all records may take.
    limit: u64,
    /// What the server accepts in one request, and what is tried next.
    configured_write_limit: WriteLimit,
    write_limit: WriteLimit,
    /// The deletions that may need a record. The stored cursor moves only with a record, so that an
    /// idle cluster writes nothing.
    pub(super) backlog: Backlog,
    /// The stored cursor that a follower is waiting to see move, and the start of that wait.
    waiting: Option<(Cursor, Instant)>,
    /// Whether an object since the last record may have been missed.
    has_gap: bool,
    last_expiry: Instant,
    /// Whether the last write was one of the expiry, and whether that has to continue.
    expiry: Expiry,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Expiry {
    Finished,
    Writing,
    Continues,
}

/// Returns the stored cursor, and the revision of its key.
pub(super) fn stored_cursor(view: &DatastoreView<'_>) -> Result<(Cursor, i64), ReadError> {
    let Some(stored) = view.get(record::key::<Cursor>())? else { return Ok(Default::default()) };
    Ok((serde_json::from_slice(&stored.value).unwrap_or_default(), stored.mod_revision))
}

impl Recorder {
    pub(super) fn new(limit: u64, write_limit: WriteLimit, instant: Instant) -> Self {
        Self {
            limit,
            configured_write_limit: write_limit,
            write_limit,
            backlog: Backlog::default(),
            waiting: None,
            has_gap: false,
            last_expiry: instant,
            expiry: Expiry::Finished,
        }
    }

    /// Returns the time at which [`Self::next_step`] has work although nothing is deleted.
    pub(super) fn next_expiry(&self) -> Instant {
        self.last_expiry + EXPIRY_INTERVAL
    }

    /// Notes that the last write has succeeded.
    pub(super) const fn written(&mut self) {
        self.write_limit = self.configured_write_limit;
        if matches!(self.expiry, Expiry::Writing) {
            self.expiry = Expiry::Continues;
        }
    }

    /// Notes that the server will never accept the last write. The next one is smaller, until an
    /// object is left out, so no write is repeated for ever.
    pub(super) const fn refused(&mut self) {
        self.write_limit = self.write_limit.halved();
    }

    /// Notes that deleted objects may have been missed, which the next records then say.
    pub(super) fn note_gap(&mut self) {
        if !self.has_gap {
            tracing::warn!(
                "the history was compacted before some deleted objects were recorded; \
                 `k3s-server undelete NAMESPACE --from BACKUP` can still bring them back"
            );
        }
        self.has_gap = true;
    }

    /// Returns what the server has to do next.
    pub(super) fn next_step(
        &mut self,
        view: &DatastoreView<'_>,
        server: &ServerState,
    ) -> Result<Step, ReadError> {
        let (cursor, cursor_revision) = stored_cursor(view)?;
        self.backlog.drop_before(cursor);
        if self.waiting.take_if(|(awaited, _)| *awaited != cursor).is_some() {
            self.has_gap = false;
        }

        if let Some(transaction) = self.expire(view, server)? {
            return Ok(Step::Write(transaction));
        }
        if self.backlog.is_empty() || (self.waiting.is_some() && !self.may_write(cursor, server)) {
            return Ok(Step::Rest);
        }

        let batch = history::read(view, &self.backlog, self.write_limit.requests)?;
        if batch.has_gap {
            self.note_gap();
        }
        self.backlog.drop_before(batch.first.unwrap_or(batch.next));
        if batch.first.is_none() {
            self.waiting = None;
            self.has_gap &= !self.backlog.is_empty();
            return Ok(Step::ReadOn);
        }

        if !self.may_write(cursor, server) || server.has_alarm {
            return Ok(Step::Rest);
        }
        if batch.objects.is_empty() {
            return Ok(Step::Write(record::swapping(cursor_revision, Some(&batch.next))));
        }
        if server.is_full {
            return Ok(Step::Rest);
        }

        let index = Index::read(view)?;
        if let Some(erasing) = self.make_room(view, &index, &batch, server.now)? {
            return Ok(Step::Write(erasing));
        }
        self.record(view, &index, batch, cursor_revision, server.now)
    }

    /// Returns the write with as many objects of a batch as fit into it. An object that does not
    /// fit alone gets a record without its value, or else none.
    fn record(
        &mut self,
        view: &DatastoreView<'_>,
        index: &Index,
        Batch { mut objects, mut next, .. }: Batch,
        cursor_revision: i64,
        now: Now,
    ) -> Result<Step, ReadError> {
        loop {
            let mut transaction = record::swapping(cursor_revision, Some(&next));
            self.add_records(&mut transaction, view, index, &objects, now)?;
            if self.write_limit.allows(&transaction) {
                return Ok(Step::Write(transaction));
            }

            match &mut objects[..] {
                [object] if object.value_bytes() > 0 => {
                    tracing::warn!(
                        "the deleted object {} is too large for a whole record",
                        object.key
                    );
                    object.drop_largest_value();
                }
                [object] => {
                    tracing::warn!(
                        "the deleted object {} gets no record, because no write with it fits",
                        object.key
                    );
                    self.backlog.drop_before(self.backlog.cursor_after(object.position()));
                    self.write_limit = self.configured_write_limit;
                    self.has_gap = true;
                    return Ok(Step::ReadOn);
                }
                _ => {
                    let kept = objects.len() - objects.len().div_ceil(4);
                    next = objects[kept].position();
                    objects.truncate(kept);
                }
            }
        }
    }

    fn add_records(
        &self,
        transaction: &mut TxnRequest,
        view: &DatastoreView<'_>,
        index: &Index,
        objects: &[DeletedObject],
        now: Now,
    ) -> Result<(), ReadError> {
        let mut assignment = Assignment::new(index.deletions.clone(), self.limit);
        for object in objects {
            assignment.add(object, now, view)?;
        }
        if self.has_gap {
            assignment.mark_incomplete();
        }

        index.require_unchanged(transaction, assignment.changed());
        transaction.success.extend(assignment.into_requests(view)?);
        Ok(())
    }

    /// Returns whether this server is the one to record a batch now.
    fn may_write(&mut self, stored: Cursor, server: &ServerState) -> bool {
        let now = server.instant;
        let (_, since) = *self.waiting.get_or_insert((stored, now));
        server.is_leader || now.duration_since(since) >= Timings::of_process().pause(FOLLOWER_DELAY)
    }

    /// Returns the write that erases what has expired, if that is due. Only after a write that has
    /// succeeded does another one follow within the hour.
    fn expire(
        &mut self,
        view: &DatastoreView<'_>,
        server: &ServerState,
    ) -> Result<Option<TxnRequest>, ReadError> {
        let continues = std::mem::replace(&mut self.expiry, Expiry::Finished) == Expiry::Continues;
        if !continues && server.instant < self.next_expiry() {
            return Ok(None);
        }
        self.last_expiry = server.instant;
        // No deletion lasts this long, so a later one lacks nothing.
        self.has_gap &= !self.backlog.is_empty();

        let index = Index::read(view)?;
        let mut transaction = self.erase(view, &index, self.limit, server.now)?;
        if transaction.is_none() && !server.is_full {
            transaction = index.start_ages(self.write_limit, server.now);
        }

        if transaction.is_some() {
            self.expiry = Expiry::Writing;
        }
        Ok(transaction)
    }

    /// Returns the write that makes room for a batch, if that lacks room.
    fn make_room(
        &self,
        view: &DatastoreView<'_>,
        index: &Index,
        batch: &Batch,
        now: Now,
    ) -> Result<Option<TxnRequest>, ReadError> {
        let limit = self.limit;
        let value_bytes: usize = batch.objects.iter().map(DeletedObject::value_bytes).sum();
        let needed = value_bytes as u64 + 2 * SUMMARY_BYTES * batch.objects.len() as u64;
        let wanted_bytes = limit - needed.min(limit / 4);

        let used_bytes: u64 = index.deletions.iter().map(|deletion| deletion.bytes).sum();
        if used_bytes <= wanted_bytes {
            return Ok(None);
        }
        // The margin saves a second transaction for each of the next deletions.
        self.erase(view, index, wanted_bytes - limit / 32, now)
    }

    /// Returns the write that erases the groups that have to go. Only a group that no write can
    /// hold is erased in several.
    fn erase(
        &self,
        view: &DatastoreView<'_>,
        index: &Index,
        wanted_bytes: u64,
        now: Now,
    ) -> Result<Option<TxnRequest>, ReadError> {
        let deletions = index.deletions.clone();
        let groups = retention::to_erase(deletions, self.limit, wanted_bytes, now, view)?;

        let mut transaction = TxnRequest::default();
        for group in &groups {
            let mut erasing = TxnRequest::default();
            index.require_unchanged(&mut erasing, group.parts());
            erasing.success.extend(group.parts().iter().flat_map(Deletion::erasing));

            if !self.write_limit.extend(&mut transaction, erasing) {
                if transaction.success.is_empty() {
                    transaction = self.erase_partly(view, index, group.first())?;
                }
                break;
            }
            if group.is_app() {
                let (namespace, deletion) = (group.namespace(), group.id());
                tracing::info!(namespace, deletion, "erasing the records of a deleted app");
            }
        }
        Ok(if transaction.success.is_empty() { None } else { Some(transaction) })
    }

    /// Returns the write that erases the keys of a deletion's volumes, and once they are gone, the
    /// deletion itself.
    fn erase_partly(
        &self,
        view: &DatastoreView<'_>,
        index: &Index,
        deletion: &Deletion,
    ) -> Result<TxnRequest, ReadError> {
        let mut transaction = TxnRequest::default();
        index.require_unchanged(&mut transaction, [deletion]);

        for key in deletion.volumes().map(|volume| format::volume_key(volume)) {
            if view.entry(key.clone())?.is_some()
                && !self.write_limit.push(&mut transaction, vec![format::delete(key)])
            {
                return Ok(transaction);
            }
        }
        let without_volumes = Deletion { claims: BTreeMap::new(), ..deletion.clone() };
        self.write_limit.push(&mut transaction, without_volumes.erasing());
        Ok(transaction)
    }
}

/// The summaries of all deletions in the datastore.
struct Index {
    deletions: Vec<Deletion>,
    /// The revision of each summary, by its key.
    revisions: BTreeMap<Bytes, i64>,
}

impl Index {
    fn read(view: &DatastoreView<'_>) -> Result<Self, ReadError> {
        let mut index = Self { deletions: Vec::new(), revisions: BTreeMap::new() };
        view.each(KeySpan::under(INDEX_PREFIX), &mut |stored| {
            // A summary that this release cannot parse is neither continued nor erased.
            if let Ok(mut deletion) = serde_json::from_slice(&stored.value) {
                // Release 0.12.0 has stored lists of any length.
                assignment::limit_lists(&mut deletion);
                index.deletions.push(deletion);
            }
            index.revisions.insert(stored.key, stored.mod_revision);
            Ok(())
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
    fn start_ages(&self, write_limit: WriteLimit, now: Now) -> Option<TxnRequest> {
        if !now.is_synchronized {
            return None;
        }

        let mut transaction = TxnRequest::default();
        for deletion in self.deletions.iter().filter(|deletion| deletion.kept_since.is_none()) {
            let aging = Deletion { kept_since: Some(now.seconds), ..deletion.clone() };
            let mut storing =
                TxnRequest { success: vec![aging.storing()], ..TxnRequest::default() };
            self.require_unchanged(&mut storing, [deletion]);

            if !write_limit.extend(&mut transaction, storing) && !transaction.success.is_empty() {
                break;
            }
        }
        if transaction.success.is_empty() { None } else { Some(transaction) }
    }
}

impl Lookup for DatastoreView<'_> {
    fn created(&self, key: &str, at: Option<i64>) -> Result<Option<i64>, ReadError> {
        let view = self.at(at.unwrap_or(self.revision()));
        Ok(view.entry(key.to_owned())?.map(|entry| entry.create_revision))
    }

    fn deletion_of(&self, volume: &str) -> Result<Option<i64>, ReadError> {
        let stored = self.get(format::volume_key(volume))?;
        Ok(stored.and_then(|stored| serde_json::from_slice(&stored.value).ok()))
    }

    fn has_data(&self, volume: &str) -> Result<bool, ReadError> {
        if self.created(&registry::key(registry::VOLUMES, "", volume), None)?.is_some() {
            return Ok(true);
        }
        let Some(stored) = self.get(format!("{RECORD_PREFIX}{volume}"))? else {
            return Ok(false);
        };
        // A record that cannot be parsed may have copies.
        let record = serde_json::from_slice::<VolumeRecord>(&stored.value).ok();
        Ok(record.is_none_or(|record| record.last_generation().is_some()))
    }

    fn is_short_lived(&self, volume: &str) -> Result<bool, ReadError> {
        let stored = self.get(format!("{RECORD_PREFIX}{volume}"))?;
        let record = stored.and_then(|it| serde_json::from_slice::<VolumeRecord>(&it.value).ok());
        Ok(record.as_ref().is_some_and(new_volumes::is_short_lived))
    }
}
