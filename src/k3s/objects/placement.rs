//! Decides whether a Node can run a pod, as Kubernetes' scheduler does. Drains and the handling of
//! lost boards both use this decision.
//!
//! Free resources and the affinities between pods are not considered.

use std::collections::BTreeMap;

use super::schema::{NodeObject, NodeSelector, NodeSelectorRequirement, PodSpec, Taint};

/// The taint that a pod must tolerate to be scheduled to a cordoned Node.
const CORDON_TAINT: &str = "node.kubernetes.io/unschedulable";

impl NodeObject {
    /// Returns whether the scheduler would consider the Node for a pod, judging by its readiness,
    /// cordon, taints and labels.
    pub fn takes(&self, pod: &PodSpec) -> bool {
        let is_tolerated = |taint: &Taint| {
            taint.effect == "PreferNoSchedule"
                || pod.tolerations.iter().any(|it| it.tolerates(taint))
        };
        let cordon =
            Taint { key: CORDON_TAINT.into(), effect: "NoSchedule".into(), ..Taint::default() };
        self.is_ready()
            && (!self.spec.unschedulable || is_tolerated(&cordon))
            && self.spec.taints.iter().all(is_tolerated)
            && has_labels(&self.metadata.labels, &pod.node_selector)
            && pod.affinity.node.required.as_ref().is_none_or(|wanted| self.matches(wanted))
    }

    /// Returns whether the Node satisfies the affinity of a pod or a volume. An empty term matches
    /// no Node, and the only field that a term can match is the Node's name.
    pub fn matches(&self, selector: &NodeSelector) -> bool {
        selector.terms.iter().any(|term| {
            !(term.labels.is_empty() && term.fields.is_empty())
                && term.labels.iter().all(|rule| rule.holds(self.metadata.labels.get(&rule.key)))
                && term.fields.iter().all(|rule| rule.holds(Some(&self.metadata.name)))
        })
    }
}

impl NodeSelectorRequirement {
    /// Returns whether the value of a label, or its absence, satisfies the requirement. An unknown
    /// operator never does.
    pub fn holds(&self, value: Option<&String>) -> bool {
        let is_listed = value.is_some_and(|value| self.values.contains(value));
        let number = |text: Option<&String>| text?.parse::<i64>().ok();
        let numbers = number(value).zip(number(self.values.first()));
        match self.operator.as_str() {
            "In" => is_listed,
            "NotIn" => !is_listed,
            "Exists" => value.is_some(),
            "DoesNotExist" => value.is_none(),
            "Gt" => numbers.is_some_and(|(found, limit)| found > limit),
            "Lt" => numbers.is_some_and(|(found, limit)| found < limit),
            _ => false,
        }
    }
}

/// Returns whether `labels` includes every label in `wanted`.
pub fn has_labels(labels: &BTreeMap<String, String>, wanted: &BTreeMap<String, String>) -> bool {
    wanted.iter().all(|(key, value)| labels.get(key) == Some(value))
}
