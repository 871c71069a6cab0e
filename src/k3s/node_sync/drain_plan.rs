//! Decides which pods a drain evicts, and in which order. Performs no I/O.
//!
//! A PodDisruptionBudget has one of two purposes. An *application budget* keeps enough replicas of
//! an app running. An *operator budget* guards a pod that a custom controller owns, and the
//! operator may lift it only after the apps have left the node: Longhorn does so for its instance
//! manager once the node's volumes are detached. Waiting for an operator budget before evicting
//! the apps would deadlock.
//!
//! A pod that no other node can run stays, because it restarts sooner than its replacement could.
//! It is evicted nevertheless if an operator depends on that; see `plan`.
//!
//! # Invariants
//!
//! - No pod is evicted while an application budget refuses a disruption on the node.
//! - A pod that stays on the node goes down with it, so its budget must allow that too.

use serde_json::Value as Json;

use crate::objects::json::{self, items, selects, text};
use crate::objects::schema::NodeObject;

/// Controllers that are built into Kubernetes and replace an evicted pod.
const REPLACING_KINDS: [&str; 4] = ["ReplicaSet", "ReplicationController", "StatefulSet", "Job"];

/// Controllers whose pods belong to one node. A static pod is owned by its Node.
const PER_NODE_KINDS: [&str; 2] = ["DaemonSet", "Node"];

/// The `List` objects from which a plan is made.
#[derive(Debug, Default)]
pub(super) struct DrainInputs {
    /// The pods on the drained node.
    pub(super) pods: Json,
    pub(super) budgets: Json,
    /// All Nodes and PersistentVolumes. Null if the drained node will not come back.
    pub(super) nodes: Json,
    pub(super) volumes: Json,
}

/// A PodDisruptionBudget that selects a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DisruptionBudget {
    pub(super) name: String,
    disruptions_allowed: u64,
    is_of_operator: bool,
}

/// A running pod on the drained node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PlannedPod {
    pub(super) uid: String,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) budget: Option<DisruptionBudget>,
    /// Whether the pod is left on the node instead of being evicted.
    pub(super) stays: bool,
    /// Whether a controller replaces the pod after an eviction.
    is_replaced: bool,
    pub(super) is_terminating: bool,
    is_ready: bool,
}

impl PlannedPod {
    /// Returns `NAMESPACE/NAME`.
    pub(super) fn path(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    fn has_operator_budget(&self) -> bool {
        self.budget.as_ref().is_some_and(|budget| budget.is_of_operator)
    }
}

/// Kubernetes' Eviction API.
pub(super) trait Evictor {
    type Error;

    /// Requests an eviction. Returns `false` if a disruption budget refuses it.
    fn evict(&mut self, pod: &PlannedPod, is_dry_run: bool) -> Result<bool, Self::Error>;
}

/// The result of one pass over the pods.
#[derive(Debug)]
pub(super) struct EvictionPass<'a> {
    /// The last pod that the pass evicted.
    pub(super) evicted: Option<&'a PlannedPod>,
    /// A pod whose budget blocks the drain.
    pub(super) blocked: Option<&'a PlannedPod>,
}

