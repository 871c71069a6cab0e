//! Removes a finalizer from an object of any kind, as the API server would.

use prost::Message as _;
use serde_json::Value as Json;

use super::ObjectChange;
use super::compression::decompressed;
use super::schema::AnyObject;
use super::wire::{self, METADATA};

const FINALIZERS: u32 = 14;

/// Returns the change that removes a finalizer: a deletion if the object was waiting only for this
/// one. Returns `None` if the object does not have the finalizer, or is encrypted.
pub fn removed(value: &[u8], finalizer: &str) -> Option<ObjectChange> {
    if wire::object(value).is_none() {
        return removed_from_json(&decompressed(value)?, finalizer);
    }
    let freed = wire::edited(value, |object| {
        object.each(METADATA, |it| it.remove(FINALIZERS, |name| name == finalizer.as_bytes()));
    })?;
    let left = AnyObject::decode(&*wire::object(&freed)?).ok()?.metadata;
    let is_deleted = left.finalizers.is_empty() && left.deletion_timestamp.is_some();
    Some(if is_deleted { ObjectChange::Delete } else { ObjectChange::Write(freed) })
}

/// Handles custom resources, which are stored as JSON.
fn removed_from_json(value: &[u8], finalizer: &str) -> Option<ObjectChange> {
    let mut object: Json = serde_json::from_slice(value).ok()?;
    let metadata = object.get_mut("metadata")?.as_object_mut()?;
    let finalizers = metadata.get_mut("finalizers")?.as_array_mut()?;
    finalizers.remove(finalizers.iter().position(|name| name == finalizer)?);
    if finalizers.is_empty() {
        metadata.remove("finalizers");
        if metadata.get("deletionTimestamp").is_some_and(Json::is_string) {
            return Some(ObjectChange::Delete);
        }
    }
    serde_json::to_vec(&object).ok().map(ObjectChange::Write)
}
