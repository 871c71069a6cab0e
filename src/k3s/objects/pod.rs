//! Queries Pod objects, and changes them in the same way as Kubernetes' own controllers.

use prost::Message as _;

use super::Object as _;
use super::node::is_ready;
use super::schema::{ObjectCondition, OwnerReference, Pod, PodVolume, Taint, Time, Toleration};
use super::wire::{self, METADATA, STATUS};

/// Field numbers of `ObjectMeta`.
const GENERATION: u32 = 7;
const DELETION_TIMESTAMP: u32 = 9;
const DELETION_GRACE: u32 = 10;

/// Field numbers of `PodStatus` and `PodCondition`.
const CONDITIONS: u32 = 2;
const CONDITION_STATUS: u32 = 2;
const TRANSITION_TIME: u32 = 4;

impl Pod {
    /// Returns `NAMESPACE/NAME` for an object in the pod's namespace.
    pub fn path_of(&self, name: &str) -> String {
        format!("{}/{name}", self.metadata.namespace)
    }

    /// Returns the owner that controls the pod.
    pub fn controller(&self) -> Option<&OwnerReference> {
        self.metadata.owners.iter().find(|owner| owner.is_controller)
    }

    /// Returns whether the pod is ready, and so receives requests from its Services.
    pub fn is_ready(&self) -> bool {
        is_ready(&self.status.conditions)
    }

    /// Returns whether the pod has terminated permanently.
    pub fn has_ended(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }

    /// Returns whether any container may write to a claim or an NFS export.
    pub fn has_writable_volume(&self) -> bool {
        let containers = || self.spec.containers.iter().chain(&self.spec.init_containers);
        self.spec.volumes.iter().any(|PodVolume { name, source }| {
            let mounts = containers().flat_map(|container| &container.mounts);
            let mut mounts = mounts.filter(|mount| mount.name == *name).peekable();
            // A volume without a mount may be used as a raw block device.
            let is_mounted_read_only = mounts.peek().is_some() && mounts.all(|it| it.read_only);
            let is_writable = source.claim.as_ref().is_some_and(|claim| !claim.read_only)
                || source.nfs.as_ref().is_some_and(|nfs| !nfs.read_only);
            is_writable && !is_mounted_read_only
        })
    }
}

impl Toleration {
    /// Returns whether the toleration matches a taint, regardless of its duration.
    pub fn tolerates(&self, taint: &Taint) -> bool {
        (self.effect.is_empty() || self.effect == taint.effect)
            && (self.key.is_empty() || self.key == taint.key)
            && (self.operator == "Exists" || self.value == taint.value)
    }
}

fn time(seconds: i64) -> Vec<u8> {
    Time { seconds, nanos: Some(0) }.encode_to_vec()
}

/// Returns the pod set to not ready, as the controller manager does on an unreachable Node. Returns
/// `None` if it is not ready already.
pub fn not_ready(pod: &[u8], unix_seconds: i64) -> Option<Vec<u8>> {
    let mark = |condition: &mut wire::EncodedFields| {
        if is_ready(&[condition.read::<ObjectCondition>()]) {
            condition.set(CONDITION_STATUS, "False");
            condition.set(TRANSITION_TIME, time(unix_seconds));
        }
    };
    wire::edited(pod, |pod| pod.each(STATUS, |status| status.each(CONDITIONS, mark)))
}

/// Returns the pod with a deletion timestamp, as the API server sets it. The controller then
/// replaces the pod, and the kubelet stops it when it reconnects. Returns `None` if the pod is
/// already being deleted.
pub fn deleted(pod: &[u8], unix_seconds: i64) -> Option<Vec<u8>> {
    let read = Pod::read(pod).filter(|read| read.metadata.deletion_timestamp.is_none())?;
    let grace = read.spec.grace_seconds.max(1);
    wire::edited(pod, |pod| {
        pod.each(METADATA, |metadata| {
            metadata.set_number(GENERATION, read.metadata.generation.saturating_add(1));
            metadata.set(DELETION_TIMESTAMP, time(unix_seconds.saturating_add(grace)));
            metadata.set_number(DELETION_GRACE, grace);
        });
    })
}
