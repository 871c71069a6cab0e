//! Finds the app to which a pod belongs, and the reason why the pod does not serve it.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Object as _;
use super::progress::{ContainerStatus, PodProgress};
use super::schema::{Deployment, Pod, ReplicaSet, StatefulSet};
use super::view::{DatastoreView, ReadError};

/// The priority classes of add-ons, such as CoreDNS, Traefik or a network plug-in.
const ADD_ON_CLASSES: [&str; 2] = ["system-cluster-critical", "system-node-critical"];

/// The reasons with which a container waits for a registry, and for the kubelet.
const PULL_FAILURES: [&str; 3] = ["ErrImagePull", "ImagePullBackOff", "RegistryUnavailable"];
const START_PHASES: [&str; 2] = ["ContainerCreating", "PodInitializing"];

/// The longest name of an object. Kubernetes does not limit the name in an owner reference.
const NAME_BYTES_MAX: usize = 253;

/// The Deployment or other controller whose pods replace each other, or a pod that has none.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AppId {
    pub namespace: String,
    pub kind: String,
    pub name: String,
}

impl AppId {
    fn of(pod: &Pod) -> Self {
        let id = |kind: &str, name: &str| Self {
            namespace: pod.metadata.namespace.clone(),
            kind: shortened(kind),
            name: shortened(name),
        };
        let Some(owner) = pod.controller() else { return id("Pod", &pod.metadata.name) };

        // Each version of a Deployment has its own ReplicaSet, whose name ends with this label.
        if let Some(hash) = pod.metadata.labels.get("pod-template-hash")
            && let Some(name) = owner.name.strip_suffix(&format!("-{hash}"))
        {
            return id("Deployment", name);
        }
        id(&owner.kind, &owner.name)
    }

    /// Returns the number of pods that the app should have, if its controller states one.
    pub fn replicas(&self, view: &DatastoreView<'_>) -> Result<Option<usize>, ReadError> {
        let key = match self.kind.as_str() {
            "Deployment" => Deployment::key(&self.to_string()),
            "ReplicaSet" => ReplicaSet::key(&self.to_string()),
            "StatefulSet" => StatefulSet::key(&self.to_string()),
            _ => return Ok(None),
        };

        // These kinds have the number in the same field.
        let set = view.get(key)?.and_then(|stored| ReplicaSet::read(&stored.value));
        Ok(set.and_then(|set| set.spec.replicas?.try_into().ok()))
    }
}

fn shortened(name: &str) -> String {
    name[..name.floor_char_boundary(NAME_BYTES_MAX)].to_owned()
}

impl fmt::Display for AppId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// The reason why a pod does not serve. A greater one is stronger evidence of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PodTrouble {
    Unscheduled,
    /// The kubelet is creating the pod, which includes the time to pull its images.
    Starting,
    NoImage,
    /// The pod ran on its Node before a step, so it has its images, and has not started since.
    NotRestarted,
    /// The containers run, but one fails its readiness probe.
    Unready,
    Crashing,
}

impl fmt::Display for PodTrouble {
    /// Formats the reason as a phrase that follows the name of a pod or an app.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unscheduled => "fits on no node",
            Self::Starting => "has not started",
            Self::NoImage => "cannot pull its image",
            Self::NotRestarted => "has not started again",
            Self::Unready => "runs, but is not ready",
            Self::Crashing => "has a container that exits or cannot start",
        })
    }
}

/// A pod that is meant to keep running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppPod {
    pub app: AppId,
    pub name: String,
    pub node: String,
    pub is_add_on: bool,
    /// Whether the pod receives requests, which also needs a responding Node.
    pub is_ready: bool,
    /// The problem that its kubelet has reported last.
    pub trouble: Option<PodTrouble>,
}

