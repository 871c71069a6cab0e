//! Follows the pods in the local store. A pod that runs is decoded again only when it changes or
//! its Node fails, so a check of a healthy cluster reads little more than the keys.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Instant;

use super::cause::{self, LocalClaim, NodeProblem, PROGRESS_EVENTS, WaitCause};
use crate::conditions::kubernetes::{board_of, has_k3s, is_down};
use crate::node_failure::{NodesSeen, ObjectLookup};
use crate::rollout::RolloutBoard;
use k3s_server_k3s::objects::progress::{ObjectEvent, PodProgress, ProgressStatus};
use k3s_server_k3s::objects::schema::{NodeObject, PersistentVolume, PersistentVolumeClaim, Pod};
use k3s_server_k3s::objects::{Object as _, each_stored, range_of};
use k3s_server_store::mvcc::{KeyRange, ReadTxn, StoreError, StoreView as _};

/// The conditions with which a ready Node refuses new pods.
const NODE_PRESSURES: [&str; 4] =
    ["DiskPressure", "MemoryPressure", "PIDPressure", "NetworkUnavailable"];

/// The annotations of a claim that waits for its volume.
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";

/// A pod that does not run.
#[derive(Clone, Debug)]
pub(super) struct WaitingPod {
    pub(super) namespace: String,
    pub(super) name: String,
    uid: String,
    /// Its local claims, as `NAMESPACE/NAME`.
    pub(super) claims: Vec<String>,
    pub(super) cause: WaitCause,
    /// The time since which this server has seen this cause. The pod's own times would include the
    /// hours for which the cluster was off.
    pub(super) since: Instant,
}

/// The result of one check.
#[derive(Clone, Debug, Default)]
pub(in crate::conditions) struct PodFacts {
    pub(super) waiting: Vec<WaitingPod>,
    /// The ready Nodes that refuse new pods, each with the type of its condition.
    pub(super) pressures: Vec<(String, String)>,
}

/// The state of a pod at its last check.
#[derive(Debug)]
struct KnownPod {
    revision: i64,
    node: String,
    /// Whether the pod is ready or has ended.
    is_settled: bool,
    waiting: Option<WaitingPod>,
}

/// The known pods, by key.
#[derive(Debug, Default)]
pub(in crate::conditions) struct PodWatch(BTreeMap<Vec<u8>, KnownPod>);

/// The inputs of one check.
struct ClusterState<'a> {
    view: &'a ReadTxn,
    nodes: Vec<NodeObject>,
    seen: &'a NodesSeen,
    boards: &'a [RolloutBoard],
    now: Instant,
}

impl PodWatch {
    /// Checks all pods. Blocks.
    pub(in crate::conditions) fn check(
        &mut self,
        view: &ReadTxn,
        seen: &NodesSeen,
        boards: &[RolloutBoard],
        now: Instant,
    ) -> Result<PodFacts, StoreError> {
        let mut before = std::mem::take(&mut self.0);
        if !has_k3s(boards) || seen.0.is_empty() {
            return Ok(PodFacts::default());
        }

        let mut nodes = Vec::new();
        each_stored(view, NodeObject::PREFIX, &mut |stored| {
            nodes.extend(NodeObject::read(&stored.value))
        })?;
        let cluster = ClusterState { view, nodes, seen, boards, now };

        view.visit(&range_of(Pod::PREFIX), view.revision(), &mut |key, entry| {
            let revision = entry.at.main;
            let pod = match before.remove(key) {
                Some(known)
                    if known.revision == revision
                        && known.is_settled
                        && cluster.is_ready(&known.node) =>
                {
                    Some(known)
                }
                known => cluster.examine(
                    &view.load(key, entry)?.value,
                    revision,
                    known.and_then(|it| it.waiting),
                )?,
            };
            self.0.extend(pod.map(|pod| (key.to_vec(), pod)));
            Ok(ControlFlow::Continue(()))
        })?;

        let waiting = self.0.values().filter_map(|pod| pod.waiting.clone()).collect();
        Ok(PodFacts { waiting, pressures: cluster.pressures() })
    }
}

