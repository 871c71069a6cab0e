//! Interprets what Kubernetes and K3s' files show about the test pod.

use serde_json::Value as Json;
use thiserror::Error;

use crate::objects::json::{items, text};

/// The conditions under which the kubelet refuses ordinary pods, but still starts static ones.
const PRESSURES: [&str; 3] = ["DiskPressure", "MemoryPressure", "PIDPressure"];

/// The parts of an error that show a policy's refusal, as opposed to an unreachable API server.
const ADMISSION_ERRORS: [&str; 4] = ["webhook", "PodSecurity", "denied request", "quota"];

/// The errors with which a pull fails while the internet is down.
const NETWORK_ERRORS: [&str; 3] = ["dial tcp", "timeout", "deadline exceeded"];

/// The length limit of the kubelet's reason, which becomes part of a longer message.
const REASON_CHARACTERS_MAX: usize = 200;

/// The reason why the test pod was not seen running.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum PodStartError {
    /// The test does not work on this board, so other pods may well start.
    #[error("{0}")]
    Untestable(String),
    /// The kubelet has not taken up the pod, as with another directory of static pods.
    #[error("{0}")]
    Unreported(String),
    /// The API server, the journal or the registry has not responded, so the result is unknown.
    #[error("{0}")]
    Unanswered(String),
    /// The Node has as many pods as it allows.
    #[error("{0}")]
    Full(String),
    /// The Node is not ready, or is under pressure.
    #[error("{0}")]
    NotAccepted(String),
    /// The kubelet has tried to start the pod.
    #[error("{0}")]
    Failed(String),
}

/// Returns the sandbox image in version 2 or 3 of containerd's configuration.
pub(super) fn sandbox_image(config: &str) -> Option<String> {
    let mut assignments = config.lines().filter_map(|line| line.split_once('='));
    let (_, value) =
        assignments.find(|(key, _)| matches!(key.trim(), "sandbox" | "sandbox_image"))?;
    value.split(['"', '\'']).nth(1).map(str::to_owned)
}

/// Checks that a Node with these pods accepts another one.
pub(super) fn check_node(node: &Json, pods: &[Json]) -> Result<(), PodStartError> {
    let refusal = |why: &str| Err(PodStartError::NotAccepted(format!("its Node {why}")));
    if !has_condition(node, "Ready") {
        return refusal("is not ready");
    }
    if let Some(pressure) = PRESSURES.iter().find(|kind| has_condition(node, kind)) {
        return refusal(&format!("has the condition {pressure}"));
    }

    // Kubernetes writes the quantity 1000 as `1k`.
    let limit = text(&node["status"]["allocatable"]["pods"]).replace('k', "000");
    let active = pods.iter().filter(|pod| !has_ended(pod)).count();
    if limit.parse().is_ok_and(|limit: usize| active >= limit) {
        return Err(PodStartError::Full(format!("its Node has {active} pods, and allows {limit}")));
    }
    Ok(())
}

fn has_condition(node: &Json, kind: &str) -> bool {
    items(&node["status"]["conditions"])
        .iter()
        .any(|it| it["type"] == kind && it["status"] == "True")
}

fn has_ended(pod: &Json) -> bool {
    matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
}

/// Returns whether the container runs. The phase is `Running` in a crash loop too.
pub(super) fn is_running(pod: &Json) -> bool {
    pod["status"]["containerStatuses"][0]["state"]["running"].is_object()
}

/// Returns the id of the container, which the status has as `RUNTIME://ID`.
pub(super) fn container_id(pod: &Json) -> Option<String> {
    let (_, id) =
        pod["status"]["containerStatuses"][0]["containerID"].as_str()?.split_once("://")?;
    if id.is_empty() { None } else { Some(id.to_owned()) }
}

/// Explains why the pod `name` does not run, from its mirror pod and K3s' log.
pub(super) fn explain(mirror_pod: Option<&Json>, log: &str, name: &str) -> PodStartError {
    let logged = logged_error(log, name, "Error syncing pod");
    if mirror_pod.is_none() && logged.is_none() {
        return match refusal(log, name) {
            Some(why) => PodStartError::Untestable(format!("the test pod was refused: {why}")),
            None => PodStartError::Unreported("its kubelet does not report static pods".to_owned()),
        };
    }

    let reason = logged.as_deref().or_else(|| reported_error(mirror_pod?));
    let reason = reason.unwrap_or("the kubelet has not started a test pod in time");
    if reason.contains("failed to pull") && NETWORK_ERRORS.iter().any(|it| reason.contains(it)) {
        return PodStartError::Unanswered(shortened(reason));
    }
    PodStartError::Failed(shortened(reason))
}

