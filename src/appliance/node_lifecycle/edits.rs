//! Reads and changes Leases, Nodes and Pods as Kubernetes stores them: protobuf, whose field
//! numbers never change.
//!
//! # Invariants
//!
//! - A change is one that Kubernetes' own controllers make, and every other field stays as it is.
//! - What cannot be read, such as an encrypted object, is left alone.

use prost::encoding;

use k3s_server_platform::k3s::objects::{MAGIC, Message, RAW, field};

/// Fields that every object has.
const SPEC: u32 = 2;
const STATUS: u32 = 3;

/// Of `LeaseSpec`.
const HOLDER: u32 = 1;
const DURATION: u32 = 2;

/// Of `PodSpec`, `PodStatus` and `NodeStatus`.
const NODE_NAME: u32 = 10;
const POD_CONDITIONS: u32 = 2;
const NODE_CONDITIONS: u32 = 4;

/// Of `PodCondition` and `NodeCondition` alike.
const TYPE: u32 = 1;
const CONDITION_STATUS: u32 = 2;
const TRANSITION_TIME: u32 = 4;
const REASON: u32 = 5;
const MESSAGE: u32 = 6;

/// The spec or the status of a stored object.
fn part(value: &[u8], number: u32) -> Option<Message<'_>> {
    Message::object(value)?.inner(number)
}

/// The stored object with another spec or status.
fn with_part(value: &[u8], number: u32, part: &[u8]) -> Option<Vec<u8>> {
    let envelope = Message::split(value.strip_prefix(MAGIC)?)?;
    let object = envelope.inner(RAW)?.with(number, part);
    Some([MAGIC, &envelope.with(RAW, &object)].concat())
}

/// The holder of a Lease, and its duration in seconds.
pub(super) fn holder(lease: &[u8]) -> Option<(String, u64)> {
    let spec = part(lease, SPEC)?;
    let holder = spec.text(HOLDER)?.to_owned();
    Some((holder, encoding::decode_varint(&mut spec.content(DURATION)?).ok()?))
}

/// A Lease that any candidate takes at its next try.
pub(super) fn released(lease: &[u8]) -> Option<Vec<u8>> {
    with_part(lease, SPEC, &part(lease, SPEC)?.with(HOLDER, b""))
}

/// A Node as the controller manager leaves one whose kubelet is silent. `None`: it is not ready.
pub(super) fn lost_node(node: &[u8], message: &str, unix_seconds: u64) -> Option<Vec<u8>> {
    let texts = [(CONDITION_STATUS, "Unknown"), (REASON, "NodeStatusUnknown"), (MESSAGE, message)];
    no_longer_ready(node, NODE_CONDITIONS, &texts, unix_seconds)
}

/// The same of a Pod on this Node. `None`: it is on another one, or not ready.
pub(super) fn lost_pod(pod: &[u8], node: &str, unix_seconds: u64) -> Option<Vec<u8>> {
    if part(pod, SPEC)?.content(NODE_NAME)? != node.as_bytes() {
        return None;
    }
    no_longer_ready(pod, POD_CONDITIONS, &[(CONDITION_STATUS, "False")], unix_seconds)
}

fn no_longer_ready(
    value: &[u8],
    conditions: u32,
    texts: &[(u32, &str)],
    unix_seconds: u64,
) -> Option<Vec<u8>> {
    let status = part(value, STATUS)?;
    let (at, ready) = status.0.iter().enumerate().find_map(|(at, one)| {
        let condition = Message::split(one.content).filter(|_| one.number == conditions)?;
        (condition.content(TYPE)? == b"Ready").then_some((at, condition))
    })?;
    if ready.content(CONDITION_STATUS)? != b"True" {
        return None;
    }
    let mut time = Vec::new();
    encoding::uint64::encode(1, &unix_seconds, &mut time);
    let mut new = vec![(TRANSITION_TIME, field(TRANSITION_TIME, &time))];
    new.extend(texts.iter().map(|(number, text)| (*number, field(*number, text.as_bytes()))));
    let kept = ready.0.iter().map(|one| (one.number, one.whole.to_vec()));
    let mut fields: Vec<_> = kept.filter(|one| new.iter().all(|new| new.0 != one.0)).collect();
    fields.extend(new);
    // In the API server's own order: it takes equal bytes for an update that changes nothing.
    fields.sort_by_key(|one| one.0);
    let ready = field(conditions, &fields.into_iter().flat_map(|one| one.1).collect::<Vec<_>>());
    let mut parts: Vec<&[u8]> = status.0.iter().map(|one| one.whole).collect();
    parts[at] = &ready;
    with_part(value, STATUS, &parts.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(spec: &[u8], status: &[u8]) -> Vec<u8> {
        let object = [field(1, &[b'm'; 200]), field(SPEC, spec), field(STATUS, status)].concat();
        [MAGIC, &field(1, b"kind"), &field(RAW, &object), &field(3, b"")].concat()
    }

    /// With another condition before it, and another field after it.
    fn status(conditions: u32, [is, reason, message]: [&str; 3], since: u8) -> Vec<u8> {
        let other = [field(TYPE, b"Other"), field(CONDITION_STATUS, b"True")].concat();
        let ready = [
            field(TYPE, b"Ready"),
            field(CONDITION_STATUS, is.as_bytes()),
            field(3, &[8, 1]),
            field(TRANSITION_TIME, &[8, since]),
            field(REASON, reason.as_bytes()),
            field(MESSAGE, message.as_bytes()),
            vec![7 << 3, 3],
        ];
        [field(conditions, &other), field(conditions, &ready.concat()), field(9, b"rest")].concat()
    }

    #[test]
    fn released_lease_has_no_holder_and_all_else() {
        let lease = |holder| stored(&[field(HOLDER, holder), vec![16, 45, 40, 3]].concat(), b"");
        assert_eq!(holder(&lease(b"pi-1_a")), Some(("pi-1_a".to_owned(), 45)));
        assert_eq!(released(&lease(b"pi-1_a")), Some(lease(b"")));
    }

    #[test]
    fn only_the_ready_condition_changes_and_only_once() {
        let node = |texts, since| stored(b"", &status(NODE_CONDITIONS, texts, since));
        let lost = node(["Unknown", "NodeStatusUnknown", "gone"], 9);
        assert_eq!(lost_node(&node(["True", "KubeletReady", "ok"], 1), "gone", 9).unwrap(), lost);
        assert_eq!(lost_node(&lost, "gone", 10), None);

        let on = field(NODE_NAME, b"pi-10");
        let pod = |is, since| stored(&on, &status(POD_CONDITIONS, [is, "", ""], since));
        assert_eq!(lost_pod(&pod("True", 1), "pi-10", 9), Some(pod("False", 9)));
        assert_eq!(lost_pod(&pod("False", 1), "pi-10", 9), None);
        assert_eq!(lost_pod(&pod("True", 1), "pi-1", 9), None);
    }

    #[test]
    fn what_cannot_be_read_is_left_alone() {
        let node = stored(b"", &status(NODE_CONDITIONS, ["True", "", ""], 1));
        for value in [&node[..node.len() - 9], b"k8s:enc:aescbc:v1:key:", b"{}", b""] {
            assert_eq!((lost_node(value, "", 1), holder(value)), (None, None));
        }
    }
}
