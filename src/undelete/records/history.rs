//! Reads the deleted objects that are worth a record from the local store's history.

use std::ops::ControlFlow;

use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::proto::mvccpb::event::EventType;
use k3s_server_base::types::Revision;
use k3s_server_k3s::objects::encryption::is_encrypted;
use k3s_server_k3s::objects::helm::{self, ReleaseRevision};
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::registry::{self, RegistryKey};
use k3s_server_store::mvcc::{KeyRange, ReadTxn, RevisionPosition, StoreError, StoreView as _};

use super::format::{Cursor, ObjectRecord, REQUEST_KEY};
use crate::undelete::kinds;

/// The size of the values, and the number of objects, at which a batch ends.
const BATCH_BYTES: usize = 256 << 10;
const BATCH_OBJECTS: usize = 100;

/// The size of the changes that one call reads.
const READ_BYTES: usize = 16 << 20;

/// The number of writes that are followed back to the one before a deletion began.
const STEPS_BACK_MAX: usize = 100;

/// An object that Kubernetes has deleted.
pub(super) struct DeletedObject {
    pub(super) key: String,
    /// The revision of the deletion.
    pub(super) revision: i64,
    pub(super) record: ObjectRecord,
    /// The content, unless it is encrypted.
    pub(super) manifest: Option<Manifest>,
    /// The key and the record of a claim's PersistentVolume, which may be deleted much later.
    pub(super) volume: Option<(String, ObjectRecord)>,
    /// The revision in which its namespace was created, if that was being deleted.
    pub(super) terminating_namespace: Option<i64>,
}

/// The result of reading a part of the history.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) objects: Vec<DeletedObject>,
    /// The position of the first deletion or request, if it has one.
    pub(super) first: Option<Cursor>,
    /// The position at which the next batch begins.
    pub(super) next: Cursor,
    /// Whether the history has changes from `next` on.
    pub(super) has_more: bool,
}

impl Batch {
    /// Returns the size of the values.
    pub(super) fn bytes(&self) -> usize {
        self.objects.iter().map(|object| object.record.value.len()).sum()
    }
}

/// Reads the changes from a position on, until a batch is full or the history ends.
pub(super) fn read(view: &ReadTxn, from: Cursor) -> Result<Batch, StoreError> {
    let end = Cursor { revision: view.revision().get() + 1, sub: 0 };
    let mut batch = Batch { next: end.max(from), ..Batch::default() };
    let mut read_bytes = 0;

    view.changes(RevisionPosition { main: from.revision, sub: from.sub }, &mut |change| {
        let position = Cursor { revision: change.at.main, sub: change.at.sub };
        let is_full = batch.objects.len() >= BATCH_OBJECTS || batch.bytes() >= BATCH_BYTES;
        if is_full || read_bytes >= READ_BYTES {
            batch.next = position;
            batch.has_more = true;
            return Ok(ControlFlow::Break(()));
        }

        read_bytes += change.stored_bytes();
        if change.kind() == EventType::Delete
            && let Ok(key) = str::from_utf8(change.key())
        {
            batch.objects.extend(deleted_object(view, key, change.at.main)?);
        }
        if !batch.objects.is_empty() || change.key() == REQUEST_KEY.as_bytes() {
            batch.first.get_or_insert(position);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(batch)
}

/// Returns the object that was deleted in a revision, if `undelete` could bring it back.
fn deleted_object(
    view: &ReadTxn,
    key: &str,
    revision: i64,
) -> Result<Option<DeletedObject>, StoreError> {
    let Some(parts) = RegistryKey::parse(key) else { return Ok(None) };
    if kinds::is_of_the_cluster(&parts)
        || kinds::omission_by_key(&parts).is_some()
        || parts.resource == registry::VOLUMES
        || is_superseded_release(view, &parts, revision)?
    {
        return Ok(None);
    }

    let Some(last) = view.previous(key.as_bytes(), Revision::new(revision))? else {
        return Ok(None);
    };
    let is_wanted = match Manifest::read(&last.value) {
        Some(manifest) => {
            manifest.metadata.name == parts.name && kinds::omission(&parts, &manifest).is_none()
        }
        None => is_encrypted(&last.value) && !kinds::is_usually_regenerated(&parts),
    };
    if !is_wanted {
        return Ok(None);
    }

    let record = before_deletion(view, last)?;
    let manifest = Manifest::read(&record.value);
    let mut volume = None;
    if let Some(claim) = manifest.as_ref().filter(|_| parts.resource == registry::CLAIMS) {
        let volume_key = registry::key(registry::VOLUMES, "", &claim.volume_name());
        if let Some(stored) = just_before(view, &volume_key, revision)? {
            volume = Some((volume_key, before_deletion(view, stored)?));
        }
    }

    let namespace_key = registry::key(registry::NAMESPACES, "", kinds::home_namespace(&parts));
    let namespace = just_before(view, &namespace_key, revision)?;
    let terminating_namespace = namespace.filter(is_being_deleted).map(|it| it.create_revision);
    let key = key.to_owned();
    Ok(Some(DeletedObject { key, revision, record, manifest, volume, terminating_namespace }))
}

/// Returns what a key had before a revision, unless that is compacted.
fn just_before(view: &ReadTxn, key: &str, revision: i64) -> Result<Option<KeyValue>, StoreError> {
    if revision <= view.compacted().get() {
        return Ok(None);
    }
    view.get(key.as_bytes(), Some(Revision::new(revision - 1)))
}

fn is_being_deleted(stored: &KeyValue) -> bool {
    Manifest::read(&stored.value).is_some_and(|manifest| manifest.metadata.is_being_deleted)
}

/// Returns the last value without a deletion time, or the oldest one that the history still has.
/// An operator changes the status of an object, and removes its finalizers, while it is deleted.
fn before_deletion(view: &ReadTxn, mut stored: KeyValue) -> Result<ObjectRecord, StoreError> {
    for _ in 0..STEPS_BACK_MAX {
        if !is_being_deleted(&stored) {
            break;
        }
        match view.previous(&stored.key, Revision::new(stored.mod_revision))? {
            Some(earlier) => stored = earlier,
            None => break,
        }
    }
    let KeyValue { create_revision: created, mod_revision: modified, value, .. } = stored;
    Ok(ObjectRecord { created, modified, value })
}

/// Returns whether an object is a revision of a Helm release that had a later one at its deletion.
fn is_superseded_release(
    view: &ReadTxn,
    key: &RegistryKey<'_>,
    revision: i64,
) -> Result<bool, StoreError> {
    let Some(deleted) = kinds::release_revision(key) else { return Ok(false) };
    let prefix =
        registry::key(registry::SECRETS, key.namespace, &helm::secret_prefix(deleted.release));
    // A colon is the character after the digits.
    let range = KeyRange::Span(format!("{prefix}0").into(), format!("{prefix}:").into());

    let mut has_later = false;
    view.visit(&range, Revision::new(revision), &mut |other, _| {
        let name = str::from_utf8(other).ok().and_then(|it| it.rsplit('/').next());
        has_later |= name
            .and_then(ReleaseRevision::of_secret)
            .is_some_and(|other| other.release == deleted.release && other.number > deleted.number);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(has_later)
}