/// Returns the reason for which an admission policy has refused the mirror pod, if one has.
pub(super) fn refusal(log: &str, name: &str) -> Option<String> {
    let error = logged_error(log, name, "Failed creating a mirror pod")?;
    if !ADMISSION_ERRORS.iter().any(|part| error.contains(part)) {
        return None;
    }
    Some(shortened(error.trim_start_matches("Internal error occurred: ")))
}

fn shortened(reason: &str) -> String {
    format!("{reason:.REASON_CHARACTERS_MAX$}")
}

fn reported_error(pod: &Json) -> Option<&str> {
    let waiting = &pod["status"]["containerStatuses"][0]["state"]["waiting"];
    waiting["message"].as_str().or(pod["status"]["message"].as_str())
}

/// Returns the cause in the kubelet's last error about a pod. A pod's status does not show why its
/// sandbox cannot be created.
fn logged_error(log: &str, name: &str, message: &str) -> Option<String> {
    let line = log.lines().rfind(|it| it.contains(name) && it.contains(message))?;
    let (_, error) = line.split_once(" err=\"")?;
    let (error, _) = error.rsplit_once("\" pod=")?;

    // The outer errors end with the pod's quoted name and id, which would fill the message.
    let error = error.replace('\\', "");
    let cause = error.rsplit_once(")\": ").map_or(&*error, |(_, cause)| cause);
    Some(cause.replace('"', "").replace("rpc error: code = Unknown desc = ", ""))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const MISSING_RESOLV_CONF: &str = concat!(
        r#"E0101 18:40:01.000000 7 pod_workers.go:1324] "Error syncing pod, skipping" "#,
        r#"err="failed to \"CreatePodSandbox\" for \"test-1-pi_kube-system(0a)\" with "#,
        r#"CreatePodSandboxError: \"Failed to generate sandbox config for pod "#,
        r#"\\\"test-1-pi_kube-system(0a)\\\": open /etc/dns: no such file or directory\"" "#,
        r#"pod="kube-system/test-1-pi" podUID="0a""#,
    );

    #[test]
    fn sandbox_image_is_found_in_both_versions_of_the_configuration() {
        for config in ["  sandbox_image = \"pause:1\"", "sandboxer = 'x'\nsandbox = 'pause:1' # a"]
        {
            assert_eq!(sandbox_image(config).unwrap(), "pause:1");
        }
        assert_eq!(sandbox_image("# sandbox = \"pause:1\""), None);
    }

    #[test]
    fn cordoned_node_accepts_the_pod_unless_it_is_full_unready_or_under_pressure() {
        let pods =
            ["Running", "Pending", "Succeeded"].map(|it| json!({ "status": { "phase": it } }));
        for (conditions, limit, expected) in [
            (vec!["Ready"], "3", true),
            (vec!["Ready"], "1k", true),
            (vec!["Ready"], "2", false),
            (vec!["Ready", "DiskPressure"], "3", false),
            (vec![], "3", false),
        ] {
            let conditions: Vec<_> =
                conditions.iter().map(|it| json!({ "type": it, "status": "True" })).collect();
            let node = json!({
                "spec": { "unschedulable": true },
                "status": { "conditions": conditions, "allocatable": { "pods": limit } },
            });
            assert_eq!(check_node(&node, &pods).is_ok(), expected, "{node}");
        }
    }

    #[test]
    fn failure_has_the_kubelets_reason_for_this_pod() {
        let failed = |why: &str| PodStartError::Failed(why.to_owned());
        let container = json!({ "state": { "waiting": { "message": "back-off" } } });
        let pod = json!({ "status": { "phase": "Running", "containerStatuses": [container] } });
        assert!(!is_running(&pod));

        assert_eq!(
            explain(Some(&pod), MISSING_RESOLV_CONF, "test-1"),
            failed("open /etc/dns: no such file or directory")
        );
        assert_eq!(explain(Some(&pod), MISSING_RESOLV_CONF, "test-2"), failed("back-off"));
        assert!(matches!(
            explain(None, MISSING_RESOLV_CONF, "test-2"),
            PodStartError::Unreported(_)
        ));
    }

    #[test]
    fn refused_mirror_pod_and_unreachable_registry_are_no_failure_of_the_board() {
        let line =
            |message, error| format!(r#""{message}" err="{error}" pod="kube-system/test-1""#);
        let refused = line("Failed creating a mirror pod", r#"failed calling webhook \"a.b\""#);
        let error = explain(None, &refused, "test-1");
        assert!(matches!(error, PodStartError::Untestable(why) if why.ends_with("webhook a.b")));

        let both = format!("{refused}\n{MISSING_RESOLV_CONF}");
        assert!(matches!(explain(None, &both, "test-1"), PodStartError::Failed(_)));
        assert_eq!(refusal(&line("Failed creating a mirror pod", "EOF"), "test-1"), None);

        let offline = line("Error syncing pod", "failed to pull image: dial tcp: no route to host");
        assert!(matches!(explain(None, &offline, "test-1"), PodStartError::Unanswered(_)));
    }
}
