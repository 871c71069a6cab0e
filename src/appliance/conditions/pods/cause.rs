//! Decides why a pod does not run, from what the scheduler and the kubelet have recorded.

use k3s_server_k3s::objects::progress::{ContainerStatus, ObjectEvent, ProgressStatus};
use k3s_server_k3s::objects::schema::{NodeObject, ObjectCondition, PersistentVolume, Pod};

/// The reasons of the events that show how far the kubelet has come with a pod.
pub(super) const PROGRESS_EVENTS: [&str; 10] = [
    "VolumePermissionChangeInProgress",
    "FailedAttachVolume",
    "FailedMount",
    "FailedCreatePodSandBox",
    "FailedCreatePodContainer",
    "NetworkNotReady",
    "Pulling",
    "Pulled",
    "Failed",
    "Started",
];

/// The errors that no manifest and no image can cause.
const BOARD_ERRORS: [&str; 9] = [
    "no space left on device",
    "input/output error",
    "structure needs cleaning",
    "too many open files",
    "failed to reserve container name",
    "failed to create snapshot",
    "failed to stat snapshot",
    "io.containerd.snapshotter",
    "io.containerd.content",
];

/// The errors of a sandbox that its manifest causes: its runtime class, memory limit or sysctls.
const MANIFEST_ERRORS: [&str; 4] =
    ["no runtime for", "RuntimeClass", "memory limit too low", "/proc/sys/"];

/// The scheduler's messages for a Node that only the pod's volume rules out, in new and old
/// releases.
const VOLUME_CONFLICTS: [&str; 2] = ["PersistentVolume's node affinity", "volume node affinity"];

pub(super) const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// The problem of a Node that keeps a pod from running. A condition names the first one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NodeProblem {
    /// The Node is not ready, and still has the pod.
    DownWithPod,
    /// The only possible Node is not ready.
    Down,
    /// The Node of a volume no longer exists.
    Removed,
    /// This claim of the pod is on another Node than its first one.
    SplitVolumes(String),
    Cordoned,
    /// The Node is back, but still has the operator's taint.
    OutOfService,
    /// The only possible Node has a taint, lacks resources, or is ruled out by the pod.
    Unsuitable,
    /// The kubelet or containerd does not get the pod started.
    Runtime,
    VolumeNotMounted,
    VolumeNotCreated,
}

/// The reason why a pod is not ready.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WaitCause {
    Node(String, NodeProblem),
    /// An image is being pulled, or a volume is getting its `fsGroup`, which may take any time.
    Pulling,
    /// A container exits, or its image or its configuration is wrong.
    AppFails,
    /// The pod needs something that does not depend on a board, such as a Secret.
    AppWaits,
}

/// A claim whose data is, or will be, on one Node.
#[derive(Clone, Debug)]
pub(super) struct LocalClaim {
    /// `NAMESPACE/NAME`.
    pub(super) name: String,
    pub(super) node: String,
    /// The volume, unless local-path has yet to create it.
    pub(super) volume: Option<PersistentVolume>,
}

fn mentions(message: &str, parts: &[&str]) -> bool {
    parts.iter().any(|part| message.contains(part))
}

/// Returns a Node as it would be without the state of its board, and without a cordon.
fn when_healthy(node: &NodeObject) -> NodeObject {
    let mut node = node.clone();
    node.spec.unschedulable = false;
    node.spec.taints.retain(|taint| !mentions(&taint.key, &["node.kubernetes.io/", "k3s-server"]));
    node.status.conditions = vec![ObjectCondition { kind: "Ready".into(), status: "True".into() }];
    node
}

/// Returns the reason why a pod has no Node, or `None` if it is held back on purpose.
pub(super) fn of_unscheduled(
    pod: &Pod,
    status: &ProgressStatus,
    claims: &[LocalClaim],
    nodes: &[NodeObject],
    is_ready: &dyn Fn(&str) -> bool,
) -> Option<WaitCause> {
    if status.conditions.iter().any(|it| it.reason == "SchedulingGated") {
        return None;
    }
    let waits_for = |node: &str, problem| Some(WaitCause::Node(node.to_owned(), problem));
    let find = |name: &str| nodes.iter().find(|node| node.metadata.name == name);
    let obstacle = |name: &str| match find(name) {
        None => NodeProblem::Removed,
        Some(_) if !is_ready(name) => NodeProblem::Down,
        Some(node) if node.spec.unschedulable => NodeProblem::Cordoned,
        Some(node) if node.spec.taints.iter().any(|it| it.key == OUT_OF_SERVICE) => {
            NodeProblem::OutOfService
        }
        Some(_) => NodeProblem::Unsuitable,
    };
    let Some(first) = claims.first() else {
        let has_node = nodes.iter().any(|node| node.takes(&pod.spec));
        return match nodes.iter().find(|node| !has_node && when_healthy(node).takes(&pod.spec)) {
            Some(node) => waits_for(&node.metadata.name, obstacle(&node.metadata.name)),
            None => Some(WaitCause::AppWaits),
        };
    };
    if let Some(lost) = claims.iter().find(|it| find(&it.node).is_none() || !is_ready(&it.node)) {
        return waits_for(&lost.node, obstacle(&lost.node));
    }
    if let Some(other) = claims.iter().find(|claim| claim.node != first.node) {
        return waits_for(&first.node, NodeProblem::SplitVolumes(other.name.clone()));
    }
    let is_conflict = status.conditions.iter().any(|it| mentions(&it.message, &VOLUME_CONFLICTS));
    if is_conflict || !find(&first.node)?.takes(&pod.spec) {
        return waits_for(&first.node, obstacle(&first.node));
    }
    if claims.iter().any(|claim| claim.volume.is_none()) {
        return waits_for(&first.node, NodeProblem::VolumeNotCreated);
    }
    Some(WaitCause::AppWaits)
}