impl AppPod {
    /// Returns `None` for a static pod, a Job's pod, and one that has ended or is being deleted.
    pub fn of(pod: &Pod, progress: &PodProgress) -> Option<Self> {
        let app = AppId::of(pod);
        let is_leaving = pod.has_ended() || pod.metadata.deletion_timestamp.is_some();
        if is_leaving || matches!(app.kind.as_str(), "Job" | "Node") {
            return None;
        }

        Some(Self {
            is_add_on: ADD_ON_CLASSES.contains(&progress.spec.priority_class.as_str()),
            app,
            name: pod.metadata.name.clone(),
            node: pod.spec.node_name.clone(),
            is_ready: pod.is_ready(),
            trouble: pod_trouble(pod, progress),
        })
    }

    /// Works like [`Self::of`], for a stored value.
    pub fn read(value: &[u8]) -> Option<Self> {
        Self::of(&Pod::read(value)?, &PodProgress::read(value)?)
    }
}

fn pod_trouble(pod: &Pod, PodProgress { status, .. }: &PodProgress) -> Option<PodTrouble> {
    if pod.is_ready() {
        return None;
    }
    if pod.spec.node_name.is_empty() {
        return Some(PodTrouble::Unscheduled);
    }
    if status.containers.is_empty() {
        return Some(PodTrouble::Starting);
    }
    status.init_containers.iter().chain(&status.containers).filter_map(container_trouble).max()
}

fn container_trouble(container: &ContainerStatus) -> Option<PodTrouble> {
    // An init container is ready once it has succeeded.
    if container.is_ready {
        return None;
    }

    let state = &container.state;
    Some(match (&state.waiting, &state.terminated) {
        (Some(waiting), _) if PULL_FAILURES.contains(&&*waiting.reason) => PodTrouble::NoImage,
        (Some(waiting), _) if START_PHASES.contains(&&*waiting.reason) => PodTrouble::Starting,
        // A reboot ends every container with this reason.
        (None, Some(end)) if end.reason.ends_with("Unknown") => PodTrouble::Starting,
        (None, None) => PodTrouble::Unready,
        _ => PodTrouble::Crashing,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::PodTrouble::*;
    use super::*;
    use crate::objects::{json, stored};

    #[test]
    fn stored_pod_belongs_to_its_deployment() {
        let pod = AppPod::read(stored::POD).unwrap();
        assert_eq!(pod.app.kind, "Deployment");
        assert!(pod.is_ready && !pod.is_add_on);
        assert!(PodProgress::read(stored::POD).unwrap().status.containers[0].is_ready);
    }

    #[test]
    fn owner_with_a_name_that_no_object_can_have_is_shortened() {
        let long = "ü".repeat(20_000);
        let owner = json!({ "kind": long, "name": long, "controller": true });
        let pod = json::app_pod(&json!({ "metadata": { "ownerReferences": [owner] } })).unwrap();
        assert_eq!((pod.app.kind.len(), pod.app.name.len()), (252, 252));
    }

    #[test]
    fn trouble_of_an_add_on_follows_from_its_containers() {
        let state = |name: &str, reason: &str| json!({ "state": { name: { "reason": reason } } });
        for (container, expected) in [
            (json!({ "ready": true }), None),
            (state("running", ""), Some(Unready)),
            (state("waiting", "ContainerCreating"), Some(Starting)),
            (state("waiting", "ImagePullBackOff"), Some(NoImage)),
            (state("waiting", "CrashLoopBackOff"), Some(Crashing)),
            (state("terminated", "Error"), Some(Crashing)),
            (state("terminated", "Unknown"), Some(Starting)),
        ] {
            let mut object = json!({
                "metadata": {
                    "namespace": "ingress",
                    "labels": { "pod-template-hash": "c4f" },
                    "ownerReferences":
                        [{ "kind": "ReplicaSet", "name": "traefik-c4f", "controller": true }],
                },
                "spec": { "nodeName": "pi-1", "priorityClassName": "system-cluster-critical" },
                "status": { "containerStatuses": [container] },
            });
            let pod = json::app_pod(&object).unwrap();
            assert_eq!(pod.trouble, expected, "{object}");
            assert!(pod.is_add_on && pod.app.name == "traefik");

            object["metadata"]["ownerReferences"] = json!([{ "kind": "Job", "controller": true }]);
            assert_eq!(json::app_pod(&object), None);
        }
    }
}
