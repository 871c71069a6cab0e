//! Reads the deleted objects that are worth a record from the datastore's history.

use bytes::Bytes;

use super::backlog::{Backlog, DeletedKey};
use super::format::{Cursor, ObjectRecord, REQUEST_KEY};
use crate::kinds;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_k3s::objects::encryption::is_encrypted;
use k3s_server_k3s::objects::helm::{self, ReleaseRevision};
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::registry::{self, RegistryKey};
use k3s_server_k3s::objects::view::{DatastoreView, KeySpan, ReadError};

/// The memory of the objects after which one step reads no further one.
const STEP_BYTES: usize = 1 << 20;

/// The number of writes that are followed back to the one before a deletion began.
const STEPS_BACK_MAX: usize = 100;

/// An object that Kubernetes has deleted.
pub(super) struct DeletedObject {
    pub(super) key: String,
    /// The revision of the deletion.
    pub(super) revision: i64,
    /// The number of the deletion within its revision.
    pub(super) sub: u32,
    pub(super) record: ObjectRecord,
    /// The content, unless it is encrypted or too large to decode.
    pub(super) manifest: Option<Manifest>,
    /// The key and the record of a claim's PersistentVolume, which may be deleted much later.
    pub(super) volume: Option<(String, ObjectRecord)>,
    /// The revision in which its namespace was created, if that was being deleted.
    pub(super) terminating_namespace: Option<i64>,
}

impl DeletedObject {
    pub(super) const fn position(&self) -> Cursor {
        Cursor { revision: self.revision, sub: self.sub }
    }

    /// Returns the size of its values.
    pub(super) fn value_bytes(&self) -> usize {
        self.record.value.len() + self.volume.as_ref().map_or(0, |(_, volume)| volume.value.len())
    }

    fn memory_bytes(&self) -> usize {
        self.value_bytes() + self.manifest.as_ref().map_or(0, Manifest::memory_bytes)
    }

    /// Drops its largest value, so that the record of that has only a name.
    pub(super) fn drop_largest_value(&mut self) {
        let mut largest = &mut self.record;
        if let Some((_, volume)) = &mut self.volume
            && volume.value.len() > largest.value.len()
        {
            largest = volume;
        }
        largest.value = Bytes::new();
    }
}

/// The result of reading the first deletions of the backlog.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) objects: Vec<DeletedObject>,
    /// The position of the first object, or of a command's request to move the cursor. Without
    /// either, nothing has to be written.
    pub(super) first: Option<Cursor>,
    /// The position at which the next batch begins.
    pub(super) next: Cursor,
    /// Whether a compaction has dropped a deleted object that may have needed a record.
    pub(super) has_gap: bool,
}

/// Reads up to `count` deletions of the backlog, or fewer if their objects are large.
pub(super) fn read(
    view: &DatastoreView<'_>,
    backlog: &Backlog,
    count: usize,
) -> Result<Batch, ReadError> {
    let mut batch = Batch::default();
    let mut memory_bytes = 0;

    for deleted in backlog.iter().take(count) {
        batch.next = backlog.cursor_after(deleted.position);
        if let Some(parts) = RegistryKey::parse(&deleted.key) {
            match deleted_object(view, deleted, &parts) {
                Ok(Some(object)) => {
                    memory_bytes += object.memory_bytes();
                    batch.objects.push(object);
                }
                Ok(None) => {}
                Err(ReadError::Compacted) => {
                    batch.has_gap |= !kinds::is_usually_regenerated(&parts)
                }
                Err(error @ ReadError::TooLarge) => {
                    tracing::warn!("the deleted object {} gets no record: {error}", deleted.key);
                    batch.has_gap = true;
                }
                Err(error @ ReadError::Failed(_)) => return Err(error),
            }
        }

        if !batch.objects.is_empty() || deleted.key == REQUEST_KEY {
            batch.first.get_or_insert(deleted.position);
        }
        if memory_bytes >= STEP_BYTES {
            break;
        }
    }
    Ok(batch)
}

