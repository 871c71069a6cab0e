//! Reduces an object in JSON to its type and its metadata, without building a tree of the rest.
//! Such a tree can take more than a hundred times the size of its text.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::memory::ENTRY_BYTES;

/// The memory of a map with at least one entry, which allocates a whole node of its B-tree.
const MAP_BYTES: usize = 640;

/// Estimates the memory that the tree of a text takes. Punctuation in strings counts too, which
/// only raises the estimate.
pub(super) fn tree_bytes(text: &[u8]) -> usize {
    let cost = |byte: &u8| match byte {
        b'{' => MAP_BYTES,
        b'[' | b',' => ENTRY_BYTES,
        _ => 1,
    };
    text.iter().map(cost).sum()
}

/// An object without its content and its managed fields.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ObjectOutline {
    pub(super) api_version: String,
    kind: String,
    metadata: MetadataOutline,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct MetadataOutline {
    name: String,
    namespace: String,
    uid: String,
    deletion_timestamp: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
    owner_references: Option<Vec<OwnerOutline>>,
}

/// An owner reference. Its texts have no default, so a list of empty ones takes no memory.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct OwnerOutline {
    api_version: String,
    kind: String,
    name: String,
    controller: Option<bool>,
    block_owner_deletion: Option<bool>,
}
