//! Converts the API server's JSON to the types of `schema`, as far as `placement` reads them.

use std::collections::BTreeMap;

use serde_json::Value as Json;

use super::schema::{
    NodeObject, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, ObjectCondition, PodSpec,
    Taint, Toleration,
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
    let condition =
        |it: &Json| ObjectCondition { kind: text(&it["type"]), status: text(&it["status"]) };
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
