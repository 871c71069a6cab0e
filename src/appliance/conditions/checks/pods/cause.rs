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

/// The Nodes that the scheduler chooses from.
struct Nodes<'a> {
    all: &'a [NodeObject],
    is_ready: &'a dyn Fn(&str) -> bool,
}

impl Nodes<'_> {
    fn find(&self, name: &str) -> Option<&NodeObject> {
        self.all.iter().find(|node| node.metadata.name == name)
    }

    fn is_removed_or_down(&self, name: &str) -> bool {
        self.find(name).is_none() || !(self.is_ready)(name)
    }

    /// Returns the reason why the Node `name` does not take a pod that can run nowhere else.
    fn obstacle_on(&self, name: &str) -> WaitCause {
        let problem = match self.find(name) {
            None => NodeProblem::Removed,
            Some(_) if !(self.is_ready)(name) => NodeProblem::Down,
            Some(node) if node.spec.unschedulable => NodeProblem::Cordoned,
            Some(_) => NodeProblem::Unsuitable,
        };
        WaitCause::Node(name.to_owned(), problem)
    }

    /// Returns the reason why a pod without a local volume has no Node.
    fn cause_without_volumes(&self, pod: &Pod) -> WaitCause {
        if self.all.iter().any(|node| node.takes(&pod.spec)) {
            return WaitCause::AppWaits;
        }

        match self.all.iter().find(|node| when_healthy(node).takes(&pod.spec)) {
            Some(node) => self.obstacle_on(&node.metadata.name),
            None => WaitCause::AppWaits,
        }
    }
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

    let nodes = Nodes { all: nodes, is_ready };
    let Some(first_claim) = claims.first() else { return Some(nodes.cause_without_volumes(pod)) };
    if let Some(lost) = claims.iter().find(|claim| nodes.is_removed_or_down(&claim.node)) {
        return Some(nodes.obstacle_on(&lost.node));
    }

    let node = first_claim.node.clone();
    if let Some(elsewhere) = claims.iter().find(|claim| claim.node != node) {
        return Some(WaitCause::Node(node, NodeProblem::SplitVolumes(elsewhere.name.clone())));
    }

    let is_conflict = status.conditions.iter().any(|it| mentions(&it.message, &VOLUME_CONFLICTS));
    if is_conflict || !nodes.find(&node)?.takes(&pod.spec) {
        return Some(nodes.obstacle_on(&node));
    }

    if claims.iter().any(|claim| claim.volume.is_none()) {
        return Some(WaitCause::Node(node, NodeProblem::VolumeNotCreated));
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
    let containers = status.init_containers.iter().chain(&status.containers);
    let (running, stopped): (Vec<_>, Vec<_>) =
        containers.partition(|container| container.state.running.is_some());
    if stopped.iter().copied().flat_map(runtime_errors).any(|error| mentions(error, &BOARD_ERRORS))
    {
        return Some(on_node_of(pod, NodeProblem::Runtime));
    }

    let has_failed_container = stopped.into_iter().any(has_failed);
    if !running.is_empty() {
        return if has_failed_container { Some(WaitCause::AppFails) } else { None };
    }

    // A container that keeps exiting with 0 is in a crash loop too.
    let app_fails = has_failed_container || status.containers.iter().any(has_completed);
    match cause_in_event(pod, status, claims, event) {
        Some(of_node @ WaitCause::Node(..)) => Some(of_node),
        _ if app_fails => Some(WaitCause::AppFails),
        Some(cause) => Some(cause),
        None => Some(on_node_of(pod, NodeProblem::Runtime)),
    }
}

/// Returns the cause that the newest event shows for a pod in which no container runs, if any.
fn cause_in_event(
    pod: &Pod,
    status: &ProgressStatus,
    claims: &[LocalClaim],
    event: Option<&ObjectEvent>,
) -> Option<WaitCause> {
    let has_sandbox = status
        .conditions
        .iter()
        .any(|it| it.kind == "PodReadyToStartContainers" && it.status == "True");
    let Some(ObjectEvent { reason, message, .. }) = event else {
        // Events expire after an hour, and the kubelet repeats only those of failures.
        return if has_sandbox { Some(WaitCause::Pulling) } else { None };
    };

    let cause = match reason.as_str() {
        "Pulling" | "VolumePermissionChangeInProgress" => WaitCause::Pulling,
        "FailedMount" if names_local_volume(message, claims) => {
            on_node_of(pod, NodeProblem::VolumeNotMounted)
        }
        _ if mentions(message, &BOARD_ERRORS) => on_node_of(pod, NodeProblem::Runtime),
        "FailedAttachVolume" | "FailedMount" => WaitCause::AppWaits,
        _ if mentions(message, &MANIFEST_ERRORS) => WaitCause::AppFails,
        "FailedCreatePodSandBox" | "FailedCreatePodContainer" | "NetworkNotReady"
            if !has_sandbox =>
        {
            on_node_of(pod, NodeProblem::Runtime)
        }
        // A postStart hook delays the status of a container that has started.
        "Started" if pod.status.phase == "Pending" => WaitCause::AppWaits,
        _ => return None,
    };
    Some(cause)
}

fn on_node_of(pod: &Pod, problem: NodeProblem) -> WaitCause {
    WaitCause::Node(pod.spec.node_name.clone(), problem)
}

fn has_completed(container: &ContainerStatus) -> bool {
    container.state.terminated.as_ref().is_some_and(|end| end.reason == "Completed")
}

/// Returns whether the message of a failed mount is about a directory on the board.
fn names_local_volume(message: &str, claims: &[LocalClaim]) -> bool {
    let mut volumes = claims.iter().filter_map(|claim| claim.volume.as_ref());

    message.contains("hostPath type check failed")
        || volumes.any(|volume| message.contains(&format!("\"{}\"", volume.metadata.name)))
}
