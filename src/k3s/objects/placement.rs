//! Decides whether a Node can run a pod, as Kubernetes' scheduler does. Drains and the handling of
//! lost boards both use this decision.
//!
//! Free resources are not considered.

use std::collections::BTreeMap;

use super::schema::{
    NodeObject, NodeSelector, NodeSelectorRequirement, Pod, PodAffinityTerm, PodSpec, Taint,
};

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

    /// Returns whether the required affinities between pods allow a pod on this Node, beside other
    /// pods on their Nodes. An affinity that selects none of those is assumed to hold, because its
    /// pods may follow.
    pub fn takes_beside(&self, pod: &Pod, others: &[(&Pod, &Self)]) -> bool {
        let is_near = |term: &PodAffinityTerm, node: &Self| {
            let own = self.metadata.labels.get(&term.topology_key);
            own.is_some() && own == node.metadata.labels.get(&term.topology_key)
        };
        let repels = |owner: &Pod, other: &Pod, node: &Self| {
            let mut terms = owner.spec.affinity.pod_anti.required.iter();
            terms.any(|term| term.selects(owner, other) && is_near(term, node))
        };
        let is_satisfied = |term: &PodAffinityTerm| {
            let mut selected = others.iter().filter(|it| term.selects(pod, it.0)).peekable();
            selected.peek().is_none() || selected.any(|(_, node)| is_near(term, node))
        };
        !others.iter().any(|(other, node)| repels(pod, other, node) || repels(other, pod, node))
            && pod.spec.affinity.pod.required.iter().all(is_satisfied)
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

impl PodAffinityTerm {
    /// Returns whether this term of `owner` selects another pod. A selector of namespaces is taken
    /// to select all of them.
    fn selects(&self, owner: &Pod, other: &Pod) -> bool {
        let labels = &other.metadata.labels;
        let is_in_scope = self.namespace_selector.is_some()
            || self.namespaces.contains(&other.metadata.namespace)
            || (self.namespaces.is_empty() && owner.metadata.namespace == other.metadata.namespace);
        is_in_scope
            && self.selector.as_ref().is_some_and(|selector| {
                has_labels(labels, &selector.labels)
                    && selector.expressions.iter().all(|rule| rule.holds(labels.get(&rule.key)))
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
