//! Applies the writes of an idle cluster to a state. Every board writes its survey and the status
//! of its Node every five minutes, which is no reason to decode all volumes again.

use crate::model::failure::Result;
use crate::model::records::{DELETION_CURSOR_KEY, SURVEY_PREFIX};
use crate::model::state::VolumeClusterState;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_k3s::objects::Object as _;
use k3s_server_k3s::objects::schema::NodeObject;

/// The effect of some writes on a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WriteEffect {
    None,
    Applied,
    /// The state has to be built again from all keys.
    NeedsRebuild,
}

/// Applies writes that no deletion has accompanied, or that have left the number of keys as it was.
/// A new key then means that another one was deleted.
pub(crate) fn apply(state: &mut VolumeClusterState, writes: &[KeyValue]) -> Result<WriteEffect> {
    let mut effect = WriteEffect::None;
    for write in writes {
        let key = String::from_utf8_lossy(&write.key);
        if key.strip_prefix(SURVEY_PREFIX).is_some_and(|node| state.surveys.contains_key(node)) {
            state.add(write)?;
            effect = WriteEffect::Applied;
        } else if !is_unchanged_node(state, write) && !is_moved_cursor(write) {
            return Ok(WriteEffect::NeedsRebuild);
        }
    }
    Ok(effect)
}

/// Returns whether a write is that of a Node, and changes none of the fields that are decoded.
fn is_unchanged_node(state: &VolumeClusterState, write: &KeyValue) -> bool {
    write.key.starts_with(NodeObject::PREFIX.as_bytes())
        && NodeObject::read_for_placement(&write.value)
            .is_some_and(|node| state.nodes.contains(&node))
}

/// Returns whether a write changes the existing cursor of the records of deleted objects, which an
/// operator that recreates its objects moves every minute.
fn is_moved_cursor(write: &KeyValue) -> bool {
    write.key == DELETION_CURSOR_KEY && write.version > 1
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: &[u8] = include_bytes!("../../k3s/objects/stored/node.pb");
    const WORKER: &[u8] = include_bytes!("../../k3s/objects/stored/worker.pb");
    const VOLUME: &[u8] = include_bytes!("../../k3s/objects/stored/volume.pb");

    fn write(key: &str, value: &'static [u8]) -> KeyValue {
        KeyValue { key: key.to_owned().into(), value: value.into(), ..KeyValue::default() }
    }

    #[test]
    fn only_a_known_survey_an_unchanged_node_and_a_moved_cursor_need_no_rebuild() {
        let node = write("/registry/minions/pi-2", NODE);
        let survey = write(&format!("{SURVEY_PREFIX}pi-2"), b"{}");
        let state = VolumeClusterState::new(&[node.clone(), survey.clone()], &[], 0).unwrap();

        let cursor = write(DELETION_CURSOR_KEY, b"{}");

        for (written, expected) in [
            (KeyValue { version: 2, ..cursor.clone() }, WriteEffect::None),
            (KeyValue { version: 1, ..cursor }, WriteEffect::NeedsRebuild),
            (node, WriteEffect::None),
            (survey, WriteEffect::Applied),
            (write("/registry/minions/pi-2", WORKER), WriteEffect::NeedsRebuild),
            (write(&format!("{SURVEY_PREFIX}pi-3"), b"{}"), WriteEffect::NeedsRebuild),
            (write("/registry/persistentvolumes/pv", VOLUME), WriteEffect::NeedsRebuild),
        ] {
            assert_eq!(apply(&mut state.clone(), &[written]).unwrap(), expected);
        }
    }
}