/// Lists the running pods of a node, and decides for each whether it stays.
pub(super) fn plan(node: &str, state: &DrainInputs) -> Vec<PlannedPod> {
    let pods = items(&state.pods["items"]).iter();
    let running: Vec<_> = pods
        .filter(|pod| !matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed")))
        .map(|pod| (pod, budget_of(pod, &state.budgets)))
        .collect();
    let has_operator_budget =
        running.iter().flat_map(|(_, budget)| budget).any(|budget| budget.is_of_operator);
    let nodes: Vec<_> = items(&state.nodes["items"]).iter().map(json::node).collect();

    let mut pods = Vec::new();
    for (pod, budget) in running {
        let volumes = volumes_of(pod, &state.volumes);
        // A storage operator keeps its budget until every CSI volume on the node is detached.
        let must_detach =
            has_operator_budget && volumes.iter().any(|volume| volume["spec"]["csi"].is_object());
        let must_leave = must_detach || (budget.is_none() && is_released(pod, &state.budgets));
        let is_replaced = controller_kind(pod).is_some_and(|kind| !PER_NODE_KINDS.contains(&kind));

        let metadata = &pod["metadata"];
        let conditions = items(&pod["status"]["conditions"]);
        pods.push(PlannedPod {
            uid: text(&metadata["uid"]),
            namespace: text(&metadata["namespace"]),
            name: text(&metadata["name"]),
            budget,
            stays: !is_replaced || (!must_leave && is_pinned(pod, &volumes, node, &nodes)),
            is_replaced,
            is_terminating: metadata["deletionTimestamp"].is_string(),
            is_ready: conditions.iter().any(|it| it["type"] == "Ready" && it["status"] == "True"),
        });
    }

    // Pods that exceed their budget together can only go down one at a time. Rook, for example,
    // lifts the budget of a node's other OSDs once the first one is down.
    let exceeding: Vec<_> = pods.iter().map(|pod| exceeds_budget_together(pod, &pods)).collect();
    for (pod, exceeds) in pods.iter_mut().zip(exceeding) {
        if exceeds && pod.is_replaced {
            pod.stays = false;
        }
    }
    pods
}

/// Returns whether an operator guards other instances of the same app with a budget, given a pod
/// that has none.
///
/// CloudNativePG takes its old primary out of the budget when a switchover begins, and relies on
/// the drain to wait while that pod shuts down and sends its last WAL. The cordon starts the
/// switchover, so the drain may never have seen the pod with its budget.
fn is_released(pod: &Json, budgets: &Json) -> bool {
    let labels = json::labels(&pod["metadata"]["labels"]);
    let is_related = |budget: &Json| {
        let owners = controller(pod).zip(controller(budget));
        let selected = json::labels(&budget["spec"]["selector"]["matchLabels"]);
        owners.is_some_and(|(of_pod, of_budget)| of_pod["uid"] == of_budget["uid"])
            || selected.iter().any(|(key, value)| labels.get(key) == Some(value))
    };
    has_operator(pod) && in_namespace_of(pod, budgets).any(is_related)
}

/// Evicts the pods that may go now. With `ignores_budgets`, a pod whose budget refuses is left on
/// the node and blocks nothing.
pub(super) fn evict_allowed<'a, E: Evictor>(
    pods: &'a [PlannedPod],
    ignores_budgets: bool,
    api: &mut E,
) -> Result<EvictionPass<'a>, E::Error> {
    let live = pods.iter().filter(|pod| !pod.is_terminating);
    let guarded = live.clone().filter(|pod| pod.budget.is_some() && !ignores_budgets);

    // Nothing is evicted while the budget of an app would block the drain anyway.
    let apps = guarded.clone().filter(|pod| !pod.has_operator_budget());
    let blocked = first_blocked(apps, pods, api)?;
    let mut pass = EvictionPass { evicted: None, blocked };
    if pass.blocked.is_some() {
        return Ok(pass);
    }

    // Apps with a budget go first, because a budget that allows one eviction may refuse the second.
    let mut leaving: Vec<_> = live.filter(|pod| !pod.stays).collect();
    leaving.sort_by_key(|pod| (pod.has_operator_budget(), pod.budget.is_none()));
    for pod in leaving {
        if api.evict(pod, false)? {
            pass.evicted = Some(pod);
        } else if !ignores_budgets {
            pass.blocked.get_or_insert(pod);
            // One operator may be waiting for the pod of another to leave, so all are tried.
            if !pod.has_operator_budget() {
                break;
            }
        }
    }

    if pass.blocked.is_none() {
        // The evictions may have used up a budget that a staying pod shares.
        let has_evicted = pass.evicted.is_some();
        let staying = guarded.filter(|pod| pod.stays && (has_evicted || pod.has_operator_budget()));
        pass.blocked = first_blocked(staying, pods, api)?;
    }
    Ok(pass)
}

/// Returns the first of `candidates` that its budget does not allow to be disrupted.
fn first_blocked<'a, E: Evictor>(
    candidates: impl Iterator<Item = &'a PlannedPod>,
    all: &[PlannedPod],
    api: &mut E,
) -> Result<Option<&'a PlannedPod>, E::Error> {
    for pod in candidates {
        if exceeds_budget_together(pod, all) || !api.evict(pod, true)? {
            return Ok(Some(pod));
        }
    }
    Ok(None)
}

