//! Finds the labels and taints with which the kubelet exits at every start.
//!
//! The rules are those of the kubelet's `ValidateKubeletFlags` and of Kubernetes' `ParseTaints`. A
//! refused label is not passed on to K3s, so that the node starts without it. A taint is always
//! passed on, because a node without its taint would get pods that must not run there.

use super::kinds;
use super::layer::ConfigItem;
use super::merge::MergedSettings;
use super::problem::{Problem, ProblemKind};

/// The labels in Kubernetes' own namespaces that a kubelet may set.
const KUBELET_LABELS: [&str; 10] = [
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "beta.kubernetes.io/instance-type",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/arch",
];

const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

const SYNTAX: &str = "KEY=VALUE, each with at most 63 letters, digits, `-`, `_` and `.`, and a \
                      letter or digit at both ends; KEY may begin with a lower-case domain and `/`";

/// The reason why the kubelet refuses a label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Refusal {
    Reserved,
    Malformed,
}

fn is_word(text: &str, is_inner: impl Fn(u8) -> bool) -> bool {
    let is_end = |byte: Option<u8>| byte.is_some_and(|byte| byte.is_ascii_alphanumeric());
    is_end(text.bytes().next()) && is_end(text.bytes().last()) && text.bytes().all(is_inner)
}

fn is_name(text: &str) -> bool {
    text.len() <= 63 && is_word(text, |byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

fn is_domain(text: &str) -> bool {
    let is_inner = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    text.len() <= 253 && text.split('.').all(|part| is_word(part, is_inner))
}

fn is_pair(key: &str, value: &str) -> bool {
    let is_key = match key.split_once('/') {
        Some((domain, name)) => is_domain(domain) && is_name(name),
        None => is_name(key),
    };
    is_key && (value.is_empty() || is_name(value))
}

fn is_reserved(key: &str) -> bool {
    let namespace = key.split_once('/').map_or("", |(namespace, _)| namespace);
    let is_in = |domain: &str| namespace == domain || namespace.ends_with(&format!(".{domain}"));
    (is_in("kubernetes.io") || is_in("k8s.io"))
        && !(is_in("kubelet.kubernetes.io") || is_in("node.kubernetes.io"))
        && !KUBELET_LABELS.contains(&key)
}

/// Returns why the kubelet refuses a value of `node-label`, which it splits at commas.
fn refusal(labels: &str) -> Option<Refusal> {
    labels.split(',').filter(|label| !label.is_empty()).find_map(|label| {
        let (key, value) = label.split_once('=').unwrap_or((label, ""));
        if is_pair(key.trim(), value.trim()) {
            is_reserved(key.trim()).then_some(Refusal::Reserved)
        } else {
            Some(Refusal::Malformed)
        }
    })
}

/// Returns whether the kubelet starts with this value of `node-label`.
pub(super) fn is_accepted(labels: &str) -> bool {
    refusal(labels).is_none()
}

fn is_taint(text: &str) -> bool {
    let Some((pair, effect)) = text.split_once(':') else { return false };
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    is_pair(key, value) && EFFECTS.contains(&effect)
}

/// Returns a warning for each label that the kubelet refuses. `consequence` completes the message.
pub fn refused_labels(settings: &MergedSettings, consequence: &str) -> Vec<Problem> {
    let problem = |item: &ConfigItem| {
        let what = format!("node-label has a label that the kubelet refuses, {consequence}");
        let problem = Problem::warning(ProblemKind::SuspiciousValue, item.origin.clone(), what)
            .found(&item.text);
        Some(match refusal(&item.text)? {
            Refusal::Malformed => problem.expected(SYNTAX).fix("correct the label"),
            Refusal::Reserved => problem.expected("a key outside kubernetes.io and k8s.io").fix(
                format!("remove the label here, and run `kubectl label node NAME {}`", item.text),
            ),
        })
    };
    // A value that is not even an argument has been reported already.
    let items = settings.items("node-label").iter();
    items.filter(|item| kinds::argument(&item.text).is_ok()).filter_map(problem).collect()
}

/// Returns a warning for each taint with which K3s exits.
pub fn refused_taints(settings: &MergedSettings) -> Vec<Problem> {
    let problem = |item: &ConfigItem| {
        Problem::warning(
            ProblemKind::SuspiciousValue,
            item.origin.clone(),
            "node-taint is not a taint, so K3s will not start",
        )
        .found(&item.text)
        .expected(format!("KEY=VALUE:EFFECT or KEY:EFFECT, with one of {}", EFFECTS.join(", ")))
        .fix("correct the taint, or remove it")
    };
    // A trailing `-` removes a taint, and K3s ignores that.
    let is_refused = |item: &&ConfigItem| {
        !item.text.is_empty() && !item.text.ends_with('-') && !item.text.split(',').all(is_taint)
    };
    settings.items("node-taint").iter().filter(is_refused).map(problem).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_refused_as_the_kubelet_refuses_them() {
        let (reserved, malformed) = (Some(Refusal::Reserved), Some(Refusal::Malformed));
        for (label, expected) in [
            ("disk=ssd", None),
            ("gpu", None),
            ("example.com/rack=", None),
            ("a=b,c=d", None),
            ("topology.kubernetes.io/zone=attic", None),
            ("node.kubernetes.io/role=worker", None),
            ("a.kubelet.kubernetes.io/b=c", None),
            ("svccontroller.k3s.cattle.io/enablelb=true", None),
            ("x-k8s.io/a=b", None),
            ("node-role.kubernetes.io/worker=true", reserved),
            ("node-restriction.kubernetes.io/a=b", reserved),
            ("a=b,kubernetes.io/role=worker", reserved),
            ("k8s.io/a", reserved),
            ("model=Raspberry Pi 4", malformed),
            ("path=/mnt/ssd", malformed),
            ("Example.com/a=b", malformed),
            ("a/b/c=d", malformed),
            ("role:worker", malformed),
            (&format!("a={}", "b".repeat(64)), malformed),
        ] {
            assert_eq!(refusal(label), expected, "{label}");
        }
    }

    #[test]
    fn taint_needs_a_known_effect() {
        let valid = ["CriticalAddonsOnly=true:NoExecute", "node-role.kubernetes.io/a:NoSchedule"];
        assert!(valid.into_iter().all(is_taint));
        assert!(!["a=b", "a=b:noschedule", "a b:NoSchedule"].into_iter().any(is_taint));
    }
}
