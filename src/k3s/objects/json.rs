//! Converts the API server's JSON to the types of `schema`, as far as `placement` and `app`
//! read them.

use std::collections::BTreeMap;

use serde_json::Value as Json;

use super::app::AppPod;
use super::placement::has_labels;
use super::progress::{ContainerStatus, PodProgress};
use super::schema::{
    NodeObject, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, ObjectCondition,
    ObjectMeta, OwnerReference, Pod, PodSpec, Taint, Time, Toleration,
};

/// Returns the elements of an array, or none for any other value.
pub fn items(list: &Json) -> &[Json] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a string, or an empty one for any other value.
pub fn text(value: &Json) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Converts a map of labels.
pub fn labels(map: &Json) -> BTreeMap<String, String> {
    map.as_object().into_iter().flatten().map(|(key, value)| (key.clone(), text(value))).collect()
}

/// Converts the `matchExpressions` or `matchFields` of a node selector or a label selector.
pub fn requirements(list: &Json) -> Vec<NodeSelectorRequirement> {
    let requirement = |rule: &Json| NodeSelectorRequirement {
        key: text(&rule["key"]),
        operator: text(&rule["operator"]),
        values: items(&rule["values"]).iter().map(text).collect(),
    };
    items(list).iter().map(requirement).collect()
}

/// Evaluates a `LabelSelector`. An absent selector matches nothing, and an empty one everything.
pub fn selects(selector: &Json, pod: &Json) -> bool {
    let of_pod = labels(&pod["metadata"]["labels"]);
    let rules = requirements(&selector["matchExpressions"]);
    selector.is_object()
        && has_labels(&of_pod, &labels(&selector["matchLabels"]))
        && rules.iter().all(|rule| rule.holds(of_pod.get(&rule.key)))
}

/// Converts a `NodeSelector`, if there is one.
pub fn node_selector(selector: &Json) -> Option<NodeSelector> {
    let term = |term: &Json| NodeSelectorTerm {
        labels: requirements(&term["matchExpressions"]),
        fields: requirements(&term["matchFields"]),
    };
    let terms = items(&selector["nodeSelectorTerms"]).iter().map(term).collect();
    selector.is_object().then_some(NodeSelector { terms })
}

/// Converts a Node.
pub fn node(object: &Json) -> NodeObject {
    let taint = |it: &Json| Taint {
        key: text(&it["key"]),
        value: text(&it["value"]),
        effect: text(&it["effect"]),
    };
    let mut node = NodeObject::default();
    node.metadata.name = text(&object["metadata"]["name"]);
    node.metadata.labels = labels(&object["metadata"]["labels"]);
    node.spec.unschedulable = object["spec"]["unschedulable"] == true;
    node.spec.taints = items(&object["spec"]["taints"]).iter().map(taint).collect();
    node.status.conditions = items(&object["status"]["conditions"]).iter().map(condition).collect();
    node
}

/// Converts the `spec` of a pod.
pub fn pod_spec(spec: &Json) -> PodSpec {
    let toleration = |it: &Json| Toleration {
        key: text(&it["key"]),
        operator: text(&it["operator"]),
        value: text(&it["value"]),
        effect: text(&it["effect"]),
        seconds: it["tolerationSeconds"].as_i64(),
    };
    let mut pod = PodSpec {
        node_selector: labels(&spec["nodeSelector"]),
        tolerations: items(&spec["tolerations"]).iter().map(toleration).collect(),
        ..PodSpec::default()
    };
    pod.affinity.node.required = node_selector(
        &spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"],
    );
    pod
}

/// Converts a pod; see [`AppPod::of`].
pub fn app_pod(object: &Json) -> Option<AppPod> {
    let status = &object["status"];
    let mut pod = Pod { metadata: metadata(&object["metadata"]), ..Pod::default() };
    pod.spec.node_name = text(&object["spec"]["nodeName"]);
    pod.status.phase = text(&status["phase"]);
    pod.status.conditions = items(&status["conditions"]).iter().map(condition).collect();

    let containers = |field: &str| items(&status[field]).iter().map(container_status).collect();
    let mut progress = PodProgress::default();
    progress.spec.priority_class = text(&object["spec"]["priorityClassName"]);
    progress.status.containers = containers("containerStatuses");
    progress.status.init_containers = containers("initContainerStatuses");

    AppPod::of(&pod, &progress)
}

fn condition(condition: &Json) -> ObjectCondition {
    ObjectCondition { kind: text(&condition["type"]), status: text(&condition["status"]) }
}

fn metadata(metadata: &Json) -> ObjectMeta {
    let owner = |owner: &Json| OwnerReference {
        kind: text(&owner["kind"]),
        name: text(&owner["name"]),
        uid: text(&owner["uid"]),
        is_controller: owner["controller"] == true,
    };
    ObjectMeta {
        name: text(&metadata["name"]),
        namespace: text(&metadata["namespace"]),
        labels: labels(&metadata["labels"]),
        owners: items(&metadata["ownerReferences"]).iter().map(owner).collect(),
        // Only the presence of this time is read.
        deletion_timestamp: metadata["deletionTimestamp"].as_str().map(|_| Time::default()),
        ..ObjectMeta::default()
    }
}

fn container_status(status: &Json) -> ContainerStatus {
    let mut container = ContainerStatus { is_ready: status["ready"] == true, ..Default::default() };
    if let Some(waiting) = status["state"].get("waiting") {
        container.state.waiting.get_or_insert_default().reason = text(&waiting["reason"]);
    }
    if let Some(end) = status["state"].get("terminated") {
        container.state.terminated.get_or_insert_default().reason = text(&end["reason"]);
    }
    container
}
