//! What a Pod says of itself, and the changes that Kubernetes' own controllers make to one.

use prost::Message as _;

use super::Object as _;
use super::node::is_ready;
use super::schema::{ObjectCondition, OwnerReference, Pod, Taint, Time, Toleration};
use super::wire::{self, METADATA, SPEC, STATUS};

/// Of `ObjectMeta`.
const GENERATION: u32 = 7;
const DELETION_TIMESTAMP: u32 = 9;
const DELETION_GRACE: u32 = 10;

/// Of `PodSpec`, and of its `Toleration`.
const TOLERATIONS: u32 = 22;
const SECONDS: u32 = 5;

/// Of `PodStatus`, and of its `PodCondition`.
const CONDITIONS: u32 = 2;
const CONDITION_STATUS: u32 = 2;
const TRANSITION_TIME: u32 = 4;

impl Pod {
    /// `NAMESPACE/NAME` of the pod, or of another object in its namespace.
    pub fn path_of(&self, name: &str) -> String {
        format!("{}/{name}", self.metadata.namespace)
    }

    /// What replaces it.
    pub fn controller(&self) -> Option<&OwnerReference> {
        self.metadata.owners.iter().find(|owner| owner.is_controller)
    }

    /// Whether its Services send it requests.
    pub fn is_ready(&self) -> bool {
        is_ready(&self.status.conditions)
    }

    /// Whether its containers have ended for good.
    pub fn has_ended(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }
}

impl Toleration {
    /// Whether it is for this taint, for however long.
    pub fn tolerates(&self, taint: &Taint) -> bool {
        (self.effect.is_empty() || self.effect == taint.effect)
            && (self.key.is_empty() || self.key == taint.key)
            && (self.operator == "Exists" || self.value == taint.value)
    }
}

fn time(seconds: i64) -> Vec<u8> {
    Time { seconds, nanos: Some(0) }.encode_to_vec()
}

/// A Pod as the controller manager leaves one on a Node that is lost. `None`: it is not ready.
pub fn not_ready(pod: &[u8], unix_seconds: i64) -> Option<Vec<u8>> {
    let mark = |condition: &mut wire::Fields| {
        if is_ready(&[condition.read::<ObjectCondition>()]) {
            condition.set(CONDITION_STATUS, "False");
            condition.set(TRANSITION_TIME, time(unix_seconds));
        }
    };
    wire::edited(pod, |pod| pod.each(STATUS, |status| status.each(CONDITIONS, mark)))
}

/// A Pod as the API server leaves one that is deleted: its controller replaces it, and its kubelet
/// ends it when it is back. `None`: it is deleted already.
pub fn deleted(pod: &[u8], unix_seconds: i64) -> Option<Vec<u8>> {
    let read = Pod::read(pod).filter(|read| read.metadata.deletion_timestamp.is_none())?;
    let grace = read.spec.grace_seconds.max(1);
    wire::edited(pod, |pod| {
        pod.each(METADATA, |metadata| {
            metadata.set_number(GENERATION, read.metadata.generation + 1);
            metadata.set(DELETION_TIMESTAMP, time(unix_seconds.saturating_add(grace)));
            metadata.set_number(DELETION_GRACE, grace);
        });
    })
}

/// A Pod in which some tolerations last so long.
pub fn tolerating(
    pod: &[u8],
    which: impl Fn(&Toleration) -> bool,
    seconds: i64,
) -> Option<Vec<u8>> {
    let lengthen = |toleration: &mut wire::Fields| {
        if which(&toleration.read()) {
            toleration.set_number(SECONDS, seconds);
        }
    };
    wire::edited(pod, |pod| pod.each(SPEC, |spec| spec.each(TOLERATIONS, lengthen)))
}