/// Returns whether several staying pods share the budget of `pod`, and it cannot spare all of them.
/// A dry run would allow each one, because it does not count the others.
fn exceeds_budget_together(pod: &PlannedPod, all: &[PlannedPod]) -> bool {
    let Some(budget) = pod.budget.as_ref().filter(|_| pod.stays) else { return false };
    let is_also_stopping = |other: &&PlannedPod| {
        other.stays
            && other.is_ready
            && !other.is_terminating
            && other.namespace == pod.namespace
            && other.budget.as_ref().is_some_and(|it| it.name == budget.name)
    };
    budget.disruptions_allowed.max(1) < all.iter().filter(is_also_stopping).count() as u64
}

fn budget_of(pod: &Json, budgets: &Json) -> Option<DisruptionBudget> {
    let budget = in_namespace_of(pod, budgets).find(|it| selects(&it["spec"]["selector"], pod))?;
    let is_per_node = controller_kind(pod).is_some_and(|kind| PER_NODE_KINDS.contains(&kind));
    // Kubernetes cannot evaluate `maxUnavailable` or a percentage for a DaemonSet. Such a budget
    // refuses forever, and `kubectl drain` never consults it.
    let mut conditions = items(&budget["status"]["conditions"]).iter();
    if is_per_node && conditions.any(|condition| condition["reason"] == "SyncFailed") {
        return None;
    }
    Some(DisruptionBudget {
        name: text(&budget["metadata"]["name"]),
        disruptions_allowed: budget["status"]["disruptionsAllowed"].as_u64().unwrap_or_default(),
        is_of_operator: has_operator(pod),
    })
}

fn in_namespace_of<'a>(pod: &Json, list: &'a Json) -> impl Iterator<Item = &'a Json> {
    let namespace = text(&pod["metadata"]["namespace"]);
    items(&list["items"]).iter().filter(move |it| it["metadata"]["namespace"] == namespace)
}

fn controller(object: &Json) -> Option<&Json> {
    items(&object["metadata"]["ownerReferences"]).iter().find(|owner| owner["controller"] == true)
}

fn controller_kind(pod: &Json) -> Option<&str> {
    controller(pod)?["kind"].as_str()
}

/// Returns whether the pod's controller is not one of Kubernetes' own.
fn has_operator(pod: &Json) -> bool {
    controller_kind(pod)
        .is_some_and(|kind| !REPLACING_KINDS.contains(&kind) && !PER_NODE_KINDS.contains(&kind))
}

/// Returns the PersistentVolumes that are bound to the claims of a pod.
fn volumes_of<'a>(pod: &Json, volumes: &'a Json) -> Vec<&'a Json> {
    let is_claimed = |volume: &&Json| {
        let claim = &volume["spec"]["claimRef"];
        let mut used = items(&pod["spec"]["volumes"]).iter();
        volume["status"]["phase"] == "Bound"
            && claim["namespace"] == pod["metadata"]["namespace"]
            && used.any(|it| it["persistentVolumeClaim"]["claimName"] == claim["name"])
    };
    items(&volumes["items"]).iter().filter(is_claimed).collect()
}

/// Returns whether no other node can run a pod and reach its volumes. The replacement of such a pod
/// would be pending until the uncordon, whereas the pod itself restarts as soon as its kubelet
/// does.
fn is_pinned(pod: &Json, volumes: &[&Json], node: &str, nodes: &[NodeObject]) -> bool {
    let spec = json::pod_spec(&pod["spec"]);
    let affinity =
        |volume: &&Json| json::node_selector(&volume["spec"]["nodeAffinity"]["required"]);
    let affinities: Vec<_> = volumes.iter().filter_map(affinity).collect();
    let fits =
        |other: &NodeObject| other.takes(&spec) && affinities.iter().all(|it| other.matches(it));
    !nodes.is_empty() && !nodes.iter().filter(|other| other.metadata.name != node).any(fits)
}

#[cfg(test)]
#[path = "drain_plan_tests.rs"]
mod tests;
