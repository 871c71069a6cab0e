//! Changes the node of a local PersistentVolume.

use super::schema::{NodeSelectorRequirement, Pair};
use super::wire::{self, EncodedFields, METADATA, SPEC};

const ANNOTATIONS: u32 = 12;
const PAIR_VALUE: u32 = 2;

/// The path from `PersistentVolumeSpec` to its `NodeSelectorTerm`s.
const NODE_AFFINITY: u32 = 9;
const REQUIRED: u32 = 1;
const TERMS: u32 = 1;

/// The two lists of requirements in a term, and the values of a requirement.
const MATCH_EXPRESSIONS: u32 = 1;
const MATCH_FIELDS: u32 = 2;
const VALUES: u32 = 3;

/// The annotation in which local-path-provisioner repeats the node.
const SELECTED_NODE: &str = "local.path.provisioner/selected-node";

/// Returns the stored volume with its affinity changed from one node to another, or `None` if
/// nothing changes.
pub fn moved(volume: &[u8], from: &str, to: &str) -> Option<Vec<u8>> {
    let requirement = |requirement: &mut EncodedFields| {
        if requirement
            .read::<NodeSelectorRequirement>()
            .values
            .first()
            .is_some_and(|node| node == from)
        {
            requirement.set(VALUES, to);
        }
    };
    let term = |term: &mut EncodedFields| {
        term.each(MATCH_EXPRESSIONS, requirement);
        term.each(MATCH_FIELDS, requirement);
    };
    let annotation = |annotation: &mut EncodedFields| {
        if annotation.read::<Pair>().key == SELECTED_NODE {
            annotation.set(PAIR_VALUE, to);
        }
    };
    let affinity =
        |affinity: &mut EncodedFields| affinity.each(REQUIRED, |it| it.each(TERMS, term));
    let edited = wire::edited(volume, |volume| {
        volume.each(METADATA, |metadata| metadata.each(ANNOTATIONS, annotation));
        volume.each(SPEC, |spec| spec.each(NODE_AFFINITY, affinity));
    });
    edited.filter(|_| from != to)
}