/// Returns the object that was deleted, if `undelete` could bring it back.
fn deleted_object(
    view: &DatastoreView<'_>,
    deleted: &DeletedKey,
    parts: &RegistryKey<'_>,
) -> Result<Option<DeletedObject>, ReadError> {
    let Cursor { revision, sub } = deleted.position;
    let before = view.at(revision - 1);
    let Some(last) = before.get(deleted.key.clone())? else { return Ok(None) };
    if !is_wanted(parts, &last.value)
        || is_superseded_release(&view.at(revision), parts, &last.value)?
    {
        return Ok(None);
    }

    let record = before_deletion(view, last)?;
    let manifest = Manifest::read_bounded(&record.value);
    let mut volume = None;
    if parts.resource == registry::CLAIMS
        && let Some(claim) = &manifest
    {
        let volume_key = registry::key(registry::VOLUMES, "", &claim.volume_name());
        if let Some(stored) = before.get(volume_key.clone())? {
            volume = Some((volume_key, before_deletion(view, stored)?));
        }
    }

    let namespace_key = registry::key(registry::NAMESPACES, "", kinds::home_namespace(parts));
    let namespace = before.get(namespace_key)?;
    let terminating_namespace = namespace.filter(is_being_deleted).map(|it| it.create_revision);
    let key = deleted.key.clone();
    Ok(Some(DeletedObject { key, revision, sub, record, manifest, volume, terminating_namespace }))
}

/// Returns whether an object with this last value gets a record.
fn is_wanted(key: &RegistryKey<'_>, value: &[u8]) -> bool {
    match Manifest::read_bounded(value) {
        Some(manifest) => {
            manifest.metadata.name == key.name && kinds::omission(key, &manifest).is_none()
        }
        // The command can decrypt an object, and has the memory for a large one.
        None => {
            (is_encrypted(value) || Manifest::may_exceed_bounds(value))
                && !kinds::is_usually_regenerated(key)
        }
    }
}

fn is_being_deleted(stored: &KeyValue) -> bool {
    Manifest::read_bounded(&stored.value).is_some_and(|it| it.metadata.is_being_deleted)
}

/// Returns the last value without a deletion time, or the oldest one that the history still has.
/// An operator changes the status of an object, and removes its finalizers, while it is deleted.
fn before_deletion(
    view: &DatastoreView<'_>,
    mut stored: KeyValue,
) -> Result<ObjectRecord, ReadError> {
    for _ in 0..STEPS_BACK_MAX {
        if stored.version <= 1 || !is_being_deleted(&stored) {
            break;
        }
        match view.at(stored.mod_revision - 1).get(stored.key.clone()) {
            Ok(Some(earlier)) => stored = earlier,
            Ok(None) | Err(ReadError::Compacted) => break,
            Err(error) => return Err(error),
        }
    }
    let KeyValue { create_revision: created, mod_revision: modified, value, .. } = stored;
    Ok(ObjectRecord { created, modified, value })
}

/// Returns whether an object is a revision of a Helm release that had a later one at its deletion.
/// The last one that has succeeded is not, because `helm rollback` needs it. An encrypted Secret
/// does not show that.
fn is_superseded_release(
    at_deletion: &DatastoreView<'_>,
    key: &RegistryKey<'_>,
    value: &[u8],
) -> Result<bool, ReadError> {
    let Some(deleted) = kinds::release_revision(key) else { return Ok(false) };
    if Manifest::read_bounded(value).is_some_and(|secret| helm::is_deployed(&secret.metadata)) {
        return Ok(false);
    }

    let prefix =
        registry::key(registry::SECRETS, key.namespace, &helm::secret_prefix(deleted.release));
    // A colon is the character after the digits.
    let span = KeySpan { start: format!("{prefix}0").into(), end: format!("{prefix}:").into() };

    let mut has_later = false;
    at_deletion.each_entry(span, &mut |other| {
        let name = str::from_utf8(&other.key).ok().and_then(|it| it.rsplit('/').next());
        has_later |= name
            .and_then(ReleaseRevision::of_secret)
            .is_some_and(|other| other.release == deleted.release && other.number > deleted.number);
        Ok(())
    })?;
    Ok(has_later)
}