/// Returns the errors with which containerd has failed to pull, create or start a container.
fn runtime_errors(container: &ContainerStatus) -> impl Iterator<Item = &str> {
    let ends = [&container.state, &container.last_state].into_iter();
    // The message of any other end comes from the app.
    let ends = ends.filter_map(|it| it.terminated.as_ref()).filter(|it| it.reason == "StartError");
    ends.map(|it| &*it.message).chain(container.state.waiting.iter().map(|it| &*it.message))
}

fn has_failed(ContainerStatus { state, .. }: &ContainerStatus) -> bool {
    let is_expected = |reason: &str| {
        ["ContainerCreating", "PodInitializing", "Completed", "Unknown", "ContainerStatusUnknown"]
            .contains(&reason)
    };
    state.waiting.iter().any(|it| !is_expected(&it.reason))
        || state.terminated.iter().any(|it| !is_expected(&it.reason))
}

/// Returns the reason why a pod on a ready Node is not ready, or `None` if its containers run.
///
/// The pod's status is the same for a slow pull, a missing Secret and a broken network plugin. Only
/// `event`, the newest of the [`PROGRESS_EVENTS`], shows the difference.
pub(super) fn of_scheduled(
    pod: &Pod,
    status: &ProgressStatus,
    claims: &[LocalClaim],
    event: Option<&ObjectEvent>,
) -> Option<WaitCause> {
    let on_node = |problem| Some(WaitCause::Node(pod.spec.node_name.clone(), problem));
    let containers = || status.init_containers.iter().chain(&status.containers);
    let stopped = || containers().filter(|it| it.state.running.is_none());
    if stopped().flat_map(runtime_errors).any(|error| mentions(error, &BOARD_ERRORS)) {
        return on_node(NodeProblem::Runtime);
    }
    let failure = stopped().any(has_failed).then_some(WaitCause::AppFails);
    let has_sandbox = status
        .conditions
        .iter()
        .any(|it| it.kind == "PodReadyToStartContainers" && it.status == "True");
    if containers().any(|it| it.state.running.is_some()) {
        return failure;
    }
    // A container that keeps exiting with 0 is in a crash loop too.
    let mut ends = status.containers.iter().filter_map(|it| it.state.terminated.as_ref());
    let failure =
        failure.or(ends.any(|it| it.reason == "Completed").then_some(WaitCause::AppFails));
    let message = event.map_or("", |event| &event.message);
    let mut volumes = claims.iter().filter_map(|claim| claim.volume.as_ref());
    let names_local_volume = volumes
        .any(|it| message.contains(&format!("\"{}\"", it.metadata.name)))
        || message.contains("hostPath type check failed");
    match event.map(|event| &*event.reason) {
        Some("Pulling" | "VolumePermissionChangeInProgress") => {
            failure.or(Some(WaitCause::Pulling))
        }
        Some("FailedMount") if names_local_volume => on_node(NodeProblem::VolumeNotMounted),
        _ if mentions(message, &BOARD_ERRORS) => on_node(NodeProblem::Runtime),
        Some("FailedAttachVolume" | "FailedMount") => failure.or(Some(WaitCause::AppWaits)),
        _ if mentions(message, &MANIFEST_ERRORS) => Some(WaitCause::AppFails),
        Some("FailedCreatePodSandBox" | "FailedCreatePodContainer" | "NetworkNotReady")
            if !has_sandbox =>
        {
            on_node(NodeProblem::Runtime)
        }
        // Events expire after an hour, and the kubelet repeats only those of failures.
        None if has_sandbox => failure.or(Some(WaitCause::Pulling)),
        // A postStart hook delays the status of a container that has started.
        Some("Started") if pod.status.phase == "Pending" => failure.or(Some(WaitCause::AppWaits)),
        _ => failure.or_else(|| on_node(NodeProblem::Runtime)),
    }
}