impl ClusterState<'_> {
    /// Returns whether a Node is ready. One that is too new or too old to be listed counts as
    /// ready.
    fn is_ready(&self, node: &str) -> bool {
        self.seen.0.get(node).is_none_or(|node| node.is_ready)
    }

    fn pressures(&self) -> Vec<(String, String)> {
        let pressure = |node: &NodeObject| {
            let mut all = node.status.conditions.iter();
            let found =
                all.find(|it| it.status == "True" && NODE_PRESSURES.contains(&&*it.kind))?;
            Some((node.metadata.name.clone(), found.kind.clone()))
        };
        self.nodes
            .iter()
            .filter(|it| self.is_ready(&it.metadata.name))
            .filter_map(pressure)
            .collect()
    }

    fn examine(
        &self,
        value: &[u8],
        revision: i64,
        before: Option<WaitingPod>,
    ) -> Result<Option<KnownPod>, StoreError> {
        let Some(pod) = Pod::read(value) else { return Ok(None) };
        let node = pod.spec.node_name.clone();
        let is_leaving = pod.metadata.deletion_timestamp.is_some();
        let is_settled = self.is_ready(&node) && (pod.is_ready() || pod.has_ended() || is_leaving);
        let before = before.filter(|it| it.uid == pod.metadata.uid);
        let waiting = if is_settled { None } else { self.waiting(pod, value, before)? };
        Ok(Some(KnownPod { revision, node, is_settled, waiting }))
    }

    /// Returns the reason why `pod` waits, and since when. `value` is the pod's stored form, and
    /// `before` is the result of the last check.
    fn waiting(
        &self,
        pod: Pod,
        value: &[u8],
        before: Option<WaitingPod>,
    ) -> Result<Option<WaitingPod>, StoreError> {
        let status = PodProgress::read(value).unwrap_or_default().status;
        let claims = self.local_claims(&pod)?;
        let node = &pod.spec.node_name;

        let cause = if node.is_empty() {
            self.cause_without_node(&pod, &status, &claims)
        } else if !self.is_ready(node) {
            self.cause_on_unready_node(&pod)
        } else if board_of(self.boards, node).is_some_and(is_down) {
            // After a power cut, a Node keeps its last status until its kubelet has started.
            None
        } else {
            let event = self.newest_event(&pod)?;
            let was_pulling = before.as_ref().is_some_and(|it| it.cause == WaitCause::Pulling);
            match cause::of_scheduled(&pod, &status, &claims, event.as_ref()) {
                // The event of a long pull expires.
                Some(WaitCause::Node(..)) if was_pulling && event.is_none() => {
                    Some(WaitCause::Pulling)
                }
                cause => cause,
            }
        };
        let Some(cause) = cause else { return Ok(None) };

        let since = match before {
            Some(before) if before.cause == cause => before.since,
            _ => self.now,
        };
        Ok(Some(WaitingPod {
            since,
            namespace: pod.metadata.namespace,
            name: pod.metadata.name,
            uid: pod.metadata.uid,
            claims: claims.into_iter().map(|claim| claim.name).collect(),
            cause,
        }))
    }

    fn cause_without_node(
        &self,
        pod: &Pod,
        status: &ProgressStatus,
        claims: &[LocalClaim],
    ) -> Option<WaitCause> {
        let cause =
            cause::of_unscheduled(pod, status, claims, &self.nodes, &|node| self.is_ready(node))?;

        // Nothing needs the pod of a DaemonSet while its Node is down.
        let is_of_daemon_set = pod.controller().is_some_and(|owner| owner.kind == "DaemonSet");
        if is_of_daemon_set && matches!(cause, WaitCause::Node(..)) {
            return None;
        }
        Some(cause)
    }

    fn cause_on_unready_node(&self, pod: &Pod) -> Option<WaitCause> {
        let read_object = |key: &[u8]| Some(self.view.get(key, None).ok()??.value);
        if !ObjectLookup(&read_object).waits_for_node(pod) {
            return None;
        }
        Some(WaitCause::Node(pod.spec.node_name.clone(), NodeProblem::DownWithPod))
    }

    fn local_claims(&self, pod: &Pod) -> Result<Vec<LocalClaim>, StoreError> {
        let mut found = Vec::new();
        for used in pod.spec.volumes.iter().filter_map(|volume| volume.source.claim.as_ref()) {
            let name = pod.path_of(&used.name);
            let Some(claim) = PersistentVolumeClaim::get(self.view, &name)? else { continue };
            let volume = PersistentVolume::get(self.view, &claim.spec.volume_name)?;

            let annotations = &claim.metadata.annotations;
            let is_local_path =
                annotations.get(PROVISIONER).is_some_and(|it| it.contains("local-path"));
            let node = match &volume {
                Some(volume) => volume.path().and_then(|_| volume.node(&self.nodes)),
                None if is_local_path => annotations.get(SELECTED_NODE).cloned(),
                None => None,
            };
            if let Some(node) = node {
                found.push(LocalClaim { name, node, volume });
            }
        }
        Ok(found)
    }

    fn newest_event(&self, pod: &Pod) -> Result<Option<ObjectEvent>, StoreError> {
        let key =
            |end: char| ObjectEvent::key(&format!("{}{end}", pod.path_of(&pod.metadata.name)));
        let mut newest = None;
        let mut newest_revision = 0;
        self.view.visit(
            &KeyRange::Span(key('.'), key('/')),
            self.view.revision(),
            &mut |key, entry| {
                let revision = entry.at.main;
                if newest_revision < revision
                    && let Some(event) = ObjectEvent::read(&self.view.load(key, entry)?.value)
                    && event.object.uid == pod.metadata.uid
                    && PROGRESS_EVENTS.contains(&&*event.reason)
                {
                    newest = Some(event);
                    newest_revision = revision;
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;
        Ok(newest)
    }
}
